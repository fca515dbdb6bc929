package node

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/node/membership"
)

func requireRefusedAsCopy(t *testing.T, cfg Config) {
	t.Helper()
	n, err := Start(t.Context(), cfg, zap.NewNop())
	if err == nil {
		t.Fatalf("the copy has started; closing it returned %v", n.Close())
	}
	if !errors.Is(err, membership.ErrCopy) || !strings.Contains(err.Error(), filepath.Join(cfg.Dir, copyMarkerName)) {
		t.Fatalf("Start returned %v, want ErrCopy and the marker's path", err)
	}
}

// copyConfig copies the data directory of one of the nodes, and returns a configuration for it with other ports.
func copyConfig(t *testing.T, nodes []*Node, i int, seeds ...string) Config {
	t.Helper()
	cfg := testConfig(t, i, len(nodes), seeds)
	if err := os.CopyFS(cfg.Dir, os.DirFS(nodes[i].cfg.Dir)); err != nil {
		t.Fatal(err)
	}
	return cfg
}

// TestStagingCopy follows docs/operating.md, after a first attempt in which the operator has forgotten the new secret.
func TestStagingCopy(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("a copy takes 5 s to exit")
	}
	put := func(n *Node, value string) {
		res := doRequest(t, http.MethodPut, n.ClientURL()+"/v1/kv/b/k?w=all&overwrite=true", nil, strings.NewReader(value))
		if res.status != http.StatusNoContent {
			t.Fatalf("put %s: %d %s", value, res.status, res.body)
		}
	}
	check := func(n *Node, want string) {
		if res := doRequest(t, http.MethodGet, n.ClientURL()+"/v1/kv/b/k?r=all", nil, nil); res.body != want {
			t.Fatalf("get: %d %s, want %s", res.status, res.body, want)
		}
	}
	originals := startCluster(t, 2)
	put(originals[0], "production")
	first, second := copyConfig(t, originals, 0), copyConfig(t, originals, 1)
	requireRefusedAsCopy(t, first)
	if found := fmt.Sprint(Preflight(t.Context(), first, originals[0].log)); !strings.Contains(found, copyMarkerName) {
		t.Errorf("the check before a start missed the marker: %s", found)
	}

	first.Secrets = secret.Set{bytes.Repeat([]byte{8}, 32)}
	staging := startNode(t, first)
	second.Secrets, second.Seeds = first.Secrets, []string{staging.gossip.Address()}
	waitReady(t, startNode(t, second))
	waitReady(t, staging)
	check(staging, "production")
	put(staging, "staging")
	check(staging, "staging")
	check(originals[1], "production")
}

// A copy that advertises its original's address is refused. It stays refused while the original is down, until the
// operator deletes the marker.
func TestCopyStaysRefused(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("a copy takes 5 s to exit")
	}
	nodes := startCluster(t, 2)
	cfg := copyConfig(t, nodes, 1, nodes[0].gossip.Address())
	host, port, _ := net.SplitHostPort(nodes[1].gossip.Address())
	unchanged := cfg
	unchanged.Gossip, unchanged.AdvertiseHost = net.JoinHostPort("0.0.0.0", port), host
	requireRefusedAsCopy(t, unchanged)
	nodes[1].gossip.Yield(errors.New("stop as in a crash, without announcing it"))
	if err := nodes[1].Close(); err != nil {
		t.Fatal(err)
	}
	requireRefusedAsCopy(t, cfg)
	if err := os.Remove(filepath.Join(cfg.Dir, copyMarkerName)); err != nil {
		t.Fatal(err)
	}
	startNode(t, cfg)
}

// A node whose new seeds lead to no member waits. Its supervisor must see that it is alive, and its operator why it waits.
func TestWaitingNodeRespondsToProbes(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 2)
	if err := nodes[1].Close(); err != nil {
		t.Fatal(err)
	}
	cfg := copyConfig(t, nodes, 1, nodes[1].listeners.peer.Addr().String())
	cfg.Listen, cfg.Admin = nodes[1].listeners.client.Addr().String(), nodes[1].listeners.admin.Addr().String()
	core, logs := observer.New(zap.WarnLevel)
	started := make(chan *Node, 1)
	go func() {
		n, _ := Start(t.Context(), cfg, zap.New(core))
		started <- n
	}()
	for logs.FilterMessageSnippet("waits in case it is a copy").Len() == 0 {
		select {
		case <-started:
			t.Fatal("the node did not wait")
		case <-time.After(20 * time.Millisecond):
		}
	}
	check := func(path string, status int, text string) {
		for _, address := range []string{cfg.Listen, cfg.Admin} {
			if res := doRequest(t, http.MethodGet, "http://"+address+path, nil, nil); res.status != status || !strings.Contains(res.body, text) {
				t.Errorf("%s: %d %s, want %d and %q", path, res.status, res.body, status, text)
			}
		}
	}
	check("/livez", http.StatusOK, "ok")
	check("/readyz?synced", http.StatusServiceUnavailable, "add a running member to its seeds")
	check("/v1/cluster", http.StatusServiceUnavailable, `"code":"not_ready"`)

	closeErr := nodes[0].Close() // the wait ends once no member runs at its previous address
	n := <-started
	if n == nil {
		t.Fatal("the node did not start")
	}
	check("/livez?verbose", http.StatusBadRequest, "accepts no parameters") // only the API checks parameters
	if err := errors.Join(closeErr, n.Close()); err != nil {
		t.Error(err)
	}
}
