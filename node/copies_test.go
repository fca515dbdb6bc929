package node

import (
	"bytes"
	"errors"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.uber.org/zap"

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

// TestStagingCopy follows docs/copies.md, after a first attempt in which the operator has forgotten the new secret.
func TestStagingCopy(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("a copy takes 5 s to exit")
	}
	put := func(n *Node, value string) {
		res := doRequest(t, http.MethodPut, n.ClientURL()+"/kv/b/k?w=all&overwrite=true", nil, strings.NewReader(value))
		if res.status != http.StatusNoContent {
			t.Fatalf("put %s: %d %s", value, res.status, res.body)
		}
	}
	check := func(n *Node, want string) {
		if res := doRequest(t, http.MethodGet, n.ClientURL()+"/kv/b/k?r=all", nil, nil); res.body != want {
			t.Fatalf("get: %d %s, want %s", res.status, res.body, want)
		}
	}
	originals := startCluster(t, 2)
	put(originals[0], "production")
	first, second := copyConfig(t, originals, 0), copyConfig(t, originals, 1)
	requireRefusedAsCopy(t, first)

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
