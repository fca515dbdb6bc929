package membership

import (
	"errors"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/starling-kv/starling/internal/netio/preauth"
)

// maxStreams bounds the streams that others have open to this node. Beyond them those of
// strangers end. memberlist has no such bound, and buffers up to 20 MiB of a stream before it
// can tell whether its sender knows the secret.
const maxStreams = 64

// guard stands between memberlist and its transport. It bounds the streams of
// others, bounds the time to connect, and ends all streams at Shutdown, so that
// whoever waits for one does not wait longer.
type guard struct {
	memberlist.NodeAwareTransport
	incoming chan net.Conn
	known    preauth.Known // where this node finds others
	lobby    *preauth.Lobby

	done    chan struct{}
	relayed sync.WaitGroup

	mu     sync.Mutex
	open   map[*guardedConn]bool
	closed bool
}

func newGuard(inner memberlist.NodeAwareTransport) *guard {
	g := &guard{
		NodeAwareTransport: inner,
		incoming:           make(chan net.Conn),
		done:               make(chan struct{}),
		open:               make(map[*guardedConn]bool),
	}
	g.lobby = preauth.New(maxStreams, &g.known)
	g.relayed.Go(g.relay)
	return g
}

// relay passes on the streams of others.
func (g *guard) relay() {
	for {
		select {
		case c := <-g.NodeAwareTransport.StreamCh():
			guardedConn := &guardedConn{Conn: c, guard: g}
			guardedConn.guest = g.lobby.Enter(guardedConn)
			if !g.admit(guardedConn) {
				_ = guardedConn.Close()
				continue
			}
			select {
			case g.incoming <- guardedConn:
			case <-g.done:
				_ = guardedConn.Close()
				return
			}
		case <-g.done:
			return
		}
	}
}

func (g *guard) admit(c *guardedConn) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.open[c] = true
	}
	return !g.closed
}

// StreamCh returns the streams that others opened, within the bounds.
func (g *guard) StreamCh() <-chan net.Conn { return g.incoming }

// DialTimeout opens a stream to addr; see DialAddressTimeout.
func (g *guard) DialTimeout(addr string, timeout time.Duration) (net.Conn, error) {
	return g.DialAddressTimeout(memberlist.Address{Addr: addr}, timeout)
}

var errClosed = errors.New("gossip is closed")

// DialAddressTimeout opens a stream within connectTimeout, if not sooner.
func (g *guard) DialAddressTimeout(addr memberlist.Address, timeout time.Duration) (net.Conn, error) {
	c, err := g.NodeAwareTransport.DialAddressTimeout(addr, min(timeout, connectTimeout))
	if err != nil {
		return nil, err
	}
	g.known.Add(c.RemoteAddr())
	guardedConn := &guardedConn{Conn: c, guard: g}
	if !g.admit(guardedConn) {
		_ = c.Close()
		return nil, errClosed
	}
	return guardedConn, nil
}

// Shutdown ends the transport and all its streams. It may be called again.
func (g *guard) Shutdown() error {
	g.mu.Lock()
	if g.closed {
		g.mu.Unlock()
		return nil
	}
	g.closed = true
	open := make([]*guardedConn, 0, len(g.open))
	for c := range g.open {
		open = append(open, c)
	}
	g.mu.Unlock()
	for _, c := range open {
		_ = c.Close() // whatever becomes of them, they are at an end
	}
	// The listeners may wait for relay to take a last stream, so it ends last.
	err := g.NodeAwareTransport.Shutdown()
	close(g.done)
	g.relayed.Wait()
	return err
}

// guardedConn is a stream that the guard knows of until it is closed.
type guardedConn struct {
	net.Conn
	guard *guard
	guest *preauth.Guest // nil: this node has opened it
}

func (c *guardedConn) Close() error {
	c.guard.mu.Lock()
	delete(c.guard.open, c)
	c.guard.mu.Unlock()
	if c.guest != nil {
		c.guest.Leave()
	}
	return c.Conn.Close()
}
