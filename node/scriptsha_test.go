package node

import (
	"bufio"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"
)

// lastReplyLine sends commands in one write, and returns the last of the given number of lines that come back.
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

// Scripts travel to the home without their sources. A home that lacks one runs nothing until it has it, and the client does not notice.
func TestScriptsTravelBySHA(t *testing.T) {
	t.Parallel()
	nodes := startRedis(t, 3)
	sender, home := nodes[0], nodes[1]
	redis(t, sender, "SET first x")
	key, padding := listAt(t, home), strings.Repeat(" ", 200_000)
	load := func(amount int) string {
		source := fmt.Sprintf("return redis.call('incrby', KEYS[1], %d)%s", amount, padding)
		sha := redis(t, sender, "*3\r\n$6\r\nSCRIPT\r\n$4\r\nLOAD\r\n$%d\r\n%s", len(source), source)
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
