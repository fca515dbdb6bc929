package node

import (
	"context"
	"errors"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/core"
)

// A new access token reaches all nodes. A node that was down when the token was revoked learns of that before
// it serves a request.
func TestTokensReachAllNodes(t *testing.T) {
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

	stopped := nodes[2].cfg
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	if h, err = nodes[1].AccessAdmin().Revoke(ctx, made.Name); err != nil || !slices.Equal(h.Unheard, []string{"n3"}) {
		t.Errorf("revoked with n3 away: unheard %v, %v", h.Unheard, err)
	}
	stopped.Seeds = []string{nodes[0].gossip.Address()}
	back := startNode(t, stopped)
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

func TestMayUseStoredTable(t *testing.T) {
	const timeout = 10 * time.Second
	for says, c := range map[string]struct {
		accessWait

		goes bool
	}{
		"it has just started":                  {accessWait{core.TableStatus{Known: true}, time.Second}, false},
		"one tells, and more may":              {accessWait{core.TableStatus{Known: true, Synced: true, OthersAlive: true}, time.Second}, false},
		"nobody is there":                      {accessWait{core.TableStatus{Known: true}, timeout}, true},
		"too few are there, and one has told":  {accessWait{core.TableStatus{Known: true, Synced: true, OthersAlive: true}, timeout}, true},
		"others are there and may tell":        {accessWait{core.TableStatus{Known: true, OthersAlive: true}, timeout}, false},
		"it is new, and they are out of reach": {accessWait{core.TableStatus{OthersAlive: true}, 3 * timeout}, false},
		"others are there, but out of reach":   {accessWait{core.TableStatus{Known: true, OthersAlive: true}, 3 * timeout}, true},
	} {
		if got := c.mayUseStoredTable(timeout); got != c.goes {
			t.Errorf("%s: %t", says, got)
		}
	}
}

// getWithToken sends a GET request to the client port, with the access token unless it is empty. It returns
// the status and the body.
func getWithToken(t *testing.T, n *Node, path, token string) (status int, body string) {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, n.ClientURL()+path, http.NoBody)
	if err != nil {
		t.Fatal(err)
	}
	if token != "" {
		req.Header.Set("Authorization", "Bearer "+token)
	}
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	reply, err := client.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer reply.Body.Close()
	text, err := io.ReadAll(reply.Body)
	if err != nil {
		t.Fatal(err)
	}
	return reply.StatusCode, string(text)
}

// A node that was down when authentication was turned on never serves an unauthenticated request after its
// restart. It also rejects a token that was revoked in the meantime.
func TestAuthEnabledWhileNodeIsDown(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	text, made, _, err := nodes[0].AccessAdmin().Create(t.Context(), access.Grant{Role: access.Read})
	if err != nil {
		t.Fatal(err)
	}
	stopped := nodes[2].cfg
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := nodes[0].AccessAdmin().Revoke(t.Context(), made.Name); err != nil {
		t.Fatal(err)
	}
	if _, err := nodes[0].AccessAdmin().Set(t.Context(), true); err != nil {
		t.Fatal(err)
	}
	stopped.Seeds = []string{nodes[0].gossip.Address()}
	back := startNode(t, stopped)
	for last := false; !last; {
		// Read this before the requests, so that the last round of requests follows the node's admission.
		last = back.TakesPart()
		for _, token := range []string{"", text} {
			for _, path := range []string{"/kv/b/k", "/buckets", "/cluster"} {
				if status, body := getWithToken(t, back, path, token); status != http.StatusUnauthorized && status != http.StatusServiceUnavailable {
					t.Fatalf("%s with token %q: %d %s", path, token, status, body)
				}
			}
		}
	}
}

// A node that restarts while all other members are down eventually uses its stored access table, and warns
// about that in /readyz.
func TestLoneNodeUsesStoredAccessTable(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	text, _, _, err := nodes[0].AccessAdmin().Create(t.Context(), access.Grant{Role: access.Read})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := nodes[0].AccessAdmin().Set(t.Context(), true); err != nil {
		t.Fatal(err)
	}
	for _, n := range nodes {
		if err := n.Close(); err != nil {
			t.Fatal(err)
		}
	}
	alone := nodes[1].cfg
	alone.Repairs.Patience = 200 * time.Millisecond
	back := startNode(t, alone)
	if status, body := getWithToken(t, back, "/cluster", text); status != http.StatusServiceUnavailable {
		t.Errorf("at once: %d %s", status, body)
	}
	waitFor(t, "it goes by what it knew", func() bool {
		status, _ := getWithToken(t, back, "/cluster", text)
		return status == http.StatusOK
	})
	if status, _ := getWithToken(t, back, "/cluster", ""); status != http.StatusUnauthorized {
		t.Errorf("without a token: %d", status)
	}
	if _, body := getWithToken(t, back, "/readyz?verbose", text); !strings.Contains(body, "[!] access: closed, as this node knew before") {
		t.Errorf("it does not say so: %s", body)
	}
}
