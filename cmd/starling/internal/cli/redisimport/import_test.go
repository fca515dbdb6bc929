package redisimport

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/node"
)

// startNode starts a node and returns the address of its Redis port.
func startNode(t *testing.T) string {
	t.Helper()
	const anyPort = "127.0.0.1:0"
	n, err := node.Start(t.Context(), node.Config{
		Name: "n1", Dir: t.TempDir(), Listen: anyPort, Admin: anyPort, Peer: anyPort, Gossip: anyPort, Bootstrap: true, Expect: 1,
		Secrets: secret.Set{bytes.Repeat([]byte{7}, 32)}, Partitions: 16, MinFree: 1 << 20, Async: true, MaxValue: 1 << 20,
		Redis: node.RedisSettings{Listen: anyPort},
	}, zap.NewNop())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { n.Close() })
	return n.RedisAddress()
}

// database is a test's connection to one database.
type database struct {
	*server

	t *testing.T
}

// openDatabase connects to a database, and waits until it accepts writes.
func openDatabase(t *testing.T, hostPort string, number int) database {
	t.Helper()
	a, err := ParseURL("redis://"+hostPort, number)
	if err != nil {
		t.Fatal(err)
	}
	d := database{newServer(a, 1), t}
	t.Cleanup(d.pool.close)
	im := importer{Config: Config{Attempts: 20}, reportWait: func(string) {}}
	if err := im.retry(t.Context(), func() error { return d.send(t.Context(), request{args: []any{"DEL", "ready"}}) }); err != nil {
		t.Fatal(err)
	}
	return d
}

// run runs commands whose arguments are separated by spaces, and returns the last reply as text.
func (d database) run(commands ...string) (reply string) {
	d.t.Helper()
	for _, command := range commands {
		var args []any
		for arg := range strings.SplitSeq(command, " ") {
			args = append(args, arg)
		}
		value, err := d.call(d.t.Context(), args...)
		if err != nil {
			d.t.Fatalf("%.50s: %v", command, err)
		}
		reply = fmt.Sprint(value)
	}
	return reply
}

func runImport(t *testing.T, cfg Config) (*Result, error) {
	t.Helper()
	cfg.Connections = 2
	if cfg.Attempts == 0 {
		cfg.Attempts = 12
	}
	return Run(t.Context(), &base.Env{Stderr: io.Discard, Now: time.Now}, cfg)
}

// repeatItem returns more items than fit in one page. Each is format applied to its number.
func repeatItem(format string) string {
	var text strings.Builder
	for i := range pageItems + 5 {
		fmt.Fprintf(&text, " "+format, i)
	}
	return text.String()
}

// checkAllTypes imports keys of every type twice, and compares them with commands that the importer does not rely on.
func checkAllTypes(t *testing.T, source, target database) {
	t.Helper()
	source.run("SET s\x00\xff v\x00\xff", "SET empty ", "SET ttl v PXAT 99999999999123", "HSET h"+repeatItem("f%[1]d v%[1]d"),
		"SADD set"+repeatItem("m%d"), "ZADD z inf top -inf bottom"+repeatItem("%[1]d.1 m%[1]d"), "RPUSH l a a"+repeatItem("e%d"),
		"PEXPIREAT l 99999999999456", "XADD drained 7-7 a b", "XDEL drained 7-7", "XGROUP CREATE unused g $ MKSTREAM")
	entries := make([]request, pageItems+5)
	for i := range entries {
		entries[i].args = []any{"XADD", "x", i + 1, "f", i, "f", "again"}
	}
	if err := source.send(t.Context(), entries...); err != nil {
		t.Fatal(err)
	}
	source.run("XGROUP CREATE x g 0", "XGROUP CREATECONSUMER x g idle", "XREADGROUP GROUP g ann COUNT 1002 STREAMS x >",
		"XCLAIM x g bob 0 1002-0 RETRYCOUNT 7", "XACK x g 1-0", "XDEL x 1005-0", "PEXPIREAT x 99999999999789")
	for _, wantCopied := range []int{10, 0} {
		r, err := runImport(t, Config{Source: source.address, Target: target.address})
		if err != nil || r.Copied != wantCopied || r.Already != 10-wantCopied || r.Verified != 10 {
			t.Fatalf("got %+v, %v; want %d copied and 10 verified keys", r, err, wantCopied)
		}
	}
	for _, command := range []string{
		"DBSIZE", "GET s\x00\xff", "EXISTS empty", "PEXPIRETIME ttl", "PEXPIRETIME l", "PEXPIRETIME x", "PEXPIRETIME h", "HLEN h", "HGET h f1004",
		"SCARD set", "ZRANGE z 0 -1", "ZCOUNT z 3.1 3.1", "LRANGE l 0 -1", "XRANGE x - +", "XPENDING x g", "XINFO GROUPS x",
		"XINFO GROUPS unused", "XADD drained 7-* a b", "XADD x 1005-* a b", "XREADGROUP GROUP g ann STREAMS x >",
	} {
		if got, want := target.run(command), source.run(command); got != want {
			t.Errorf("%q: got %.200s, want %.200s", command, got, want)
		}
	}
	if got := target.run("XPENDING x g - + 9 bob"); !strings.HasSuffix(got, " 7]]") {
		t.Errorf("got pending entries %s, want one with 7 deliveries", got)
	}
}

// startProxy forwards connections to a database. It passes the bytes that clients send to inspect first. If that
// returns false, the proxy delivers the bytes but disconnects the client, which cannot know the outcome.
func startProxy(t *testing.T, to Address, inspect func(sent string) bool) Address {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var running sync.WaitGroup
	t.Cleanup(func() { listener.Close(); running.Wait() })
	upstream := net.JoinHostPort(to.Host, to.Port)
	running.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			server, err := net.Dial("tcp", upstream)
			if err != nil {
				client.Close()
				continue
			}
			running.Go(func() { _, _ = io.Copy(client, server); server.Close() })
			running.Go(func() {
				defer server.Close()
				for buf := make([]byte, 1<<20); ; {
					n, err := client.Read(buf)
					if err != nil {
						return
					}
					if !inspect(string(buf[:n])) {
						client.Close()
					}
					_, _ = server.Write(buf[:n])
				}
			})
		}
	})
	_, to.Port, _ = net.SplitHostPort(listener.Addr().String())
	return to
}

func TestImport(t *testing.T) {
	hostPort, next := startNode(t), 0
	openPair := func(t *testing.T) (source, target database) {
		t.Helper()
		next++
		return openDatabase(t, hostPort, next), openDatabase(t, hostPort, next+8)
	}
	t.Run("all types", func(t *testing.T) {
		if testing.Short() {
			t.Skip("writes of 1,000 items are too slow for -short")
		}
		source, target := openPair(t)
		checkAllTypes(t, source, target)
	})
	t.Run("existing keys", func(t *testing.T) {
		source, target := openPair(t)
		source.run("RPUSH order a b", "SET type v", "SET expiry v", "SET new v")
		target.run("RPUSH order b a", "SADD type v", "SET expiry v EX 9999", "SET unrelated v")
		cfg := Config{Source: source.address, Target: target.address, KeepExtra: true}
		r, err := runImport(t, cfg)
		if err == nil || r.Copied != 1 || r.Failed != 3 || len(r.Failures) != 3 || target.run("LRANGE order 0 -1") != "[b a]" {
			t.Fatalf("without Replace: got %+v, %v; want three keys to be kept and reported", r, err)
		}
		cfg.Replace = true
		r, err = runImport(t, cfg)
		if err != nil || r.Replaced != 3 || r.OnlyInTarget != 1 || target.run("LRANGE order 0 -1") != "[a b]" {
			t.Fatalf("with Replace: got %+v, %v; want three keys to be replaced", r, err)
		}
	})
	t.Run("extra keys", func(t *testing.T) {
		source, target := openPair(t)
		target.run("SET app:old v", "SET other v")
		cfg := Config{Source: source.address, Target: target.address, Match: "app:*", DeleteExtra: true}
		if r, err := runImport(t, cfg); err == nil {
			t.Fatalf("got %+v, want an empty source to be refused", r)
		}
		source.run("SET app:new v", "SET ignored v")
		cfg.DeleteExtra = false
		if r, err := runImport(t, cfg); err == nil || len(r.Failures) != 1 || r.Failures[0].Key != "app:old" {
			t.Fatalf("got %+v, %v; want a failure that names app:old", r, err)
		}
		cfg.DeleteExtra = true
		if r, err := runImport(t, cfg); err != nil || fmt.Sprint(r.ExtraKeys) != "[app:old]" || target.run("KEYS *") != "[app:new other]" {
			t.Fatalf("got %+v, %v; want only app:old to be deleted", r, err)
		}
	})
	t.Run("broken connections", func(t *testing.T) {
		source, target := openPair(t)
		source.run("RPUSH l" + repeatItem("e%d"))
		var pushes atomic.Int32
		cfg := Config{Source: source.address, Attempts: 1, Target: startProxy(t, target.address, func(sent string) bool {
			return !strings.Contains(sent, "RPUSH") || pushes.Add(1)%2 == 1 || pushes.Load() > 4
		})}
		if r, err := runImport(t, cfg); err == nil {
			t.Fatalf("got %+v, want the only attempt to fail", r)
		}
		source.run("LSET l 0 changed") // so that the next run must rewrite the list, even if the last push was applied
		cfg.Attempts = 0
		r, err := runImport(t, cfg)
		if err != nil || r.Retried == 0 || target.run("LRANGE l 0 -1") != source.run("LRANGE l 0 -1") || target.run("DBSIZE") != "1" {
			t.Fatalf("got %+v, %v; want an exact copy after a retry", r, err)
		}
	})
	t.Run("changes and losses are reported", func(t *testing.T) {
		source, target := openPair(t)
		source.run("SET changed 1", "SET deleted 1", "XADD x 1-0 a b", "XADD x 2-0 a b", "XGROUP CREATE x g 0",
			"XREADGROUP GROUP g ann STREAMS x >", "XDEL x 1-0", "SET lasting 1")
		var scans atomic.Int32
		r, err := runImport(t, Config{Target: target.address, Source: startProxy(t, source.address, func(sent string) bool {
			if strings.Contains(sent, "\nSCAN") && scans.Add(1) == 2 {
				source.run("SET changed 2", "DEL deleted", "SET created 1")
				target.run("EXPIRE lasting 9999")
			}
			return true
		})})
		if err == nil || r.Different != 5 || target.run("XPENDING x g") != "[1 2-0 2-0 [[ann 1]]]" {
			t.Fatalf("got %+v, %v; want five different keys", r, err)
		}
		want := map[string]string{
			"changed": "changed during", "deleted": "deleted in the source", "created": "missing", "x": "XACK", "lasting": "default TTL",
		}
		for _, f := range r.Failures {
			if !strings.Contains(f.Error, want[f.Key]) {
				t.Errorf("%s: got %q, want %q", f.Key, f.Error, want[f.Key])
			}
		}
	})
}

func TestModuleTypeIsReported(t *testing.T) {
	r := reader{keyState: keyState{kind: "ReJSON-RL"}}
	if r.start(0); r.err == nil || r.isGone() {
		t.Errorf("got error %v and gone=%v, want a failure", r.err, r.isGone())
	}
}

func TestRepeatedItemCountsOnce(t *testing.T) {
	read := func(members ...any) keyState {
		r := reader{keyState: keyState{kind: "set"}}
		r.start(0)
		r.reads[0].handle([]any{"0", members})
		return r.keyState
	}
	if got, want := read("a", "b", "a"), read("b", "a"); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestFieldExpiryIsReported(t *testing.T) {
	for _, keyspace := range []string{"keys=1,subexpiry=1", "keys=1,keys_with_volatile_items=10"} {
		state := sourceState{runIDs: map[string]string{}}
		if err := state.addServer(Address{}, map[string]string{"db0": keyspace}); err != nil || !state.expiringFields {
			t.Fatalf("%s: got %+v, %v; want expiring fields", keyspace, state, err)
		}
		r := reader{features: state.features}
		r.checkFields([]any{"a", "1", "b", "2"})
		if r.reads[0].handle([]any{int64(-1), int64(500)}); r.lost == nil {
			t.Errorf("%s: the expiry was not reported", keyspace)
		}
	}
}

func TestUnreliableSourceIsRefused(t *testing.T) {
	for _, tt := range []struct {
		info                 map[string]string
		copyable, followable bool
	}{
		{map[string]string{"run_id": "first"}, true, true},
		{map[string]string{"run_id": "restarted"}, true, false},
		{map[string]string{"run_id": "first", "master_host": "h", "master_link_status": "up"}, true, false},
		{map[string]string{"run_id": "first", "master_host": "h", "master_link_status": "down"}, false, false},
		{map[string]string{"run_id": "first", "server_mode": "sentinel"}, false, false},
	} {
		state, earlier := sourceState{runIDs: map[string]string{}}, sourceState{runIDs: map[string]string{Address{}.String(): "first"}}
		copyable := state.addServer(Address{}, tt.info) == nil
		if followable := copyable && state.checkFollowable(earlier) == nil; copyable != tt.copyable || followable != tt.followable {
			t.Errorf("%v: got copyable=%v, followable=%v", tt.info, copyable, followable)
		}
	}
}

func TestURLNeverShowsCredentials(t *testing.T) {
	for url, want := range map[string]string{
		"redis://ann:hunter2@host":            "redis://host:6379/5",
		"REDISS://:hunter2%2F@[::1]:7000/2":   "rediss://[::1]:7000/2",
		"redis://ann:hunter2/x@host":          errBadURL.Error(),
		"redis://ann:12#hunter2@host":         errBadURL.Error(),
		"redis://ann:12/hunter2@host":         errBadURL.Error(),
		"redis://host:6379/0?password=hunter": errURLQuery.Error(),
	} {
		a, err := ParseURL(url, 5)
		got := a.String()
		if err != nil {
			got = err.Error()
		}
		if got != want {
			t.Errorf("%s: got %q, want %q", url, got, want)
		}
	}
}
