package resptest

import (
	"encoding/binary"
	"fmt"
	"math/bits"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node"
)

// These tests use keys that are too large to be changed item by item in one step, or to be read in one message. Their
// members have 2,000 bytes, so that a few thousand suffice.

const largeKeyMembers = 9000

func longMember(i int) string { return fmt.Sprintf("%02000d", i) }

// fillSortedSet adds the members from 0 to n-1, each with its number as its score, to a key in database 8.
func fillSortedSet(t *testing.T, key string, n int) *conn {
	t.Helper()
	skipIfShort(t)
	c := connect(t)
	c.doLine("SELECT 8")
	for from := 0; from < n; from += 1000 {
		args := []string{"ZADD", key}
		for i := from; i < from+1000; i++ {
			args = append(args, strconv.Itoa(i), longMember(i))
		}
		if got := c.do(args...); got != "1000" {
			t.Fatal(got)
		}
	}
	return c
}

// repeatBeside calls background with c, which it switches to database 8, until foreground has returned.
func repeatBeside(c *conn, background func(c *conn, i int), foreground func()) {
	c.doLine("SELECT 8")
	var done atomic.Bool
	var running sync.WaitGroup
	defer running.Wait()
	defer done.Store(true)
	running.Go(func() {
		for i := 0; !done.Load(); i++ {
			background(c, i)
		}
	})
	foreground()
}

// expectOneStep checks that a sorted set has no other size than the two given ones while change runs.
func expectOneStep(t *testing.T, key string, before, after int, change func()) {
	t.Helper()
	repeatBeside(connect(t), func(c *conn, _ int) {
		if n, err := strconv.Atoi(c.do("ZCARD", key)); err == nil && n != before && n != after {
			t.Errorf("the sorted set had %d members, want %d or %d", n, before, after)
		}
	}, change)
}

func TestScriptReplacesLargeKey(t *testing.T) {
	trials.SkipUnlessSlow(t)
	c := fillSortedSet(t, "replaced", largeKeyMembers)
	c.expect(t, "EXPIRE replaced 1000", "1")
	const script = `redis.call('zadd', KEYS[1], 1, 'early') redis.call('del', KEYS[1]) redis.call('zincrby', KEYS[1], 2, ARGV[1]) `
	c.do("EVAL", script+"error('undo')", "1", "replaced", longMember(5))
	c.expect(t, "ZCARD replaced", strconv.Itoa(largeKeyMembers))
	c.do("EVAL", script, "1", "replaced", longMember(5))
	c.expect(t, "ZCARD replaced", "1")
	c.expect(t, "ZCOUNT replaced 2 2", "1")
	c.expect(t, "TTL replaced", "-1")
}

func TestLargeRangeIsRemovedInOneStep(t *testing.T) {
	skipUnlessSlow(t)
	c := fillSortedSet(t, "trimmed", largeKeyMembers)
	c.expect(t, "EXPIREAT trimmed 9000000000", "1")
	expectOneStep(t, "trimmed", largeKeyMembers, 3, func() {
		c.expect(t, "ZREMRANGEBYRANK trimmed 1 -3", strconv.Itoa(largeKeyMembers-3))
	})
	c.expect(t, "ZRANGE trimmed 0 -1", quotedList(longMember(0), longMember(largeKeyMembers-2), longMember(largeKeyMembers-1)))
	c.expect(t, "EXPIRETIME trimmed", "9000000000")
}

// Neither half fits into one step.
func TestHalfOfLargeSortedSetIsNotRemoved(t *testing.T) {
	skipUnlessSlow(t)
	c := fillSortedSet(t, "halved", 2*largeKeyMembers)
	c.expect(t, "ZREMRANGEBYSCORE halved 0 "+strconv.Itoa(largeKeyMembers-1), "ERR .*")
	c.expect(t, "ZCARD halved", strconv.Itoa(2*largeKeyMembers))
	c.expect(t, "ZREMRANGEBYSCORE halved 0 999", "1000")
}

// A step can neither remove the set item by item, nor write the value again, whose context clients may hold.
func TestHTTPRefusesDeleteOfSeveralSteps(t *testing.T) {
	skipUnlessSlow(t)
	httpRequest(t, http.MethodPut, "/v1/buckets/crowded", "", `{"home": true}`)
	httpRequest(t, http.MethodPut, "/v1/kv/crowded/k", "", "value")
	members := make([]string, 200)
	for from := 0; from < largeKeyMembers; from += len(members) {
		for i := range members {
			members[i] = longMember(from + i)
		}
		httpRequest(t, http.MethodPost, "/v1/set/crowded/k", "", `{"add": ["`+strings.Join(members, `","`)+`"]}`)
	}
	status, reply := httpRequest(t, http.MethodDelete, "/v1/set/crowded/k", "", "")
	if status != http.StatusRequestEntityTooLarge || !strings.Contains(reply, "not_applied") || !strings.Contains(reply, "in parts") {
		t.Errorf("got %d %s, want a refusal with the remedy", status, reply)
	}
	if _, reply := httpRequest(t, http.MethodGet, "/v1/set/crowded/k?limit=1", "", ""); !strings.Contains(reply, longMember(0)) {
		t.Errorf("the first member is gone: %.200s", reply)
	}
}

func TestHTTPDeletesLargeCollectionInOneStep(t *testing.T) {
	trials.SkipUnlessSlow(t)
	c := fillSortedSet(t, "mixed", largeKeyMembers)
	httpRequest(t, http.MethodPost, "/v1/hash/redis-8~one/mixed", "", `{"set": {"name": "Ann"}}`)
	httpRequest(t, http.MethodPost, "/v1/counter/redis-8~one/mixed", "", `{"add": 7}`)
	c.expect(t, "EXPIREAT mixed 9000000000", "1")
	expectOneStep(t, "mixed", largeKeyMembers, 0, func() {
		if _, reply := httpRequest(t, http.MethodDelete, "/v1/zset/redis-8~one/mixed", "", ""); !strings.Contains(reply, `"removed":9000`) {
			t.Error(reply)
		}
	})
	c.expect(t, "HGET mixed name", `"Ann"`)
	c.expect(t, "GET mixed", `"7"`)
	c.expect(t, "EXPIRETIME mixed", "9000000000")
}

func TestHTTPReadsOneVersion(t *testing.T) {
	trials.SkipUnlessSlow(t)
	c := connect(t)
	c.doLine("SELECT 8")
	c.expect(t, "ZADD paged 1 a", "1")
	for batch := range strings.SplitSeq("0123456789", "") { // under the race detector, one large write can time out
		c.expect(t, repeatArgs("ZADD paged", 30, "0 m"+batch+"-%d"), "30")
		c.expect(t, repeatArgs("ZREM paged", 30, "m"+batch+"-%d"), "30")
	}
	repeatBeside(connect(t), func(c *conn, i int) {
		const swap = `redis.call('zrem', KEYS[1], ARGV[1]) redis.call('zadd', KEYS[1], 1, ARGV[2])`
		c.do("EVAL", swap, "1", "paged", "az"[i%2:][:1], "za"[i%2:][:1])
	}, func() {
		for i := range 200 {
			target := "/v1/zset/redis-8~one/paged?by=" + []string{"name", "score"}[i%2]
			if _, reply := httpRequest(t, http.MethodGet, target, "", ""); strings.Count(reply, `"score":1`) != 1 {
				t.Fatalf("%s: %s, want one member", target, reply)
			}
		}
	})
}

// The reply exceeds the memory of a procedure, and the size of a message between nodes.
func TestLargeReadBesideWriter(t *testing.T) {
	skipUnlessSlow(t)
	cfg := nodeConfig(t.TempDir())
	cfg.Redis.HeldBytes = 256 << 20
	n, err := node.Start(t.Context(), cfg, zap.NewNop())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = n.Close() })
	if err := awaitReady(n.RedisAddress()); err != nil {
		t.Fatal(err)
	}
	c := connectTo(t, n.RedisAddress())
	c.doLine("SELECT 8")
	c.expect(t, "HSET wide a 0 z 0", "2")
	value := strings.Repeat("v", 1<<20)
	for i := range 40 {
		c.do("HSET", "wide", fmt.Sprint("m", i), value)
	}
	repeatBeside(connectTo(t, n.RedisAddress()), func(c *conn, i int) {
		c.do("HSET", "wide", "a", strconv.Itoa(i), "z", strconv.Itoa(i))
	}, func() {
		got := strings.Fields(strings.Trim(c.do("HVALS", "wide"), "[]"))
		if len(got) != 42 || got[0] != got[41] || len(slices.Compact(got[1:41])) != 1 {
			t.Errorf("HVALS returned %.20q", got)
		}
	})
}

func TestTransactionListsKeysOfGroup(t *testing.T) {
	trials.SkipUnlessSlow(t)
	skipIfShort(t)
	c := connect(t)
	for _, line := range []string{"SELECT 15", repeatArgs("MSET", 2500, "k%d v"), "WATCH k1", "MULTI", "FLUSHDB", "SET a 1", "DBSIZE"} {
		c.doLine(line)
	}
	c.expect(t, "EXEC", "[OK OK 1]")
	c.expect(t, "FLUSHDB", "OK")
}

// A transaction combines its changes into one operation for each record. That must store what the commands would
// store one by one. The test tries all short sequences of commands that affect a value or its expiry.
func TestTransactionStoresSameAsSingleCommands(t *testing.T) {
	skipUnlessSlow(t)
	commands := []string{
		"SET k 1e20", "SET k 5 PXAT 1", "SET k 7 KEEPTTL", "INCRBYFLOAT k -1e20", "INCRBYFLOAT k 0.5", "DEL k", "LPOP k", "PERSIST k",
		"EXPIREAT k 8000000000",
	}
	c, keys := connect(t), 0
	run := func(lines ...string) string {
		keys++
		lines = slices.Concat([]string{"RPUSH k a", "EXPIREAT k 9000000000"}, lines, []string{"GET k", "EXPIRETIME k"})
		for i, line := range lines {
			lines[i] = c.doLine(strings.Replace(line, " k", fmt.Sprint(" combined", keys), 1))
		}
		return fmt.Sprint(lines[len(lines)-2:])
	}
	for i, n := 0, len(commands); i < n*n*n; i++ {
		first, second, third := commands[i/n/n], commands[i/n%n], commands[i%n]
		want := run(first, second, third)
		if all, two := run("MULTI", first, second, third, "EXEC"), run(first, "MULTI", second, third, "EXEC"); all != want || two != want {
			t.Fatalf("%s; %s; %s: transactions left %s and %s, want %s", first, second, third, all, two, want)
		}
	}
}

func TestValuesWithEqualChecksumsStayApart(t *testing.T) {
	// These are constants of xxHash64. The fifth word of b cancels the effect of its first.
	var p1, p2, inverseP2 uint64 = 11400714785074694791, 14029467366897019727, 839798700976720815
	mix := func(word uint64) uint64 { return bits.RotateLeft64(p1+p2+word*p2, 31) * p1 }
	a, b := make([]byte, 8192), make([]byte, 8192)
	b[0] = 1
	if binary.LittleEndian.PutUint64(b[32:], (mix(0)-mix(1))*inverseP2); kv.Checksum(a) != kv.Checksum(b) {
		t.Fatal("the checksums differ")
	}
	c := checker{conn: connect(t), t: t}
	c.want("OK", "MSET", "{equal}a", string(a), "{equal}b", string(b))
	c.want("2", "HSET", "equal", "a", string(a), "b", string(b))
	c.want(quotedList(string(a), string(b)), "MGET", "{equal}a", "{equal}b")
	c.want(quotedList(string(a), string(b)), "HVALS", "equal")
}

// The replies of the reads use up the transaction's memory, so that its last write cannot run.
func TestLimitStopsNoTransactionHalfway(t *testing.T) {
	trials.SkipUnlessSlow(t)
	skipIfShort(t)
	c := connect(t)
	c.do("SET", "halfway:large", strings.Repeat("v", 1<<20))
	c.expectTransaction(t, "INCR halfway:first;"+strings.Repeat("GET halfway:large;", 70)+"APPEND halfway:large x", "ERR nothing was done.*")
	c.expect(t, "EXISTS halfway:first", "0")
}

// The transaction's replies use up its memory. DEL then removes the string, but cannot read the list.
func TestLimitStopsNoCommandHalfway(t *testing.T) {
	trials.SkipUnlessSlow(t)
	skipIfShort(t)
	c := connect(t)
	c.do("SET", "{limit}a", strings.Repeat("v", 1<<20-len("$1048564\r\n\r\n")))
	c.doLine("RPUSH {limit}b x")
	c.doLine("MULTI")
	for range 64 {
		c.doLine("GET {limit}a")
	}
	c.doLine("DEL {limit}a {limit}b")
	if got := c.doLine("EXEC"); !strings.Contains(got, "nothing was done") {
		t.Errorf("the reply of EXEC ends in %q", got[max(0, len(got)-200):])
	}
	c.expect(t, "EXISTS {limit}a {limit}b", "2")
}

func TestStoppedScriptInTransactionWritesNothing(t *testing.T) {
	c := connect(t)
	c.doLine("RPUSH stopped job")
	c.doLine("MULTI")
	c.do("EVAL", "redis.call('lpop', KEYS[1]) return #string.rep('x', 1e9)", "1", "stopped")
	if got := c.doLine("EXEC"); !strings.Contains(got, "nothing was written") {
		t.Errorf("EXEC replied %s", got)
	}
	c.expect(t, "LLEN stopped", "1")
}

func TestHTTPDeletesCounterThatOutlivedItsSibling(t *testing.T) {
	trials.SkipUnlessSlow(t)
	httpRequest(t, http.MethodPut, "/v1/buckets/outlived", "", `{"home": true}`)
	for value, want := range map[string]int{"10": http.StatusNotFound, "text": http.StatusOK} {
		getStatus := func() int {
			status, _ := httpRequest(t, http.MethodGet, "/v1/kv/outlived/"+value+"?exact=true", "", "")
			return status
		}
		httpRequest(t, http.MethodPut, "/v1/kv/outlived/"+value, "", value)
		httpRequest(t, http.MethodPut, "/v1/kv/outlived/"+value+"?ttl=1s", "", "50")
		waitUntil(t, func() bool { return getStatus() == http.StatusOK })
		if httpRequest(t, http.MethodDelete, "/v1/counter/outlived/"+value, "", ""); getStatus() != want {
			t.Errorf("after the delete, the value %q has the status %d, want %d", value, getStatus(), want)
		}
	}
}
