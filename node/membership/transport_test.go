package membership

import (
	"errors"
	"net"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/memberlist"
)

// pipeTransport is a fake transport whose connections are in-memory pipes.
type pipeTransport struct {
	memberlist.NodeAwareTransport
	streams     chan net.Conn
	dialTimeout time.Duration // timeout passed to the most recent dial
	far         net.Conn
	shutdowns   int
}

func (p *pipeTransport) StreamCh() <-chan net.Conn { return p.streams }

func (p *pipeTransport) DialAddressTimeout(_ memberlist.Address, timeout time.Duration) (net.Conn, error) {
	p.dialTimeout = timeout
	near, far := net.Pipe()
	p.far = far
	return near, nil
}

func (p *pipeTransport) Shutdown() error { p.shutdowns++; return nil }

// An incoming connection beyond the connection limit must evict an open one. Closed connections must not
// count toward the limit.
func TestTransportLimitsConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &pipeTransport{streams: make(chan net.Conn)}
		g := newGuardedTransport(p)
		g.startAccepting()
		defer g.Shutdown()
		open := func() (near, taken net.Conn) {
			near, far := net.Pipe()
			p.streams <- far
			return near, <-g.StreamCh()
		}
		oldest, first := open()
		for range maxStreams - 1 {
			open()
		}
		for range 2 { // closing a connection twice must lower the count of open connections only once
			first.Close()
		}
		second, _ := open()
		if g.pool.Evictions() != 0 {
			t.Error("a connection was evicted below the limit")
		}
		open()
		if g.pool.Evictions() != 1 {
			t.Errorf("%d connections were evicted, want 1", g.pool.Evictions())
		}
		_ = second.SetReadDeadline(time.Now().Add(time.Second))
		if _, err := second.Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("the second newest connection was evicted: %v", err)
		}
		if _, err := oldest.Read(make([]byte, 1)); err == nil {
			t.Error("the closed connection is still open")
		}
	})
}

func TestTransportShutdownClosesConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &pipeTransport{streams: make(chan net.Conn)}
		g := newGuardedTransport(p)
		g.startAccepting()
		near, far := net.Pipe()
		p.streams <- far // memberlist never accepts this connection
		own, err := g.DialTimeout("x", time.Minute)
		if err != nil {
			t.Fatal(err)
		}
		if p.dialTimeout != connectTimeout {
			t.Errorf("dialled for %v, want %v", p.dialTimeout, connectTimeout)
		}
		for range 2 {
			if err := g.Shutdown(); err != nil {
				t.Fatal(err)
			}
		}
		if p.shutdowns != 1 {
			t.Errorf("the transport was shut down %d times", p.shutdowns)
		}
		for _, c := range []net.Conn{near, own} {
			if _, err := c.Read(make([]byte, 1)); err == nil {
				t.Error("a stream is still open")
			}
		}
		if _, err := g.DialTimeout("x", time.Minute); !errors.Is(err, errClosed) {
			t.Errorf("dialling after Shutdown: %v", err)
		}
	})
}
