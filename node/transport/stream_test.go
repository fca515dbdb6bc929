package transport_test

import (
	"errors"
	"io"
	"net"
	"testing"
	"time"

	"github.com/starling-kv/starling/node/transport"
)

// A stream carries arbitrary bytes. A node without a stream handler closes the connection.
func TestStream(t *testing.T) {
	c := newCluster(t)
	caller := c.start(1, echoHandler, "127.0.0.1:0", nil)
	taken := make(chan net.Conn, 1)
	c.start(2, echoHandler, "127.0.0.1:0", func(o *transport.Options) {
		o.Stream = func(nc net.Conn) bool {
			taken <- nc
			return true
		}
	})
	c.start(3, echoHandler, "127.0.0.1:0", nil)

	here, err := caller.DialStream(timeoutContext(t, 5*time.Second), 2)
	if err != nil {
		t.Fatal(err)
	}
	there := <-taken
	if _, err := io.WriteString(here, "anything"); err != nil {
		t.Fatal(err)
	}
	_ = here.Close()
	if got, err := io.ReadAll(there); err != nil || string(got) != "anything" {
		t.Errorf("%q, %v", got, err)
	}
	_ = there.Close()

	if here, err = caller.DialStream(timeoutContext(t, 5*time.Second), 3); err == nil {
		_ = here.SetReadDeadline(time.Now().Add(5 * time.Second))
		if _, err := here.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
			t.Errorf("a node that takes no streams: %v", err)
		}
		_ = here.Close()
	}
	if _, err := caller.DialStream(timeoutContext(t, 5*time.Second), 4); !errors.Is(err, transport.ErrUnknownPeer) {
		t.Errorf("a node that nobody knows: %v", err)
	}
}
