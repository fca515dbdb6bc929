package resptest

import (
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/trials"
)

func connectTracking(t *testing.T) *conn {
	t.Helper()
	c := connect(t)
	c.doLine("HELLO 3")
	c.expect(t, "CLIENT TRACKING ON", "OK")
	return c
}

// cacheKey reads a key until it is tracked and the reports of earlier writes have ended.
func (c *conn) cacheKey(t *testing.T, key string) {
	t.Helper()
	waitUntil(t, func() bool {
		if _, err := c.Write([]byte("TYPE " + key + "\r\nBLPOP nothing-to-pop 0.05\r\n")); err != nil {
			t.Fatal(err)
		}
		messages := 0
		for c.read() != "nil" {
			if messages++; messages > 1000 {
				t.Fatal("BLPOP got no reply")
			}
		}
		return messages == 1
	})
}

func (c *conn) expectInvalidation(t *testing.T, cause, key string) {
	t.Helper()
	_ = c.SetReadDeadline(time.Now().Add(10 * time.Second))
	if got := c.read(); got != `["invalidate" ["`+key+`"]]` {
		t.Errorf("%.40s: got %s, want an invalidation of %s", cause, got, key)
	}
}

func TestEveryChangeInvalidates(t *testing.T) {
	trials.SkipUnlessSlow(t)
	skipIfShort(t)
	for _, db := range []string{"0", "8"} {
		writer := connect(t)
		writer.doLine("SELECT " + db)
		for i, change := range [][2]string{
			{"GET KEY", "SET KEY 1"},
			{"SET KEY 1", "EXPIRE KEY 100"},
			{"SET KEY 1 EX 100", "PERSIST KEY"},
			{"HSET KEY a 1", "HINCRBY KEY a 1"},
			{"ZADD KEY 1 a", "RENAME KEY {KEY}2"},
			{"RPUSH KEY a", "LSET KEY 0 b"},
			{"XADD KEY * a b", "XTRIM KEY MAXLEN 0"},
			{"SET KEY 1", `EVAL "redis.call('incr', KEYS[1]) redis.call('incr', KEYS[2])" 2 {KEY}2 KEY`},
			{repeatArgs("SADD KEY", 1500, "%d"), "DEL KEY"},
		} {
			c, key := connectTracking(t), t.Name()+strconv.Itoa(i)
			c.doLine("SELECT " + db)
			writer.doLine(strings.ReplaceAll(change[0], "KEY ", key+" "))
			c.cacheKey(t, key)
			writer.doLine(strings.NewReplacer("KEYS", "KEYS", "KEY", key).Replace(change[1]))
			c.expectInvalidation(t, change[1], key)
		}
	}
}

func TestHTTPWriteInvalidates(t *testing.T) {
	c := connectTracking(t)
	c.cacheKey(t, t.Name())
	httpRequest(t, http.MethodPut, "/v1/kv/redis-0~one/"+t.Name(), "", "milk")
	c.expectInvalidation(t, "PUT", t.Name())
}

func TestAnySubscriptionReceivesInvalidations(t *testing.T) {
	for _, subscribe := range []string{"SUBSCRIBE __redis__:invalidate", "PSUBSCRIBE __redis__:*", "SUBSCRIBE other", "SSUBSCRIBE other"} {
		c, target, key := connect(t), connect(t), t.Name()+subscribe
		c.expect(t, "CLIENT TRACKING ON REDIRECT "+target.doLine("CLIENT ID"), "OK")
		target.doLine(subscribe)
		c.do("GET", key)
		connect(t).do("SET", key, "1")
		_ = target.SetReadDeadline(time.Now().Add(10 * time.Second))
		// A node may always invalidate everything instead.
		if got := target.read(); !strings.HasPrefix(got, `["message" "__redis__:invalidate" `) {
			t.Errorf("after %s, the client received %s", subscribe, got)
		}
		target.Close()
	}
}

// A write that changes nothing shows that the invalidation does not wait for a replica's report.
func TestOwnWriteInvalidatesWithItsReply(t *testing.T) {
	c := connectTracking(t)
	c.cacheKey(t, t.Name())
	c.expect(t, "SET "+t.Name()+" 1 XX", "nil")
	c.expectInvalidation(t, "SET", t.Name())
}

// The write that wakes a blocked read is usually reported before the read has replied.
func TestInvalidationIsRepeatedAfterTheReply(t *testing.T) {
	c, writer, key := connectTracking(t), connect(t), t.Name()
	c.startBlocking(t, "XREAD BLOCK 0 STREAMS "+key+" 5-0")
	writer.doLine("XADD " + key + " 1-0 a b")
	c.expectInvalidation(t, "an earlier entry", key)
	writer.doLine("XADD " + key + " 6-0 a b")
	waitUntil(t, func() bool { return !strings.Contains(c.read(), "invalidate") })
	c.expectInvalidation(t, "the reply", key)
}

func TestTrackingRefusesWhatItCannotHonor(t *testing.T) {
	c, target := connect(t), connect(t)
	c.expect(t, "CLIENT TRACKING ON", "ERR a RESP2 connection .*")
	c.doLine("HELLO 3")
	c.expect(t, "CLIENT TRACKING ON NOLOOP", "ERR NOLOOP is not supported.*")
	c.expect(t, repeatArgs("CLIENT TRACKING ON BCAST", 300, "PREFIX %d:"), "ERR a connection can track at most .*")
	c.doLine("MULTI")
	c.doLine("CLIENT TRACKING ON")
	c.expect(t, "EXEC", "[ERR .* before MULTI]")

	id := target.doLine("CLIENT ID")
	c.expect(t, "CLIENT TRACKING ON REDIRECT "+id, "OK")
	c.cacheKey(t, t.Name())
	target.Close()
	waitUntil(t, func() bool { return !strings.Contains(c.doLine("CLIENT LIST ID "+id), "id=") })
	connect(t).do("SET", t.Name(), "1")
	if got := c.read(); !strings.HasSuffix(got, "EOF") {
		t.Errorf("after its invalidation was lost, the client received %s", got)
	}
}

// checkTrackingAccess checks that invalidations reveal key names only to tokens that may read the whole database.
func checkTrackingAccess(t *testing.T, address, url, admin string) {
	t.Helper()
	login := func(token string) *conn {
		c := connectTo(t, address)
		c.expect(t, "HELLO 3 AUTH default "+token, "{.*")
		return c
	}
	limited := makeToken(t, url, admin, `{"role": "read", "buckets": ["other"]}`)
	login(limited).expect(t, "CLIENT TRACKING ON BCAST", "NOPERM .*")
	writer, c := login(admin), login(makeToken(t, url, admin, `{"role": "read", "buckets": ["redis-1"]}`))
	c.expect(t, "CLIENT TRACKING ON REDIRECT "+writer.doLine("CLIENT ID"), "ERR The client ID .*")
	c.expect(t, "CLIENT TRACKING ON BCAST", "OK")
	writer.doLine("SET hidden 1")
	writer.doLine("SELECT 1")
	writer.doLine("SET shown 1")
	c.expectInvalidation(t, "SET", "shown")
	c.expect(t, "AUTH "+limited, "OK")
	writer.doLine("SET hidden 1")
	if got := c.read(); !strings.HasSuffix(got, "EOF") {
		t.Errorf("after losing its permission, the client received %s", got)
	}
}

func TestExpiryInvalidates(t *testing.T) {
	trials.SkipUnlessSlow(t)
	c, writer := connectTracking(t), connect(t)
	writer.do("SADD", t.Name(), "a")
	writer.do("PEXPIRE", t.Name(), "1500")
	c.cacheKey(t, t.Name())
	c.expectInvalidation(t, "the expiry", t.Name())
}
