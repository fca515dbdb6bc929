package transport

import (
	"context"
	"time"

	"github.com/starling-kv/starling/internal/notify"
)

// sweepEvery is how often the transport looks for expired calls. One periodic sweep replaces a timer for each
// call.
const sweepEvery = 50 * time.Millisecond

// contextError returns an error if the call's deadline has passed or its context is done.
func (c *call) contextError(now time.Time) error {
	if !now.Before(c.deadline) {
		return context.DeadlineExceeded
	}
	return c.ctx.Err()
}

// removeExpired removes and returns the calls that have timed out or been canceled. It also returns the
// number of remaining calls.
func (t *callTable) removeExpired(now time.Time) (expired map[uint64]*call, open int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, c := range t.open {
		if c.contextError(now) == nil {
			continue
		}
		if expired == nil {
			expired = make(map[uint64]*call)
		}
		expired[id] = c
		delete(t.open, id)
	}
	return expired, len(t.open)
}

// expireCalls fails the calls that have timed out or been canceled, and returns the number of remaining
// calls.
func (k *link) expireCalls(now time.Time) (open int) {
	expired, open := k.calls.removeExpired(now)
	for id, c := range expired {
		k.abandonCall(id, c, c.contextError(now))
	}
	return open
}

// wakeSweeper starts the periodic sweep. It is called after an asynchronous call is sent, because no
// goroutine watches that call's context.
func (t *TCP) wakeSweeper() { notify.Set(t.sweepWake) }

// sweepLoop expires the calls of all links until the transport is closed. It sleeps while no calls are in
// flight.
func (t *TCP) sweepLoop() {
	for open := 0; ; {
		if open == 0 {
			select {
			case <-t.ctx.Done():
				return
			case <-t.sweepWake:
			}
		}
		select {
		case <-t.ctx.Done():
			return
		case now := <-time.After(sweepEvery):
			open = 0
			for _, k := range t.allLinks() {
				open += k.expireCalls(now)
			}
		}
	}
}
