package node

import (
	"bufio"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	client "github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/node/api/schema"
)

// startObserved starts a single node whose slow log records every request.
func startObserved(t *testing.T) *Node {
	t.Helper()
	cfg := testConfig(t, 0, 1, nil)
	cfg.Redis, cfg.SlowLogThreshold, cfg.Async, cfg.Partitions = RedisSettings{Listen: "127.0.0.1:0"}, time.Nanosecond, true, 2
	n := startNode(t, cfg)
	waitReady(t, n)
	return n
}

func connectRedis(t *testing.T, n *Node, token string, db int) *client.Client {
	t.Helper()
	c := client.NewClient(&client.Options{
		Addr: n.RedisAddress(), Password: token, DB: db, ClientName: "shop", ReadTimeout: time.Minute, PoolSize: 1,
	})
	t.Cleanup(func() { c.Close() })
	return c
}

// readSlowLog returns the commands that SLOWLOG GET shows to a client, one per line.
func readSlowLog(t *testing.T, c *client.Client) string {
	t.Helper()
	entries, err := c.SlowLogGet(t.Context(), -1).Result()
	if err != nil {
		t.Fatal(err)
	}
	var out strings.Builder
	for _, e := range entries {
		fmt.Fprintf(&out, "%s by %q\n", strings.Join(e.Args, " "), e.ClientName)
	}
	return out.String()
}

// The slow log has the requests of both ports with their keys, and with none of their other arguments.
func TestSlowLogKeepsOnlyKeys(t *testing.T) {
	t.Parallel()
	n := startObserved(t)
	c, ctx := connectRedis(t, n, "", 0), t.Context()
	for _, line := range []string{
		"SET k hidden", "AUTH hidden", "hidden argument", "PING hidden", "EVAL return'hidden' 1 script hidden", "OBJECT ENCODING k",
		"MGET 1 2 3 4 5 6 7 8 9 10", "MULTI", "HSET queued hidden-field hidden", "SELECT 1", "SET elsewhere hidden", "EXEC",
	} {
		var args []any
		for word := range strings.FieldsSeq(line) {
			args = append(args, word)
		}
		c.Do(ctx, args...)
	}
	if _, err := c.Pipelined(ctx, func(p client.Pipeliner) error { p.Exists(ctx, "p"); p.Exists(ctx, "p"); return nil }); err != nil {
		t.Fatal(err)
	}
	doRequest(t, http.MethodPut, n.ClientURL()+"/v1/kv/carts/a%20b?hidden=1", nil, strings.NewReader("hidden"))
	doRequest(t, http.MethodGet, n.ClientURL()+"/v1/kv/carts?prefix=hidden", nil, nil)
	doRequest(t, http.MethodGet, n.ClientURL()+"/v1/watch/hidden?wait=1ms", nil, nil)
	got := readSlowLog(t, c)
	for _, want := range []string{
		`SET k ... (1 more arguments) by "shop"`, "AUTH ... (1 more arguments)", "EVAL script ... (3 more arguments)", "OBJECT ENCODING k by",
		"MGET 1 2 3 4 5 6 7 8 ... (2 more arguments)", "EXEC queued by", "EXISTS p ... (last of 2 pipelined commands)",
		"HTTP PUT /kv/ carts a b by", "HTTP GET /kv/ carts by",
	} {
		if !strings.Contains(got, want) {
			t.Errorf("the slow log lacks %q:\n%s", want, got)
		}
	}
	got += doRequest(t, http.MethodGet, n.AdminURL()+"/v1/slowlog?limit=1000", nil, nil).body
	if strings.Contains(strings.ToLower(got), "hidden") || strings.Contains(got, "elsewhere") {
		t.Errorf("the slow log has a value, a watch, or a key of another database:\n%s", got)
	}
	n.slowLog.SetThreshold(time.Hour)
	for _, step := range [][2]string{
		{"SLOWLOG GET 2", "*2"}, {"SLOWLOG GET", "*10"}, {"SLOWLOG GET -2", "-ERR count"}, {"SLOWLOG RESET", "+OK"}, {"SLOWLOG LEN", ":0"},
	} {
		if got := runRedis(t, n, "%s", step[0]); !strings.HasPrefix(got, step[1]) {
			t.Errorf("%s: got %s, want %s", step[0], got, step[1])
		}
	}
}

// A token sees the slow requests and hot keys only of the buckets that it may read, and does not see their clients.
func TestDiagnosticsRespectTokens(t *testing.T) {
	t.Parallel()
	n, ctx := startObserved(t), t.Context()
	token, _, _, err := n.AccessAdmin().Create(ctx, access.Grant{Role: access.Read, Buckets: []string{"redis-0"}})
	if err == nil {
		_, err = n.AccessAdmin().Set(ctx, true)
	}
	if err != nil {
		t.Fatal(err)
	}
	adminToken := secret.AdminToken(n.currentSecrets()[0])
	for db, key := range []string{"public", "private"} {
		// With one sample per 64 commands, the chance of no sample is below 1e-13.
		p := connectRedis(t, n, adminToken, db).Pipeline()
		for range 2000 {
			p.Exists(ctx, key)
		}
		if _, err := p.Exec(ctx); err != nil {
			t.Fatal(err)
		}
	}
	for _, token := range []string{adminToken, token} {
		header, c := map[string]string{"Authorization": "Bearer " + token}, connectRedis(t, n, token, 0)
		slow := doRequest(t, http.MethodGet, n.AdminURL()+"/v1/slowlog?limit=1000", header, nil).body
		hot := doRequest(t, http.MethodGet, n.AdminURL()+"/v1/hotkeys", header, nil).body
		isAdmin, overRedis := token == adminToken, readSlowLog(t, c)
		for _, got := range []string{slow, hot, overRedis} {
			if !strings.Contains(got, "public") || strings.Contains(got, "private") != isAdmin {
				t.Errorf("admin=%t sees %s", isAdmin, got)
			}
		}
		if strings.Contains(slow, "127.0.0.1") != isAdmin || strings.Contains(overRedis, "shop") != isAdmin {
			t.Errorf("admin=%t sees the clients in %s\n%s", isAdmin, slow, overRedis)
		}
	}
	if err := connectRedis(t, n, token, 0).Do(ctx, "SLOWLOG", "RESET").Err(); !client.HasErrorPrefix(err, "NOPERM") {
		t.Errorf("SLOWLOG RESET with a read token: %v", err)
	}
}

// The time that BLPOP waits for an element is not latency. The metrics and the console's history count the
// client as blocked instead.
func TestRedisActivity(t *testing.T) {
	t.Parallel()
	n := startObserved(t)
	h := history{hasRedis: true}
	h.add(n.takeSample())
	conn, err := net.DialTimeout("tcp", n.RedisAddress(), 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	began, in := time.Now(), bufio.NewReader(conn)
	readUntil := func(want string) {
		t.Helper()
		for line := ""; line != want; {
			if line, err = in.ReadString('\n'); err != nil {
				t.Fatal(err)
			}
		}
	}
	if err := conn.SetDeadline(began.Add(time.Minute)); err != nil {
		t.Fatal(err)
	}
	if _, err := fmt.Fprint(conn, "SET k word\r\nLPUSH k x\r\nGET k\r\nNOSUCH\r\nPING\r\nBLPOP jobs 0\r\n"); err != nil {
		t.Fatal(err)
	}
	readUntil("+PONG\r\n") // the node sends the earlier replies when BLPOP starts to wait
	blockedAt := time.Now()
	h.add(n.takeSample())
	<-time.After(200 * time.Millisecond)
	blocked := time.Since(blockedAt)
	runRedis(t, n, "LPUSH jobs one")
	readUntil("one\r\n")
	total := time.Since(began)

	var slow schema.SlowLog
	if err := json.Unmarshal([]byte(doRequest(t, http.MethodGet, n.AdminURL()+"/v1/slowlog", nil, nil).body), &slow); err != nil {
		t.Fatal(err)
	}
	latencies := map[string]time.Duration{}
	for _, e := range slow.Entries {
		latencies[e.Command] = time.Duration(e.Microseconds) * time.Microsecond
	}
	if took, logged := latencies["BLPOP"]; !logged || took > total-blocked/2 {
		t.Errorf("BLPOP was blocked for at least %v of %v, but the slow log has %v", blocked, total, latencies)
	}
	metrics := doRequest(t, http.MethodGet, n.AdminURL()+"/metrics", nil, nil).body
	for _, line := range []string{
		`command_seconds_count{kind="read"} 1`, `command_seconds_count{kind="write"} 4`, `command_seconds_count{kind="other"} 1`,
		`errors_total{code="WRONGTYPE"} 1`, `errors_total{code="ERR"} 1`, `errors_total{code="other"} 0`, "connections_limit 10000",
	} {
		if !strings.Contains(metrics, "\nstarling_redis_"+line+"\n") {
			t.Errorf("the metrics lack starling_redis_%s", line)
		}
	}
	got := h.History(0)
	r := got.Redis
	counts := slices.Concat(r.Commands, r.Reads, r.Writes, r.Errors, r.Failures, r.Connections, r.Blocked)
	if !slices.Equal(counts, []uint32{5, 1, 2, 2, 0, 1, 1}) || len(r.Latencies[0]) == 0 || got.HomeChanges[0] == 0 {
		t.Errorf("the history is %+v, with %+v", got, r)
	}
	if body := doRequest(t, http.MethodGet, n.AdminURL()+"/v1/history", nil, nil).body; !strings.Contains(body, `"redis":{"commands":[`) {
		t.Errorf("/history lacks the Redis port: %s", body)
	}
}
