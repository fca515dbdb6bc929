package resptest

import (
	"net/http"
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/trials"
)

func TestTransactions(t *testing.T) {
	testBothProtocols(t, []step{
		{"EXEC", "ERR EXEC without MULTI", ""},
		{"DISCARD", "ERR DISCARD without MULTI", ""},
		{"MULTI", "OK", ""},
		{"MULTI", "ERR MULTI calls can not be nested", ""},
		{"SET KEY 1", "QUEUED", ""},
		{"INCR KEY", "QUEUED", ""},
		{"HGET KEY x", "QUEUED", ""},
		{"EXEC", "[OK 2 WRONGTYPE Operation against a key holding the wrong kind of value]", ""},
		{"MULTI", "OK", ""},
		{"SET KEY 5", "QUEUED", ""},
		{"NOTHING", "ERR unknown command 'NOTHING', with args beginning with: ", ""},
		{"EXEC", "EXECABORT Transaction discarded because of previous errors.", ""},
		{"MULTI", "OK", ""},
		{"SET KEY 5", "QUEUED", ""},
		{"LCS KEY KEY", "ERR unknown command 'lcs': read both values and compare them in the client", ""},
		{"EXEC", "EXECABORT Transaction discarded because of previous errors.", ""},
		{"MULTI", "OK", ""},
		{"SET KEY 5", "QUEUED", ""},
		{"DISCARD", "OK", ""},
		{"GET KEY", `"2"`, ""},
		{"MULTI", "OK", ""},
		{"EXEC", "[]", ""},
		{"MULTI", "OK", ""},
		{"WATCH KEY", "ERR WATCH inside MULTI is not allowed", ""},
		{"INCR KEY", "QUEUED", ""},
		{"PING", "QUEUED", ""}, // PING uses no key, but its reply must keep its place in the result of EXEC
		{"HGET KEY x", "QUEUED", ""},
		{`EVAL "return redis.call('incr', ARGV[1])" 1 KEY "KEY"`, "QUEUED", ""},
		{"GET KEY", "QUEUED", ""},
		{"EXEC", `[3 PONG WRONGTYPE Operation against a key holding the wrong kind of value 4 "4"]`, ""},
	})
}

const errNotAtomic = "ERR nothing was done, because the transaction cannot be atomic.*"

// expectTransaction sends commands, which are separated by semicolons, in a transaction. It checks the reply of EXEC like [conn.expect].
func (c *conn) expectTransaction(t *testing.T, commands, want string) {
	t.Helper()
	for line := range strings.SplitSeq("MULTI;"+commands, ";") {
		c.doLine(line)
	}
	c.expect(t, "EXEC", want)
}

func TestTransactionNeverRunsInPieces(t *testing.T) {
	httpRequest(t, http.MethodPut, "/v1/buckets/redis-3~one", "", `{"policy": "lww", "home": true, "max_value": 100}`)
	c := connect(t)
	c.doLine("SELECT 3")
	for _, rest := range []string{"SELECT 1; SET other 1", "SCAN 7", "FLUSHALL", "SET other " + strings.Repeat("v", 200)} {
		c.expectTransaction(t, "SET piece 1;"+rest, "ERR nothing was done.*")
		c.expect(t, "EXISTS piece other", "0")
	}
	c.expectTransaction(t, "FLUSHALL", "["+errNotAtomic+"]")
	c.expectTransaction(t, "SELECT 0; GET piece; PING", "[OK nil PONG]")
}

// Each command in a single-key transaction sees the effects of the earlier commands, including the expiry.
func TestTransactionOnOneKey(t *testing.T) {
	testBothProtocols(t, []step{
		{"MULTI", "OK", ""},
		{"SET KEY 0 EX 1000 NX", "QUEUED", ""},
		{"INCR KEY", "QUEUED", ""},
		{"TTL KEY", "QUEUED", ""},
		{"EXEC", "[OK 1 1000]", ""},
		{"TTL KEY", "~1000", ""},
		{"MULTI", "OK", ""},
		{"SET KEY 0 EX 1000 NX", "QUEUED", ""},
		{"INCR KEY", "QUEUED", ""},
		{"EXEC", "[nil 2]", ""},
		{"TTL KEY", "~1000", ""},
		{"MULTI", "OK", ""},
		{"DEL KEY", "QUEUED", ""},
		{"SADD KEY a b", "QUEUED", ""},
		{"SMEMBERS KEY", "QUEUED", ""},
		{"EXEC", `[1 2 ["a" "b"]]`, `[1 2 ~["a" "b"]]`},
	})
}

func TestWatch(t *testing.T) {
	testBothProtocols(t, []step{
		{"SELECT " + slotDB, "OK", ""},
		{"WATCH KEY", "OK", ""},
		{`WATCH KEY "KEY"`, "OK", ""},
		{"WATCH KEY other", errNotOneGroup, ""},
		{"WATCH other", errNotOneGroup, ""},
		{"GET KEY", "nil", ""},
		{"MULTI", "OK", ""},
		{"SET KEY 5", "QUEUED", ""},
		{"PING", "QUEUED", ""},
		{"EXEC", "[OK PONG]", ""},
		{"WATCH KEY", "OK", ""},
		{"GET KEY", `"5"`, ""},
		{"SET KEY 5", "OK", ""},
		{"MULTI", "OK", ""},
		{"SET KEY 6", "QUEUED", ""},
		{"PING", "QUEUED", ""},
		{"EXEC", "nil", ""},
		{"GET KEY", `"5"`, ""},
		{"WATCH KEY", "OK", ""},
		{"MULTI", "OK", ""},
		{"SET KEY 6", "QUEUED", ""},
		{"SET other 6", "QUEUED", ""},
		{"EXEC", errNotOneGroup, ""},
		{"GET KEY", `"5"`, ""},
		{"WATCH KEY", "OK", ""},
		{"INCR KEY", "6", ""},
		{"UNWATCH", "OK", ""},
		{"MULTI", "OK", ""},
		{"EXEC", "[]", ""},
		{"WATCH KEY", "OK", ""},
		{"INCR KEY", "7", ""},
		{"MULTI", "OK", ""},
		{"EXEC", "nil", ""},
		{"WATCH KEY", "OK", ""},
		{"INCR KEY", "8", ""},
		{"MULTI", "OK", ""},
		{"DISCARD", "OK", ""},
		{"MULTI", "OK", ""},
		{"GET KEY", "QUEUED", ""},
		{"EXEC", `["8"]`, ""},
	})
}

// A change to a watched key aborts the transaction, even if a second change undoes it.
func TestWatchNoticesChangesThatCancelOut(t *testing.T) {
	for _, db := range []string{"0", slotDB} {
		c, other := connect(t), connect(t)
		c.expect(t, "SELECT "+db, "OK")
		other.expect(t, "SELECT "+db, "OK")
		for _, s := range []struct{ before, do, undo string }{
			{"DEL KEY", "SET KEY 1", "DEL KEY"},
			{"DEL KEY", "SADD KEY a", "SREM KEY a"},
			{"DEL KEY", "RPUSH KEY a", "LPOP KEY"},
			{"RPUSH KEY a", "RPUSH KEY b", "RPOP KEY"},
			{"SADD KEY a", "SADD KEY b", "SREM KEY b"},
			{"SADD KEY a c", "SREM KEY a", "SADD KEY a"},
			{"HSET KEY f 1", "HSET KEY g 1", "HDEL KEY g"},
			{"ZADD KEY 1 m", "ZADD KEY 2 n", "ZREM KEY n"},
			{"SET KEY 1", "INCR KEY", "DECR KEY"},
			{"SET KEY 1", "EXPIRE KEY 100", "PERSIST KEY"},
			{"SADD KEY a", "EXPIRE KEY 100", "PERSIST KEY"},
		} {
			withKey := func(text string) string { return strings.ReplaceAll(text, "KEY", t.Name()) }
			other.doLine(withKey("DEL KEY"))
			other.doLine(withKey(s.before))
			c.doLine(withKey("WATCH KEY"))
			// Use a transaction, so that the change and its undo are stored in one commit, as can also happen
			// in a pipeline.
			for _, line := range []string{"MULTI", s.do, s.undo, "EXEC"} {
				other.doLine(withKey(line))
			}
			c.doLine("MULTI")
			c.doLine("PING")
			if got := c.doLine("EXEC"); got != "nil" {
				t.Errorf("database %s: after %s, EXEC missed %s and %s: got %s", db, s.before, s.do, s.undo, got)
			}
		}
	}
}

func TestWatchNoticesChanges(t *testing.T) {
	c, other := connect(t), connect(t)
	for _, s := range []struct{ before, then, want string }{
		{"DEL KEY", "SET KEY 1", "nil"},
		{"DEL KEY", "SADD KEY a", "nil"},
		{"SADD KEY a", "SISMEMBER KEY a", "[PONG]"},
		{"SADD KEY a", "SADD KEY b", "nil"},
		{"SADD KEY a", "SREM KEY a", "nil"},
		{"SADD KEY a", "SREM KEY none", "[PONG]"},
		{"HSET KEY f 1", "HINCRBY KEY f 1", "nil"},
		{"ZADD KEY 1 m", "ZADD KEY 2 m", "nil"},
		{"ZADD KEY 1 m", "ZRANGE KEY 0 -1", "[PONG]"},
		{"SET KEY 1", "EXPIRE KEY 100", "nil"},
		{"SET KEY 1 EX 100", "PERSIST KEY", "nil"},
		{"SET KEY 1 EX 100", "TTL KEY", "[PONG]"},
		{"SET KEY 1", "DEL KEY", "nil"},
		{"SET KEY 1", "GET KEY", "[PONG]"},
		{"DEL KEY", "DEL KEY", "[PONG]"},
		{"DEL KEY", "SET other 1", "[PONG]"},
	} {
		withKey := func(text string) string { return strings.ReplaceAll(text, "KEY", t.Name()) }
		other.doLine(withKey("DEL KEY"))
		other.doLine(withKey(s.before))
		c.doLine(withKey("WATCH KEY"))
		other.doLine(withKey(s.then))
		c.doLine("MULTI")
		c.doLine("PING")
		if got := c.doLine("EXEC"); got != s.want {
			t.Errorf("%s, then %s: %s, want %s", s.before, s.then, got, s.want)
		}
	}
}

// A transaction that is too large for one atomic write is rejected.
func TestLongTransaction(t *testing.T) {
	trials.SkipUnlessSlow(t)
	skipIfShort(t)
	c := connect(t)
	fill := func(key string, commands int, padding string) string {
		c.do("MULTI")
		for i := range commands {
			words := append(make([]string, 0, 1002), "SADD", key)
			for member := range 1000 {
				words = append(words, strconv.Itoa(1000*i+member)+padding)
			}
			c.do(words...)
		}
		return c.do("EXEC")
	}
	added := func(commands int) string {
		return "[" + strings.TrimSuffix(strings.Repeat("1000 ", commands), " ") + "]"
	}
	small, large, padding := t.Name()+"small", t.Name()+"large", strings.Repeat("x", 2000)
	c.do("WATCH", small)
	if got := fill(small, 3, ""); got != added(3) || c.do("SCARD", small) != "3000" {
		t.Error(got)
	}
	if got := fill(large, 9, padding); !strings.HasPrefix(got, "ERR nothing was done") || c.do("SCARD", large) != "0" {
		t.Error(got)
	}
}

// If the parser rejects one command of a transaction, EXEC must fail and not run the other commands.
func TestOversizedArgumentAbortsTransaction(t *testing.T) {
	c := connect(t)
	c.do("MULTI")
	c.do("SET", t.Name(), "1")
	if got := c.do("SET", t.Name(), strings.Repeat("x", 2<<20)); !strings.HasPrefix(got, "ERR an argument may have at most") {
		t.Error(got)
	}
	if got := c.do("EXEC"); !strings.HasPrefix(got, "EXECABORT ") {
		t.Error(got)
	}
}
