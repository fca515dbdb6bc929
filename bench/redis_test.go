package bench

import (
	"bufio"
	"bytes"
	"io"
	"net"
	"strings"
	"testing"
	"time"
)

// serveReplies starts a server that sends the given replies to one client, and then closes its side of the
// connection. The returned function waits until the client disconnects, and returns what it has sent.
func serveReplies(t *testing.T, replies string) (address string, received func() string) {
	t.Helper()
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	requests := make(chan []byte, 1)
	go func() {
		defer close(requests)
		if conn, err := listener.AcceptTCP(); err == nil {
			defer conn.Close()
			_, _ = io.WriteString(conn, replies)
			_ = conn.CloseWrite()
			all, _ := io.ReadAll(conn)
			requests <- all
		}
	}()
	return listener.Addr().String(), func() string { return string(<-requests) }
}

func TestRedis(t *testing.T) {
	const (
		selectDB = "*2\r\n$6\r\nSELECT\r\n$1\r\n8\r\n"
		write    = "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$2\r\nvv\r\n*1\r\n$4\r\nWAIT\r\n"
		read     = "*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"
	)
	// All requests share one connection, so a reply that is left unread makes the next request fail.
	requests := []struct {
		sent, replies, value, err string
		found                     bool
	}{
		{sent: write, replies: "+OK\r\n:2\r\n", value: "2", found: true},
		{sent: write, replies: "-TRYAGAIN later\r\n:0\r\n", err: "TRYAGAIN"},
		{sent: read, replies: "$5\r\nvalue\r\n", value: "value", found: true},
		{sent: read, replies: "$0\r\n\r\n", found: true},
		{sent: read, replies: "$-1\r\n"},
		{sent: read, replies: "*0\r\n", err: "unsupported"},
		{sent: read, replies: "$5\r\nva", err: "EOF"},
	}
	want, replies := bytes.NewBufferString(selectDB), bytes.NewBufferString("+OK\r\n")
	for _, r := range requests {
		want.WriteString(r.sent)
		replies.WriteString(r.replies)
	}
	address, received := serveReplies(t, replies.String())
	client := Redis{
		Endpoints: []string{"", address}, Database: 8, Timeout: time.Minute,
		Read: func(p *Pipeline, key []byte) { p.Add("GET", key) },
		Write: func(p *Pipeline, key, value []byte) {
			p.Add("SET", key, value)
			p.Add("WAIT")
		},
	}
	conn, err := client.Dial(t.Context(), 1)
	if err != nil {
		t.Fatal(err)
	}
	for _, r := range requests {
		var reply Reply
		if r.sent == write {
			reply, err = conn.Put([]byte("k"), []byte("vv"), nil)
		} else {
			reply, err = conn.Get([]byte("k"))
		}
		if err != nil && (r.err == "" || !strings.Contains(err.Error(), r.err)) ||
			err == nil && (r.err != "" || reply.Found != r.found || string(reply.Value) != r.value) {
			t.Errorf("replies %q: got %+v and error %v", r.replies, reply, err)
		}
	}
	conn.Close()
	if got := received(); got != want.String() {
		t.Errorf("the server received %q, want %q", got, want)
	}
}

func FuzzRedisReply(f *testing.F) {
	f.Add([]byte("$5\r\nvalue\r\n"))
	f.Fuzz(func(_ *testing.T, b []byte) {
		_, _ = (&redisConn{socket: socket{in: bufio.NewReader(bytes.NewReader(b))}}).readReply()
	})
}
