package write

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
)

// sendResult is what became of one copy of a record, or of this node's own commit,
// which has no receiver.
type sendResult struct {
	to, owner kv.NodeID
	err       error
}

// inbox takes in what becomes of the copies of one round of a write. It wakes the
// request's goroutine only where there is something to decide: after a failure, or
// once as many successes have come as may be enough. So most writes sleep once.
type inbox struct {
	wake   chan struct{} // holds a token while there may be something to decide
	enough int           // successes
	timed  *stopwatch
	notify func() // is called whenever the inbox wakes its reader; nil: nothing is

	mu        sync.Mutex
	results   []sendResult // and not yet taken, in order
	successes int          // successes ever
	failed    bool         // from the first failure on, everything matters
	buffer    [4]sendResult
}

// init makes the inbox ready, for so many successes as may be enough.
func (b *inbox) init(enough int) {
	b.wake, b.enough = make(chan struct{}, 1), enough
	b.results = b.buffer[:0]
}

// expectOne sets the successes that may be enough to 1, where no copies are sent: else the
// local commit would wake nobody.
func (b *inbox) expectOne() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.enough = 1
}

func (b *inbox) put(r sendResult) {
	b.timed.noteResult(r)
	b.mu.Lock()
	b.results = append(b.results, r)
	if r.err == nil {
		b.successes++
	}
	b.failed = b.failed || r.err != nil
	matters := b.failed || b.successes >= b.enough
	b.mu.Unlock()
	if !matters {
		return
	}
	if b.wakeReader(); b.notify != nil {
		b.notify()
	}
}

// wakeReader wakes the reader.
func (b *inbox) wakeReader() {
	select {
	case b.wake <- struct{}{}:
	default:
	}
}

// next takes out the oldest result.
func (b *inbox) next() (r sendResult, ok bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.results) == 0 {
		return r, false
	}
	r, b.results = b.results[0], b.results[1:]
	return r, true
}

// nextSuccess takes out the oldest result if that is a success.
func (b *inbox) nextSuccess() (r sendResult, ok bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.results) == 0 || b.results[0].err != nil {
		return r, false
	}
	r, b.results = b.results[0], b.results[1:]
	return r, true
}

// localCommit is the fate of the local commit. It is safe for concurrent use.
type localCommit struct {
	mu    sync.Mutex
	ended bool
	err   error
	tell  *inbox        // of the present round
	done  chan struct{} // closed at the end; made for who waits
}

// end is told what became of the commit, once.
func (c *localCommit) end(err error) {
	c.mu.Lock()
	c.ended, c.err = true, err
	if c.done != nil {
		close(c.done)
	}
	tell := c.tell
	c.mu.Unlock()
	tell.put(sendResult{err: err})
}

// reportTo has the end told to the inbox of another round, at once if it has come.
func (c *localCommit) reportTo(tell *inbox) {
	c.mu.Lock()
	c.tell = tell
	ended, err := c.ended, c.err
	c.mu.Unlock()
	if ended {
		tell.put(sendResult{err: err})
	}
}

// result returns how the commit ended, if it has.
func (c *localCommit) result() (ended bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.ended, c.err
}

// doneChan returns what is closed once the commit has ended.
func (c *localCommit) doneChan() <-chan struct{} {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.done == nil {
		c.done = make(chan struct{})
		if c.ended {
			close(c.done)
		}
	}
	return c.done
}

// lifetime is the context of all calls of a write. It may outlive the request,
// to which it owes its deadline, and ends with the last of its users.
type lifetime struct {
	ctx   context.Context // own
	own   deadline.Context
	users atomic.Int32
}

// begin begins it with one user.
func (l *lifetime) begin(parent context.Context, at time.Time) {
	l.own = deadline.Context{Parent: parent, At: at}
	l.ctx = &l.own
	l.users.Store(1)
}

func (l *lifetime) retain() { l.users.Add(1) }

func (l *lifetime) release() {
	if l.users.Add(-1) == 0 {
		l.own.End()
	}
}
