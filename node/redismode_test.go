package node

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	client "github.com/redis/go-redis/v9"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/redis"
)

// startModes starts a cluster with one node for each given mode.
func startModes(t *testing.T, modes ...redis.Mode) []*Node {
	t.Helper()
	ports := make([]RedisSettings, len(modes))
	for i, mode := range modes {
		ports[i] = RedisSettings{Listen: "127.0.0.1:0", Mode: mode}
	}
	return startRedisPorts(t, ports...)
}

// startRedisPorts starts a cluster with one node for each given Redis port.
func startRedisPorts(t *testing.T, ports ...RedisSettings) []*Node {
	t.Helper()
	return startRedisPortsWithTimeout(t, 0, ports...)
}

// startRedisPortsWithTimeout is startRedisPorts with a timeout for all requests. Zero selects the default.
func startRedisPortsWithTimeout(t *testing.T, timeout time.Duration, ports ...RedisSettings) []*Node {
	t.Helper()
	nodes := make([]*Node, len(ports))
	seeds := make([]string, 0, len(ports))
	for i, port := range ports {
		cfg := testConfig(t, i, len(ports), seeds)
		cfg.Redis, cfg.Defaults.Timeout = port, timeout
		nodes[i] = startNode(t, cfg)
		seeds = append(seeds, nodes[i].gossip.Address())
	}
	for _, n := range nodes {
		waitReady(t, n)
	}
	return nodes
}

// sendCommands pipelines commands, which are separated by semicolons, on a new connection. It returns the last reply.
func sendCommands(t *testing.T, n *Node, commands string) string {
	t.Helper()
	c := client.NewClient(&client.Options{Addr: n.RedisAddress(), ReadTimeout: time.Minute, MaxRetries: -1})
	defer c.Close()
	pipeline := c.Pipeline()
	var last *client.Cmd
	for command := range strings.SplitSeq(commands, ";") {
		var args []any
		for word := range strings.FieldsSeq(command) {
			args = append(args, word)
		}
		last = pipeline.Do(t.Context(), args...)
	}
	if _, _ = pipeline.Exec(t.Context()); last.Err() != nil {
		return last.Err().Error()
	}
	return fmt.Sprint(last.Val())
}

// awaitReply repeats commands until the last reply contains want, because nodes learn of each other in the background.
func awaitReply(t *testing.T, n *Node, commands, want string) {
	t.Helper()
	var got string
	defer func() {
		if t.Failed() {
			t.Log("last reply:", got)
		}
	}()
	waitFor(t, commands+" returns "+want, func() bool {
		got = sendCommands(t, n, commands)
		return strings.Contains(got, want)
	})
}

func TestStandaloneMode(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	for _, step := range [][2]string{
		{"WATCH a; MULTI; SET a 1; RENAME a b; GET b; EXEC", "[OK OK 1]"},
		{"MULTI; SET b 2; SELECT 1; SET b 2; EXEC", "cannot be atomic"},
		{"MULTI; PING; EXEC", "[PONG]"},
		{"MGET a b", "[<nil> 1]"},
		{"SENTINEL MASTERS", "name:mymaster num-other-sentinels:2"},
		{"SENTINEL MASTER other", "redis-sentinel-name"},
		{"SENTINEL GET-MASTER-ADDR-BY-NAME other", "redis: nil"},
		{"CLUSTER SLOTS", "cluster support disabled"},
	} {
		awaitReply(t, nodes[0], step[0], step[1])
	}
	for len(nodes) > 1 { // stop each master in turn
		var master int
		waitFor(t, "a running node is the master", func() bool {
			address := sendCommands(t, nodes[0], "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster")
			master = slices.IndexFunc(nodes, func(n *Node) bool { return address == fmt.Sprint(strings.Split(n.RedisAddress(), ":")) })
			return master >= 0
		})
		if err := nodes[master].Close(); err != nil {
			t.Fatal(err)
		}
		nodes = slices.Delete(nodes, master, master+1)
	}
	awaitReply(t, nodes[0], "SENTINEL MASTERS", "cannot reach a majority")
	awaitReply(t, nodes[0], "SUBSCRIBE news", "NOREPLICAS this node cannot reach a majority")
}

// With default settings, no reader sees a part of a transaction or of an MSET, whichever nodes the clients use.
func TestTransactionIsAtomicByDefault(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	awaitReply(t, nodes[0], "MSET a 0 b 0", "OK")
	var done atomic.Bool
	var writer sync.WaitGroup
	defer writer.Wait()
	defer done.Store(true)
	writer.Go(func() {
		for i := 0; !done.Load(); i++ {
			sendCommands(t, nodes[0], fmt.Sprintf("MULTI; SET a t%d; SET b t%[1]d; EXEC; MSET a m%[1]d b m%[1]d", i))
		}
	})
	for i := range 100 {
		got := sendCommands(t, nodes[1], []string{"MULTI; GET a; GET b; EXEC", "MGET a b"}[i%2])
		if a, b, _ := strings.Cut(strings.Trim(got, "[]"), " "); a != b {
			t.Fatalf("a reader got %s, want two equal values", got)
		}
	}
}

func TestClusterMode(t *testing.T) {
	t.Parallel()
	nodes := startModes(t, redis.ClusterMode, redis.ClusterMode)
	for _, step := range [][2]string{
		{"MULTI; SET a 1; SET {a}b 2; EXEC", "[OK OK]"},
		{"MULTI; SET a 3; SET b 3; EXEC", "CROSSSLOT"},
		{"WATCH a; MULTI; SET b 3; EXEC", "CROSSSLOT"},
		{"GET a; MSET a 3 b 3", "CROSSSLOT"},
		{"BLPOP x y 1", "CROSSSLOT"},
		{"EVAL return 2 a b", "CROSSSLOT"},
		{"RENAME a k68769", "CROSSSLOT"}, // these two keys share a slot by chance
		{"MGET a k68769", "[1 <nil>]"},
		{"MULTI; MSET a 3 k68769 3; EXEC", "CROSSSLOT"},
		{"CLIENT NO-CLUSTER ON; MGET a b", "CROSSSLOT"},
		{"CLIENT NO-CLUSTER ON; MULTI; SET a 3; SET b 3; EXEC", "CROSSSLOT"},
		{"GET a", "1"},
		{"SELECT 1", "not allowed in cluster mode"},
		{"INFO cluster", "cluster_enabled:1"},
		{"CLUSTER INFO", "cluster_size:2"},
		{"CLUSTER NODES", "connected 8192-16383"},
		{"CLUSTER SHARDS", "slots:[0 8191]"},
		{"CLUSTER SLOTS", "[8192 16383 [127.0.0.1 "},
		{"SENTINEL MASTERS", "redis-mode=standalone"},
	} {
		awaitReply(t, nodes[0], step[0], step[1])
	}
	for commands, want := range map[string][]string{
		"DBSIZE": {"0", "2"}, "KEYS {a}*": {"[]", "[{a}b]"}, "SCAN 0": {"[0 []]", "[0 [a {a}b]]"},
		"SCAN 0 MATCH {a}*": {"[0 []]", "[0 [{a}b]]"}, "CLIENT NO-CLUSTER ON; DBSIZE": {"2", "2"},
	} {
		waitFor(t, fmt.Sprint(commands, " returns ", want), func() bool {
			got := []string{sendCommands(t, nodes[0], commands), sendCommands(t, nodes[1], commands)}
			slices.Sort(got)
			return slices.Equal(got, want)
		})
	}
}

// listKeys adds up the replies of some nodes to DBSIZE, as a cluster client does. It stops at the first error.
func listKeys(t *testing.T, nodes ...*Node) (sum int, failure string) {
	t.Helper()
	for _, n := range nodes {
		reply := sendCommands(t, n, "DBSIZE")
		count, err := strconv.Atoi(reply)
		if err != nil {
			return 0, reply
		}
		sum += count
	}
	return sum, ""
}

// Clients fetch a list while each node is down, so that no node is in all lists. A client that keeps any of them must still
// count each key once.
func TestListingAfterRollingRestart(t *testing.T) {
	t.Parallel()
	nodes := startModes(t, redis.ClusterMode, redis.ClusterMode, redis.ClusterMode)
	// awaitList fetches lists from a node until one has the given size, and returns the index of the node with slot 0.
	awaitList := func(seed *Node, size int) (primary int) {
		awaitReply(t, seed, "CLUSTER INFO", fmt.Sprint("cluster_known_nodes:", size))
		waitFor(t, "a running node has slot 0", func() bool {
			list := sendCommands(t, seed, "CLUSTER NODES")
			primary = slices.IndexFunc(nodes, func(n *Node) bool {
				return n != nil && regexp.MustCompile(regexp.QuoteMeta(n.RedisAddress())+"@.* connected 0-").MatchString(list)
			})
			return primary >= 0
		})
		return primary
	}
	awaitReply(t, nodes[0], "SET a 1", "OK")
	primary := awaitList(nodes[0], 3)
	for i, old := range nodes {
		seed := nodes[(i+1)%3]
		cfg := old.cfg
		cfg.Redis.Listen, cfg.Seeds = old.RedisAddress(), []string{seed.gossip.Address()}
		if err := old.Close(); err != nil {
			t.Fatal(err)
		}
		nodes[i] = nil
		awaitList(seed, 2)
		nodes[i] = startNode(t, cfg)
		waitReady(t, nodes[i])
		primary = awaitList(seed, 3)
	}
	a, b, c := nodes[primary], nodes[(primary+1)%3], nodes[(primary+2)%3]
	for i, list := range [][]*Node{{b, c}, {c, b}, {c, b, a}, {a, b, c}, {b, a}} {
		waitFor(t, "a client that never refreshes stops failing", func() bool {
			if i > 0 {
				sendCommands(t, b, "CLUSTER SLOTS") // another process at the client's address
			}
			sum, failure := listKeys(t, list...)
			if failure == "" && sum != 1 {
				t.Errorf("a list of %d nodes counts the key %d times", len(list), sum)
			}
			return failure == ""
		})
	}
}

func TestContradictingModes(t *testing.T) {
	t.Parallel()
	nodes := startModes(t, redis.StandaloneMode, redis.ClusterMode)
	waitFor(t, "the health check warns", func() bool { return nodes[0].redisChecks()[0].Warning })
	awaitReply(t, nodes[0], "SET a 1", "but n2 has redis-mode=cluster")
	awaitReply(t, nodes[0], "SELECT 1; SET a 1", "OK")

	cfg := testConfig(t, 0, 2, []string{nodes[1].gossip.Address()})
	cfg.Dir, cfg.Redis = nodes[0].cfg.Dir, RedisSettings{Listen: "127.0.0.1:0", Mode: redis.ClusterMode}
	if err := nodes[0].Close(); err != nil {
		t.Fatal(err)
	}
	if n, err := Start(t.Context(), cfg, zap.NewNop()); err == nil {
		t.Error("the node started with a mode that contradicts its data", n.Close())
	} else if !strings.Contains(err.Error(), "clients cannot reach database 1") {
		t.Error(err)
	}
}
