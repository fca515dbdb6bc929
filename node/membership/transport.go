package membership

import (
	"errors"
	"maps"
	"net"
	"slices"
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
type guardedTransport struct {
	memberlist.NodeAwareTransport
	incoming chan net.Conn
	known    preauth.KnownSources // addresses that this node has dialed successfully
	pool     *preauth.Pool

	// startAccepting lets incoming connections through to memberlist. They wait until it is called, because
	// memberlist starts to listen before it has added this node to the state that it sends.
	startAccepting func()
	done           chan struct{}
	relayed        sync.WaitGroup

	mu     sync.Mutex
	open   map[*guardedConn]bool
	closed bool
}

func newGuardedTransport(inner memberlist.NodeAwareTransport) *guardedTransport {
	g := &guardedTransport{
		NodeAwareTransport: inner,
		incoming:           make(chan net.Conn),
		done:               make(chan struct{}),
		open:               make(map[*guardedConn]bool),
	}
	g.pool = preauth.New(maxStreams, &g.known)
	g.startAccepting = sync.OnceFunc(func() { g.relayed.Go(g.relayStreams) })
	return g
}

// relayStreams forwards incoming connections to memberlist, until Shutdown.
func (g *guardedTransport) relayStreams() {
	for {
		select {
		case c := <-g.NodeAwareTransport.StreamCh():
			guardedConn := &guardedConn{Conn: c, transport: g}
			guardedConn.poolEntry = g.pool.Add(guardedConn)
			if !g.trackConn(guardedConn) {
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

func (g *guardedTransport) trackConn(c *guardedConn) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.open[c] = true
	}
	return !g.closed
}

// StreamCh returns the channel of admitted incoming connections.
func (g *guardedTransport) StreamCh() <-chan net.Conn { return g.incoming }

// DialTimeout is like DialAddressTimeout, but takes a plain address.
func (g *guardedTransport) DialTimeout(addr string, timeout time.Duration) (net.Conn, error) {
	return g.DialAddressTimeout(memberlist.Address{Addr: addr}, timeout)
}

var errClosed = errors.New("gossip is closed")

// DialAddressTimeout connects to addr. It waits for the shorter of timeout and connectTimeout.
func (g *guardedTransport) DialAddressTimeout(addr memberlist.Address, timeout time.Duration) (net.Conn, error) {
	c, err := g.NodeAwareTransport.DialAddressTimeout(addr, min(timeout, connectTimeout))
	if err != nil {
		return nil, err
	}
	g.known.Add(c.RemoteAddr())
	guardedConn := &guardedConn{Conn: c, transport: g}
	if !g.trackConn(guardedConn) {
		_ = c.Close()
		return nil, errClosed
	}
	return guardedConn, nil
}

// Shutdown closes the transport and all its connections. It may be called more than once.
func (g *guardedTransport) Shutdown() error {
	g.mu.Lock()
	if g.closed {
		g.mu.Unlock()
		return nil
	}
	g.closed = true
	open := slices.Collect(maps.Keys(g.open))
	g.mu.Unlock()
	for _, c := range open {
		_ = c.Close() // the connection is unusable afterwards, even if Close fails
	}
	// relayStreams must run until the underlying transport has stopped, whose listeners may be blocked handing
	// it a connection.
	g.startAccepting()
	err := g.NodeAwareTransport.Shutdown()
	close(g.done)
	g.relayed.Wait()
	return err
}

// guardedConn is a connection that a guardedTransport tracks until it is closed.
type guardedConn struct {
	net.Conn
	transport *guardedTransport
	poolEntry *preauth.Entry // entry in the pool that limits incoming connections; nil for an outgoing connection
}

func (c *guardedConn) Close() error {
	c.transport.mu.Lock()
	delete(c.transport.open, c)
	c.transport.mu.Unlock()
	if c.poolEntry != nil {
		c.poolEntry.Leave()
	}
	return c.Conn.Close()
}
