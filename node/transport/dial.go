package transport

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/netio/rawconn"
	"github.com/starling-kv/starling/kv"
)

// peer holds the connection state for a node that this node has called. The link (the pair of connections to
// that node) is dialed on demand. Only one attempt runs at a time, and all callers wait for it.
type peer struct {
	t    *TCP
	id   kv.NodeID
	link atomic.Pointer[link] // most recent link, which may have ended

	mu       sync.Mutex
	attempt  *dialAttempt // connection attempt in progress, or nil
	backoff  backoff
	linkAddr string // address to which the most recent link was dialed

	plain  atomic.Bool // the peer has TLS disabled
	queued atomic.Bool // the attempt in progress is waiting for a dial slot
	// returned is signaled when the peer connects to this node while an attempt is waiting for a dial slot.
	returned chan struct{}

	roundTrips roundTrips
	// connectTime is how long the latest TCP connection took to open.
	connectTime atomic.Int64
}

// dialAttempt is one attempt to establish a link. link and err are valid once done is closed.
type dialAttempt struct {
	done chan struct{}
	link *link
	err  error
}

// liveLink returns the peer's link, or nil if there is none or it has ended.
func (p *peer) liveLink() *link {
	if k := p.link.Load(); k != nil && k.ctx.Err() == nil {
		return k
	}
	return nil
}

// connect returns the open link to the peer, or dials a new one. The function veto can prevent the dial, for
// example during a backoff, by returning an error. Any error from connect proves that the call has not run.
func (p *peer) connect(ctx context.Context, veto func(backoff, time.Time, string) error) (*link, error) {
	if k := p.liveLink(); k != nil {
		return k, nil
	}
	a, err := p.joinAttempt(veto) //nolint:contextcheck // an attempt serves all who wait for it, so it outlives the one who started it
	if err != nil {
		return nil, notRun(p.id, err)
	}
	select {
	case <-a.done:
	case <-ctx.Done():
		if p.queued.Load() {
			return nil, notRun(p.id, fmt.Errorf("%w: %w", ErrDialQueued, ctx.Err()))
		}
		return nil, notRun(p.id, fmt.Errorf("connecting: %w", ctx.Err()))
	}
	if a.err != nil {
		return nil, notRun(p.id, a.err)
	}
	return a.link, nil
}

// joinAttempt returns the connection attempt in progress, or starts a new one.
func (p *peer) joinAttempt(veto func(backoff, time.Time, string) error) (*dialAttempt, error) {
	addr, ok := p.t.opts.Resolve(p.id)
	if !ok {
		return nil, ErrUnknownPeer
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.attempt != nil {
		return p.attempt, nil
	}
	a := &dialAttempt{done: make(chan struct{})}
	if k := p.liveLink(); k != nil { // another attempt has succeeded since the caller checked
		a.link = k
		close(a.done)
		return a, nil
	}
	if err := veto(p.backoff, time.Now(), addr); err != nil {
		return nil, err
	}
	if !p.t.startGoroutine(func() { p.runAttempt(a, addr) }) {
		return nil, ErrClosed
	}
	p.attempt = a
	return a, nil
}

// runAttempt dials a link. If that succeeds, it waits until the link ends and then unregisters it.
func (p *peer) runAttempt(a *dialAttempt, addr string) {
	k, err := p.dialLink(addr)
	p.finishAttempt(a, addr, k, err)
	if k == nil {
		return
	}
	p.t.log.Info("connected", zap.Stringer("node", p.id), zap.String("name", k.remote.Name), zap.String("addr", addr))
	cause := k.awaitEnd()
	if errors.Is(cause, errSilent) || errors.Is(cause, errStalled) {
		p.mu.Lock()
		p.backoff = backoffAfterSilence(time.Now(), addr, cause)
		p.mu.Unlock()
	}
	p.t.unregisterLink(k, cause)
}

// failIfSilent returns an error if the node did not respond to the last connection attempt, so that a call
// fails fast instead of waiting for another dial timeout. It also starts the next attempt if the backoff
// allows it.
func (p *peer) failIfSilent() error {
	addr, ok := p.t.opts.Resolve(p.id)
	if !ok {
		return nil
	}
	p.mu.Lock()
	why := p.backoff.checkSilent(addr)
	p.mu.Unlock()
	if why == nil {
		return nil
	}
	if _, err := p.joinAttempt(backoff.checkDelay); err != nil {
		why = err
	}
	return notRun(p.id, why)
}

func (p *peer) finishAttempt(a *dialAttempt, addr string, k *link, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	a.link, a.err, p.attempt = k, err, nil
	if err == nil {
		p.link.Store(k)
		p.backoff, p.linkAddr = backoff{}, addr
	} else {
		p.logDialError(addr, err)
		p.backoff = p.backoff.afterFailure(time.Now(), addr, err, p.t.drawJitter(), p.t.opts.RedialMin, p.t.opts.RedialMax)
	}
	close(a.done)
}

// resetBackoff lets the next call dial immediately. It is called when the peer has connected to this node,
// which shows that it is up again.
func (p *peer) resetBackoff() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.backoff.wait = 0
	if p.queued.Load() {
		select {
		case p.returned <- struct{}{}:
		default:
		}
	}
}

// logDialError logs a failed connection attempt. Repeats of the same error are logged at debug level.
func (p *peer) logDialError(addr string, err error) {
	level := logLevelFor(err)
	if p.backoff.err != nil && p.backoff.err.Error() == err.Error() {
		level = zap.DebugLevel
	}
	p.t.log.Log(level, "cannot connect", zap.Stringer("node", p.id), zap.String("addr", addr), zap.Error(err))
}

// logLevelFor returns the log level for a failed connection. Three failures are routine and get a lower
// level:
//
//   - One node has no cluster yet, because it is about to join one.
//   - The connection is refused, because the node is restarting or was stopped.
//   - A different node listens at the address, which gossip will correct.
func logLevelFor(err error) zapcore.Level {
	refused, ok := errors.AsType[*HandshakeError](err)
	switch {
	case ok && refused.Reason == ReasonNoCluster:
		return zap.DebugLevel
	case errors.Is(err, ErrRefused), ok && refused.Reason == ReasonWrongNode:
		return zap.InfoLevel
	}
	return zap.WarnLevel
}

// dialLink opens all TCP connections (lanes) of a new link to the peer. If one fails, it closes the others.
func (p *peer) dialLink(addr string) (*link, error) {
	t := p.t
	freeSlot, err := p.acquireDialSlot(addr)
	if err != nil {
		return nil, err
	}
	defer freeSlot()
	id := laneID{link: newLinkID()}
	var lanes [laneCount]socket
	var remote Hello
	for i := range lanes {
		id.lane = uint8(i)
		if lanes[i], remote, err = p.dialLane(addr, id, freeSlot); err != nil {
			closeAll(lanes[:i])
			return nil, err
		}
	}
	k := newLink(remote, &t.opts, &t.count, handleReplyFrame)
	k.roundTrips = &p.roundTrips
	if err := t.registerLink(k); err != nil {
		closeAll(lanes[:])
		return nil, err
	}
	for i, s := range lanes {
		if !k.attachLane(i, s) {
			k.fail(errLinkEnded)
		}
	}
	k.requestEcho()
	return k, nil
}

func newLinkID() uint64 {
	var random [8]byte
	_, _ = rand.Read(random[:]) // rand.Read crashes the process instead of returning an error
	return binary.BigEndian.Uint64(random[:])
}

func closeAll(lanes []socket) {
	for _, s := range lanes {
		s.abort()
	}
}

// dialLane opens one connection and runs the handshake. It uses TLS if the previous connection to the peer
// did. If the peer's TLS setting turns out to differ, it dials again with the opposite setting. It calls
// freeSlot if the TCP connection is slow to open.
func (p *peer) dialLane(addr string, id laneID, freeSlot func()) (socket, Hello, error) {
	plain := p.plain.Load() || p.t.opts.Plain
	s, remote, err := p.dialConn(addr, id, plain, freeSlot)
	if isTLSMismatch(err, plain) && !p.t.opts.Plain {
		plain = !plain
		s, remote, err = p.dialConn(addr, id, plain, freeSlot)
	}
	if err == nil {
		p.plain.Store(plain)
	}
	return s, remote, err
}

// estimateRoundTrip returns the round-trip time on which the timeouts of a new connection are based. Only an open link
// takes samples, so they may describe a faster path than the current one. If they alone counted, every handshake on the slower
// path would time out, and no link would ever correct them.
func (p *peer) estimateRoundTrip() time.Duration {
	return time.Duration(max(p.roundTrips.shortest.Load(), p.connectTime.Load()))
}

// computeAcceptTimeout returns the handshake timeout for an incoming connection, which may come from the most distant peer.
func (t *TCP) computeAcceptTimeout() time.Duration {
	var longest time.Duration
	for _, stored := range t.peers.Range {
		if p, ok := stored.(*peer); ok {
			longest = max(longest, p.estimateRoundTrip())
		}
	}
	return deadline.AddDistance(t.chooseHandshakeTimeout(), longest)
}

func (p *peer) dialConn(addr string, id laneID, plain bool, freeSlot func()) (socket, Hello, error) {
	t, begun := p.t, time.Now()
	t.count.dials.Add(1)
	ctx, cancel := context.WithTimeout(t.ctx, deadline.AddDistance(t.opts.DialTimeout, p.estimateRoundTrip()))
	slow := time.AfterFunc(slowConnect, freeSlot)
	raw, err := t.opts.Dial(ctx, "tcp", addr)
	slow.Stop()
	cancel()
	switch {
	case errors.Is(err, syscall.ECONNREFUSED):
		return socket{}, Hello{}, fmt.Errorf("%w: %w", ErrRefused, err)
	case err != nil:
		return socket{}, Hello{}, fmt.Errorf("%w: %w", ErrUnreachable, err)
	}
	p.connectTime.Store(int64(time.Since(begun)))
	raw = rawconn.Conn(raw)
	var s socket
	var remote Hello
	err = t.runHandshake(raw, deadline.AddDistance(t.chooseHandshakeTimeout(), p.estimateRoundTrip()), func() error {
		opened, binding, err := t.clientTLS(raw, plain)
		if s = opened; err == nil {
			remote, err = t.handshaker.dial(s, p.id, id, binding)
		}
		// A peer without TLS closes the connection at once. A late close comes from a starved peer with a
		// shorter timeout, such as one that counts fewer members, and a second dial would only add to its load.
		if errors.Is(err, errPeerWithoutTLS) && time.Since(begun) >= deadline.AddDistance(t.opts.HandshakeTimeout, p.estimateRoundTrip()) {
			return classifyTLSError(os.ErrDeadlineExceeded)
		}
		return err
	})
	if err == nil {
		t.port.Known.Add(raw.RemoteAddr())
	}
	if err != nil && !errors.Is(err, ErrHandshake) {
		err = fmt.Errorf("%w: %w", ErrUnreachable, err)
	}
	return s, remote, err
}

const (
	// refusalMemory is how long Reachable reuses the result of a refused connection instead of dialing again.
	refusalMemory = 100 * time.Millisecond
	// maxRefusedBackoff caps the redial delay if the peer's host actively rejects connections, rather than
	// timing out. Such attempts are cheap, and the node is likely to be back soon.
	maxRefusedBackoff = 500 * time.Millisecond
)

// backoff decides when a node may be dialed again. It is used by value, and the zero value allows an attempt.
type backoff struct {
	failures int // number of consecutive failed attempts
	err      error
	addr     string // address of the last failed attempt
	failed   time.Time
	wait     time.Duration // delay between the last failure and the next attempt
}

// afterFailure returns the state after a failed attempt to dial addr. The delay doubles with each failure,
// from minWait up to maxWait. jitter, in [0, 1), picks a point in the upper half of the delay, so that nodes
// do not redial in lockstep.
func (r backoff) afterFailure(now time.Time, addr string, err error, jitter float64, minWait, maxWait time.Duration) backoff {
	if peerResponded(err) {
		maxWait = min(maxWait, maxRefusedBackoff)
	}
	wait := minWait
	for i := 0; i < r.failures && wait < maxWait; i++ {
		wait *= 2
	}
	wait = min(wait, maxWait)
	wait = wait/2 + time.Duration(jitter*float64(wait/2))
	return backoff{failures: r.failures + 1, err: err, addr: addr, failed: now, wait: wait}
}

// checkDelay returns the last error while the backoff delay for addr is running, and nil if a new attempt is
// allowed.
func (r backoff) checkDelay(now time.Time, addr string) error {
	if r.err == nil || r.addr != addr || now.Sub(r.failed) >= r.wait {
		return nil
	}
	return r.err
}

// checkRefused returns the last dial error if addr refused a connection within the last refusalMemory, and
// nil otherwise. It is a less strict alternative to checkDelay, for callers that need a current answer. Such
// a caller trusts only a very recent refusal, and otherwise dials again despite the backoff.
func (r backoff) checkRefused(now time.Time, addr string) error {
	if !errors.Is(r.err, ErrRefused) || r.addr != addr || now.Sub(r.failed) >= refusalMemory {
		return nil
	}
	return r.err
}

// checkSilent returns the last dial error if the host at addr did not respond at all, and nil otherwise.
// Another attempt to dial such a host will probably time out too.
func (r backoff) checkSilent(addr string) error {
	if r.err == nil || r.addr != addr || peerResponded(r.err) {
		return nil
	}
	return r.err
}

// stallMemory is how long a failure counts as evidence of a stalled process. Members are redialed much sooner than that.
const stallMemory = 30 * time.Second

// suggestsStall reports whether the last failure is recent, and fits a process that is suspended or overloaded. The kernel still
// accepts connections for such a process, so the handshake times out. A link that fell silent counts until the next attempt ends.
func (r backoff) suggestsStall(now time.Time) bool {
	if now.Sub(r.failed) > stallMemory {
		return false
	}
	if refused, ok := errors.AsType[*HandshakeError](r.err); ok {
		return refused.Reason == ReasonTimeout
	}
	return errors.Is(r.err, errSilent) || errors.Is(r.err, errStalled)
}

// backoffAfterSilence returns the redial state to use after a connection to addr was closed because the peer
// stopped responding. That state allows a new attempt immediately.
func backoffAfterSilence(now time.Time, addr string, cause error) backoff {
	return backoff{err: fmt.Errorf("%w: %w", ErrUnreachable, cause), addr: addr, failed: now}
}

// peerResponded reports whether a connection attempt was actively rejected, as opposed to getting no
// response.
func peerResponded(err error) bool {
	if refused, ok := errors.AsType[*HandshakeError](err); ok {
		return refused.Reason != ReasonTimeout
	}
	return errors.Is(err, ErrRefused) || errors.Is(err, syscall.ECONNRESET)
}
