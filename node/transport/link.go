package transport

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// A link has two lanes (TCP connections). Bodies larger than bulkBody use the bulk lane, so that a large
// value never delays small calls.
const (
	laneSmall = 0
	laneBulk  = 1
	laneCount = 2

	bulkBody = 64 << 10 // size in bytes above which a body uses the bulk connection
)

var (
	errSilent    = errors.New("nothing received from the peer for too long")
	errStalled   = errors.New("the peer has stopped reading")
	errLinkEnded = fmt.Errorf("%w: link has ended", ErrLost)
)

// link is the set of connections, called lanes, that one node has dialed to another. Requests flow only from
// the dialer to the acceptor. If one lane fails, the whole link ends, so a reply may safely use a different
// lane than its request.
type link struct {
	remote  Peer
	limits  *Options
	count   *counters
	receive func(*lane, frame) error // handles each frame, in the read loop of its connection
	calls   callTable                // calls in flight; used only on the dialing side

	roundTrips *roundTrips               // the peer's estimate, which outlives the link; nil on the accepting side
	echoSent   atomic.Pointer[time.Time] // when the unanswered request for an echo was sent, or nil

	ctx  context.Context // canceled when the link ends
	fail context.CancelCauseFunc

	lanes   [laneCount]atomic.Pointer[lane]
	mu      sync.Mutex // serializes attachLane with the shutdown of the link
	closed  bool
	running sync.WaitGroup // read and write goroutines of the lanes
}

func newLink(remote Hello, limits *Options, count *counters, receive func(*lane, frame) error) *link {
	k := &link{remote: remote.Peer(), limits: limits, count: count, receive: receive}
	k.calls.open = make(map[uint64]*call)
	k.ctx, k.fail = context.WithCancelCause(context.Background())
	return k
}

// socket pairs the connection that carries frames with the raw TCP connection beneath it.
type socket struct {
	net.Conn // the TLS connection, or the raw one if TLS is off

	raw net.Conn
}

// abort closes the raw connection, which unblocks its readers and writers. Unlike closing a TLS connection,
// it never blocks.
func (s socket) abort() { _ = s.raw.Close() } // there is no caller to report an error to

// attachLane adds the socket s to the link as its i-th connection (lane), and starts that connection's
// goroutines. If the link has ended or already has that lane, it returns false and the caller keeps the
// socket.
func (k *link) attachLane(i int, s socket) bool {
	l := &lane{link: k, socket: s, out: newOutbox(k.limits.MaxQueued), flushed: make(chan struct{})}
	l.requests.open = make(map[uint64]*Request)
	l.frames = newFrameReader(l, k.limits.MaxBody)
	if c, ok := s.raw.(*backlogConn); ok && i == laneSmall { // large bodies would only be copied once more
		c.enable()
		l.out.direct = directLane{l, c}
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.closed || !k.lanes[i].CompareAndSwap(nil, l) {
		return false
	}
	k.count.connections.Add(1)
	k.running.Go(func() { k.fail(l.readLoop()) })
	k.running.Go(func() {
		defer close(l.flushed)
		if err := l.out.flush(l); err != nil {
			k.fail(err)
		}
	})
	return true
}

// awaitEnd waits until the link fails, stops its connections, and then fails the calls in flight. The calls
// come last, because only after the writers have stopped is it known which requests were sent completely. It
// returns the cause of the failure.
func (k *link) awaitEnd() error {
	<-k.ctx.Done()
	k.mu.Lock()
	k.closed = true
	k.mu.Unlock()
	cause := context.Cause(k.ctx)
	for l := range k.attachedLanes {
		l.stop(errors.Is(cause, io.EOF) || errors.Is(cause, io.ErrUnexpectedEOF))
	}
	k.running.Wait()
	for l := range k.attachedLanes {
		l.socket.abort()
		k.count.connections.Add(-1)
	}
	for _, c := range k.calls.close() {
		k.failLostCall(c)
	}
	if isCorruptFrame(cause) {
		k.count.corrupt.Add(1)
	}
	return cause
}

// flushAndClose writes the queued frames, for as long as the deadline allows, and then ends the link.
func (k *link) flushAndClose(deadline time.Time) {
	for l := range k.attachedLanes {
		_ = l.socket.SetWriteDeadline(deadline) // if this fails, the socket is still closed below
		l.out.closeAfterFlush()
	}
	for l := range k.attachedLanes {
		<-l.flushed
	}
	k.fail(ErrClosed)
}

// checkLiveness checks each connection (lane) of the link with [lane.checkLiveness], and ends the link if one
// of them is dead.
func (k *link) checkLiveness(pace [laneCount]lanePace) {
	for i := range k.lanes {
		if l := k.lanes[i].Load(); l != nil {
			if err := l.checkLiveness(pace[i]); err != nil {
				k.fail(err)
			}
		}
	}
}

// remoteHost returns the IP address of the peer.
func (k *link) remoteHost() string {
	for l := range k.attachedLanes {
		if host, _, err := net.SplitHostPort(l.socket.RemoteAddr().String()); err == nil {
			return host
		}
	}
	return "unknown"
}

// attachedLanes iterates over the link's established connections (lanes), in order.
func (k *link) attachedLanes(yield func(*lane) bool) {
	for i := range k.lanes {
		if l := k.lanes[i].Load(); l != nil && !yield(l) {
			return
		}
	}
}

// laneFor returns the connection on which to send a body of the given size: large and small bodies use
// separate connections. If the right one is not open, it returns fallback.
func (k *link) laneFor(size int, fallback *lane) *lane {
	i := laneSmall
	if size > bulkBody {
		i = laneBulk
	}
	if l := k.lanes[i].Load(); l != nil {
		return l
	}
	return fallback
}

// lane is one TCP connection of a link.
type lane struct {
	link     *link
	socket   socket
	out      *outbox
	frames   *frameReader
	requests requestTable  // requests being served; used only on the accepting side
	flushed  chan struct{} // closed when the write goroutine has returned

	received atomic.Bool // bytes have arrived since the last liveness check

	// These fields detect a dead connection, and only checkLiveness uses them. silent counts consecutive
	// checks that saw no incoming bytes, stalled those that saw no write progress, and idle those that saw
	// nothing to write.
	silent, stalled, idle int
	writes                uint64 // the outbox's write counter at the last liveness check
}

// stop ends the goroutines that read and write this connection. If the peer closed the link, replies may
// still be arriving on this connection, so reading continues for up to closeFlush.
func (l *lane) stop(closedByPeer bool) {
	l.out.close()
	if !closedByPeer || l.socket.SetDeadline(time.Now().Add(closeFlush)) != nil {
		l.socket.abort()
	}
}

// readLoop delivers frames until the stream ends or turns out to be corrupt.
func (l *lane) readLoop() error {
	for {
		f, err := l.frames.next()
		if err != nil {
			return err
		}
		if err := l.link.receive(l, f); err != nil {
			return err
		}
	}
}

// Read reads from the connection and counts the bytes. Any received data marks the peer as alive.
func (l *lane) Read(b []byte) (int, error) {
	n, err := l.socket.Read(b)
	if n > 0 {
		l.received.Store(true)
		l.link.count.bytesIn.Add(uint64(n))
	}
	return n, err
}

// Write writes to the connection and counts the bytes.
func (l *lane) Write(b []byte) (int, error) {
	n, err := l.socket.Write(b)
	l.link.count.bytesOut.Add(uint64(n))
	return n, err
}

// directLane implements [directWriter] for a lane whose backlog is enabled.
type directLane struct {
	*lane

	conn *backlogConn
}

func (d directLane) hasBacklog() bool    { return len(d.conn.peekBacklog()) > 0 }
func (d directLane) drainBacklog() error { return d.conn.drain() }
func (d directLane) fail(err error)      { d.link.fail(err) }

// checkLiveness runs once per ping interval (tick). It queues a ping if nothing was written for a while. It
// returns an error after too many ticks in which the peer sent nothing, or in which one write made no
// progress. Both sides send these pings, so they need no reply.
//
// It counts ticks instead of elapsed time. A process that resumes after being suspended thus gets time to
// read its peers' buffered bytes before it declares them dead.
func (l *lane) checkLiveness(pace lanePace) error {
	writes, writing, idle := l.out.writeProgress()
	still := writes == l.writes
	l.writes = writes
	l.silent = countStreak(l.silent, !l.received.Swap(false))
	l.stalled = countStreak(l.stalled, still && writing)
	l.idle = countStreak(l.idle, still && idle)
	switch {
	case l.silent > pace.maxSilent:
		return errSilent
	case l.stalled > pace.maxStalled:
		return errStalled
	case l.idle >= pace.pingAfter:
		_ = l.out.addControl(header{kind: kindPing}, nil) // fails only if the connection is closing, and then no ping is needed
	}
	return nil
}

// countStreak returns count+1 if the condition still holds, and otherwise 0.
func countStreak(count int, held bool) int {
	if held {
		return count + 1
	}
	return 0
}
