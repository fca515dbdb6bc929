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
type pipes struct {
	memberlist.NodeAwareTransport
	streams chan net.Conn
	dialled time.Duration // timeout passed to the most recent dial
	far     net.Conn
	shut    int
}

func (p *pipes) StreamCh() <-chan net.Conn { return p.streams }

func (p *pipes) DialAddressTimeout(_ memberlist.Address, timeout time.Duration) (net.Conn, error) {
	p.dialled = timeout
	near, far := net.Pipe()
	p.far = far
	return near, nil
}

func (p *pipes) Shutdown() error { p.shut++; return nil }

// A connection beyond the limit evicts an open connection. Closed connections do not count toward the limit.
func TestGuardBoundsStreams(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &pipes{streams: make(chan net.Conn)}
		g := newGuard(p)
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
		for range 2 { // closing a connection twice must free only one slot
			first.Close()
		}
		second, _ := open()
		if g.lobby.PutOut() != 0 {
			t.Error("there was room")
		}
		open()
		if g.lobby.PutOut() != 1 {
			t.Errorf("%d have given way, want 1", g.lobby.PutOut())
		}
		_ = second.SetReadDeadline(time.Now().Add(time.Second))
		if _, err := second.Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("the newest but one has given way: %v", err)
		}
		if _, err := oldest.Read(make([]byte, 1)); err == nil {
			t.Error("what was closed is open")
		}
	})
}

func TestGuardEndsStreams(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &pipes{streams: make(chan net.Conn)}
		g := newGuard(p)
		near, far := net.Pipe()
		p.streams <- far // memberlist never accepts this connection
		own, err := g.DialTimeout("x", time.Minute)
		if err != nil {
			t.Fatal(err)
		}
		if p.dialled != connectTimeout {
			t.Errorf("dialled for %v, want %v", p.dialled, connectTimeout)
		}
		for range 2 {
			if err := g.Shutdown(); err != nil {
				t.Fatal(err)
			}
		}
		if p.shut != 1 {
			t.Errorf("the transport was shut down %d times", p.shut)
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
