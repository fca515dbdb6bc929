// Package workerpool runs functions concurrently on reusable goroutines. The pool has no size limit and no
// queue, so a function never waits for a worker.
package workerpool

import (
	"sync"
	"time"
)

// Pool runs functions on goroutines that it reuses. A new goroutine would first have to grow its stack, which
// costs up to a fifth of the time of a read request. Create a Pool with [New], and close it after use.
type Pool struct {
	work    chan func()
	workers sync.WaitGroup
	closing sync.Once
}

// idleTimeout is how long an idle worker waits for more work before it exits.
const idleTimeout = time.Second

// New returns a pool that has no workers yet.
func New() *Pool { return &Pool{work: make(chan func())} }

// Do runs f on an idle worker, or on a new one if none is idle. It does not wait for f.
func (c *Pool) Do(f func()) {
	select {
	case c.work <- f:
	default:
		c.workers.Go(func() { c.runWorker(f) })
	}
}

func (c *Pool) runWorker(f func()) {
	idle := time.NewTimer(idleTimeout)
	defer idle.Stop()
	for f != nil {
		f()
		idle.Reset(idleTimeout)
		select {
		case f = <-c.work: // f is nil once the pool is closed
		case <-idle.C:
			return
		}
	}
}

// Close waits until all workers have exited. Do must not be called during or after Close.
func (c *Pool) Close() {
	c.closing.Do(func() { close(c.work) })
	c.workers.Wait()
}
