package resptest

import (
	"bufio"
	"crypto/tls"
	"encoding/json"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/node"
)

// With authentication on, Redis clients must present an access token, and the token's permissions apply to
// every command.
func TestAccess(t *testing.T) {
	cfg := nodeConfig(t.TempDir())
	cfg.Closed = true
	n, err := node.Start(t.Context(), cfg, zap.NewNop())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := n.Close(); err != nil {
			t.Error(err)
		}
	})
	admin := secret.AdminToken(nodeSecret)
	c := connectTo(t, n.RedisAddress())
	check := func(c *conn, command, want string) {
		t.Helper()
		if got := c.doLine(command); !strings.HasPrefix(got, want) {
			t.Errorf("%s: %s, want %s", command, got, want)
		}
	}
	for start := time.Now(); strings.HasPrefix(c.doLine("GET a"), "LOADING "); {
		if time.Since(start) > time.Minute {
			t.Fatal("the node did not load the access table within a minute")
		}
	}
	check(c, "GET a", "NOAUTH ")
	check(c, "HELLO 3", "NOAUTH ")
	check(c, "AUTH nonsense", "WRONGPASS ")
	check(c, "ECHO "+strings.Repeat("x", 20000), "ERR an argument may have at most 16384 bytes")
	check(c, "HELLO 3 AUTH default "+admin, "{")
	for start := time.Now(); c.doLine("SET a 1") != "OK"; {
		if time.Since(start) > time.Minute {
			t.Fatal("the node did not become ready")
		}
	}
	check(c, "RESET", "RESET")
	check(c, "GET a", "NOAUTH ")

	checkTrackingAccess(t, n.RedisAddress(), n.ClientURL(), admin)

	reader := makeToken(t, n.ClientURL(), admin, `{"role": "read", "buckets": ["redis-0"]}`)
	check(c, "AUTH "+reader, "OK")
	check(c, "GET a", `"1"`)
	check(c, "SET a 2", "NOPERM ")
	check(c, `EVAL "return redis.call('set', KEYS[1], 2)" 1 a`, "NOPERM ")
	check(c, "FLUSHALL", "NOPERM ")
	check(c, "CLIENT LIST", "NOPERM ")
	check(c, "MULTI", "OK")
	check(c, "SET a 2", "QUEUED")
	check(c, "EXEC", "NOPERM ")
	check(c, "SELECT 1", "OK")
	check(c, "GET a", "NOPERM ")
	if _, err := c.Write([]byte("SELECT 0\r\nGET a\r\nGET b\r\nSET a 2\r\nGET a\r\n")); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"OK", `"1"`, "nil", "NOPERM ", `"1"`} {
		if got := c.read(); !strings.HasPrefix(got, want) {
			t.Errorf("pipelined: %s, want %s", got, want)
		}
	}

	check(c, "SELECT 0", "OK")
	check(c, "SCRIPT LOAD \"return 1\"", `"e0e1f9fabfc9d4800c877a703b823ac0578ff8db"`)
	check(c, "SCRIPT EXISTS e0e1f9fabfc9d4800c877a703b823ac0578ff8db x", "[1 0]")
	check(c, "SCRIPT FLUSH", "NOPERM ")
	check(c, "PUBLISH news milk", "NOPERM ")

	// Access to a pub/sub message depends on the database in which it was published.
	writer := makeToken(t, n.ClientURL(), admin, `{"role": "write", "buckets": ["redis-1"]}`)
	here, there := connectTo(t, n.RedisAddress()), connectTo(t, n.RedisAddress())
	check(here, "AUTH "+writer, "OK")
	check(here, "SUBSCRIBE talk", "NOPERM ")
	check(here, "SELECT 1", "OK")
	check(here, "SCRIPT FLUSH", "NOPERM ")
	check(here, "SUBSCRIBE talk", `["subscribe"`)
	check(there, "AUTH "+admin, "OK")
	check(there, "PUBLISH talk milk", "0")
	check(c, "PUBSUB CHANNELS", "[]")
	check(c, "PUBSUB NUMSUB talk", `["talk" 0]`)
	check(there, "PUBSUB CHANNELS", `["talk"]`)
	check(there, "SELECT 1", "OK")
	check(there, "PUBLISH talk beer", "1")
	if got := here.read(); got != `["message" "talk" "beer"]` {
		t.Errorf("the subscriber with access to one database received %s", got)
	}
	check(there, "SCRIPT FLUSH", "OK")

	check(c, "PING", "PONG")
	subscriber, publisher := connectTo(t, n.RedisAddress()), connectTo(t, n.RedisAddress())
	check(publisher, "AUTH "+admin, "OK")
	check(subscriber, "HELLO 3 AUTH default "+admin, "{")
	check(subscriber, "SUBSCRIBE news", `["subscribe"`)
	check(subscriber, "AUTH "+reader, "OK")
	check(publisher, "PUBLISH news milk", "1")
	if got := subscriber.read(); got != `["message" "news" "milk"]` {
		t.Errorf("the subscriber received %s", got)
	}
	revokeToken(t, n.ClientURL(), admin, reader)
	for _, command := range []string{"GET a", "PING", "SCRIPT FLUSH"} {
		check(c, command, "NOAUTH ")
	}
	check(publisher, "PUBLISH news beer", "0")
	if got := subscriber.read(); !strings.HasPrefix(got, "the connection has ended") {
		t.Errorf("the subscriber with a revoked token received %s, want a closed connection", got)
	}

	rateLimited := makeToken(t, n.ClientURL(), admin, `{"role": "read", "buckets": ["redis-0"], "rate": 50}`)
	check(c, "AUTH "+rateLimited, "OK")
	if _, err := c.Write([]byte(strings.Repeat("GET a\r\n", 45))); err != nil {
		t.Fatal(err)
	}
	for i := range 45 { // each pipelined command counts once against the rate limit
		if got := c.read(); got != `"1"` {
			t.Fatalf("request %d with a limit of 50 per second: %s", i, got)
		}
	}

	plain, err := net.Dial("tcp", n.RedisAddress())
	if err != nil {
		t.Fatal(err)
	}
	defer plain.Close()
	secured := tls.Client(plain, &tls.Config{InsecureSkipVerify: true})
	overTLS := &conn{Conn: secured, in: bufio.NewReader(secured)}
	check(overTLS, "AUTH "+admin, "OK")
	check(overTLS, "GET a", `"1"`)
}

func makeToken(t *testing.T, url, admin, grant string) string {
	t.Helper()
	var made struct {
		Token string `json:"token"`
	}
	if adminRequest(t, http.MethodPost, url+"/v1/tokens", admin, grant, &made); made.Token == "" {
		t.Fatal("the response contains no token")
	}
	return made.Token
}

func revokeToken(t *testing.T, url, admin, token string) {
	t.Helper()
	adminRequest(t, http.MethodDelete, url+"/v1/tokens/"+access.NameOf(token), admin, "", &struct{}{})
}

// adminRequest sends an HTTP request with the admin token, and decodes the JSON response into reply.
func adminRequest(t *testing.T, method, url, admin, body string, reply any) {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("Authorization", "Bearer "+admin)
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	res, err := client.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()
	if err := json.NewDecoder(res.Body).Decode(reply); err != nil || res.StatusCode != http.StatusOK {
		t.Fatal(res.Status, err)
	}
}
