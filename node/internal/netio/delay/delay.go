// Package delay makes a local connection behave like a long link, for starling dev. The dialing side delays both
// directions, so the other side needs no support. The bytes are opaque, and many writes can be in flight at the same time.
package delay

import (
	"bytes"
	"context"
	"net"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
)

// Each direction holds at most maxChunks chunks of up to chunkSize bytes. Beyond that, the sender waits.
const (
	maxChunks = 1024
	chunkSize = 32 << 10
)

// conn is one end of an in-memory pipe, whose other end is relayed to a socket. The pipe provides the deadlines.
type conn struct {
	net.Conn

	socket net.Conn
	stop   context.CancelFunc
	relays sync.WaitGroup
}

// Dial opens a connection with the given round-trip time. As in TCP, connecting takes one round trip.
func Dial(ctx context.Context, network, address string, roundTrip time.Duration) (net.Conn, error) {
	if err := deadline.Sleep(ctx, roundTrip); err != nil {
		return nil, err
	}
	socket, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return wrapSocket(ctx, socket, roundTrip), nil
}

func wrapSocket(ctx context.Context, socket net.Conn, roundTrip time.Duration) *conn {
	outer, inner := net.Pipe()
	c := &conn{Conn: outer, socket: socket}
	open, stop := context.WithCancel(context.WithoutCancel(ctx))
	c.stop = stop
	for _, direction := range []struct{ from, to net.Conn }{{inner, socket}, {socket, inner}} {
		queue := make(chan chunk, maxChunks)
		c.relays.Go(func() { readChunks(direction.from, queue, roundTrip/2) })
		c.relays.Go(func() { writeChunks(open, direction.to, queue) })
	}
	return c
}

// LocalAddr implements [net.Conn].
func (c *conn) LocalAddr() net.Addr { return c.socket.LocalAddr() }

// RemoteAddr implements [net.Conn].
func (c *conn) RemoteAddr() net.Addr { return c.socket.RemoteAddr() }

// Close drops the bytes in flight, and waits for the connection's goroutines.
func (c *conn) Close() error {
	c.stop()
	err := c.Conn.Close()
	_ = c.socket.Close() // writeChunks may have closed it already
	c.relays.Wait()
	return err
}

// chunk is the result of one read, and the time at which it reaches the other side.
type chunk struct {
	data []byte
	due  time.Time
}

// readChunks fills the queue until the stream ends. The last chunk may be empty, and then only delays the end.
func readChunks(from net.Conn, queue chan<- chunk, oneWay time.Duration) {
	defer close(queue)
	buffer := make([]byte, chunkSize)
	for {
		n, err := from.Read(buffer)
		queue <- chunk{bytes.Clone(buffer[:n]), time.Now().Add(oneWay)}
		if err != nil {
			return
		}
	}
}

// writeChunks writes each chunk when it is due. After an error it discards the rest, so that readChunks never stays blocked.
func writeChunks(ctx context.Context, to net.Conn, queue <-chan chunk) {
	var err error
	for c := range queue {
		if err == nil {
			err = deadline.Sleep(ctx, time.Until(c.due))
		}
		if err == nil && len(c.data) > 0 {
			_, err = to.Write(c.data)
		}
	}
	_ = to.Close() // there is no caller to report an error to
}
