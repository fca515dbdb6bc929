// Package tlsport serves clients with and without TLS on one port.
package tlsport

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"fmt"
	"net"
	"runtime"
	"time"

	"github.com/starling-kv/starling/internal/netio/preauth"
)

// clientHello is the first byte of every TLS connection. No request of HTTP or of Redis'
// protocol begins so.
const clientHello = 0x16

// Port tells by the first byte of a connection whether the client speaks TLS. It is safe
// for concurrent use, and several ports may share one.
type Port struct {
	// Known are the addresses from which clients have come who belong here.
	Known preauth.KnownSources

	config *tls.Config
	lobby  *preauth.Pool
}

// NewPool returns a lobby for most connections of a server whose clients may speak TLS by p,
// which may be nil.
func (p *Port) NewPool(most int) *preauth.Pool {
	if p == nil {
		return preauth.New(most, new(preauth.KnownSources))
	}
	return preauth.New(most, &p.Known)
}

// maxHandshakes bounds those that a port has under way. Beyond them those of strangers end.
const maxHandshakes = 256

// slots are for who computes handshakes: all those of the process take half of the
// processors at most.
var slots = make(chan struct{}, half(runtime.GOMAXPROCS(0), runtime.NumCPU()))

// half returns how many may compute at once. A process may have more threads than processors,
// unless it has a quota.
func half(threads, processors int) int { return max(1, min(threads, processors)/2) }

// New returns a port that makes handshakes by config.
func New(config *tls.Config) *Port {
	p := &Port{config: config}
	p.lobby = p.NewPool(maxHandshakes)
	return p
}

// Open returns the connection to go on with: c, or TLS over it if its client begins a
// handshake, which may take so long. Reads go through in, before and after, which Open has
// read from TLS then. It waits for the first byte by the deadline that c has, and leaves
// c with another one.
func (p *Port) Open(c net.Conn, in *bufio.Reader, within time.Duration) (net.Conn, error) {
	if first, err := in.Peek(1); err != nil || !IsHandshake(first) {
		return c, err
	}
	early, _ := in.Peek(in.Buffered())
	secured, err := p.Handshake(c, bytes.Clone(early), within)
	if err != nil {
		return c, err
	}
	in.Reset(secured)
	return secured, nil
}

// IsHandshake reports whether a connection on which this came first is one of TLS.
func IsHandshake(early []byte) bool { return len(early) > 0 && early[0] == clientHello }

// Handshake is for who reads without a [bufio.Reader]: it returns TLS over c, of which early
// has been read.
func (p *Port) Handshake(c net.Conn, early []byte, within time.Duration) (*tls.Conn, error) {
	defer p.lobby.Add(c).Leave()
	end := time.Now().Add(within)
	if err := c.SetDeadline(end); err != nil {
		return nil, err
	}
	beneath := &handshakeConn{Conn: c, early: early, computes: true}
	secured := tls.Server(beneath, p.config)
	slots <- struct{}{}
	err := c.SetDeadline(end) // fails if it was put out while it waited: it costs no more then
	if err == nil {
		err = secured.Handshake() //nolint:noctx // the deadline ends it, or who closes c
	}
	<-slots
	beneath.computes = false
	if err != nil {
		return nil, fmt.Errorf("TLS handshake: %w", err)
	}
	return secured, nil
}

// handshakeConn is a connection beneath TLS. Whoever computes a handshake holds a slot, and
// gives it back while waiting for the client: a crowd that connects at once leaves
// processors to others, and clients that fall silent keep nobody out.
type handshakeConn struct {
	net.Conn

	early    []byte // was read before it was known that TLS begins
	computes bool   // the handshake is under way
}

// Read implements [io.Reader].
func (h *handshakeConn) Read(b []byte) (int, error) {
	if len(h.early) > 0 {
		n := copy(b, h.early)
		h.early = h.early[n:]
		return n, nil
	}
	h.early = nil
	defer h.wait()()
	return h.Conn.Read(b)
}

// Write implements [io.Writer].
func (h *handshakeConn) Write(b []byte) (int, error) {
	defer h.wait()()
	return h.Conn.Write(b)
}

// wait gives the slot back until the function that it returns is called.
func (h *handshakeConn) wait() (over func()) {
	if !h.computes {
		return func() {}
	}
	<-slots
	return func() { slots <- struct{}{} }
}
