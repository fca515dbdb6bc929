package write

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

// sendResult is the result of sending a record to one node. If to is zero, it is the result of the local commit.
type sendResult struct {
	to, owner kv.NodeID
	err       error
}

// inbox collects the results of sending one write to its replicas. To save goroutine wakeups, it does not
// wake the waiting request for each result. It does so only after a failure, or once the number of successes
// reaches the field acksNeeded.
type inbox struct {
	wake       chan struct{} // wakes the request that waits for the results
	acksNeeded int           // the waiting request is woken after this many successes, and then checks whether they satisfy w
	stopwatch  *stopwatch
	notify     func() // if not nil, is called whenever the waiting request is woken

	mu        sync.Mutex
	results   []sendResult  // results not yet taken by the reader, in order of arrival
	successes int32         // number of successes, including those that the reader has taken
	failed    bool          // a send has failed; from then on, every result wakes the reader
	buffer    [3]sendResult // initial storage for results, which is enough for n=3
}

// init prepares b for use. The waiting request is woken once acksNeeded replicas have acknowledged the write.
func (b *inbox) init(acksNeeded int) {
	b.wake, b.acksNeeded = make(chan struct{}, 1), acksNeeded
	b.results = b.buffer[:0]
}

// expectOne makes the first successful result wake the waiting request. Use it for a write that is not sent
// to other replicas, whose only result is that of the local commit.
func (b *inbox) expectOne() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.acksNeeded = 1
}

// addResult stores the result of a send or of the local commit. It wakes the write once w of them have succeeded, or one has failed.
func (b *inbox) addResult(r sendResult) {
	b.stopwatch.noteResult(r)
	b.mu.Lock()
	b.results = append(b.results, r)
	if r.err == nil {
		b.successes++
	}
	b.failed = b.failed || r.err != nil
	matters := b.failed || int(b.successes) >= b.acksNeeded
	b.mu.Unlock()
	if !matters {
		return
	}
	if b.wakeReader(); b.notify != nil {
		b.notify()
	}
}

// wakeReader wakes the request's goroutine, and does not block.
func (b *inbox) wakeReader() {
	select {
	case b.wake <- struct{}{}:
	default:
	}
}

// nextResult removes and returns the oldest result.
func (b *inbox) nextResult() (r sendResult, ok bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.results) == 0 {
		return r, false
	}
	r, b.results = b.results[0], b.results[1:]
	return r, true
}

// nextSuccess removes and returns the oldest result if it is a success.
func (b *inbox) nextSuccess() (r sendResult, ok bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.results) == 0 || b.results[0].err != nil {
		return r, false
	}
	r, b.results = b.results[0], b.results[1:]
	return r, true
}

// localCommit holds the result of a write's commit in this node's store. It is safe for concurrent use.
type localCommit struct {
	mu    sync.Mutex
	ended bool
	err   error
	inbox *inbox        // where to report the result; the other replicas' acknowledgements go there too
	done  chan struct{} // closed when the commit ends; allocated on demand
}

// end records the result of the commit. It is called once.
func (c *localCommit) end(err error) {
	c.mu.Lock()
	c.ended, c.err = true, err
	if c.done != nil {
		close(c.done)
	}
	target := c.inbox
	c.mu.Unlock()
	target.addResult(sendResult{err: err})
}

// reportTo sets the inbox that receives the result of the local commit. If the commit has already ended,
// reportTo delivers the result immediately.
func (c *localCommit) reportTo(target *inbox) {
	c.mu.Lock()
	c.inbox = target
	ended, err := c.ended, c.err
	c.mu.Unlock()
	if ended {
		target.addResult(sendResult{err: err})
	}
}

// result reports whether the commit has ended, and with which error.
func (c *localCommit) result() (ended bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.ended, c.err
}

// doneChan returns a channel that is closed when the commit has ended.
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

// lifetime keeps a write's context alive until its last call to a replica has ended, even if the client
// already has its reply. The context is reference-counted, and has the request's deadline.
type lifetime struct {
	ctx   deadline.Context
	users atomic.Int32
}

// begin creates the context, with the deadline at, and sets its reference count to 1. The last call of
// release cancels the context.
func (l *lifetime) begin(parent context.Context, at time.Time) {
	l.ctx = deadline.Context{Parent: parent, At: at}
	l.users.Store(1)
}

func (l *lifetime) retain() { l.users.Add(1) }

func (l *lifetime) release() {
	if l.users.Add(-1) == 0 {
		l.ctx.Cancel()
	}
}
