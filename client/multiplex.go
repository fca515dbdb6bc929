package client

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"time"
)

// This file implements one shared connection, as docs/reference/multiplex.md specifies it. sharing.go decides which requests use it.

const (
	greeting        = "STARLING-MULTIPLEX/1\r\n\r\n"
	frameHeadBytes  = 8
	maxMessageBytes = 64 << 10
	maxOpenCalls    = 1024
	maxSharedIdle   = time.Minute

	// maxDirectWrite is a size that fits into the empty send buffer of any socket, so that writing it cannot block.
	maxDirectWrite = 4 << 10
	// maxKeptBuffer limits the memory that a connection keeps after a burst of writes.
	maxKeptBuffer = 256 << 10
)

var (
	errNotShared    = errors.New("the request needs an ordinary connection")
	errInvalidFrame = errors.New("the node has sent an invalid frame")
)

// call is one request on a shared connection, with its response.
type call struct {
	lateAt   time.Time // when to notify the caller that the call is late; zero if that is not wanted, or has been done
	deadline time.Time
	limit    time.Duration // the time from the start to the deadline
	// events receives false if the call becomes late, and true once the result is set. It has room for both.
	events      chan bool
	isAbandoned bool

	// The result. err is errNotShared if the node has declined the call.
	head string // the status line and the header fields
	body []byte
	err  error
}

func newCall(now time.Time, limit time.Duration) *call {
	return &call{deadline: now.Add(limit), limit: limit, events: make(chan bool, 2)}
}

// findNextEvent returns when the call becomes late or times out.
func (c *call) findNextEvent() time.Time {
	if !c.lateAt.IsZero() && c.lateAt.Before(c.deadline) {
		return c.lateAt
	}
	return c.deadline
}

// sharedConn carries the calls of many goroutines to one node.
//
// The goroutine in [sharedConn.run] owns the connection. It reads the responses, and ends when the connection breaks, or when it is
// retired and no caller waits any more. A second goroutine writes the requests. One timer serves all calls, because nearly all of them
// end before they are late.
type sharedConn struct {
	conn       net.Conn
	wakeWriter chan struct{}

	mu         sync.Mutex
	calls      map[uint32]*call // the open calls, including the abandoned ones
	waiting    int              // the number of open calls that are not abandoned
	lastNumber uint32
	lastStart  time.Time
	isRetired  bool // no more calls may start
	hasOverlap bool // whether a call has started beside another one since the connection was last idle

	queued, spare []byte // the frames that await writing, and a buffer for the next ones
	isWriting     bool
	queuedCalls   atomic.Int32 // the number of frames in queued; may be read without the mutex

	timer *time.Timer // runs checkTimes
	due   time.Time
}

// exchangeGreetings turns conn into a shared connection.
func exchangeGreetings(ctx context.Context, conn net.Conn) (*sharedConn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	stop := context.AfterFunc(ctx, func() { interruptConn(conn) })
	reply := make([]byte, len(greeting))
	_, err := io.WriteString(conn, greeting)
	if err == nil {
		_, err = io.ReadFull(conn, reply)
	}
	switch {
	case !stop():
		return nil, ctx.Err()
	case err != nil, string(reply) != greeting:
		return nil, errNotShared
	}
	s := &sharedConn{conn: conn, wakeWriter: make(chan struct{}, 1), calls: map[uint32]*call{}, lastStart: time.Now()}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.due, s.timer = s.lastStart.Add(maxSharedIdle), time.AfterFunc(maxSharedIdle, s.checkTimes)
	return s, nil
}

// interruptConn makes all current and later reads and writes on conn fail. Unlike closing a TLS connection, it never blocks.
func interruptConn(conn net.Conn) { _ = conn.SetDeadline(time.Unix(1, 0)) }

// start sends the request that consists of head and body. It returns the number of the call, or 0 if the connection cannot take it.
func (s *sharedConn) start(c *call, head, body []byte, now time.Time) uint32 {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.lastNumber == math.MaxUint32 || now.Sub(s.lastStart) >= maxSharedIdle {
		s.retireLocked()
	}
	length := len(head) + len(body)
	if s.isRetired || len(s.calls) >= maxOpenCalls || length > maxMessageBytes {
		return 0
	}
	isAlone := len(s.calls) == 0 && !s.hasOverlap
	s.lastNumber++
	s.waiting++
	number := s.lastNumber
	s.hasOverlap, s.lastStart, s.calls[number] = len(s.calls) > 0, now, c
	if at := c.findNextEvent(); at.Before(s.due) {
		s.due = at
		s.timer.Reset(at.Sub(now))
	}
	s.queued = binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(s.queued, uint32(length)), number)
	s.queued = append(append(s.queued, head...), body...)
	s.queuedCalls.Add(1)
	if s.isWriting {
		return number
	}
	if s.isWriting = true; isAlone && length <= maxDirectWrite { // a lone caller saves the switch to the writer
		s.writeQueued()
	}
	if s.isWriting {
		s.wakeWriter <- struct{}{} // cannot block: only the goroutine that has set isWriting sends
	}
	return number
}

// writeQueued writes the queued frames with one system call, and clears isWriting unless more have been queued meanwhile. The caller
// must hold the mutex, which is released during the write.
func (s *sharedConn) writeQueued() {
	frames := s.queued
	s.queued, s.spare = s.spare[:0], nil
	s.queuedCalls.Store(0)
	s.mu.Unlock()
	_, err := s.conn.Write(frames)
	s.mu.Lock()
	if err != nil {
		s.isRetired = true
		interruptConn(s.conn)
	}
	if cap(frames) <= maxKeptBuffer {
		s.spare = frames
	}
	s.isWriting = len(s.queued) > 0
}

func (s *sharedConn) runWriter(stop <-chan struct{}) {
	for {
		select {
		case <-stop:
			return
		case <-s.wakeWriter:
		}
		for hasMore := true; hasMore; {
			runtime.Gosched() // lets the callers that are ready to run add their requests
			s.mu.Lock()
			s.writeQueued()
			hasMore = s.isWriting
			s.mu.Unlock()
		}
	}
}

// run serves the connection until it ends, and then fails the calls that are still open.
func (s *sharedConn) run() {
	var writer sync.WaitGroup
	defer writer.Wait()
	stop := make(chan struct{})
	defer close(stop)
	writer.Go(func() { s.runWriter(stop) })

	err := fmt.Errorf("shared connection: %w", s.readFrames())
	s.mu.Lock()
	defer s.mu.Unlock()
	s.retireLocked()
	s.timer.Stop()
	for number, c := range s.calls {
		c.err = err
		s.finishCall(number, c)
	}
}

func (s *sharedConn) readFrames() error {
	in := bufio.NewReaderSize(s.conn, frameHeadBytes+maxMessageBytes)
	for {
		frame, err := in.Peek(frameHeadBytes)
		if err != nil {
			return err
		}
		length, number := binary.BigEndian.Uint32(frame), binary.BigEndian.Uint32(frame[4:])
		if length > maxMessageBytes {
			return errInvalidFrame
		}
		if frame, err = in.Peek(frameHeadBytes + int(length)); err != nil {
			return err
		}
		if err := s.deliver(number, frame[frameHeadBytes:]); err != nil {
			return err
		}
		_, _ = in.Discard(len(frame)) // cannot fail after Peek
	}
}

// deliver passes a copy of the message to the call with the given number.
func (s *sharedConn) deliver(number uint32, message []byte) error {
	rawHead, body, isComplete := bytes.Cut(message, []byte("\r\n\r\n"))
	head, body := string(rawHead), bytes.Clone(body)
	s.mu.Lock()
	defer s.mu.Unlock()
	switch c := s.calls[number]; {
	case number == 0 && len(message) == 0:
		s.retireLocked()
	case number == 0, number > s.lastNumber, len(message) > 0 && !isComplete:
		return errInvalidFrame
	case c == nil: // it has timed out
	case len(message) == 0:
		c.err = errNotShared
		s.finishCall(number, c)
	default:
		c.head, c.body = head, body
		s.finishCall(number, c)
	}
	return nil
}

// finishCall passes on the result of an open call. The caller must hold the mutex.
func (s *sharedConn) finishCall(number uint32, c *call) {
	delete(s.calls, number)
	if !c.isAbandoned {
		c.events <- true
		s.waiting--
		s.endIfDrained()
	}
}

// abandon records that nobody waits for a call any more. The call stays open until its response or its deadline.
func (s *sharedConn) abandon(number uint32) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c := s.calls[number]; c != nil {
		c.isAbandoned = true
		s.waiting--
		s.endIfDrained()
	}
}

// checkTimes notifies the calls that are late, and fails those whose deadline has passed.
func (s *sharedConn) checkTimes() {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	if s.due = s.lastStart.Add(maxSharedIdle); !now.Before(s.due) {
		s.retireLocked()
		s.due = now.Add(maxSharedIdle)
	}
	for number, c := range s.calls {
		if !now.Before(c.deadline) {
			s.retireLocked()
			c.err = newTimeoutError(c.limit)
			s.finishCall(number, c)
			continue
		}
		if !now.Before(c.findNextEvent()) {
			c.lateAt = time.Time{}
			c.events <- false
		}
		if at := c.findNextEvent(); at.Before(s.due) {
			s.due = at
		}
	}
	if !s.isRetired || s.waiting > 0 {
		s.timer.Reset(s.due.Sub(now))
	}
}

// retire keeps further calls from starting. The connection ends once no caller waits for a response.
func (s *sharedConn) retire() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.retireLocked()
}

func (s *sharedConn) retireLocked() {
	s.isRetired = true
	s.endIfDrained()
}

func (s *sharedConn) endIfDrained() {
	if s.isRetired && s.waiting == 0 {
		interruptConn(s.conn)
	}
}

func (s *sharedConn) isUsable() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !s.isRetired
}
