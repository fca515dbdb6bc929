package node

import (
	"bufio"
	"fmt"
	"net"
	"strconv"
	"strings"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp"
)

// waiting is a client that waits for an element of a list.
type waiting struct {
	net.Conn

	in *bufio.Reader
}

// waitAt has a client of a node begin to wait, and returns once it does.
func waitAt(t *testing.T, n *Node, list string) *waiting {
	t.Helper()
	conn, err := net.DialTimeout("tcp", n.RedisAddress(), 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	c := &waiting{conn, bufio.NewReader(conn)}
	if _, err := fmt.Fprintf(c, "CLIENT ID\r\nBLPOP %s 0\r\n", list); err != nil {
		t.Fatal(err)
	}
	id, err := c.in.ReadString('\n')
	if err != nil {
		t.Fatal(err)
	}
	await(t, "the client waits", func() bool {
		conn, err := net.DialTimeout("tcp", n.RedisAddress(), 10*time.Second)
		if err != nil {
			return false
		}
		defer conn.Close()
		_, _ = fmt.Fprintf(conn, "CLIENT LIST ID %s\r\n", strings.Trim(id, ":\r\n"))
		in := bufio.NewReader(conn)
		_, _ = in.ReadString('\n')
		line, _ := in.ReadString('\n')
		return strings.Contains(line, "flags=b")
	})
	return c
}

// got returns what the client was served.
func (c *waiting) got(t *testing.T) string {
	t.Helper()
	if err := c.SetReadDeadline(time.Now().Add(30 * time.Second)); err != nil {
		t.Fatal(err)
	}
	var lines [5]string // an array of two texts
	for i := range lines {
		var err error
		if lines[i], err = c.in.ReadString('\n'); err != nil {
			t.Fatal(err)
		}
	}
	return strings.TrimSpace(lines[4])
}

// listAt returns the name of a list that has its home at a node.
func listAt(t *testing.T, n *Node) string {
	t.Helper()
	for i := range 1000 {
		if name := fmt.Sprint("jobs", i); n.Coordinator().HomeOf(kv.Key{Bucket: "redis-0" + kv.GroupSlot, Name: name}) == n.ID() {
			return name
		}
	}
	t.Fatal("the node is the home of nothing")
	return ""
}

// Clients are served in the order in which they came, at whatever node they are.
func TestWaitInLine(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	redis(t, nodes[0], "RPUSH first x")
	list := listAt(t, nodes[1])
	first, second, third := waitAt(t, nodes[0], list), waitAt(t, nodes[1], list), waitAt(t, nodes[2], list)
	for i, c := range []*waiting{first, second, third} {
		redis(t, nodes[i], "RPUSH %s %d", list, i)
		if got := c.got(t); got != strconv.Itoa(i) {
			t.Errorf("client %d got %s", i, got)
		}
	}
}

// A client that has gone takes no element along.
func TestGoneClient(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	redis(t, nodes[0], "RPUSH first x")
	list := listAt(t, nodes[1])
	waitAt(t, nodes[0], list).Close()
	if got := redis(t, nodes[2], "RPUSH %s a", list); got != ":1" {
		t.Fatal(got)
	}
	if got := waitAtOnce(t, nodes[1], list); got != "a" {
		t.Error("the next client got", got)
	}
}

// A node that ends does not wait for those who wait there.
func TestEndWhileClientsWait(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	redis(t, nodes[0], "RPUSH first x")
	c := waitAt(t, nodes[0], "jobs")
	begun := time.Now()
	if err := nodes[0].Close(); err != nil {
		t.Error(err)
	}
	if took := time.Since(begun); took > drainTime/2 {
		t.Error("the node ended after", took)
	}
	if line, err := c.in.ReadString('\n'); err == nil {
		t.Error("the client was answered", line)
	}
}

// waitAtOnce is for a client that needs not wait.
func waitAtOnce(t *testing.T, n *Node, list string) string {
	t.Helper()
	conn, err := net.DialTimeout("tcp", n.RedisAddress(), 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_, _ = fmt.Fprintf(conn, "BLPOP %s 0\r\n", list)
	return (&waiting{conn, bufio.NewReader(conn)}).got(t)
}

// When a home ends, clients keep their places at the next one, and at the first when it is back.
func TestWaitAtTheNextHome(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	redis(t, nodes[0], "RPUSH first x")
	home := nodes[1]
	list := listAt(t, home)
	first, second, third := waitAt(t, nodes[0], list), waitAt(t, nodes[2], list), waitAt(t, nodes[0], list)
	if err := home.Close(); err != nil {
		t.Fatal(err)
	}
	await(t, "all wait at the next home", func() bool { return nodes[0].waits.Len()+nodes[2].waits.Len() == 3 })
	redis(t, nodes[2], "RPUSH %s a", list)
	if got := first.got(t); got != "a" {
		t.Error("at the next home the first client got", got)
	}
	cfg := home.cfg
	cfg.Seeds = []string{nodes[0].gossip.Address()}
	again, err := Start(t.Context(), cfg, zap.NewNop())
	if err != nil {
		t.Fatal(err)
	}
	defer again.Close()
	waitReady(t, again)
	await(t, "the first home is the home again", func() bool {
		return nodes[0].Coordinator().HomeOf(kv.Key{Bucket: "redis-0" + kv.GroupSlot, Name: list}) == again.ID()
	})
	for _, from := range []*Node{nodes[0], again} {
		await(t, "the push is answered", func() bool { return redis(t, from, "RPUSH %s b", list)[0] == ':' })
	}
	if got := second.got(t) + third.got(t); got != "bb" {
		t.Error("at the first home the clients got", got)
	}
}

// unansweredCalls is a home whose calls to waiting clients never arrive, as when their nodes are paused.
type unansweredCalls struct{ resp.Homes }

func (unansweredCalls) Call(kv.NodeID, uint64, func(error)) {}

// A blocking pop returns an element that is there for its whole wait, even if no call of the home reaches a client.
func TestBlockingPopWithoutCalls(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	home := nodes[1]
	home.waits.Connect(unansweredCalls{home.RedisHomes()})
	redis(t, nodes[0], "RPUSH first x")
	list := listAt(t, home)

	conn, err := net.DialTimeout("tcp", nodes[2].RedisAddress(), 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	in := bufio.NewReader(conn)
	pop := func() string {
		_, _ = fmt.Fprintf(conn, "BLMOVE %s %[1]s LEFT RIGHT 0.01\r\n", list)
		line, _ := in.ReadString('\n')
		return strings.TrimSpace(line)
	}
	if got := pop(); got != "*-1" {
		t.Fatal("an empty list gave", got)
	}
	redis(t, home, "RPUSH %s job", list)
	if got := pop(); got != "$3" {
		t.Error("the client that kept its place in the line got", got)
	}

	redis(t, home, "DEL %s", list)
	waitAt(t, nodes[0], list)
	redis(t, home, "RPUSH %s job", list)
	if got := redis(t, nodes[2], "BLPOP %s 0.01", list); got != "*2" {
		t.Error("the client behind one that cannot be called got", got)
	}
}
