package transport

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"golang.org/x/time/rate"

	"github.com/starling-kv/starling/internal/netio/preauth"
	"github.com/starling-kv/starling/internal/netio/tlsport"
	"github.com/starling-kv/starling/kv"
)

const (
	// closeFlush is how long Close waits for queued replies to be written. closeWait is how long Close waits
	// for the transport's goroutines to exit.
	closeFlush = 500 * time.Millisecond
	closeWait  = 5 * time.Second
)

// TCP is a [Transport] over TCP. Create one with [NewTCP].
type TCP struct {
	opts       Options
	log        *zap.Logger
	count      counters
	handshaker handshaker
	tls        *tls.Config
	port       *tlsport.Port // runs the server side of TLS handshakes
	peers      sync.Map      // maps kv.NodeID to *peer; never pruned, since nodes are few
	dialSlots  dialSlots

	ctx        context.Context // canceled by Close
	cancel     context.CancelFunc
	running    sync.WaitGroup
	preAuth    *preauth.Pool // accepted connections that have not authenticated yet
	sweepWake  chan struct{} // wakes sweepLoop
	logLimiter *rate.Limiter // rate-limits log lines about rejected connections, since any remote host can trigger them
	randMu     sync.Mutex

	mu       sync.Mutex
	closed   bool
	links    map[*link]struct{}
	accepted map[linkKey]*link
}

// NewTCP starts a transport, which serves requests immediately.
func NewTCP(opts Options) (*TCP, error) {
	if err := opts.applyDefaults(); err != nil {
		return nil, err
	}
	identity, err := newTLSConfig()
	if err != nil {
		return nil, err
	}
	t := &TCP{
		opts: opts, log: opts.Log, tls: identity, port: tlsport.New(identity),
		dialSlots:  dialSlots{regular: make(chan struct{}, opts.MaxDialing), silent: make(chan struct{}, opts.MaxDialing)},
		sweepWake:  make(chan struct{}, 1),
		logLimiter: rate.NewLimiter(1, 20),
		links:      make(map[*link]struct{}),
		accepted:   make(map[linkKey]*link),
	}
	t.preAuth = t.port.NewPool(maxHandshakes)
	t.handshaker = handshaker{local: opts.Local, admit: t.admitWithRelease, secrets: opts.Secrets, newest: newestProtocol}
	if opts.Plain {
		t.handshaker.newest = protocolTLS - 1
	}
	t.ctx, t.cancel = context.WithCancel(context.Background())
	t.running.Go(t.acceptLoop)
	t.running.Go(t.livenessLoop)
	t.running.Go(t.sweepLoop)
	return t, nil
}

// Addr returns the address at which the transport listens.
func (t *TCP) Addr() net.Addr { return t.opts.Listener.Addr() }

// Stats returns a snapshot of the transport's counters.
func (t *TCP) Stats() Stats { return t.count.snapshot() }

// Call implements [Transport].
func (t *TCP) Call(ctx context.Context, to kv.NodeID, m Method, body []byte) ([]byte, error) {
	t.count.calls.Add(1)
	deadline, err := CheckCall(ctx, to, body, t.opts.MaxBody)
	if err != nil {
		return nil, err
	}
	p, err := t.getPeer(to)
	if err != nil {
		return nil, err
	}
	return t.callPeer(ctx, p, deadline, m, body)
}

// Go implements [Transport]. If there is no link, the call waits for one in a goroutine. It fails
// immediately, however, if the node did not respond to the last connection attempt. Otherwise calls to a
// suspended node would pile up while each attempt times out, and then all resume together.
func (t *TCP) Go(ctx context.Context, to kv.NodeID, m Method, body []byte, done func(reply []byte, err error)) {
	t.count.calls.Add(1)
	deadline, err := CheckCall(ctx, to, body, t.opts.MaxBody)
	if err != nil {
		done(nil, err)
		return
	}
	p, err := t.getPeer(to)
	if err != nil {
		done(nil, err)
		return
	}
	if k := p.liveLink(); k != nil {
		_, err := k.sendRequest(ctx, deadline, m, body, done)
		if err == nil {
			t.wakeSweeper()
			return
		}
		if !errors.Is(err, errLinkEnded) {
			t.countQueueFull(err)
			done(nil, err)
			return
		}
	}
	if err := p.failIfSilent(); err != nil { //nolint:contextcheck // an attempt outlives the call that starts it
		done(nil, err)
		return
	}
	body = bytes.Clone(body)
	if !t.startGoroutine(func() { done(t.callPeer(ctx, p, deadline, m, body)) }) {
		done(nil, notRun(to, ErrClosed))
	}
}

func (t *TCP) callPeer(ctx context.Context, p *peer, deadline time.Time, m Method, body []byte) (reply []byte, err error) {
	for range 2 { // retry once if the link ended before the request was queued
		var k *link
		if k, err = p.connect(ctx, backoff.checkDelay); err != nil {
			return nil, err
		}
		if reply, err = k.call(ctx, deadline, m, body); !errors.Is(err, errLinkEnded) {
			break
		}
	}
	t.countQueueFull(err)
	return reply, err
}

// countQueueFull counts a call that failed because the queue was full.
func (t *TCP) countQueueFull(err error) {
	if errors.Is(err, ErrQueueFull) {
		t.count.refused.Add(1)
	}
}

// Reachable implements [Transport].
func (t *TCP) Reachable(ctx context.Context, to kv.NodeID) error {
	if _, err := CheckCall(ctx, to, nil, 0); err != nil {
		return err
	}
	p, err := t.getPeer(to)
	if err != nil {
		return err
	}
	_, err = p.connect(ctx, backoff.checkRefused)
	return err
}

// Connected implements [Transport].
func (t *TCP) Connected(to kv.NodeID) bool {
	p, ok := t.peers.Load(to)
	return ok && p.(*peer).liveLink() != nil //nolint:errcheck,forcetypeassert // nothing else is stored
}

// RoundTrip implements [Transport].
func (t *TCP) RoundTrip(to kv.NodeID) time.Duration {
	stored, _ := t.peers.Load(to)
	if p, ok := stored.(*peer); ok {
		return time.Duration(p.roundTrips.shortest.Load())
	}
	return 0
}

// AddressChanged returns a node's current address, and whether the live link to that node was dialed to a
// different address. If so, the link does not prove that the node is reachable at its new address.
func (t *TCP) AddressChanged(to kv.NodeID) (addr string, moved bool) {
	addr, known := t.opts.Resolve(to)
	stored, ok := t.peers.Load(to)
	if !known || !ok {
		return "", false
	}
	p := stored.(*peer) //nolint:errcheck,forcetypeassert // nothing else is stored
	p.mu.Lock()
	defer p.mu.Unlock()
	return addr, p.linkAddr != addr && p.liveLink() != nil
}

// HasInbound reports whether a node has an open connection to this node. That does not imply that this node
// can connect to it.
func (t *TCP) HasInbound(from kv.NodeID) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for key := range t.accepted {
		if key.node == from {
			return true
		}
	}
	return false
}

// MayBeRunning reports whether the connections to a node suggest that its process exists, even if it does not respond.
func (t *TCP) MayBeRunning(id kv.NodeID) bool {
	if t.Connected(id) || t.HasInbound(id) {
		return true
	}
	stored, _ := t.peers.Load(id)
	p, ok := stored.(*peer)
	if !ok {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.backoff.suggestsStall(time.Now())
}

// getPeer returns the connection state for a node. It creates the state if the node's address is known.
func (t *TCP) getPeer(id kv.NodeID) (*peer, error) {
	if t.ctx.Err() != nil {
		return nil, notRun(id, ErrClosed)
	}
	p, ok := t.peers.Load(id)
	if !ok {
		if _, known := t.opts.Resolve(id); !known {
			return nil, notRun(id, ErrUnknownPeer)
		}
		p, _ = t.peers.LoadOrStore(id, &peer{t: t, id: id, returned: make(chan struct{}, 1)})
	}
	return p.(*peer), nil //nolint:errcheck,forcetypeassert // nothing else is stored
}

// RecheckPeers calls [Options.Admit] again for every connected node, and closes the links of the nodes that
// it rejects.
func (t *TCP) RecheckPeers() {
	for _, k := range t.allLinks() {
		t.recheckLink(k)
	}
}

func (t *TCP) recheckLink(k *link) {
	if t.opts.Admit == nil {
		return
	}
	if err := t.opts.Admit(k.remote.toHello()); err != nil {
		k.fail(fmt.Errorf("the node is not admitted anymore: %w", err))
	}
}

// Close implements [Transport]. It gives queued replies up to half a second to be written. An error means
// that a handler has not returned.
func (t *TCP) Close() error {
	t.mu.Lock()
	if !t.closed {
		t.closed = true
		t.running.Go(t.shutdown)
	}
	t.mu.Unlock()
	return waitAtMost(&t.running, closeWait)
}

// shutdown stops the listener, the background loops and all links. t.closed is already set, so no new link
// can appear.
func (t *TCP) shutdown() {
	t.cancel()
	_ = t.opts.Listener.Close() // the accept loop ends even if Close fails
	deadline := time.Now().Add(closeFlush)
	for _, k := range t.allLinks() {
		k.flushAndClose(deadline)
	}
}

// allLinks returns a snapshot of the registered links.
func (t *TCP) allLinks() []*link {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Keys(t.links))
}

// waitAtMost waits for a group of goroutines, and returns an error if they do not finish within the timeout.
func waitAtMost(running *sync.WaitGroup, timeout time.Duration) error {
	done := make(chan struct{})
	go func() {
		running.Wait()
		close(done)
	}()
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-done:
		return nil
	case <-timer.C:
		return errors.New("transport: a handler has not returned: handlers must not block")
	}
}

// startGoroutine runs f in a goroutine that Close waits for. If the transport is closed, it returns false
// without running f.
func (t *TCP) startGoroutine(f func()) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.closed {
		t.running.Go(f)
	}
	return !t.closed
}

// registerLink adds a dialed link to the set that is checked for liveness and ended by Close.
func (t *TCP) registerLink(k *link) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return ErrClosed
	}
	if err := t.checkSingleProcess(k.remote); err != nil {
		return err
	}
	t.links[k] = struct{}{}
	return nil
}

// unregisterLink removes a link that has ended, and logs the cause.
func (t *TCP) unregisterLink(k *link, cause error) {
	t.mu.Lock()
	delete(t.links, k)
	t.mu.Unlock()
	log := t.log.Info
	if isCorruptFrame(cause) {
		log = t.log.Warn
	}
	log("connection ended", zap.Stringer("node", k.remote.ID), zap.String("name", k.remote.Name), zap.Error(cause))
}

// livenessLoop checks all links once per ping interval, until the transport is closed.
func (t *TCP) livenessLoop() {
	ticker := time.NewTicker(t.opts.PingEvery)
	defer ticker.Stop()
	for tick := 0; ; tick++ {
		select {
		case <-t.ctx.Done():
			return
		case <-ticker.C:
		}
		pace := choosePace(t.opts.CountMembers(), t.opts.silentTicks())
		for _, k := range t.allLinks() {
			if tick%pace[laneSmall].pingAfter == 0 {
				k.requestEcho()
			}
			k.checkLiveness(pace)
		}
	}
}

// drawJitter returns a random number in [0, 1).
func (t *TCP) drawJitter() float64 {
	t.randMu.Lock()
	defer t.randMu.Unlock()
	return t.opts.Rand()
}

// laneStream is the lane number that a dialer sends in the handshake to request a raw byte stream instead of
// a connection for calls. A node that accepts no streams closes the connection.
const laneStream = 255

// DialStream opens an authenticated connection to a node, for any protocol other than calls. The peer
// receives the connection through [Options.Stream]. The caller must close it.
func (t *TCP) DialStream(ctx context.Context, to kv.NodeID) (net.Conn, error) {
	p, err := t.getPeer(to)
	if err != nil {
		return nil, err
	}
	addr, ok := t.opts.Resolve(to)
	if !ok {
		return nil, notRun(to, ErrUnknownPeer)
	}
	lane := laneID{link: newLinkID(), lane: laneStream}
	s, _, err := p.dialLane(addr, lane, func() {}) //nolint:contextcheck // options bound it
	if err == nil && ctx.Err() != nil {
		s.abort()
		err = ctx.Err()
	}
	if err != nil {
		return nil, notRun(to, err)
	}
	return s, nil
}

// offerStream passes a connection that was opened as a stream to [Options.Stream], and reports whether it was
// accepted.
func (t *TCP) offerStream(id laneID, s socket) bool {
	return id.lane == laneStream && t.opts.Stream != nil && t.opts.Stream(s)
}

// Stats holds the counters of a [TCP] transport since it started. Connections is a gauge of the open
// connections, both dialed and accepted.
type Stats struct {
	Calls             uint64 // calls made by this node
	BytesIn, BytesOut uint64 // bytes of frames, excluding handshakes
	Refused           uint64 // calls and replies dropped because a local queue was full
	Busy              uint64 // incoming requests that this node rejected without running them
	CorruptFrames     uint64 // corrupt frames received, each of which ended its link
	Dials             uint64 // connection attempts
	Connections       int64
	// HandshakesRefused counts the handshakes that either side rejected, by reason. Unknown reasons are
	// counted under 0.
	HandshakesRefused map[Reason]uint64
}

type counters struct {
	calls, bytesIn, bytesOut, refused, busy, corrupt, dials atomic.Uint64

	connections atomic.Int64
	handshakes  [len(reasonNames)]atomic.Uint64
}

func (c *counters) countRefusedHandshake(r Reason) {
	if int(r) >= len(c.handshakes) {
		r = 0
	}
	c.handshakes[r].Add(1)
}

func (c *counters) snapshot() Stats {
	s := Stats{
		Calls:             c.calls.Load(),
		BytesIn:           c.bytesIn.Load(),
		BytesOut:          c.bytesOut.Load(),
		Refused:           c.refused.Load(),
		Busy:              c.busy.Load(),
		CorruptFrames:     c.corrupt.Load(),
		Dials:             c.dials.Load(),
		Connections:       c.connections.Load(),
		HandshakesRefused: make(map[Reason]uint64),
	}
	for r := range c.handshakes {
		if n := c.handshakes[r].Load(); n > 0 {
			s.HandshakesRefused[Reason(r)] = n
		}
	}
	return s
}
