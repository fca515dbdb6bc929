package node

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis"
	"github.com/starling-kv/starling/kv"
)

func TestScriptsAreKnownEverywhere(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	sha := runRedis(t, nodes[0], `SCRIPT LOAD "return redis.call('incr', KEYS[1])"`)
	if got := runRedis(t, nodes[1], "EVALSHA %s 1 a", sha); got != ":1" {
		t.Errorf("a script that was loaded elsewhere: %s", got)
	}
	other := runRedis(t, nodes[0], `EVAL "return redis.sha1hex('return 7')" 0`)
	if got := runRedis(t, nodes[2], `EVAL "return 7" 0`); got != ":7" { // EVAL caches the script on that node only
		t.Fatal(got)
	}
	if got := runRedis(t, nodes[1], "EVALSHA %s 0", other); got != ":7" {
		t.Errorf("a script that one node knows: %s", got)
	}
	if got := runRedis(t, nodes[2], "SCRIPT FLUSH"); got != "+OK" {
		t.Error(got)
	}
	for _, n := range nodes {
		if got := runRedis(t, n, "EVALSHA %s 1 a", sha); !strings.HasPrefix(got, "-NOSCRIPT") {
			t.Errorf("after a flush: %s", got)
		}
	}
}

// Scripts on the same key run one at a time, even if they are sent to different nodes. These scripts would
// otherwise lose increments.
func TestScriptsAreSerialized(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	var clients sync.WaitGroup
	for i := range 6 {
		clients.Go(func() {
			for range 10 {
				got := runRedis(t, nodes[i%3], `EVAL "local n = redis.call('get', KEYS[1]) or 0 redis.call('set', KEYS[1], n + 1) return n" 1 n`)
				if strings.HasPrefix(got, "-") {
					t.Error(got)
				}
			}
		})
	}
	clients.Wait()
	if got := runRedis(t, nodes[1], "GET n"); got != "60" {
		t.Errorf("the counter is %s after 60 scripts", got)
	}
}

// The first Redis command in a new cluster creates the linearizable bucket that holds the Redis data. That
// must work even while a member is down.
func TestFirstRedisCommandWithMemberDown(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	for _, step := range []struct{ command, want string }{{"RPUSH {q}a job", ":1"}, {"RENAME {q}a {q}b", "+OK"}, {"LPOP {q}b", "job"}} {
		if got := runRedis(t, nodes[0], "%s", step.command); got != step.want {
			t.Errorf("%s: %s, want %s", step.command, got, step.want)
		}
	}
	if names := nodes[0].Buckets().Names(); len(names) != 1 || names[0] != "redis-0~one" {
		t.Errorf("the buckets are %q, want only redis-0~one", names)
	}
	if err := nodes[1].CanWatch(t.Context()); err != nil {
		t.Errorf("the first watcher is refused: %v", err)
	}
}

// Subscribers on every node receive the messages of scripts in the order in which the scripts ran, whichever
// nodes the scripts were sent to.
func TestScriptMessagesKeepTheirOrder(t *testing.T) {
	t.Parallel()
	const writers, each = 6, 25
	nodes := startRedis(t, 3)
	runRedis(t, nodes[0], "SET version 0")
	subscribers := make([]*bufio.Reader, 0, len(nodes))
	for _, n := range nodes {
		subscribers = append(subscribers, subscribeAt(t, n, "versions"))
	}
	var all sync.WaitGroup
	for i := range writers {
		all.Go(func() {
			for range each {
				runRedis(t, nodes[i%len(nodes)], `EVAL "redis.call('publish', 'versions', redis.call('incr', KEYS[1]))" 1 version`)
			}
		})
	}
	all.Wait()
	for i, in := range subscribers {
		var got, want []string
		for version := 1; version <= writers*each; version++ {
			got, want = append(got, lastOfLines(t, in, 7)), append(want, strconv.Itoa(version))
		}
		if !slices.Equal(got, want) {
			t.Errorf("the subscriber of node %d got %v", i, got)
		}
	}
}

// duplicatingPrograms sends each Redis command, script or transaction twice to the node that runs it, and
// returns the second reply. It simulates a retry after a lost reply.
type duplicatingPrograms struct{ redis.Procedures }

func (r duplicatingPrograms) Run(ctx context.Context, p coordinator.Procedure) ([]byte, error) {
	p.ID = kv.NewWriteID(time.Now(), randomUint64)
	if _, err := r.Procedures.Run(ctx, p); err != nil {
		return nil, err
	}
	return r.Procedures.Run(ctx, p)
}

// lostBatches simulates a node that runs a script and then dies before it has sent the pub/sub messages that
// the script published.
type lostBatches struct{ redis.Messages }

func (lostBatches) PublishBatches(context.Context, []redis.Batch) {}

// A script publishes a pub/sub message, and is then retried. The subscriber must get the message exactly
// once. The test covers two cases: the first attempt has delivered the message, or has failed to.
func TestMessagesOfRetriedScript(t *testing.T) {
	t.Parallel()
	nodes := startSlotDatabase(t)
	nodes[1].runner.Connect(redis.NewHub(), lostBatches{})
	nodes[0].redis.Procedures = duplicatingPrograms{nodes[0].Coordinator()}
	runRedis(t, nodes[2], "SET first 1")
	in := subscribeAt(t, nodes[2], "news")
	for _, home := range nodes[:2] {
		runRedis(t, nodes[0], `EVAL "redis.call('publish', 'news', 'script')" 1 %s`, listHomedAt(t, home))
		runRedis(t, nodes[0], "PUBLISH news next")
		if got := lastOfLines(t, in, 7) + " " + lastOfLines(t, in, 7); got != "script next" {
			t.Fatalf("with the home %s, the subscriber got: %s", home.cfg.Name, got)
		}
	}
}

// subscribeAt subscribes to a channel, and returns the connection on which the messages arrive.
func subscribeAt(t *testing.T, n *Node, channel string) *bufio.Reader {
	t.Helper()
	conn, err := net.DialTimeout("tcp", n.RedisAddress(), 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(time.Minute))
	_, _ = fmt.Fprintf(conn, "SUBSCRIBE %s\r\n", channel)
	in := bufio.NewReader(conn)
	lastOfLines(t, in, 6)
	return in
}

// lastOfLines reads n lines and returns the last.
func lastOfLines(t *testing.T, in *bufio.Reader, n int) (line string) {
	t.Helper()
	for range n {
		var err error
		if line, err = in.ReadString('\n'); err != nil {
			t.Fatal(err)
		}
	}
	return strings.TrimSpace(line)
}

// lastReplyLine sends commands in one write, reads the given number of reply lines, and returns the last.
func lastReplyLine(t *testing.T, n *Node, commands string, lines int) (last string) {
	t.Helper()
	conn, err := net.DialTimeout("tcp", n.RedisAddress(), 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}
	if _, err := fmt.Fprint(conn, commands); err != nil {
		t.Fatal(err)
	}
	in := bufio.NewReader(conn)
	for range lines {
		if last, err = in.ReadString('\n'); err != nil {
			t.Fatal(err)
		}
	}
	return strings.TrimSpace(last)
}

// A node forwards only a script's SHA to the node that runs it. If that node lacks the script, it runs
// nothing until it has received the source, and the client does not notice.
func TestScriptsTravelBySHA(t *testing.T) {
	t.Parallel()
	nodes := startSlotDatabase(t)
	sender, home := nodes[0], nodes[1]
	runRedis(t, sender, "SET first x")
	key, padding := listHomedAt(t, home), strings.Repeat(" ", 200_000)
	load := func(amount int) string {
		source := fmt.Sprintf("return redis.call('incrby', KEYS[1], %d)%s", amount, padding)
		sha := runRedis(t, sender, "*3\r\n$6\r\nSCRIPT\r\n$4\r\nLOAD\r\n$%d\r\n%s", len(source), source)
		return fmt.Sprintf("EVALSHA %s 1 %s\r\n", sha, key)
	}
	one, ten, total := load(1), load(10), 0
	for _, c := range []struct {
		name, commands string
		lines, adds    int
	}{
		{"alone", one, 1, 1},
		{"pipeline", one + one + ten + one, 4, 13},
		{"transaction", "MULTI\r\nINCR " + key + "\r\n" + ten + one + ten + "EXEC\r\n", 10, 22},
	} {
		send := func() {
			total += c.adds
			if got := lastReplyLine(t, sender, c.commands, c.lines); got != fmt.Sprint(":", total) {
				t.Fatalf("%s: the last reply is %s, want %d", c.name, got, total)
			}
		}
		home.Options().Scripts.Flush()
		send()
		const repeats = 10
		before := sender.tcp.Stats().BytesOut
		for range repeats {
			send()
		}
		if sent := (sender.tcp.Stats().BytesOut - before) / repeats; sent > uint64(len(padding))/2 {
			t.Errorf("%s: the node sent %d bytes for each request", c.name, sent)
		}
	}
}
