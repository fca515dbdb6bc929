// Package workerpool does work at once, by goroutines that stay for more.
package workerpool

import (
	"sync"
	"time"
)

// Pool does what it is asked to. The stack of a new goroutine would have to grow first, which
// costs as much as a fifth of a read. Create it with [New], and close it.
type Pool struct {
	work    chan func()
	members sync.WaitGroup
	closing sync.Once
}

// stays is how long a goroutine waits for more.
const stays = time.Second

// New returns a crew without goroutines.
func New() *Pool { return &Pool{work: make(chan func())} }

// Do has somebody do f.
func (c *Pool) Do(f func()) {
	select {
	case c.work <- f:
	default:
		c.members.Go(func() { c.serve(f) })
	}
}

func (c *Pool) serve(f func()) {
	idle := time.NewTimer(stays)
	defer idle.Stop()
	for f != nil {
		f()
		idle.Reset(stays)
		select {
		case f = <-c.work: // nil once it is closed
		case <-idle.C:
			return
		}
	}
}

// Close waits until all have gone. Nobody may ask for anything any more.
func (c *Pool) Close() {
	c.closing.Do(func() { close(c.work) })
	c.members.Wait()
}
