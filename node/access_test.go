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
		t.Fatalf("Create: reached %v, missed %v, error %v; want all three nodes reached", h.Known, h.Unheard, err)
	}
	for _, n := range nodes {
		stored := loadTable(t, n, "access", access.Decode)
		if got, _ := stored.Get(access.HashOf([]byte(text))); got.Name != made.Name || got.Role != access.Write {
			t.Errorf("%s has stored the token as %+v", n.cfg.Name, got)
		}
	}

	stopped := nodes[2].cfg
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	if h, err = nodes[1].AccessAdmin().Revoke(ctx, made.Name); err != nil || !slices.Equal(h.Unheard, []string{"n3"}) {
		t.Errorf("Revoke with n3 down: missed %v, error %v; want n3 missed", h.Unheard, err)
	}
	stopped.Seeds = []string{nodes[0].gossip.Address()}
	back := startNode(t, stopped)
	waitReady(t, back)
	if left := back.AccessAdmin().Table().Tokens(time.Now()); len(left) > 0 {
		t.Errorf("the restarted node still accepts %+v", left)
	}
	if _, err := back.AccessAdmin().Revoke(ctx, made.Name); !errors.Is(err, access.ErrUnknown) {
		t.Errorf("second Revoke = %v, want ErrUnknown", err)
	}

	if h, err = back.AccessAdmin().Set(ctx, true); err != nil || len(h.Known) != 3 {
		t.Errorf("turning authentication on: reached %v, error %v", h.Known, err)
	}
	for _, n := range []*Node{nodes[0], nodes[1], back} {
		if !n.AccessAdmin().Table().AuthRequired() {
			t.Errorf("%s still has authentication off", n.cfg.Name)
		}
	}
}

func TestMayUseStoredTable(t *testing.T) {
	const timeout = 10 * time.Second
	for name, c := range map[string]struct {
		accessWait

		want bool
	}{
		"just started":                    {accessWait{core.TableStatus{Known: true}, time.Second}, false},
		"one sync, before the timeout":    {accessWait{core.TableStatus{Known: true, Synced: true, OthersAlive: true}, time.Second}, false},
		"no other node is alive":          {accessWait{core.TableStatus{Known: true}, timeout}, true},
		"one sync, after the timeout":     {accessWait{core.TableStatus{Known: true, Synced: true, OthersAlive: true}, timeout}, true},
		"live nodes have not replied yet": {accessWait{core.TableStatus{Known: true, OthersAlive: true}, timeout}, false},
		"new node that reaches no member": {accessWait{core.TableStatus{OthersAlive: true}, 3 * timeout}, false},
		"live nodes stay unreachable":     {accessWait{core.TableStatus{Known: true, OthersAlive: true}, 3 * timeout}, true},
	} {
		if got := c.mayUseStoredTable(timeout); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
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
		// Read IsAdmitted before sending the requests. The loop's final iteration then runs entirely after
		// the restarted node has been admitted.
		last = back.IsAdmitted()
		for _, token := range []string{"", text} {
			for _, path := range []string{"/v1/kv/b/k", "/v1/buckets", "/v1/cluster"} {
				if status, body := getWithToken(t, back, path, token); status != http.StatusUnauthorized && status != http.StatusServiceUnavailable {
					t.Fatalf("%s with token %q: %d %s", path, token, status, body)
				}
			}
		}
	}
}

// A node that restarts while all other members are down eventually uses the access tokens on its disk, and
// warns about that in /readyz.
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
	if status, body := getWithToken(t, back, "/v1/cluster", text); status != http.StatusServiceUnavailable {
		t.Errorf("right after the start: %d %s", status, body)
	}
	waitFor(t, "the node uses its stored access table", func() bool {
		status, _ := getWithToken(t, back, "/v1/cluster", text)
		return status == http.StatusOK
	})
	if status, _ := getWithToken(t, back, "/v1/cluster", ""); status != http.StatusUnauthorized {
		t.Errorf("without a token: %d", status)
	}
	_, body := getWithToken(t, back, "/readyz?verbose", text)
	if !strings.Contains(body, "[!] access: closed, as stored before the restart") {
		t.Errorf("/readyz does not warn about the stored table: %s", body)
	}
}
