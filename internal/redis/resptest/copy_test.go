package resptest

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/node/api/schema"
)

// copyBucket asks the node to copy a bucket. It returns the numbers of copied, unchanged and deleted keys,
// separated by spaces.
func copyBucket(t *testing.T, from, to, query string) string {
	t.Helper()
	status, reply := httpRequest(t, "POST", "/v1/copy/"+to+"?non_atomic=true&from="+from+query, "", "")
	var out schema.CopyResult
	_, document, _ := strings.Cut(reply, "[]") // skip the content type and the empty metadata "[]" before the body
	if err := json.Unmarshal([]byte(document), &out); err != nil || status != 200 || len(out.Failed) > 0 {
		t.Fatalf("%d %s, %v", status, reply, err)
	}
	return fmt.Sprint(out.Copied, out.Same, out.Deleted)
}

// expectSameReplies sends each command on both connections, and fails the test if the replies differ.
func expectSameReplies(t *testing.T, a, b *conn, commands ...string) {
	t.Helper()
	for _, command := range commands {
		if was, is := a.doLine(command), b.doLine(command); was != is {
			t.Errorf("%s: %.300s in the source, but %.300s in the copy", command, was, is)
		}
	}
}

func TestCopiedBuckets(t *testing.T) {
	trials.SkipUnlessSlow(t)
	skipIfShort(t)
	const from, to = "redis-5~slot", "redis-13~one"
	a, b := connect(t), connect(t)
	a.doLine("SELECT 5")
	b.doLine("SELECT 13")
	b.doLine("SET own yes") // the first write creates the database's bucket
	for _, command := range []string{
		"SET text milk EX 3600", "INCR number", "SADD set a b c", "HSET hash a 1 b 2", "HINCRBY hash a 5", "ZADD zset 1 a 2.5 b",
		"ZINCRBY zset 1 a", "RPUSH list a b c", "PEXPIREAT list 4102444800000", "XADD stream 1-1 name Ann", "XADD stream 2-1 name Bob",
		repeatArgs("SADD large", 2500, "member-%d"), repeatArgs("RPUSH long", 3000, strings.Repeat("x", 700)+"%d"),
		"SET big " + strings.Repeat("x", 900_000),
	} {
		if got := a.doLine(command); strings.HasPrefix(got, "ERR") || strings.HasPrefix(got, "WRONG") {
			t.Fatalf("%.50s: %s", command, got)
		}
	}
	httpRequest(t, "PUT", "/v1/kv/"+from+"/doc", "text/markdown", "# Milk")
	commands := []string{
		"GET text", "PEXPIRETIME text", "GET number", "SMEMBERS set", "HGETALL hash", "ZRANGE zset 0 -1 WITHSCORES", "LRANGE list 0 -1",
		"PEXPIRETIME list", "XRANGE stream - +", "XINFO STREAM stream", "SMEMBERS large", "TYPE large", "LRANGE long 0 -1", "GET big", "PTTL set",
	}
	check := func(how, want string) {
		t.Helper()
		if got := copyBucket(t, from, to, how); got != want {
			t.Errorf("copied, unchanged and deleted keys: %s, want %s", got, want)
		}
		expectSameReplies(t, a, b, commands...)
	}
	check("", "11 0 0")
	_, was := httpRequest(t, "GET", "/v1/kv/"+from+"/doc", "", "")
	if _, is := httpRequest(t, "GET", "/v1/kv/"+to+"/doc", "", ""); is != was || !strings.Contains(is, "markdown] [ann]") {
		t.Errorf("a value with a content type: %s, want %s", is, was)
	}
	check("", "0 11 0")

	// A copy replaces the keys that differ. Keys that exist only in the target are kept, unless delete=true
	// is given.
	for _, command := range []string{
		"LPOP list", "SREM large member-7",
		"DEL text", "PERSIST list", "RPUSH long end", "HDEL hash b", "SET set x",
	} {
		a.doLine(command)
	}
	if got := copyBucket(t, from, to, ""); got != "5 5 0" || b.doLine("GET text") != `"milk"` {
		t.Errorf("changes: %s", got)
	}
	check("&delete=true", "0 10 2")

	// With missing=true, a copy does not overwrite the keys that clients have written to the target.
	for _, command := range []string{"SADD new a", "RPUSH list x", repeatArgs("SADD part", 1500, "member-%d")} {
		a.doLine(command)
	}
	b.doLine("DEL list")
	b.doLine("RPUSH list client")
	b.doLine("SADD part member-1 client")
	httpRequest(t, "PUT", "/v1/kv/"+to+"/part", "application/x-starling-unfinished-copy", "")
	if got := copyBucket(t, from, to, "&missing=true"); got != "2 10 0" || b.doLine("LRANGE list 0 -1") != `["client"]` {
		t.Errorf("missing keys: %s", got)
	}
	expectSameReplies(t, a, b, "SMEMBERS new")
	if n, kind := b.doLine("SCARD part"), b.doLine("TYPE part"); n != "1501" || kind != "set" {
		t.Errorf("the partly copied key has %s items and type %s, want 1501 and set", n, kind)
	}

	for range 12 { // build a list that is too large for one reply
		a.doLine(repeatArgs("RPUSH huge", 1000, strings.Repeat("y", 900)+"%d"))
	}
	if got := copyBucket(t, from, to, ""); got != "3 10 0" {
		t.Errorf("with a large key: %s", got)
	}
	expectSameReplies(t, a, b, "LLEN huge", "LINDEX huge 0", "LINDEX huge 7000", "LINDEX huge -1", "LRANGE list 0 -1", "SMEMBERS part")
	httpRequest(t, "PUT", "/v1/buckets/flat", "", `{"policy": "lww"}`)
	if _, got := httpRequest(t, "POST", "/v1/copy/flat?from="+from, "", ""); strings.Count(got, "starling bucket set flat --home") != 4 {
		t.Errorf("copying lists to a bucket without homes: %s", got)
	}
}

// A key that is modified during a copy is copied as a consistent snapshot.
func TestCopyIsAtomicPerKey(t *testing.T) {
	a, b := connect(t), connect(t)
	a.doLine("SELECT 6")
	b.doLine("SELECT 14")
	b.doLine("SET own yes")
	a.doLine("HSET pair a 0 b 0")
	ended, stop := make(chan string), make(chan struct{})
	go func() {
		defer close(ended)
		for i := 0; ; i++ {
			select {
			case <-stop:
				return
			default:
				a.doLine(fmt.Sprintf("HSET pair a %d b %d", i, i))
			}
		}
	}()
	seen := map[string]bool{}
	for range 100 {
		copyBucket(t, "redis-6~slot", "redis-14~one", "")
		got := b.doLine("HMGET pair a b")
		if words := strings.Fields(strings.Trim(got, "[]")); len(words) != 2 || words[0] != words[1] {
			t.Fatalf("the copy contains half of an atomic write: %s", got)
		}
		seen[got] = true
	}
	close(stop)
	<-ended
	if len(seen) < 10 {
		t.Errorf("the copies saw only %d different values, too few to test concurrency", len(seen))
	}
}
