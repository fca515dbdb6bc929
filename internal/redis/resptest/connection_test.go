package resptest

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/trials"
)

func TestConnection(t *testing.T) {
	testBothProtocols(t, []step{
		{"PING", "PONG", ""},
		{"ping tea", `"tea"`, ""},
		{"ECHO tea", `"tea"`, ""},
		{"AUTH anything", "OK", ""},
		{"CLIENT SETNAME shop", "OK", ""},
		{"CLIENT GETNAME", `"shop"`, ""},
		{`CLIENT SETNAME "a shop"`, "ERR Client names cannot contain spaces, newlines or special characters, and are limited to 1024 bytes.", ""},
		{"CLIENT SETINFO LIB-NAME redis-py", "OK", ""},
		{"CLIENT NOTHING", "ERR unknown subcommand 'NOTHING'. Try CLIENT HELP.", ""},
		{"CLIENT", "ERR wrong number of arguments for 'client' command", ""},
		{"CLIENT ID x", "ERR wrong number of arguments for 'client|id' command", ""},
		{"SELECT 16", "ERR DB index is out of range: redis-buckets defines 16 databases", ""},
		{"SELECT 1", "OK", ""},
		{"SET KEY milk", "OK", ""},
		{"SELECT 0", "OK", ""},
		{"GET KEY", "nil", ""},
		{"HELLO 4", "NOPROTO unsupported protocol version", ""},
		{"NOTHING here", "ERR unknown command 'NOTHING', with args beginning with: 'here' ", ""},
		{"RESET", "RESET", ""},
		{"CLIENT GETNAME", "nil", ""},
	})
}

// After a protocol error, the node sends an error reply and closes the connection.
func TestProtocolError(t *testing.T) {
	for _, text := range []string{"*9223372036854775807\r\n", "*1\r\n$9223372036854775807\r\n", "*1\r\n$-5\r\n", "*1000000000\r\n"} {
		c := connect(t)
		if _, err := c.Write([]byte(text)); err != nil {
			t.Fatal(err)
		}
		if got := c.read(); !strings.HasPrefix(got, "ERR Protocol error: invalid ") {
			t.Errorf("%q: %s", text, got)
		}
		if got := c.read(); !strings.HasPrefix(got, "the connection has ended") {
			t.Errorf("%q: %s", text, got)
		}
	}
}

func TestQuit(t *testing.T) {
	c := connect(t)
	if got := c.doLine("QUIT"); got != "OK" {
		t.Error(got)
	}
	if got := c.read(); got != "the connection has ended: EOF" {
		t.Error(got)
	}
}

func TestHello(t *testing.T) {
	c := connect(t)
	const head, tail = `"mode" "standalone" "role" "master" "modules" []]`, `"role":"master" "server":"redis" "version":"7.0.15"}`
	if got := c.doLine("HELLO"); !strings.HasPrefix(got, `["server" "redis"`) || !strings.HasSuffix(got, head) {
		t.Error(got)
	}
	if got := c.doLine("HELLO 3 AUTH default anything SETNAME shop"); !strings.HasPrefix(got, "{") || !strings.HasSuffix(got, tail) {
		t.Error(got)
	}
	if got := c.doLine("CLIENT INFO"); !strings.Contains(got, " name=shop ") || !strings.Contains(got, " resp=3 ") {
		t.Error(got)
	}
}

// Pipelined commands get their replies in order.
func TestPipeline(t *testing.T) {
	c := connect(t)
	var all []byte
	for i := range 300 {
		all = append(append(all, encode("SET", t.Name(), strconv.Itoa(i))...), encode("GET", t.Name())...)
		all = append(append(all, encode("INCR", t.Name()+strconv.Itoa(i%7))...), "NOTHING\r\n"...)
	}
	go func() { _, _ = c.Write(append(all, "PING\r\n"...)) }()
	for i := range 300 {
		if set, get := c.read(), c.read(); set != "OK" || get != strconv.Quote(strconv.Itoa(i)) {
			t.Fatalf("%d: %s, %s", i, set, get)
		}
		if incr, nothing := c.read(), c.read(); incr != strconv.Itoa(i/7+1) || !strings.HasPrefix(nothing, "ERR unknown") {
			t.Fatalf("%d: %s, %s", i, incr, nothing)
		}
	}
	if got := c.read(); got != "PONG" {
		t.Error(got)
	}
}

// Pipelined additions to one key are stored as a batch, but each gets the same reply as if it had been sent
// separately.
func TestPipelinedAdditions(t *testing.T) {
	trials.SkipUnlessSlow(t)
	c := connect(t)
	random := rand.New(rand.NewPCG(1, 2))
	pick := func(of ...string) string { return of[random.IntN(len(of))] }
	for round := range 30 {
		var commands [][]string
		for range 40 {
			member := func() string { return strconv.Itoa(random.IntN(30)) }
			switch name := pick("SADD", "SADD", "SADD", "HSET", "SREM", "SCARD", "DEL", "EXPIRE"); name {
			case "SADD":
				commands = append(commands, []string{name, "", member(), member()})
			case "HSET":
				commands = append(commands, []string{name, "", member(), pick("a", strings.Repeat("b", 5000))})
			case "SREM":
				commands = append(commands, []string{name, "", member()})
			case "EXPIRE":
				commands = append(commands, []string{name, "", "100"})
			default:
				commands = append(commands, []string{name, ""})
			}
		}
		all := make([]byte, 0, 64<<10)
		alone, together := fmt.Sprint(t.Name(), round, "alone"), fmt.Sprint(t.Name(), round, "together")
		for _, command := range commands {
			command[1] = together
			all = append(all, encode(command...)...)
		}
		go func() { _, _ = c.Write(all) }()
		got := make([]string, len(commands))
		for i := range got {
			got[i] = c.read()
		}
		for i, command := range commands {
			command[1] = alone
			if want := c.do(command...); got[i] != want {
				t.Fatalf("round %d, %d of %v: got %s when pipelined, but %s when sent separately", round, i, commands, got[i], want)
			}
		}
	}
}

// Pipelined commands that depend on the key's current value, such as SET NX, are applied exactly once.
func TestPipelinedConditionalWrites(t *testing.T) {
	c := connect(t)
	var all []byte
	for i := range 5 {
		name := t.Name() + strconv.Itoa(i)
		all = append(append(all, encode("SET", name, "x", "NX")...), encode("ZADD", "z"+name, "INCR", "1", "m")...)
	}
	go func() { _, _ = c.Write(all) }()
	for range 5 {
		if set, sum := c.read(), c.read(); set != "OK" || sum != `"1"` {
			t.Errorf("%s, %s", set, sum)
		}
	}
}

// Replies are held in memory until they are sent, and the redis-memory setting limits their total size.
func TestLargeReplies(t *testing.T) {
	trials.SkipUnlessSlow(t)
	c := connect(t)
	c.do("SET", t.Name(), strings.Repeat("x", 1<<20))
	names := slices.Repeat([]string{t.Name()}, 70)
	if got := c.do(append([]string{"MGET"}, names...)...); !strings.HasPrefix(got, "OOM ") {
		t.Errorf("%.100s", got)
	}
	c.do("HSET", "h"+t.Name(), "f", strings.Repeat("x", 1<<18))
	drawn := []string{"HRANDFIELD", "h" + t.Name(), "-400", "WITHVALUES"}
	if got := c.do(drawn...); !strings.HasPrefix(got, "OOM ") {
		t.Errorf("%.100s", got)
	}
	if got := c.do(append([]string{"EVAL", "return #redis.call(unpack(ARGV))", "1", drawn[1]}, drawn...)...); !strings.HasPrefix(got, "OOM ") {
		t.Errorf("in a script: %.100s", got)
	}
	for _, subcommand := range []string{"DOCS", "INFO"} {
		args := append([]string{"COMMAND", subcommand}, slices.Repeat([]string{"client"}, 100_000)...)
		if got := c.do(args...); !strings.HasPrefix(got, "OOM ") {
			t.Errorf("COMMAND %s: %.100s", subcommand, got)
		}
	}
	if got := c.do("GET", t.Name()); len(got) != 1<<20+2 {
		t.Errorf("the memory of the rejected replies was not released: %.100s", got)
	}
}

// Large replies to pipelined commands succeed even if their total size exceeds the memory limit.
func TestPipelinedLargeReplies(t *testing.T) {
	trials.SkipUnlessSlow(t)
	c := connect(t)
	all := make([]byte, 0, 80*64)
	for i := range 80 {
		name := t.Name() + strconv.Itoa(i)
		c.do("SET", name, strings.Repeat("x", 1<<20))
		all = append(all, encode("GET", name)...)
	}
	if _, err := c.Write(all); err != nil {
		t.Fatal(err)
	}
	for i := range 80 {
		if got := c.read(); len(got) != 1<<20+2 {
			t.Fatalf("%d: %.100s", i, got)
		}
	}
}

// A web page can make a browser send a request with any body to the Redis port.
func TestHTTPRequestRunsNoCommands(t *testing.T) {
	starts := []string{"POST / HTTP/1.1", "GET /a HTTP/1.1", "PUT /a HTTP/1.0", "OPTIONS * HTTP/1.1", "LOCK / HTTP/1.1\r\nhost:a"}
	for _, start := range starts {
		c := connect(t)
		if _, err := c.Write([]byte(start + "\r\nAccept: */*\r\n\r\nSET from-page 1\r\nQUIT\r\n")); err != nil {
			t.Fatal(err)
		}
		for !strings.HasPrefix(c.read(), "the connection has ended") {
			continue
		}
		connect(t).expect(t, "EXISTS from-page", "0")
	}
	c := connect(t)
	if _, err := c.Write([]byte("SET /protocol HTTP/1.1\r\n")); err != nil || c.read() != "OK" {
		t.Error("a command that resembles a request line is refused:", err)
	}
}
