package node

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/redis"
	"github.com/starling-kv/starling/internal/setting"
)

func TestDeclaredSettingsAreReported(t *testing.T) {
	t.Parallel()
	cfg := Config{Redis: redis.Settings{Listen: "127.0.0.1:0"}}
	for _, d := range setting.All {
		_, isShared := cfg.listSharedSettings()[d.Name]
		_, isFixed := cfg.listFixedSettings()[d.Name]
		// The data directory refuses another name, and the other two have no value in an existing cluster.
		isFixed = isFixed || slices.Contains([]string{"name", "bootstrap", "expect"}, d.Name)
		if isShared != (d.Scope == setting.Shared) || isFixed != (d.Scope == setting.Fixed) {
			t.Errorf("%s is %s, but the node does not report it as such", d.Name, d.Scope)
		}
	}
}

// restartEdited restarts one node of startModes with a changed configuration, and waits until it is ready.
func restartEdited(t *testing.T, nodes []*Node, i int, edit func(*Config)) {
	t.Helper()
	cfg := nodes[i].cfg
	cfg.Gossip, cfg.Peer, cfg.Redis = nodes[i].gossip.Address(), nodes[i].peerAddr, redis.Settings{Listen: "127.0.0.1:0"}
	edit(&cfg)
	if err := nodes[i].Close(); err != nil {
		t.Fatal(err)
	}
	nodes[i] = startNode(t, cfg)
	waitReady(t, nodes[i])
}

// While a database moves to another bucket node by node, only the majority serves it.
func TestRollingChangeOfRedisBuckets(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	move := func(c *Config) { c.Redis.Buckets = []string{"app~one", "redis-1~one"} }
	const refused = "LOADING Redis database 0 uses bucket"
	awaitReply(t, nodes[0], "SET a old", "OK")
	restartEdited(t, nodes, 0, move)
	if got := sendCommands(t, nodes[0], "SET a new NX"); !strings.Contains(got, refused) {
		t.Errorf("the first command after the restart: %s", got)
	}
	awaitReply(t, nodes[0], "SELECT 1; SET a 1", "OK")
	awaitReply(t, nodes[2], "GET a", "old")

	restartEdited(t, nodes, 1, move)
	awaitReply(t, nodes[0], "SET a new", "OK")
	awaitReply(t, nodes[2], "GET a", refused)
	for _, commands := range []string{
		"GET a; GET b", "SET a 1; SET b 1", "MULTI; SET a 1; GET a; EXEC", "MULTI; SET a 1; SET b 1; EXEC", "EVAL return 1 a", "BLPOP q 1",
		"SCAN 0", "WATCH a", "SELECT 1; FLUSHALL",
	} {
		if got := sendCommands(t, nodes[2], commands); !strings.Contains(got, refused) {
			t.Errorf("%s: %s", commands, got)
		}
	}
	restartEdited(t, nodes, 2, move)
	awaitReply(t, nodes[2], "GET a", "new")
}

func TestEditedDefaultNAndZone(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	if _, err := nodes[0].PutBucket(t.Context(), "pinned", bucket.Change{Properties: bucket.Properties{N: 3}}); err != nil {
		t.Fatal(err)
	}
	restartEdited(t, nodes, 2, func(c *Config) { c.Defaults.N, c.Zone = 1, "east" })
	for _, c := range []struct {
		node      int
		path      string
		isRefused bool
	}{{2, "b/k", true}, {2, "b/k?n=3", false}, {2, "pinned/k", false}, {0, "b/other", false}} {
		for _, method := range []string{http.MethodPut, http.MethodGet} {
			res := doRequest(t, method, nodes[c.node].ClientURL()+"/v1/kv/"+c.path, nil, nil)
			if strings.Contains(res.body, "default-n=1 on this node") != c.isRefused || (res.status >= 300) != c.isRefused {
				t.Errorf("%s %+v: %d %s", method, c, res.status, res.body)
			}
		}
	}
	waitFor(t, "the ignored zone is reported", func() bool { return fmt.Sprint(nodes[2].reportSettings().Ignored) == "[{zone east }]" })
}

// Preflight refuses the settings that contradict the stored data, as Start does, and applies none.
func TestPreflightChecksStoredData(t *testing.T) {
	t.Parallel()
	n := startRedis(t, 1)[0]
	awaitReply(t, n, "SET a 1", "OK")
	cfg := n.cfg
	cfg.Redis = redis.Settings{Listen: "127.0.0.1:0"}
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	for want, edit := range map[string]func(*Config){
		"cannot start: redis-mode=cluster needs": func(c *Config) { c.Redis.Mode = redis.ClusterMode },
		"cannot start: default-n cannot change":  func(c *Config) { c.Defaults.N = 5 },
		"free on the disk":                       func(c *Config) { c.Closed = true },
	} {
		edited := cfg
		edit(&edited)
		if got := fmt.Sprint(Preflight(t.Context(), edited, zap.NewNop())); !strings.Contains(got, want) {
			t.Errorf("got %s, want %q", got, want)
		}
	}
	awaitReply(t, startNode(t, cfg), "GET a", "1")
}
