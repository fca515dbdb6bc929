//go:build e2e

package redisimport

import (
	"context"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// operator runs one step whenever the import says that it is ready, and cuts over after the last. The import waits
// for each step, so the steps do not race with it.
type operator struct {
	steps   []func()
	cutover chan os.Signal
}

func (o *operator) Write(line []byte) (int, error) {
	if strings.HasPrefix(string(line), "ready") && len(o.steps) > 0 {
		o.steps[0]()
		if o.steps = o.steps[1:]; len(o.steps) == 0 {
			o.cutover <- syscall.SIGUSR1
		}
	}
	return len(line), nil
}

func runFollow(t *testing.T, source, target Address, steps ...func()) (*Result, error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	o := &operator{steps, make(chan os.Signal, 1)}
	cfg := Config{Source: source, Target: target, Connections: 2, Attempts: 12, Cutover: o.cutover}
	return Run(ctx, &base.Env{Stderr: o, Now: time.Now}, cfg)
}

func checkSameReplies(t *testing.T, source, target database, commands ...string) {
	t.Helper()
	for _, command := range commands {
		if got, want := target.run(command), source.run(command); got != want {
			t.Errorf("%q: got %.200s, want %.200s", command, got, want)
		}
	}
}

func TestFollow(t *testing.T) {
	t.Parallel()
	node := startNode(t)
	t.Run("the cutover writes only the changes", func(t *testing.T) {
		t.Parallel()
		source, target := openDatabase(t, startRedis(t), 0), openDatabase(t, node, 8)
		source.run("SET s 1", "SET gone 1", "SET retyped 1", "HSET h untouched 1 a 1 b 1", "EXPIRE h 9999", "ZADD z 1 untouched 2 a 3 b",
			"RPUSH l a b", "XADD log 1 a b", "XADD log 2 untouched b", "XADD holes 1 a b", "XADD holes 2 a b", "XADD holes 3 a b",
			"XADD jobs 1 untouched b", "XADD jobs 2 a b", "XGROUP CREATE jobs g 0", "XREADGROUP GROUP g ann STREAMS jobs >",
			"ACL SETUSER reader on >hunter2 ~* +@read +@connection +info +subscribe &__redis__:invalidate")
		source.address.User, source.address.Password = "reader", "hunter2"
		var ready atomic.Bool
		proxy := startProxy(t, target.address, func(sent string) bool {
			if ready.Load() && (strings.Contains(sent, "untouched") || strings.Contains(sent, "\nSCAN")) {
				t.Errorf("the cutover sent %q", sent)
			}
			return true
		})
		if r, err := runFollow(t, source.address, proxy, func() {
			ready.Store(true)
			source.run("SET s 2 EX 9999", "DEL gone retyped", "SADD retyped m", "HSET h a 2 c 2", "HDEL h b", "PERSIST h", "ZADD z 0 a",
				"ZREM z b", "LMOVE l new LEFT RIGHT", "XADD log MAXLEN 2 3 a b", "XDEL holes 2", "XACK jobs g 1")
		}); err != nil {
			t.Fatalf("got %+v, %v", r, err)
		}
		checkSameReplies(t, source, target, "DBSIZE", "GET s", "PEXPIRETIME s", "SMEMBERS retyped", "HMGET h untouched a b c", "TTL h",
			"ZRANGE z 0 -1", "LRANGE l 0 -1", "LRANGE new 0 -1", "XRANGE log - +", "XRANGE holes - +", "XPENDING jobs g")
		if r, err := runFollow(t, source.address, target.address, func() {}); err == nil {
			t.Errorf("got %+v, want a target with keys to be refused", r)
		}
	})
	t.Run("changes without a notification", func(t *testing.T) {
		t.Parallel()
		source, target := openDatabase(t, startRedis(t), 0), openDatabase(t, node, 1)
		source.run("MSET a 1 b 1")
		check := func() { checkSameReplies(t, source, target, "MGET a b c d e") }
		if r, err := runFollow(t, source.address, target.address,
			func() { source.run("CLIENT KILL TYPE pubsub", "CLIENT KILL TYPE normal", "DEL a", "MSET b 2 c 2") },
			func() { check(); source.run("FLUSHDB", "SET d 1") },
			func() { check(); source.run("SWAPDB 0 1", "SET e 1") },
			func() { check(); target.run("FLUSHDB") },
		); err != nil {
			t.Fatalf("got %+v, %v", r, err)
		}
		check()
	})
	t.Run("a key that cannot be copied", func(t *testing.T) {
		t.Parallel()
		source, target := openDatabase(t, startRedis(t), 0), openDatabase(t, node, 2)
		r, err := runFollow(t, source.address, target.address, func() { source.run("SETRANGE large 2000000 v") })
		if err == nil || len(r.Failures) != 1 {
			t.Errorf("got %+v, %v; want one failure", r, err)
		}
	})
	t.Run("Redis Cluster", func(t *testing.T) {
		t.Parallel()
		low, high := startCluster(t)
		target := openDatabase(t, node, 0)
		low.run("SET b 1", "XADD x{b} 1 f v")
		high.run("SET a 1", "SET {a}gone 1")
		r, err := runFollow(t, low.address, target.address, func() { low.run("SET b 2"); high.run("SET a 3", "DEL {a}gone") })
		if err != nil || target.run("KEYS *") != "[a b x{b}]" || target.run("MGET a b") != "[3 2]" {
			t.Errorf("got %+v, %v; want the keys of both primaries", r, err)
		}
		low.run("CLUSTER SETSLOT 0 MIGRATING " + high.run("CLUSTER MYID"))
		if r, err := runImport(t, Config{Source: high.address, Target: target.address}); err == nil {
			t.Errorf("got %+v, want a refusal during resharding", r)
		}
	})
}

// startCluster starts a Redis Cluster whose two primaries have the lower and the upper half of the slots.
func startCluster(t *testing.T) (low, high database) {
	t.Helper()
	start := func(busPort, slots string) database {
		a, _ := ParseURL("redis://"+startRedis(t, "--cluster-enabled", "yes", "--cluster-port", busPort), 0)
		d := database{newServer(a, 1), t}
		t.Cleanup(d.pool.close)
		clustertest.Await(t, "Redis replies", func() bool { _, err := d.call(t.Context(), "PING"); return err == nil })
		d.run("CLUSTER ADDSLOTSRANGE " + slots)
		return d
	}
	busPort := findFreePort(t)
	low, high = start(busPort, "0 8191"), start(findFreePort(t), "8192 16383")
	high.run("CLUSTER MEET 127.0.0.1 " + low.address.Port + " " + busPort)
	clustertest.Await(t, "the cluster is up", func() bool {
		return strings.Count(low.run("CLUSTER INFO")+high.run("CLUSTER INFO"), "cluster_state:ok") == 2
	})
	return low, high
}
