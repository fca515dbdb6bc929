package transport

import (
	"context"
	"time"

	"github.com/starling-kv/starling/internal/notify"
)

// sweepEvery is how often links look for calls whose time is over: one ticker in place of a timer for each call.
const sweepEvery = 50 * time.Millisecond

// over returns why a call is to be ended, nil if it is not.
func (c *call) over(now time.Time) error {
	if !now.Before(c.deadline) {
		return context.DeadlineExceeded
	}
	return c.ctx.Err()
}

// takeOver removes the calls whose time is over, and counts the others.
func (t *calls) takeOver(now time.Time) (over map[uint64]*call, open int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, c := range t.open {
		if c.over(now) == nil {
			continue
		}
		if over == nil {
			over = make(map[uint64]*call)
		}
		over[id] = c
		delete(t.open, id)
	}
	return over, len(t.open)
}

// sweep ends the calls whose time is over, and returns how many others there are.
func (k *link) sweep(now time.Time) (open int) {
	over, open := k.calls.takeOver(now)
	for id, c := range over {
		k.abandon(id, c, c.over(now))
	}
	return open
}

// wakeSweeper is called once there is a call that nobody waits for.
func (t *TCP) wakeSweeper() { notify.Set(t.unswept) }

// sweep looks after the calls of all links until the transport is closed. It rests while there are no calls.
func (t *TCP) sweep() {
	for open := 0; ; {
		if open == 0 {
			select {
			case <-t.ctx.Done():
				return
			case <-t.unswept:
			}
		}
		select {
		case <-t.ctx.Done():
			return
		case now := <-time.After(sweepEvery):
			open = 0
			for _, k := range t.standing() {
				open += k.sweep(now)
			}
		}
	}
}
