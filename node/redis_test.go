package node

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	client "github.com/redis/go-redis/v9"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/bucket"
	redisport "github.com/starling-kv/starling/internal/redis"
	"github.com/starling-kv/starling/kv"
)

// startRedis is like startCluster, but gives each node a Redis port.
func startRedis(t *testing.T, k int) []*Node {
	t.Helper()
	return startModes(t, make([]redisport.Mode, k)...)
}

// startSlotDatabase starts three nodes, whose database 0 has a bucket whose keys are spread over all nodes.
func startSlotDatabase(t *testing.T) []*Node {
	t.Helper()
	nodes := startRedis(t, 3)
	createSlotDatabase(t, nodes[0])
	return nodes
}

func createSlotDatabase(t *testing.T, n *Node) {
	t.Helper()
	if _, err := n.BucketAdmin().Put(t.Context(), "redis-0~slot", bucket.Change{Policy: bucket.LWW, Home: true}); err != nil {
		t.Fatal(err)
	}
}

// runRedis sends one inline command to a node. It returns the first line of the reply, or the contents if the
// reply is a bulk string.
func runRedis(t *testing.T, n *Node, format string, args ...any) string {
	t.Helper()
	conn, err := net.DialTimeout("tcp", n.RedisAddress(), 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}
	if _, err := fmt.Fprintf(conn, format+"\r\n", args...); err != nil {
		t.Fatal(err)
	}
	in := bufio.NewReader(conn)
	line, err := in.ReadString('\n')
	if strings.HasPrefix(line, "$") && line != "$-1\r\n" {
		line, err = in.ReadString('\n')
	}
	if err != nil {
		t.Fatal(err)
	}
	return strings.TrimSuffix(line, "\r\n")
}

// The Redis metrics count every command, but count a failure only if the cluster caused it.
func TestRedisMetrics(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	runRedis(t, nodes[0], "SET k word")
	runRedis(t, nodes[0], "GET k")
	runRedis(t, nodes[0], "INCR k") // a client error, which must not count as a failure
	waitFor(t, "the roster is complete", func() bool { return len(nodes[0].roster.Current().Ready) == 3 })
	idle, err := net.DialTimeout("tcp", nodes[0].RedisAddress(), 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	defer idle.Close()
	if err := errors.Join(nodes[1].Close(), nodes[2].Close(), idle.SetDeadline(time.Now().Add(time.Minute))); err != nil {
		t.Fatal(err)
	}
	if _, err := idle.Read(make([]byte, 1)); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatal("a node without a majority keeps its connections")
	}
	reply := runRedis(t, nodes[0], "GET k")
	code, _, _ := strings.Cut(strings.TrimPrefix(reply, "-"), " ")

	metrics := scrapeUntil(t, nodes[0], "starling_redis_connections 0\n").body
	for _, line := range []string{"starling_redis_commands_total 4", `starling_redis_failures_total{code="` + code + `"} 1`} {
		if !strings.Contains(metrics, "\n"+line+"\n") {
			t.Errorf("after the reply %q, the metrics lack %s", reply, line)
		}
	}
	for line := range strings.Lines(metrics) {
		if strings.HasPrefix(line, "starling_redis_failures_total") && !strings.Contains(line, code) && !strings.HasSuffix(line, " 0\n") {
			t.Errorf("unexpected failure: %s", line)
		}
	}
}

// Clients on all nodes increment one number with WATCH and MULTI. No increment is lost or counted twice.
func TestWatchCounts(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	var clients sync.WaitGroup
	for i := range 6 {
		clients.Go(func() {
			c := client.NewClient(&client.Options{Addr: nodes[i%3].RedisAddress()})
			defer c.Close()
			for done := 0; done < 20; {
				err := c.Watch(t.Context(), func(tx *client.Tx) error { return incrementWatched(t.Context(), tx) }, "n")
				if err == nil {
					done++
				} else if !errors.Is(err, client.TxFailedErr) {
					t.Error(err)
					return
				}
			}
		})
	}
	clients.Wait()
	if got := runRedis(t, nodes[1], "GET n"); got != "120" {
		t.Errorf("the counter is %s after 120 transactions", got)
	}
}

func incrementWatched(ctx context.Context, tx *client.Tx) error {
	n, err := tx.Get(ctx, "n").Int()
	if err != nil && !errors.Is(err, client.Nil) {
		return err
	}
	_, err = tx.TxPipelined(ctx, func(p client.Pipeliner) error {
		return p.Set(ctx, "n", strconv.Itoa(n+1), 0).Err()
	})
	return err
}

// The reply to a Redis command is stored with the key, so that a retry can get the same reply. That extra
// data must not make commands with large values or large collections fail.
func TestLargeValuesOfHomes(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	large := strings.Repeat("x", 100_000)
	for _, n := range nodes { // one of the nodes runs the key's commands, and the others forward to it
		c := client.NewClient(&client.Options{Addr: n.RedisAddress(), ReadTimeout: time.Minute})
		defer c.Close()
		if err := c.Set(t.Context(), "large", large, 0).Err(); err != nil {
			t.Fatal(err)
		}
		if was, err := c.SetArgs(t.Context(), "large", "small", client.SetArgs{Get: true}).Result(); was != large || err != nil {
			t.Errorf("SET with GET: %d bytes, %v", len(was), err)
		}
		if got, err := c.Get(t.Context(), "large").Result(); got != "small" || err != nil {
			t.Errorf("GET: %q, %v", got, err)
		}
		// Under the race detector, a write of 1000 items takes longer than the timeout for forwarding a
		// command to the node that runs it.
		if testing.Short() {
			continue
		}
		for i := range 3 {
			all := make([]any, 1000)
			for j := range all {
				all[j] = i*len(all) + j
			}
			if err := c.SAdd(t.Context(), "many", all...).Err(); err != nil {
				t.Fatal(err)
			}
		}
		if gone, err := c.Del(t.Context(), "many").Result(); gone != 1 || err != nil {
			t.Errorf("DEL of 3000 members: %d, %v", gone, err)
		}
		if left, err := c.Exists(t.Context(), "many").Result(); left != 0 || err != nil {
			t.Errorf("after DEL: %d, %v", left, err)
		}
	}
}

// blockedClient is a Redis connection that is blocked in BLPOP.
type blockedClient struct {
	net.Conn

	in *bufio.Reader
}

// blockOnList sends BLPOP to a node on a new connection, and returns once the client is blocked.
func blockOnList(t *testing.T, n *Node, list string) *blockedClient {
	t.Helper()
	conn, err := net.DialTimeout("tcp", n.RedisAddress(), 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	c := &blockedClient{conn, bufio.NewReader(conn)}
	if _, err := fmt.Fprintf(c, "CLIENT ID\r\nBLPOP %s 0\r\n", list); err != nil {
		t.Fatal(err)
	}
	id, err := c.in.ReadString('\n')
	if err != nil {
		t.Fatal(err)
	}
	waitFor(t, "the client is blocked", func() bool {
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

// readElement waits for the reply to BLPOP and returns the popped element.
func (c *blockedClient) readElement(t *testing.T) string {
	t.Helper()
	if err := c.SetReadDeadline(time.Now().Add(30 * time.Second)); err != nil {
		t.Fatal(err)
	}
	var lines [5]string // the reply is an array of two bulk strings: key and element
	for i := range lines {
		var err error
		if lines[i], err = c.in.ReadString('\n'); err != nil {
			t.Fatal(err)
		}
	}
	return strings.TrimSpace(lines[4])
}

// listHomedAt returns the name of a list whose writes are ordered by the node n (the list's home).
func listHomedAt(t *testing.T, n *Node) string {
	t.Helper()
	for i := range 1000 {
		if name := fmt.Sprint("jobs", i); n.Coordinator().HomeOf(kv.Key{Bucket: "redis-0" + kv.GroupSlot, Name: name}) == n.ID() {
			return name
		}
	}
	t.Fatal("found no key whose home is this node")
	return ""
}

// Blocked clients are served in order of arrival, whichever node they are connected to.
func TestBlockedClientsAreServedInOrder(t *testing.T) {
	t.Parallel()
	nodes := startSlotDatabase(t)
	runRedis(t, nodes[0], "RPUSH first x")
	list := listHomedAt(t, nodes[1])
	first, second, third := blockOnList(t, nodes[0], list), blockOnList(t, nodes[1], list), blockOnList(t, nodes[2], list)
	for i, c := range []*blockedClient{first, second, third} {
		runRedis(t, nodes[i], "RPUSH %s %d", list, i)
		if got := c.readElement(t); got != strconv.Itoa(i) {
			t.Errorf("client %d got %s", i, got)
		}
	}
}

// A blocked client that has disconnected does not consume an element.
func TestDisconnectedClientConsumesNothing(t *testing.T) {
	t.Parallel()
	nodes := startSlotDatabase(t)
	runRedis(t, nodes[0], "RPUSH first x")
	list := listHomedAt(t, nodes[1])
	blockOnList(t, nodes[0], list).Close()
	if got := runRedis(t, nodes[2], "RPUSH %s a", list); got != ":1" {
		t.Fatal(got)
	}
	if got := popAvailable(t, nodes[1], list); got != "a" {
		t.Error("the next client got", got)
	}
}

// Closing a node does not wait for its blocked clients.
func TestCloseWithBlockedClients(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	runRedis(t, nodes[0], "RPUSH first x")
	c := blockOnList(t, nodes[0], "jobs")
	begun := time.Now()
	if err := nodes[0].Close(); err != nil {
		t.Error(err)
	}
	if took := time.Since(begun); took > drainTimeout/2 {
		t.Error("Close took", took)
	}
	if line, err := c.in.ReadString('\n'); err == nil {
		t.Error("the blocked client received a reply:", line)
	}
}

// popAvailable runs BLPOP on a list that is expected to have an element, and returns the element.
func popAvailable(t *testing.T, n *Node, list string) string {
	t.Helper()
	conn, err := net.DialTimeout("tcp", n.RedisAddress(), 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_, _ = fmt.Fprintf(conn, "BLPOP %s 0\r\n", list)
	return (&blockedClient{conn, bufio.NewReader(conn)}).readElement(t)
}

// Clients blocked on a list keep their order when the node that runs the list's commands stops and another
// takes over, and again when the first node returns.
func TestBlockedClientsSurviveFailover(t *testing.T) {
	t.Parallel()
	nodes := startSlotDatabase(t)
	runRedis(t, nodes[0], "RPUSH first x")
	home := nodes[1]
	list := listHomedAt(t, home)
	first, second, third := blockOnList(t, nodes[0], list), blockOnList(t, nodes[2], list), blockOnList(t, nodes[0], list)
	if err := home.Close(); err != nil {
		t.Fatal(err)
	}
	waitFor(t, "all clients are queued at the new home", func() bool { return nodes[0].waits.Len()+nodes[2].waits.Len() == 3 })
	runRedis(t, nodes[2], "RPUSH %s a", list)
	if got := first.readElement(t); got != "a" {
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
	waitFor(t, "the first home is the home again", func() bool {
		return nodes[0].Coordinator().HomeOf(kv.Key{Bucket: "redis-0" + kv.GroupSlot, Name: list}) == again.ID()
	})
	for _, from := range []*Node{nodes[0], again} {
		waitFor(t, "RPUSH succeeds", func() bool { return runRedis(t, from, "RPUSH %s b", list)[0] == ':' })
	}
	if got := second.readElement(t) + third.readElement(t); got != "bb" {
		t.Error("at the first home the clients got", got)
	}
}

// unansweredCalls simulates lost wake-up calls: clients blocked on a list are never notified of a new
// element, as when their nodes are paused.
type unansweredCalls struct{ redisport.Homes }

func (unansweredCalls) Wake(kv.NodeID, uint64, func(error)) {}

// If a list has an element, a blocking pop must return it instead of timing out, even if all notifications
// that should wake blocked clients are lost.
func TestBlockingPopWithoutCalls(t *testing.T) {
	t.Parallel()
	nodes := startSlotDatabase(t)
	home := nodes[1]
	home.waits.Connect(unansweredCalls{home.RedisHomes()})
	runRedis(t, nodes[0], "RPUSH first x")
	list := listHomedAt(t, home)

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
	runRedis(t, home, "RPUSH %s job", list)
	if got := pop(); got != "$3" {
		t.Error("the client that stayed in the queue got", got)
	}

	runRedis(t, home, "DEL %s", list)
	blockOnList(t, nodes[0], list)
	runRedis(t, home, "RPUSH %s job", list)
	if got := runRedis(t, nodes[2], "BLPOP %s 0.01", list); got != "*2" {
		t.Error("the client queued behind an unreachable one got", got)
	}
}

// A client counts as blocked from its BLPOP until an element arrives.
func TestRedisBlockedClientsMetric(t *testing.T) {
	t.Parallel()
	n := startRedis(t, 3)[0]
	conn, err := net.DialTimeout("tcp", n.RedisAddress(), 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if _, err := fmt.Fprint(conn, "BLPOP jobs 0\r\n"); err != nil {
		t.Fatal(err)
	}
	scrapeUntil(t, n, "starling_redis_blocked_clients 1\n")
	runRedis(t, n, "LPUSH jobs one")
	scrapeUntil(t, n, "starling_redis_blocked_clients 0\n")
}

// A bucket with a name from an earlier release cannot take a database away from the bucket that holds its keys.
func TestRedisDatabaseKeepsItsBucket(t *testing.T) {
	t.Parallel()
	n := startRedis(t, 3)[0]
	runRedis(t, n, "SET k v")
	for _, name := range []string{"redis-0", "redis-0~tag", "redis-0~slot"} {
		res := doRequest(t, http.MethodPut, n.ClientURL()+"/v1/buckets/"+name, nil, strings.NewReader(`{"policy": "lww", "home": true}`))
		if res.status != http.StatusConflict || !strings.Contains(res.body, "redis-0~one") {
			t.Errorf("creating %s: %+v, want a refusal that names the database's bucket", name, res)
		}
	}
	if got := runRedis(t, n, "GET k"); got != "v" {
		t.Errorf("GET returned %q, and the buckets are %v", got, n.Buckets().Names())
	}
}

// A cluster that has never run an older release accepts its first long member even while a node is down.
func TestLongMemberWhileNodeIsDown(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	runRedis(t, nodes[0], "SET k v")
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	if got := runRedis(t, nodes[1], "SADD set %s", strings.Repeat("m", 3000)); got != ":1" {
		t.Errorf("SADD returned %q", got)
	}
}

// A command that has changed some of its keys must not fail with an error which says that it had no effect.
func TestPartlyAppliedCommand(t *testing.T) {
	t.Parallel()
	nodes := startModes(t, slices.Repeat([]redisport.Mode{redisport.ClusterMode}, 5)...)
	var pairs strings.Builder
	for i, found := 0, 0; found < 40; i++ { // keys of different groups, which share a slot by chance
		if name := fmt.Sprint("key", i); redisport.ComputeSlot([]byte(name)) == 0 {
			fmt.Fprintf(&pairs, " %s %[1]s", name)
			found++
		}
	}
	awaitReply(t, nodes[0], "MSET"+pairs.String(), "OK")
	if err := errors.Join(nodes[3].Close(), nodes[4].Close()); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"MSET", "DEL"} {
		if got := runRedis(t, nodes[0], "%s%s", name, pairs.String()); !strings.HasPrefix(got, "-TIMEOUT") {
			t.Errorf("%s with two of five nodes down: %s", name, got)
		}
	}
}
