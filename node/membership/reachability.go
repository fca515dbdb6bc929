package membership

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/kv"
)

// ErrNoPacket means that a node accepts TCP connections but does not reply to UDP packets.
var ErrNoPacket = errors.New("it accepts TCP connections, but does not reply to UDP packets")

const (
	probeDialTimeout = 2 * time.Second // time limit for connecting to a seed
	probeAttempts    = 3               // more than one ping, because packets may be lost
)

// ProbeSeeds tests whether a node with this configuration could gossip with its seeds. The node must not be
// running yet, and the seeds do not learn of it.
//
// It returns one result per seed, in order, which is nil if UDP packets traveled in both directions. err is
// set if the configuration is invalid or gossip cannot listen.
func ProbeSeeds(ctx context.Context, cfg Config) (seeds []error, err error) {
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	lc, err := cfg.memberlistConfig()
	if err != nil {
		return nil, err
	}
	lc.Logger = newMemberlistLogger(cfg.Log)
	lc.UDPBufferSize = 1 // make packets too small for memberlist to piggyback this node's announcement on a ping
	sockets, err := cfg.openSockets(lc)
	if err != nil {
		return nil, err
	}
	lc.Transport = sockets
	list, err := memberlist.Create(lc)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("start gossip: %w", err), sockets.Shutdown())
	}
	seeds = make([]error, len(cfg.Seeds))
	var probes errgroup.Group
	for i, seed := range cfg.Seeds {
		probes.Go(func() error {
			seeds[i] = probeSeed(ctx, list, seed)
			return nil
		})
	}
	_ = probes.Wait() // the goroutines always return nil
	return seeds, list.Shutdown()
}

func probeSeed(ctx context.Context, list *memberlist.Memberlist, seed string) error {
	conn, err := (&net.Dialer{Timeout: probeDialTimeout}).DialContext(ctx, "tcp", seed)
	if err != nil {
		return err
	}
	at := conn.RemoteAddr()
	if err := conn.Close(); err != nil {
		return err
	}
	for range probeAttempts {
		if _, err = list.Ping("", at); err == nil {
			return nil
		}
	}
	return fmt.Errorf("%w: %w", ErrNoPacket, err)
}

// A callback is a message by which one node tests that another's gossip address is reachable. It is the only
// user message that nodes send through memberlist. Its encoding is:
//
//	byte     encoding version, 1
//	8 bytes  token chosen by the node that requested the callback
const (
	callBackEncoding = 1
	callBackLen      = 1 + 8
)

// callbackRegistry holds the tokens that this node has asked other nodes to send back, to test that its
// gossip address is reachable. It is safe for concurrent use.
type callbackRegistry struct {
	mu       sync.Mutex
	expected map[uint64]chan struct{} // maps each awaited token to a channel that is closed when a node sends it back
}

// ExpectCall returns a channel that is closed when another node sends token to this node's gossip address
// with [Gossip.CallBack]. The caller must call forget when it stops waiting.
func (g *Gossip) ExpectCall(token uint64) (called <-chan struct{}, forget func()) {
	c, arrived := &g.callbacks, make(chan struct{})
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.expected == nil {
		c.expected = make(map[uint64]chan struct{})
	}
	c.expected[token] = arrived
	return arrived, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.expected, token)
	}
}

// handleMessage processes a memberlist user message from another node. It ignores the message unless it
// carries a token that [Gossip.ExpectCall] is waiting for.
func (c *callbackRegistry) handleMessage(msg []byte) {
	if len(msg) != callBackLen || msg[0] != callBackEncoding {
		return
	}
	token := binary.BigEndian.Uint64(msg[1:])
	c.mu.Lock()
	defer c.mu.Unlock()
	if called, ok := c.expected[token]; ok {
		close(called)
		delete(c.expected, token)
	}
}

// CallBack sends token to a node's advertised gossip address, to test that address. It uses TCP, like
// memberlist's fallback probe. A nil error only means that some process accepted the message. Only the target
// node can tell whether the token reached it.
func (g *Gossip) CallBack(to kv.NodeID, token uint64) error {
	p, ok := g.table.snapshot().findByID(to)
	if !ok {
		return fmt.Errorf("gossip has not seen node %s", to)
	}
	at, err := netip.ParseAddrPort(p.Address)
	if err != nil {
		return fmt.Errorf("gossip address of node %s: %w", p.Name, err)
	}
	node := &memberlist.Node{Name: p.gossipName(), Addr: net.IP(at.Addr().AsSlice()), Port: at.Port()}
	return g.list.SendReliable(node, binary.BigEndian.AppendUint64([]byte{callBackEncoding}, token))
}

// pingTracker records when each node last acknowledged a UDP ping, in order to detect blocked UDP traffic.
// Memberlist hides that problem by falling back to TCP probes, but announcements then spread slowly, and a
// busy node may be declared dead. It implements [memberlist.PingDelegate].
type pingTracker struct {
	mu      sync.Mutex
	lastAck map[string]time.Time // time of each node's last ping acknowledgment, by name; initially when the node joined
}

// AckPayload implements [memberlist.PingDelegate].
func (*pingTracker) AckPayload() []byte { return nil }

// NotifyPingComplete implements [memberlist.PingDelegate].
func (p *pingTracker) NotifyPingComplete(other *memberlist.Node, _ time.Duration, _ []byte) {
	p.recordAck(other.Name)
}

func (p *pingTracker) recordAck(gossipName string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.lastAck == nil {
		p.lastAck = make(map[string]time.Time)
	}
	p.lastAck[gossipName] = time.Now()
}

// isSilent reports whether a node has not acknowledged a UDP ping for longer than limit.
func (p *pingTracker) isSilent(gossipName string, limit time.Duration) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	last, known := p.lastAck[gossipName]
	return known && time.Since(last) > limit
}

// PeersWithoutUDP returns the names of the live nodes that have not acknowledged a UDP ping for 10 seconds,
// plus 3 seconds per live node. Larger clusters get longer because memberlist pings only one node per second.
func (g *Gossip) PeersWithoutUDP() (names []string) {
	live := g.table.snapshot().livePeers()
	limit := 10*time.Second + 3*time.Duration(len(live))*time.Second
	for _, p := range live {
		if p.gossipName() != g.cfg.gossipName() && g.pings.isSilent(p.gossipName(), limit) {
			names = append(names, p.Name)
		}
	}
	return names
}
