package membership

import (
	"errors"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/starling-kv/starling/internal/netio/preauth"
)

// maxStreams limits the incoming gossip connections. At the limit, connections from unknown addresses are
// closed to make room. Memberlist has no such limit, and buffers up to 20 MiB per connection before it can
// tell whether the sender knows the cluster secret.
const maxStreams = 64

// guardedTransport wraps memberlist's transport. It limits the number of incoming connections and the time to
// dial. Its Shutdown closes all connections, which unblocks the goroutines that are using them.
type guard struct {
	memberlist.NodeAwareTransport
	incoming chan net.Conn
	known    preauth.Known // addresses that this node has dialed successfully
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

// relayStreams forwards incoming connections to memberlist, until Shutdown.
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

// StreamCh returns the channel of admitted incoming connections.
func (g *guard) StreamCh() <-chan net.Conn { return g.incoming }

// DialTimeout is like DialAddressTimeout, but takes a plain address.
func (g *guard) DialTimeout(addr string, timeout time.Duration) (net.Conn, error) {
	return g.DialAddressTimeout(memberlist.Address{Addr: addr}, timeout)
}

var errClosed = errors.New("gossip is closed")

// DialAddressTimeout connects to addr. It waits for the shorter of timeout and connectTimeout.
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

// Shutdown closes the transport and all its connections. It may be called more than once.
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
		_ = c.Close() // the connection is unusable afterwards, even if Close fails
	}
	// Stop relayStreams last, because the listeners may be blocked handing it a connection.
	err := g.NodeAwareTransport.Shutdown()
	close(g.done)
	g.relayed.Wait()
	return err
}

// guardedConn is a connection that a guardedTransport tracks until it is closed.
type guardedConn struct {
	net.Conn
	guard *guard
	guest *preauth.Guest // nil for an outgoing connection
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
