package node

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	client "github.com/redis/go-redis/v9"
)

// A message that is published on one node reaches the subscribers on another, and PUBSUB counts the
// subscribers of all nodes.
func TestMessagesReachAllNodes(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 2)
	open := func(n *Node) *bufio.ReadWriter {
		c, err := net.Dial("tcp", n.RedisAddress())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { c.Close() })
		if err := c.SetDeadline(time.Now().Add(time.Minute)); err != nil {
			t.Fatal(err)
		}
		return bufio.NewReadWriter(bufio.NewReader(c), bufio.NewWriter(c))
	}
	check := func(c *bufio.ReadWriter, line, want string) { // want lists the lines of the reply, separated by spaces
		t.Helper()
		_, _ = fmt.Fprintf(c, "%s\r\n", line)
		if err := c.Flush(); err != nil {
			t.Fatal(err)
		}
		for i, part := range strings.Fields(want) {
			if got, err := c.ReadString('\n'); err != nil || strings.TrimSpace(got) != part {
				t.Fatalf("%s: line %d is %q, %v, want %s", line, i+1, got, err, part)
			}
		}
	}
	first, second, speaker := open(nodes[0]), open(nodes[1]), open(nodes[1])
	check(first, "SUBSCRIBE news", "*3 $9 subscribe $4 news :1")
	check(first, "PSUBSCRIBE n*", "*3 $10 psubscribe $2 n* :2")
	check(speaker, "PUBSUB NUMSUB news talk", "*4 $4 news :1 $4 talk :0")
	check(speaker, "PUBSUB CHANNELS", "*1 $4 news")
	check(speaker, "PUBSUB NUMPAT", ":1")
	check(second, "SUBSCRIBE news talk", "*3 $9 subscribe $4 news :1 *3 $9 subscribe $4 talk :2")
	check(second, "PSUBSCRIBE n* t*", "*3 $10 psubscribe $2 n* :3 *3 $10 psubscribe $2 t* :4")
	for _, n := range nodes {
		calls := open(n)
		check(calls, "PUBSUB NUMSUB news talk news", "*6 $4 news :2 $4 talk :1 $4 news :2")
		check(calls, "PUBSUB CHANNELS n*", "*1 $4 news")
		check(calls, "PUBSUB CHANNELS", "*2 $4 news $4 talk")
		check(calls, "PUBSUB NUMPAT", ":2")
	}
	check(speaker, "PUBLISH news milk", ":4")
	for _, c := range []*bufio.ReadWriter{first, second} {
		check(c, "", "*3 $7 message $4 news $4 milk *4 $8 pmessage $2 n* $4 news $4 milk")
	}
}

// A subscriber on one node receives keyspace notifications for changes that clients make on the other nodes.
func TestKeyspaceNotifications(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	c := client.NewClient(&client.Options{Addr: nodes[0].RedisAddress()})
	defer c.Close()
	sub := c.PSubscribe(ctx, "__keyspace@0__:*")
	defer sub.Close()
	messages := sub.Channel()
	waitFor(t, "the database is watched", func() bool {
		runRedis(t, nodes[1], "INCR probe")
		return len(messages) > 0
	})
	for i, step := range []struct{ command, key, event string }{
		{"SET cart milk", "cart", "set"},
		{"SADD seen ann", "seen", "sadd"},
		{"RPUSH jobs mail", "jobs", "rpush"},
		{"DEL cart", "cart", "del"},
		{"SREM seen ann", "seen", "del"},
	} {
		runRedis(t, nodes[1+i%2], step.command)
		for received := false; !received; { // skip duplicates of earlier events
			select {
			case m := <-messages:
				received = m.Channel == "__keyspace@0__:"+step.key && m.Payload == step.event
			case <-ctx.Done():
				t.Fatalf("%s: no %s for %s", step.command, step.event, step.key)
			}
		}
	}
}

// keyEvents collects the keyspace notifications of one Redis database, each formatted as "event key".
type keyEvents struct {
	t        *testing.T
	messages <-chan *client.Message
	seen     []string
}

// subscribeEvents subscribes to a channel pattern on a node.
func subscribeEvents(t *testing.T, n *Node, pattern string) *keyEvents {
	t.Helper()
	c := client.NewClient(&client.Options{Addr: n.RedisAddress(), ReadTimeout: time.Minute})
	sub := c.PSubscribe(t.Context(), pattern)
	t.Cleanup(func() { _, _ = sub.Close(), c.Close() })
	if _, err := sub.Receive(t.Context()); err != nil {
		t.Fatal(err)
	}
	return &keyEvents{t: t, messages: sub.Channel(client.WithChannelSize(10_000))}
}

// awaitEvents receives notifications until all of the given events have arrived.
func (k *keyEvents) awaitEvents(events ...string) {
	k.t.Helper()
	timeout := time.After(time.Minute)
	for _, want := range events {
		for !slices.Contains(k.seen, want) {
			select {
			case m := <-k.messages:
				k.seen = append(k.seen, m.Channel[strings.IndexByte(m.Channel, ':')+1:]+" "+m.Payload)
			case <-timeout:
				k.t.Fatalf("%q did not arrive; got %q", want, k.seen)
			}
		}
	}
}

// sortedRemovals returns the "del" and "expired" events received so far, sorted.
func (k *keyEvents) sortedRemovals() []string {
	return slices.DeleteFunc(slices.Sorted(slices.Values(k.seen)), func(e string) bool {
		return !strings.HasPrefix(e, "del ") && !strings.HasPrefix(e, "expired ")
	})
}

// inDatabase returns a function that runs commands in one database, and fails the test on an error.
func inDatabase(t *testing.T, n *Node, db int) func(commands ...string) {
	t.Helper()
	c := client.NewClient(&client.Options{Addr: n.RedisAddress(), DB: db, ReadTimeout: time.Minute})
	t.Cleanup(func() { _ = c.Close() })
	return func(commands ...string) {
		t.Helper()
		for _, command := range commands {
			var args []any
			for word := range strings.FieldsSeq(command) {
				args = append(args, word)
			}
			if err := c.Do(t.Context(), args...).Err(); err != nil {
				t.Fatalf("%s: %v", command, err)
			}
		}
	}
}

// awaitWatched writes a key repeatedly until a notification for it arrives. This is needed because SUBSCRIBE
// may return before the node has begun to watch the database.
func (k *keyEvents) awaitWatched(run func(...string)) {
	k.t.Helper()
	waitFor(k.t, "the database is watched", func() bool {
		run("INCR probe")
		return len(k.messages) > 0
	})
}

func TestExpiredNotifications(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	run := inDatabase(t, nodes[1], 0)
	run("SET past v PX 1", "SET early v PX 6000", "HSET early-hash f v", "PEXPIRE early-hash 6000")
	events := subscribeEvents(t, nodes[0], "__keyevent@0__:*")
	events.awaitWatched(run)
	run("SET extended v PX 4000", "PEXPIRE extended 600000", "SET persisted v PX 4000", "PERSIST persisted",
		"SET overwritten v PX 4000", "SET overwritten v", "SADD kept m", "PEXPIRE kept 4000", "PERSIST kept",
		"SET deleted v PX 4000", "DEL deleted", "SET shortened v EX 600", "PEXPIRE shortened 100", "SET string v PX 100")
	for key, create := range map[string]string{
		"counter": "INCR %s", "set": "SADD %s a b", "hash": "HSET %s a 1 b 2", "zset": "ZADD %s 1 a",
		"list": "RPUSH %s a", "stream": "XADD %s * a 1",
	} {
		run(fmt.Sprintf(create, key), "PEXPIRE "+key+" 100")
	}
	want := []string{"del deleted"}
	for key := range strings.FieldsSeq("counter early early-hash hash list set shortened stream string zset") {
		want = append(want, "expired "+key)
	}
	events.awaitEvents(want...)
	// A key that expires, is created again and is then deleted must not produce a second "expired" event.
	run("SADD set c", "HSET string a 1", "DEL set", "HDEL string a", "SET last v PX 4000")
	want = append(want, "del set", "del string", "expired last")
	events.awaitEvents(want...)
	slices.Sort(want)
	got := events.sortedRemovals()
	// A "del" event may be repeated, but an "expired" event must arrive exactly once.
	got = slices.CompactFunc(got, func(a, b string) bool { return a == b && strings.HasPrefix(a, "del ") })
	if !slices.Equal(got, want) {
		t.Errorf("got  %q\nwant %q", got, want)
	}
}

// In a linearizable bucket, nodes write internal bookkeeping records for collections and transactions. Those
// writes must not produce "del" events.
func TestNoSpuriousDeleteEvents(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	run := inDatabase(t, nodes[1], 8)
	run("SET first v")
	events := subscribeEvents(t, nodes[0], "__keyevent@8__:*")
	events.awaitWatched(run)
	want := make([]string, 0, 150)
	for i := range 50 {
		run(fmt.Sprintf("RPUSH list%d a", i), fmt.Sprintf("HSET hash%d a 1 b 2", i), fmt.Sprintf("MSET a%d 1 b%d 2", i, i))
		want = append(want, fmt.Sprintf("rpush list%d", i), fmt.Sprintf("hset hash%d", i), fmt.Sprintf("set b%d", i))
	}
	// "~" is a special case: the bucket stores its transaction log under that name. A client's write to it
	// must still cause a notification.
	run("DEL list0 hash0", "SET ~ v")
	events.awaitEvents(append(want[3:], "del list0", "del hash0", "set ~")...)
	if got := slices.Compact(events.sortedRemovals()); !slices.Equal(got, []string{"del hash0", "del list0"}) {
		t.Errorf("got %q", got)
	}
}

func TestOtherPatternsGetNoNotifications(t *testing.T) {
	t.Parallel()
	n := startRedis(t, 1)[0]
	run := inDatabase(t, n, 0)
	everything, events := subscribeEvents(t, n, "*"), subscribeEvents(t, n, "__keyevent@0__:*")
	events.awaitWatched(run)
	run("PUBLISH __keyevent@0__:custom message")
	if everything.awaitEvents("custom message"); len(everything.seen) != 1 {
		t.Errorf("the pattern * received %q", everything.seen)
	}
}
