// Package membershiptest provides test support for package membership and its users: an in-memory gossip
// network that works in the virtual time of testing/synctest, an in-memory disk that survives node restarts,
// and conformance tests for the storage interfaces.
package membershiptest

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// These are the queue sizes of a Transport. Packets and connections beyond them are dropped, as by a socket
// with a full buffer.
const (
	inboxPackets = 1024
	inboxStreams = 64
)

// Network is an in-memory network that connects the transports of one test. The zero value has no latency and
// no broken links. It is safe for concurrent use.
type Network struct {
	// Latency returns the one-way delay for packets and connection setup. Nil means no delay. Set it before
	// the first Listen.
	Latency func(from, to string) time.Duration

	mu         sync.Mutex
	transports map[string]*Transport
	cuts       map[link]bool
	open       map[*stream]bool
}

type link struct{ from, to string }

// Listen returns a transport at addr, which is an IP address and a port. It fails if a running transport has
// that address.
func (n *Network) Listen(addr string) (*Transport, error) {
	at, err := netip.ParseAddrPort(addr)
	if err != nil {
		return nil, fmt.Errorf("listen: %w", err)
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.transports[addr] != nil {
		return nil, fmt.Errorf("listen at %s: address already in use", addr)
	}
	if n.transports == nil {
		n.transports, n.cuts, n.open = map[string]*Transport{}, map[link]bool{}, map[*stream]bool{}
	}
	t := &Transport{
		net:     n,
		at:      at,
		packets: make(chan *memberlist.Packet, inboxPackets),
		streams: make(chan net.Conn, inboxStreams),
	}
	n.transports[addr] = t
	return t, nil
}

// Cut blocks traffic from one address to another, in that direction only, and closes the connections between
// them. Packets on the blocked link are dropped, and dialing in either direction times out.
func (n *Network) Cut(from, to string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.cuts == nil {
		n.cuts = map[link]bool{}
	}
	n.cuts[link{from, to}] = true
	for s := range n.open {
		if s.isBetween(from, to) {
			s.closeLocked()
		}
	}
}

// Partition blocks all traffic between the addresses in a and the addresses in b.
func (n *Network) Partition(a, b []string) {
	for _, x := range a {
		for _, y := range b {
			n.Cut(x, y)
			n.Cut(y, x)
		}
	}
}

// Heal restores all links that Cut or Partition blocked.
func (n *Network) Heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.cuts)
}

// transportAt returns the transport that listens at addr, or nil if there is none.
func (n *Network) transportAt(addr string) *Transport {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.transports[addr]
}

// isCut reports whether traffic from one address to another is blocked.
func (n *Network) isCut(from, to string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.cuts[link{from, to}]
}

func (n *Network) latency(from, to string) time.Duration {
	if n.Latency == nil {
		return 0
	}
	return n.Latency(from, to)
}

// Transport is one node's endpoint in a [Network].
type Transport struct {
	net     *Network
	at      netip.AddrPort
	packets chan *memberlist.Packet
	streams chan net.Conn
}

var _ memberlist.NodeAwareTransport = (*Transport)(nil)

// FinalAdvertiseAddr returns the address given to [Network.Listen].
func (t *Transport) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	return t.at.Addr().AsSlice(), int(t.at.Port()), nil
}

// WriteTo sends a packet. Like UDP, it reports no error if the packet is lost.
func (t *Transport) WriteTo(b []byte, addr string) (time.Time, error) {
	from := t.at.String()
	packet := &memberlist.Packet{Buf: append([]byte(nil), b...), From: net.UDPAddrFromAddrPort(t.at)}
	if t.net.transportAt(from) == t && !t.net.isCut(from, addr) {
		time.AfterFunc(t.net.latency(from, addr), func() { t.net.deliverPacket(packet, from, addr) })
	}
	return time.Now(), nil
}

func (n *Network) deliverPacket(p *memberlist.Packet, from, to string) {
	end := n.transportAt(to)
	if end == nil || n.isCut(from, to) {
		return
	}
	p.Timestamp = time.Now()
	select {
	case end.packets <- p:
	default:
	}
}

// WriteToAddress is like [Transport.WriteTo], but takes a memberlist address.
func (t *Transport) WriteToAddress(b []byte, addr memberlist.Address) (time.Time, error) {
	return t.WriteTo(b, addr.Addr)
}

// PacketCh returns the channel of incoming packets.
func (t *Transport) PacketCh() <-chan *memberlist.Packet { return t.packets }

// StreamCh returns the channel of incoming connections.
func (t *Transport) StreamCh() <-chan net.Conn { return t.streams }

// DialAddressTimeout is like [Transport.DialTimeout], but takes a memberlist address.
func (t *Transport) DialAddressTimeout(addr memberlist.Address, timeout time.Duration) (net.Conn, error) {
	return t.DialTimeout(addr.Addr, timeout)
}

// DialTimeout connects to addr. If no transport listens there, it fails after one round trip. If the link is
// blocked or too slow, it fails after timeout.
func (t *Transport) DialTimeout(addr string, timeout time.Duration) (net.Conn, error) {
	from := t.at.String()
	roundTrip := t.net.latency(from, addr) + t.net.latency(addr, from)
	if t.net.isCut(from, addr) || t.net.isCut(addr, from) || roundTrip > timeout {
		<-time.After(timeout)
		return nil, dialError(addr, errTimeout)
	}
	<-time.After(roundTrip)
	return t.connect(addr)
}

func (t *Transport) connect(to string) (net.Conn, error) {
	n, from := t.net, t.at.String()
	n.mu.Lock()
	defer n.mu.Unlock()
	end := n.transports[to]
	if n.transports[from] != t || end == nil || n.cuts[link{from, to}] || n.cuts[link{to, from}] {
		return nil, dialError(to, errRefused)
	}
	near, far := net.Pipe()
	s := &stream{net: n, from: from, to: to, near: near, far: far}
	select {
	case end.streams <- &conn{Conn: far, stream: s, remote: from}:
	default:
		return nil, dialError(to, errRefused)
	}
	n.open[s] = true
	return &conn{Conn: near, stream: s, remote: to}, nil
}

// Shutdown releases the address, closes the transport's connections, and stops sending. To other nodes, this
// looks like a killed process.
func (t *Transport) Shutdown() error {
	n, own := t.net, t.at.String()
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.transports[own] == t {
		delete(n.transports, own)
	}
	for s := range n.open {
		if s.from == own || s.to == own {
			s.closeLocked()
		}
	}
	return nil
}

// stream is an open connection. It holds both ends of the pipe.
type stream struct {
	net       *Network
	from, to  string
	near, far net.Conn
}

func (s *stream) isBetween(from, to string) bool {
	return s.from == from && s.to == to || s.from == to && s.to == from
}

// closeLocked closes both ends of the stream. The caller must hold the network's lock.
func (s *stream) closeLocked() {
	s.near.Close()
	s.far.Close()
	delete(s.net.open, s)
}

// conn is one end of a stream.
type conn struct {
	net.Conn
	stream *stream
	remote string
}

func (c *conn) Close() error {
	c.stream.net.mu.Lock()
	defer c.stream.net.mu.Unlock()
	c.stream.closeLocked()
	return nil
}

func (c *conn) RemoteAddr() net.Addr { return address(c.remote) }

type address string

func (address) Network() string  { return "memory" }
func (a address) String() string { return string(a) }

var (
	errRefused = errors.New("connection refused")
	errTimeout = errors.New("timeout")
)

func dialError(addr string, err error) error {
	return &net.OpError{Op: "dial", Net: "tcp", Addr: address(addr), Err: err}
}
