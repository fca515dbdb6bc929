package resptest

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/redis"
	"github.com/starling-kv/starling/internal/redis/lua"
	"github.com/starling-kv/starling/node"
)

// redisAddress and adminURL are the Redis address and the admin URL of the node that the tests share.
var redisAddress, adminURL string

// TestMain starts one real node for all tests, and checks for leaked goroutines after stopping it.
func TestMain(m *testing.M) {
	code, err := testOnNode(m)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	if code == 0 {
		// this goroutine exits on its own
		err = goleak.Find(goleak.IgnoreAnyFunction("github.com/hashicorp/memberlist.(*Memberlist).probeNode"))
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			code = 1
		}
	}
	os.Exit(code)
}

// skipIfShort skips the test if -short is set. Tests that write 1,000 items at a time call it, because short
// runs use the race detector, which slows such a write so much that the node rejects commands as overloaded.
func skipIfShort(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("writes of 1,000 items are too slow for -short")
	}
}

// skipUnlessSlow leaves the slowest tests to CI. They depend on the real size limits or try every case, so they have no small form.
func skipUnlessSlow(t *testing.T) {
	t.Helper()
	skipIfShort(t)
	if !trials.Slow() {
		t.Skip("this test is slow: set SLOW=1")
	}
}

func testOnNode(m *testing.M) (code int, err error) {
	dir, err := os.MkdirTemp("", "starling-resp-")
	if err != nil {
		return 1, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	// The results must not depend on the speed of the machine, so an endless script has to reach the instruction limit long before
	// its request times out, even under the race detector. Package lua tests the default limits.
	lua.DefaultLimits.Time, lua.DefaultLimits.Instructions = time.Minute, 200_000
	n, err := node.Start(context.Background(), nodeConfig(dir), zap.NewNop())
	if err != nil {
		return 1, err
	}
	defer func() { err = errors.Join(err, n.Close()) }()
	redisAddress, adminURL = n.RedisAddress(), n.AdminURL()
	if err := awaitReady(redisAddress); err != nil {
		return 1, err
	}
	for _, db := range []string{slotDB, "5", "6"} {
		if _, err := n.BucketAdmin().Put(context.Background(), "redis-"+db+"~slot", bucket.Change{Policy: bucket.LWW, Home: true}); err != nil {
			return 1, err
		}
	}
	return m.Run(), nil
}

// slotDB is a database whose keys are grouped by hash tag, as in cluster mode or in a cluster that an earlier release has created.
const slotDB = "4"

// maxValue is the node's setting max-value.
const maxValue = 1 << 20

var nodeSecret = bytes.Repeat([]byte{7}, 32)

func nodeConfig(dir string) node.Config {
	return node.Config{
		Name: "n1", Dir: dir, Listen: "127.0.0.1:0", Admin: "127.0.0.1:0", Peer: "127.0.0.1:0", Gossip: "127.0.0.1:0",
		Secrets: secret.Set{nodeSecret}, Bootstrap: true, Expect: 1, Partitions: 16, MinFree: 1 << 20, Async: true, MaxValue: maxValue,
		Redis: redis.Settings{Listen: "127.0.0.1:0"},
		// Without a cache, every read also copies the record's older versions from the engine's tables. The allocations
		// of a command would then depend on when the engine has flushed.
		RecordCache: 64 << 20,
	}
}

// awaitReady polls until the node accepts writes.
func awaitReady(address string) error {
	for start := time.Now(); ; <-time.After(20 * time.Millisecond) {
		c, err := dial(address)
		if err != nil {
			return err
		}
		got := c.doLine("SET ready yes")
		c.Close()
		if got == "OK" {
			return nil
		}
		if time.Since(start) > time.Minute {
			return fmt.Errorf("the node did not become ready: %s", got)
		}
	}
}

// conn is a Redis client that returns replies as text, in the notation of [conn.read].
type conn struct {
	net.Conn

	in      *bufio.Reader
	inMulti bool // whether a MULTI is open, so that commands are queued until EXEC
}

func dial(address string) (*conn, error) {
	c, err := net.DialTimeout("tcp", address, 10*time.Second)
	if err != nil {
		return nil, err
	}
	return &conn{Conn: c, in: bufio.NewReader(c)}, c.SetDeadline(time.Now().Add(2 * time.Minute))
}

func connect(t *testing.T) *conn {
	t.Helper()
	return connectTo(t, redisAddress)
}

func connectTo(t *testing.T, address string) *conn {
	t.Helper()
	c, err := dial(address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

// doLine sends a command whose arguments are separated by spaces, and returns the reply. Quoted arguments are
// parsed as Go string literals.
func (c *conn) doLine(line string) string { return c.do(splitArgs(line)...) }

// do sends a command and returns its reply. The tests share a node, whose disk can stall after an earlier test's large
// writes, so do repeats a command that was refused for that reason. It cannot repeat EXEC, which has ended its transaction.
func (c *conn) do(args ...string) string {
	for start := time.Now(); ; <-time.After(20 * time.Millisecond) {
		if err := c.send(args...); err != nil {
			return err.Error()
		}
		reply := c.read()
		stalled := strings.HasPrefix(reply, "TRYAGAIN the node's disk is overloaded")
		if !stalled || strings.EqualFold(args[0], "EXEC") || time.Since(start) > 10*time.Second {
			return reply
		}
	}
}

func (c *conn) send(args ...string) error {
	_, err := c.Write(encode(args...))
	return err
}

func encode(args ...string) []byte {
	b := fmt.Appendf(nil, "*%d\r\n", len(args))
	for _, a := range args {
		b = fmt.Appendf(b, "$%d\r\n%s\r\n", len(a), a)
	}
	return b
}

func splitArgs(line string) (all []string) {
	for line = strings.TrimSpace(line); line != ""; line = strings.TrimSpace(line) {
		word, rest, _ := strings.Cut(line, " ")
		if quoted, err := strconv.QuotedPrefix(line); err == nil {
			word, rest = quoted, line[len(quoted):]
			word, _ = strconv.Unquote(word)
		}
		all, line = append(all, word), rest
	}
	return all
}

// read returns the next reply as text: OK, "a value", 7, 1.5, nil, an error message, [an array], {a map} or
// ~[a set]. Maps and sets are sorted.
func (c *conn) read() string {
	line, err := c.in.ReadString('\n')
	if err != nil {
		return "the connection has ended: " + err.Error()
	}
	line = strings.TrimSuffix(line, "\r\n")
	kind, rest := line[0], line[1:]
	n, _ := strconv.Atoi(rest)
	switch kind {
	case '$', '=':
		if n < 0 {
			return "nil"
		}
		b := make([]byte, n+2)
		if _, err := io.ReadFull(c.in, b); err != nil {
			return "the connection has ended: " + err.Error()
		}
		return strconv.Quote(string(b[:n]))
	case '*', '>':
		if n < 0 {
			return "nil"
		}
		return "[" + strings.Join(c.readAll(n), " ") + "]"
	case '~':
		all := c.readAll(n)
		slices.Sort(all)
		return "~[" + strings.Join(all, " ") + "]"
	case '%':
		all := c.readAll(2 * n)
		pairs := make([]string, n)
		for i := range pairs {
			pairs[i] = all[2*i] + ":" + all[2*i+1]
		}
		slices.Sort(pairs)
		return "{" + strings.Join(pairs, " ") + "}"
	case '_':
		return "nil"
	}
	return rest
}

func (c *conn) readAll(n int) []string {
	all := make([]string, n)
	for i := range all {
		all[i] = c.read()
	}
	return all
}

// step is a command and its expected reply. resp3 is the expected reply in RESP3, or empty if that equals
// want.
type step struct{ command, want, resp3 string }

// replyMatches reports whether a reply is the expected one. An expected reply "~N" stands for a TTL that
// started at N seconds and is counting down.
func replyMatches(got, want string) bool {
	most, err := strconv.Atoi(strings.TrimPrefix(want, "~"))
	if !strings.HasPrefix(want, "~") || err != nil {
		return got == want
	}
	left, err := strconv.Atoi(got)
	return err == nil && left <= most && left > most-600
}

// testBothProtocols sends the steps in order, once in RESP2 and once in RESP3. The word KEY in a step stands
// for a key prefix that no other test uses.
func testBothProtocols(t *testing.T, steps []step) {
	t.Helper()
	for _, protocol := range []string{"2", "3"} {
		t.Run("RESP"+protocol, func(t *testing.T) {
			c := connect(t)
			c.doLine("HELLO " + protocol)
			for _, s := range steps {
				withKey := func(text string) string { return strings.ReplaceAll(text, "KEY", t.Name()) }
				want := s.want
				if protocol == "3" && s.resp3 != "" {
					want = s.resp3
				}
				if got := c.doLine(withKey(s.command)); !replyMatches(got, withKey(want)) {
					t.Errorf("%s: %s, want %s", s.command, got, want)
				}
			}
		})
	}
}

// testAllModes is like testBothProtocols, but also sends each command from a script and inside a pipeline.
// The replies must be the same in every mode.
func testAllModes(t *testing.T, steps []step) {
	t.Helper()
	testBothProtocols(t, steps)
	for name, send := range map[string]func(*conn, string) string{"script": (*conn).doInScript, "pipeline": (*conn).doPipelined} {
		t.Run(name, func(t *testing.T) {
			c := connect(t)
			for _, s := range steps {
				withKey := func(text string) string { return strings.ReplaceAll(text, "KEY", t.Name()) }
				if got := send(c, withKey(s.command)); !replyMatches(got, withKey(s.want)) {
					t.Errorf("%s: %s, want %s", s.command, got, s.want)
				}
			}
		})
	}
}

// doPipelined is like doLine, but pipelines the command between two reads of other keys.
func (c *conn) doPipelined(line string) string {
	if _, err := c.Write(slices.Concat(encode("GET", "beside-1"), encode(splitArgs(line)...), encode("GET", "beside-2"))); err != nil {
		return err.Error()
	}
	before, reply, after := c.read(), c.read(), c.read()
	if before != "nil" || after != "nil" {
		return "the surrounding reads returned " + before + " and " + after
	}
	return reply
}

// testWrongType checks that each command fails with WRONGTYPE on a key that holds a string.
func testWrongType(t *testing.T, commands ...string) {
	t.Helper()
	steps := append(make([]step, 0, 1+len(commands)), step{"SET KEY milk", "OK", ""})
	for _, command := range commands {
		steps = append(steps, step{command, "WRONGTYPE Operation against a key holding the wrong kind of value", ""})
	}
	testAllModes(t, steps)
}

// expect sends a command, and fails the test unless the whole reply matches the regular expression want.
// Square brackets in want are literal.
func (c *conn) expect(t *testing.T, command, want string) {
	t.Helper()
	got := c.doLine(command)
	if !regexp.MustCompile("^" + strings.NewReplacer("[", `\[`, "]", `\]`).Replace(want) + "$").MatchString(got) {
		t.Errorf("%.100s: %.200s, want %s", command, got, want)
	}
}

func repeatArgs(command string, n int, word string) string {
	var all strings.Builder
	all.WriteString(command)
	for i := range n {
		fmt.Fprintf(&all, " "+word, i)
	}
	return all.String()
}

// startBlocking sends a blocking command, and returns once the node lists the client as blocked.
func (c *conn) startBlocking(t *testing.T, line string) {
	t.Helper()
	other := connect(t)
	c.doLine("CLIENT SETNAME waits")
	id := c.doLine("CLIENT ID")
	if err := c.send(splitArgs(line)...); err != nil {
		t.Fatal(err)
	}
	waitUntil(t, func() bool { return strings.Contains(other.doLine("CLIENT LIST ID "+id), "flags=b") })
}

// waitUntil polls until cond returns true, and fails the test after a minute.
func waitUntil(t *testing.T, cond func() bool) {
	t.Helper()
	for start := time.Now(); !cond(); <-time.After(time.Millisecond) {
		if time.Since(start) > time.Minute {
			t.Fatal("the condition did not become true within a minute")
		}
	}
}

// httpRequest sends a request to the node's admin port. The returned text consists of the response's content
// type, its "author" metadata header and its body.
func httpRequest(t *testing.T, method, target, contentType, body string) (status int, reply string) {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), method, adminURL+target, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	req.Close = true
	if contentType != "" {
		req.Header.Set("Content-Type", contentType)
		req.Header.Set("X-Starling-Meta-Author", "ann")
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, fmt.Sprint(resp.Header["Content-Type"], resp.Header["X-Starling-Meta-Author"], string(text))
}

// notInScripts lists the prefixes of the errors for commands that a script may not run.
var notInScripts = []string{
	"ERR a script uses one key", "ERR a script can list keys only", "ERR This Redis command is not allowed from script",
	"ERR Unknown Redis command called from script", "ERR Wrong number of args calling Redis command from script",
}

// doInScript sends a command from a script. It falls back to sending the command directly if a script cannot
// run it.
func (c *conn) doInScript(line string) string {
	waits := c.inMulti
	switch strings.ToUpper(splitArgs(line)[0]) {
	case "MULTI":
		c.inMulti = true
	case "EXEC", "DISCARD", "RESET":
		c.inMulti = false
	}
	if waits || c.inMulti {
		return c.doLine(line)
	}
	got := c.do(append([]string{"EVAL", "return redis.call(unpack(ARGV))", "0"}, splitArgs(line)...)...)
	if slices.ContainsFunc(notInScripts, func(refusal string) bool { return strings.HasPrefix(got, refusal) }) ||
		strings.Contains(got, "is in another group than the first key") {
		return c.doLine(line)
	}
	got, _, _ = strings.Cut(got, " script: ")
	return got
}
