package httpd

import (
	"encoding/binary"
	"errors"
	"io"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/base/fairshare"
	"github.com/starling-kv/starling/internal/base/workerpool"
)

// This file reads and writes the frames of a shared connection, which docs/reference/multiplex.md specifies.

const (
	// greeting is deliberately not HTTP. A proxy may forward an upgrade, and its rules would then not see the requests in the frames.
	greeting = "STARLING-MULTIPLEX/1\r\n\r\n"

	frameHeadBytes = 8
	maxFrameBytes  = 64 << 10
	maxOpenCalls   = 1024
	// closingCall is the number of the frame that tells the client to start no more calls.
	closingCall = 0
	// maxUnsentBytes is the backlog of responses from which the connection reads no more requests.
	maxUnsentBytes = 256 << 10
)

var (
	errGreeting = errors.New("the client wants to share the connection")
	errBadFrame = errors.New("the frame is malformed")
)

// A multiplexer serves the calls of one shared connection concurrently.
//
// The connection's goroutine only reads frames. The reads that arrive together go to one worker, and every other call to a worker of
// its own. A worker that has finished writes all responses that are ready, unless another worker is doing so.
type multiplexer struct {
	conn      *conn
	idleCalls sync.Pool // of *call; it is not shared between connections, because each call remembers its last token
	workers   *workerpool.Pool
	running   sync.WaitGroup // the work that was passed to the workers
	hasPlace  atomic.Bool    // a call was authorized, and the connection has a place under the port's limit

	mu        sync.Mutex
	written   sync.Cond // signaled when the backlog has been written
	backlog   *backlog  // nil if there is nothing to write
	isWriting bool
	open      int  // the calls whose responses have not been written
	isClosing bool // the client has been told to start no more calls
	hasEnded  bool // the connection's goroutine has stopped reading
	lastWrite time.Time
	timer     *time.Timer // closes the connection once it is idle
}

// A backlog holds the frames for one write.
type backlog struct {
	frames []byte
	calls  int // how many of the frames end open calls
	held   int // the bytes that count toward the server's memory budget
}

var backlogs = sync.Pool{New: func() any { return new(backlog) }}

// serveCalls answers the greeting in the read buffer, and serves calls until the connection ends.
func (c *conn) serveCalls() {
	_, _ = c.in.Discard(len(greeting))
	if _, err := io.WriteString(c, greeting); err != nil || c.SetDeadline(time.Time{}) != nil {
		return
	}
	m := &multiplexer{conn: c, workers: workerpool.New(), lastWrite: time.Now()}
	m.written.L = &m.mu
	m.mu.Lock()
	m.timer = time.AfterFunc(c.server.limits.IdleTimeout, m.checkIdle)
	m.mu.Unlock()
	if c.shared.Store(m); c.server.conns.Closing() { // a shutdown that began earlier has skipped this connection
		m.beginClose()
	}
	m.readFrames()

	m.mu.Lock()
	m.hasEnded = true
	m.mu.Unlock()
	m.running.Wait()
	m.workers.Close()
	m.timer.Stop()
}

// readFrames starts a call for each frame, until the connection fails or the client breaks the protocol.
func (m *multiplexer) readFrames() {
	var reads []*call
	for {
		c, err := m.readCall()
		switch {
		case c == nil:
		case c.isRead():
			reads = append(reads, c)
		default:
			m.spawn(c.serveAlone)
		}
		if group := reads; len(group) > 0 && (err != nil || len(group) == maxGroupSize || !m.hasWholeFrame()) {
			reads = make([]*call, 0, len(group))
			m.spawn(func() { m.serveGroup(group) })
		}
		if err != nil {
			return
		}
	}
}

// hasWholeFrame reports whether the next frame can be read without waiting.
func (m *multiplexer) hasWholeFrame() bool {
	b, _ := m.conn.in.Peek(m.conn.in.Buffered())
	return len(b) >= frameHeadBytes && int64(len(b)-frameHeadBytes) >= int64(binary.BigEndian.Uint32(b))
}

// readCall reads one frame. It returns no call if it has declined that call.
func (m *multiplexer) readCall() (*call, error) {
	in := m.conn.in
	head, err := in.Peek(frameHeadBytes)
	if err != nil {
		return nil, err
	}
	length, number := binary.BigEndian.Uint32(head), binary.BigEndian.Uint32(head[4:])
	if length == 0 || length > maxFrameBytes || number == closingCall {
		return nil, errBadFrame
	}
	_, _ = in.Discard(frameHeadBytes)
	isOpen := m.openCall()
	if in.Buffered() < int(length) { // an open call keeps the connection from being closed as idle
		_ = m.conn.SetReadDeadline(time.Now().Add(m.conn.server.limits.TransferTime(int(length))))
		defer m.conn.SetReadDeadline(time.Time{}) //nolint:errcheck // the next read reports a broken connection
	}
	if !isOpen {
		m.queueFrame(number, nil, backlog{})
		m.flushLater()
		_, err := in.Discard(int(length))
		return nil, err
	}
	c := m.newCall(number)
	isKept, err := c.readMessage(in, int(length))
	if !isKept {
		c.finish(nil)
		m.flushLater()
		return nil, err
	}
	return c, nil
}

// openCall counts one more call, unless a limit forbids it. It first waits for a client that does not read its responses.
func (m *multiplexer) openCall() bool {
	s := m.conn.server
	m.mu.Lock()
	defer m.mu.Unlock()
	for m.isWriting && m.backlog != nil && len(m.backlog.frames) > maxUnsentBytes {
		m.written.Wait()
	}
	if m.isClosing || m.open == maxOpenCalls {
		return false
	}
	if s.openCalls.Add(1) > int64(s.limits.Connections) {
		s.openCalls.Add(-1)
		return false
	}
	m.open++
	return true
}

// admitUser is [conn.admitUser] for concurrent calls. A connection that finds no place is closed.
func (m *multiplexer) admitUser(user fairshare.User) error {
	if m.hasPlace.Load() {
		m.conn.setUser(user)
		return nil
	}
	m.mu.Lock()
	err := m.conn.admitUser(user)
	m.hasPlace.Store(m.conn.authorized)
	m.mu.Unlock()
	if err != nil {
		m.beginClose()
	}
	return err
}

// spawn runs work on a worker. Only the connection's goroutine and the workers may call it.
func (m *multiplexer) spawn(work func()) {
	m.running.Add(1)
	m.workers.Do(func() {
		defer m.running.Done()
		work()
	})
}

// queueFrame adds a frame to the backlog, with the calls and the memory that its write releases. The caller must then flush.
func (m *multiplexer) queueFrame(number uint32, message []byte, releases backlog) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.appendFrame(number, message, releases)
}

// appendFrame is queueFrame for a caller that holds the mutex.
func (m *multiplexer) appendFrame(number uint32, message []byte, releases backlog) {
	if m.backlog == nil {
		m.backlog, _ = backlogs.Get().(*backlog)
	}
	b := m.backlog
	b.frames = append(binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(b.frames, uint32(len(message))), number), message...)
	b.calls, b.held = b.calls+releases.calls, b.held+releases.held
}

// flush writes the backlog, unless another goroutine is doing so. It can wait for a slow client, so the caller must have no other
// calls to serve, and no slot under the concurrency limit.
func (m *multiplexer) flush() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.claimWriting() {
		m.writeBacklog()
	}
}

// flushLater is flush for a caller that must not wait.
func (m *multiplexer) flushLater() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.spawnWriter()
}

// spawnWriter is flushLater for a caller that holds the mutex.
func (m *multiplexer) spawnWriter() {
	if m.claimWriting() {
		m.spawn(func() {
			m.mu.Lock()
			defer m.mu.Unlock()
			m.writeBacklog()
		})
	}
}

func (m *multiplexer) claimWriting() bool {
	if m.isWriting || m.backlog == nil {
		return false
	}
	m.isWriting = true
	return true
}

// writeBacklog writes until the backlog is empty. The caller holds the mutex, and has claimed the writing.
func (m *multiplexer) writeBacklog() {
	s := m.conn.server
	for m.backlog != nil {
		if m.backlog.calls == 1 && m.open > 1 { // lets the calls that are ready to run, such as the writes of one commit, add their responses
			m.mu.Unlock()
			runtime.Gosched()
			m.mu.Lock()
		}
		b := m.backlog
		m.backlog = nil
		m.mu.Unlock()
		if _, err := m.conn.Write(b.frames); err != nil {
			m.conn.Abort()
		}
		s.memory.Release(m.conn.memory, b.held)
		s.openCalls.Add(-int64(b.calls))
		m.mu.Lock()
		if m.open -= b.calls; m.isClosing && m.open == 0 && b.calls > 0 {
			m.timer.Reset(lingerPause)
		}
		m.lastWrite = time.Now()
		m.written.Broadcast()
		if *b = (backlog{frames: b.frames[:0]}); cap(b.frames) <= maxUnsentBytes {
			backlogs.Put(b)
		}
	}
	m.isWriting = false
}

// beginClose tells the client to start no more calls. The client closes the connection once it has all responses. Until then, the calls
// that were already on their way are declined, so that the client knows that they had no effect.
func (m *multiplexer) beginClose() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.isClosing || m.hasEnded {
		return
	}
	m.isClosing = true
	m.timer.Reset(lingerPause)
	m.appendFrame(closingCall, nil, backlog{})
	m.spawnWriter()
}

// checkIdle begins to close a connection without recent calls, and aborts one that its client has not closed in time.
func (m *multiplexer) checkIdle() {
	m.mu.Lock()
	left, isClosing := m.conn.server.limits.IdleTimeout-time.Since(m.lastWrite), m.isClosing
	isDrained := isClosing && m.open == 0
	if !isClosing && !m.hasEnded && left > 0 {
		m.timer.Reset(left)
	}
	m.mu.Unlock()
	if isDrained {
		m.conn.Abort()
	} else if left <= 0 {
		m.beginClose()
	}
}
