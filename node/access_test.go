package node

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/auth/access"
)

// A token is known to all nodes once it is made, and one that is revoked while a node is
// away is unknown to that one before it takes a request.
func TestTokensSpread(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 60*time.Second)
	defer cancel()
	nodes := startCluster(t, 3)
	text, made, h, err := nodes[0].AccessAdmin().Create(ctx, access.Grant{Role: access.Write, Buckets: []string{"carts"}})
	if err != nil || !slices.Equal(h.Known, []string{"n1", "n2", "n3"}) || len(h.Unheard) > 0 {
		t.Fatalf("known to %v, unheard %v, %v", h.Known, h.Unheard, err)
	}
	for _, n := range nodes {
		if got, _ := loadTable(t, n, "access", access.Decode).Get(access.HashOf([]byte(text))); got.Name != made.Name || got.Role != access.Write {
			t.Errorf("%s knows %+v", n.cfg.Name, got)
		}
	}

	away := nodes[2].cfg
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	if h, err = nodes[1].AccessAdmin().Revoke(ctx, made.Name); err != nil || !slices.Equal(h.Unheard, []string{"n3"}) {
		t.Errorf("revoked with n3 away: unheard %v, %v", h.Unheard, err)
	}
	away.Seeds = []string{nodes[0].gossip.Address()}
	back := startNode(t, away)
	waitReady(t, back)
	if left := back.AccessAdmin().Table().Tokens(time.Now()); len(left) > 0 {
		t.Errorf("the node that was away lets in %+v", left)
	}
	if _, err := back.AccessAdmin().Revoke(ctx, made.Name); !errors.Is(err, access.ErrUnknown) {
		t.Errorf("revoked again: %v", err)
	}

	if h, err = back.AccessAdmin().Set(ctx, true); err != nil || len(h.Known) != 3 {
		t.Errorf("closed: known to %v, %v", h.Known, err)
	}
	for _, n := range []*Node{nodes[0], nodes[1], back} {
		if !n.AccessAdmin().Table().Closed() {
			t.Errorf("%s is open", n.cfg.Name)
		}
	}
}
