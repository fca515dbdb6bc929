package node

import (
	"context"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// A fresh node beside a cluster takes requests without being a member, and says
// whether it wants to be one. That one becomes a member after a while.
func TestNewcomer(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	nodes := startCluster(t, 3)
	for i, manual := range []bool{true, false} {
		cfg := configOf(t, 3+i, 3, []string{nodes[0].gossip.Address()})
		cfg.JoinManual = manual
		n := startNode(t, cfg)
		waitReady(t, n)
		if !manual {
			await(t, "it is a member", func() bool { _, is := n.Views().Current().Member(n.ID()); return is })
			continue
		}
		if _, member := n.Views().Current().Member(n.ID()); member {
			t.Error("it is a member")
		}
		var newcomers []ring.Member
		await(t, "the members know the newcomer", func() bool {
			newcomers = nodes[0].Newcomers()
			return len(newcomers) == 1
		})
		status, err := nodes[0].Consult(ctx, n.ID())
		if err != nil || status.Wants || status.View != nodes[0].Views().Current().Digest() {
			t.Errorf("%+v, %v", status, err)
		}
	}
}

// A node that copied its share, and then does not join, holds nothing any more: what is
// deleted meanwhile must not come back with it.
func TestNewcomerIsTurnedAway(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	nodes := startCluster(t, 1)
	put := request(t, http.MethodPut, nodes[0].ClientURL()+"/kv/b/ann", nil, strings.NewReader("milk"))
	if put.status != http.StatusNoContent {
		t.Fatal(put)
	}
	cfg := configOf(t, 1, 1, []string{nodes[0].gossip.Address()})
	cfg.JoinManual = true
	n := startNode(t, cfg)
	waitReady(t, n)
	view := nodes[0].Views().Durable()
	newcomers := nodes[0].Newcomers
	await(t, "the member knows the newcomer", func() bool { return len(newcomers()) == 1 })

	away := ring.Member{ID: 9, Name: "away", Address: "away.invalid:1", Weight: 1}
	members := append(newcomers(), away, view.Members()[0])
	next, err := view.Succeed(members)
	if err != nil {
		t.Fatal(err)
	}
	if err := nodes[0].Propose(ctx, ring.Prospect{Proposed: next}, false); err != nil {
		t.Fatal(err)
	}
	hasRecords := func() bool {
		for p := range view.Partitions() {
			if n.Store().CountBelow(uint16(p), kv.MaxN+1) > 0 {
				return true
			}
		}
		return false
	}
	await(t, "it has copied the record", hasRecords)
	if err := nodes[0].Views().Change(func(v ring.View) (ring.View, error) { return v.Withdraw(next) }); err != nil {
		t.Fatal(err)
	}
	await(t, "it holds nothing", func() bool { return !hasRecords() && n.Quarantine().Len() == 1 })
	waitReady(t, n)
	if got := request(t, http.MethodGet, n.ClientURL()+"/kv/b/ann", nil, nil); got.body != "milk" {
		t.Errorf("through that node: %+v", got)
	}
}
