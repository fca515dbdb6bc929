package node

import (
	"bufio"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"
)

// A message that comes to one node reaches the clients of another, and PUBSUB counts them.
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
	check := func(c *bufio.ReadWriter, line, want string) { // want: the lines of the answer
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
		asking := open(n)
		check(asking, "PUBSUB NUMSUB news talk news", "*6 $4 news :2 $4 talk :1 $4 news :2")
		check(asking, "PUBSUB CHANNELS n*", "*1 $4 news")
		check(asking, "PUBSUB CHANNELS", "*2 $4 news $4 talk")
		check(asking, "PUBSUB NUMPAT", ":2")
	}
	check(speaker, "PUBLISH news milk", ":4")
	for _, c := range []*bufio.ReadWriter{first, second} {
		check(c, "", "*3 $7 message $4 news $4 milk *4 $8 pmessage $2 n* $4 news $4 milk")
	}
}
