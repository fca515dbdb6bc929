package resptest

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/resp"
)

// address is where the node of the tests takes clients of Redis, and operators the URL where it takes operators.
var address, operators string

// TestMain runs the tests on one real node.
func TestMain(m *testing.M) {
	code, err := testOnNode(m)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	if code == 0 {
		err = goleak.Find(goleak.IgnoreAnyFunction("github.com/hashicorp/memberlist.(*Memberlist).probeNode")) // it ends by itself
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			code = 1
		}
	}
	os.Exit(code)
}

// bulky skips a test with steps of 1000 items in short runs. These are made under the race detector, where such a
// step takes so long that the node refuses commands as overloaded.
func bulky(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("steps of 1000 items are left to runs without -short")
	}
}

func testOnNode(m *testing.M) (code int, err error) {
	dir, err := os.MkdirTemp("", "starling-resp-")
	if err != nil {
		return 1, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	n, err := node.Start(context.Background(), configIn(dir), zap.NewNop())
	if err != nil {
		return 1, err
	}
	defer func() { err = errors.Join(err, n.Close()) }()
	address, operators = n.RedisAddress(), n.AdminURL()
	if err := awaitReady(address); err != nil {
		return 1, err
	}
	return m.Run(), nil
}

var nodeSecret = bytes.Repeat([]byte{7}, 32)

func configIn(dir string) node.Config {
	return node.Config{
		Name: "n1", Dir: dir, Listen: "127.0.0.1:0", Admin: "127.0.0.1:0", Peer: "127.0.0.1:0", Gossip: "127.0.0.1:0",
		Secrets: secret.Set{nodeSecret}, Bootstrap: true, Expect: 1, Partitions: 16, MinFree: 1 << 20, Async: true, MaxValue: 1 << 20,
		Redis: resp.Settings{Listen: "127.0.0.1:0"},
	}
}

// awaitReady asks until the node takes writes.
func awaitReady(address string) error {
	for begun := time.Now(); ; <-time.After(20 * time.Millisecond) {
		c, err := dial(address)
		if err != nil {
			return err
		}
		got := c.ask("SET ready yes")
		c.Close()
		if got == "OK" {
			return nil
		}
		if time.Since(begun) > time.Minute {
			return fmt.Errorf("the node does not become ready: %s", got)
		}
	}
}

// conn is a client that shows answers as text: see read.
type conn struct {
	net.Conn

	in    *bufio.Reader
	waits bool // commands wait for EXEC
}

func dial(address string) (*conn, error) {
	c, err := net.DialTimeout("tcp", address, 10*time.Second)
	if err != nil {
		return nil, err
	}
	return &conn{Conn: c, in: bufio.NewReader(c)}, c.SetDeadline(time.Now().Add(2 * time.Minute))
}

func open(t *testing.T) *conn {
	t.Helper()
	return openAt(t, address)
}

func openAt(t *testing.T, address string) *conn {
	t.Helper()
	c, err := dial(address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

// ask sends words, parted by spaces, and returns the answer. Words in quotes are read as
// those of Go.
func (c *conn) ask(line string) string { return c.do(words(line)...) }

func (c *conn) do(args ...string) string {
	if err := c.send(args...); err != nil {
		return err.Error()
	}
	return c.read()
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

func words(line string) (all []string) {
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

// read returns an answer as text: OK, "a value", 7, 1.5, nil, an error as it is, [an array],
// {a map} and ~[a set], both sorted.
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

// step is a command and its answer: that in RESP3, too, unless it has one of its own there.
type step struct{ ask, want, resp3 string }

// fits reports whether an answer is as it should be. One that begins with ~ is a number that
// falls by 1 each second, since the test began.
func fits(got, want string) bool {
	most, err := strconv.Atoi(strings.TrimPrefix(want, "~"))
	if !strings.HasPrefix(want, "~") || err != nil {
		return got == want
	}
	left, err := strconv.Atoi(got)
	return err == nil && left <= most && left > most-600
}

// testBoth asks the node one command after the other, in both protocols. The word KEY in a
// command stands for the beginning of names that no other test uses.
func testBoth(t *testing.T, steps []step) {
	t.Helper()
	for _, protocol := range []string{"2", "3"} {
		t.Run("RESP"+protocol, func(t *testing.T) {
			c := open(t)
			c.ask("HELLO " + protocol)
			for _, s := range steps {
				own := func(text string) string { return strings.ReplaceAll(text, "KEY", t.Name()) }
				want := s.want
				if protocol == "3" && s.resp3 != "" {
					want = s.resp3
				}
				if got := c.ask(own(s.ask)); !fits(got, own(want)) {
					t.Errorf("%s: %s, want %s", s.ask, got, want)
				}
			}
		})
	}
}

// testFamily is testBoth for commands that scripts can call, and that may come together with
// others: neither must make a difference.
func testFamily(t *testing.T, steps []step) {
	t.Helper()
	testBoth(t, steps)
	for name, ask := range map[string]func(*conn, string) string{"script": (*conn).asScript, "together": (*conn).askBeside} {
		t.Run(name, func(t *testing.T) {
			c := open(t)
			for _, s := range steps {
				own := func(text string) string { return strings.ReplaceAll(text, "KEY", t.Name()) }
				if got := ask(c, own(s.ask)); !fits(got, own(s.want)) {
					t.Errorf("%s: %s, want %s", s.ask, got, s.want)
				}
			}
		})
	}
}

// askBeside is ask for a command that comes together with others, on other keys.
func (c *conn) askBeside(line string) string {
	if _, err := c.Write(slices.Concat(encode("GET", "beside-1"), encode(words(line)...), encode("GET", "beside-2"))); err != nil {
		return err.Error()
	}
	before, answer, behind := c.read(), c.read(), c.read()
	if before != "nil" || behind != "nil" {
		return "the others were answered " + before + " and " + behind
	}
	return answer
}

// testWrongType asks commands of a key that holds text alone.
func testWrongType(t *testing.T, commands ...string) {
	t.Helper()
	steps := append(make([]step, 0, 1+len(commands)), step{"SET KEY milk", "OK", ""})
	for _, ask := range commands {
		steps = append(steps, step{ask, "WRONGTYPE Operation against a key holding the wrong kind of value", ""})
	}
	testFamily(t, steps)
}
