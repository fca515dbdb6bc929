package resp

import (
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
)

// sharedMessage is a message in a form in which clients take it. All who hear it share its bytes. They
// count towards redis-memory until the last of them has taken it.
type sharedMessage struct {
	server *Server
	b      []byte
	refs   atomic.Int32 // clients on their way to whom it is, and who makes it
}

// messageOverhead is about what a letter takes beside its bytes.
const messageOverhead = 64

// newSharedMessage returns nil if there is no room.
func (s *Server) newSharedMessage(b []byte) *sharedMessage {
	if s.reserveMemory(len(b)+messageOverhead) != nil {
		return nil
	}
	l := &sharedMessage{server: s, b: b}
	l.refs.Add(1)
	return l
}

func (l *sharedMessage) release() {
	if l.refs.Add(-1) == 0 {
		l.server.releaseMemory(len(l.b) + messageOverhead)
	}
}

// pushQueue are messages on their way to a client, beside the answers to its commands.
type pushQueue struct {
	writing sync.Mutex // held while something is sent

	mu      sync.Mutex
	queue   []*sharedMessage
	size    int  // of their bytes
	sending bool // a goroutine takes what is waiting
	closed  bool // nothing is taken any more
}

// enqueuePush has a message sent, and reports whether the client will get it, or the end of its
// connection. It does not wait for the client: one that is too far behind is cut off, as a
// Redis does.
func (c *client) enqueuePush(l *sharedMessage) bool {
	c.pushes.mu.Lock()
	defer c.pushes.mu.Unlock()
	switch {
	case c.pushes.closed:
		return false
	case len(c.pushes.queue) > 0 && c.pushes.size+len(l.b) > c.server.HeldBytes/8:
		c.dropSubscriber()
		return false
	}
	l.refs.Add(1)
	c.pushes.queue = append(c.pushes.queue, l)
	c.pushes.size += len(l.b)
	if !c.pushes.sending {
		c.pushes.sending = true
		c.server.workers.Do(c.sendPushes)
	}
	return true
}

// dropSubscriber closes the connection of a client that would miss a message. The lock of its pushes is held.
func (c *client) dropSubscriber() {
	c.pushes.closed = true
	for _, l := range c.pushes.queue {
		l.release()
	}
	c.pushes.queue, c.pushes.size = nil, 0
	_ = c.raw.Close()
}

// pushBatchBytes is about how much is sent to a client before more is taken from what waits.
const pushBatchBytes = 64 << 10

// takeBatch returns the next messages to send, and ends the sending if there are none.
func (p *pushQueue) takeBatch() (some []*sharedMessage) {
	p.mu.Lock()
	defer p.mu.Unlock()
	size := 0
	for len(some) < len(p.queue) && size < pushBatchBytes {
		size += len(p.queue[len(some)].b)
		some = p.queue[:len(some)+1]
	}
	some = slices.Clone(some)
	p.queue, p.size = slices.Delete(p.queue, 0, len(some)), p.size-size
	p.sending = len(some) > 0
	return some
}

// sendPushes sends what is waiting, and ends when there is no more.
func (c *client) sendPushes() {
	for some := c.pushes.takeBatch(); len(some) > 0; some = c.pushes.takeBatch() {
		parts, size := make(net.Buffers, len(some)), 0
		for i, l := range some {
			parts[i] = l.b
			size += len(l.b)
		}
		c.pushes.writing.Lock()
		err := c.conn.SetWriteDeadline(time.Now().Add(transferTimeout(size)))
		if err == nil {
			_, err = parts.WriteTo(c.conn)
		}
		c.pushes.writing.Unlock()
		for _, l := range some {
			l.release()
		}
		if err != nil {
			c.server.Log.Debug("a client of Redis did not take its messages", zap.Error(err))
			c.pushes.mu.Lock()
			c.dropSubscriber()
			c.pushes.mu.Unlock()
		}
	}
}

// slowSubscriberBytes is how far a client is behind with its messages that is closed for the room they take.
const slowSubscriberBytes = 64 << 10

// dropSlowestSubscriber closes the client that is furthest behind with its messages, if there is room for so
// many bytes more once all are closed that are slow.
func (s *Server) dropSlowestSubscriber(n int) bool {
	var slowest *client
	most, all := 0, int64(0)
	for _, c := range s.conns.All() {
		c.pushes.mu.Lock()
		size := c.pushes.size
		c.pushes.mu.Unlock()
		if size < slowSubscriberBytes {
			continue
		}
		if all += int64(size); size > most {
			slowest, most = c, size
		}
	}
	if slowest == nil || s.reserved.Load()+int64(n)-all > int64(s.HeldBytes) {
		return false
	}
	slowest.pushes.mu.Lock()
	slowest.dropSubscriber()
	slowest.pushes.mu.Unlock()
	return true
}

// flushBeforePushes sends the answers so far and what fn adds to them before any message that comes
// meanwhile.
func (c *client) flushBeforePushes(fn func()) error {
	c.pushes.writing.Lock()
	defer c.pushes.writing.Unlock()
	fn()
	if c.writeOutput(c.reply.Buf) != nil {
		c.closing = true
	}
	c.reply.Buf = c.reply.Buf[:0]
	return nil
}
