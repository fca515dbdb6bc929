package transport

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/kv"
)

// call is a request that has no answer yet. The goroutine that takes a call out of its table, and no other, ends the call.
type call struct {
	ctx      context.Context //nolint:containedctx // of the call, looked at by the sweeper
	deadline time.Time
	done     func(reply []byte, err error)
	lane     *lane
	end      atomic.Uint64 // see outbox.add; 0 while that is not known
}

// calls are the calls in flight on a link, by request id. Ids are never used
// twice on a link, so that a late answer finds nothing.
type calls struct {
	mu    sync.Mutex
	open  map[uint64]*call
	last  uint64
	ended bool
}

// add registers c if fewer than limit calls are in flight.
func (t *calls) add(c *call, limit int) (id uint64, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case t.ended:
		return 0, errEnded
	case len(t.open) >= limit:
		return 0, fmt.Errorf("%w: %d calls in flight", ErrQueueFull, limit)
	}
	t.last++
	t.open[t.last] = c
	return t.last, nil
}

// take removes a call and returns it, nil if it is not in flight.
func (t *calls) take(id uint64) *call {
	t.mu.Lock()
	defer t.mu.Unlock()
	c := t.open[id]
	delete(t.open, id)
	return c
}

// end lets no more calls in and returns those that have no answer.
func (t *calls) end() map[uint64]*call {
	t.mu.Lock()
	defer t.mu.Unlock()
	lost := t.open
	t.open, t.ended = nil, true
	return lost
}

// send queues a request and returns: done is called once, unless there is an error. The error wraps errEnded if the
// link was gone before the request was queued.
func (k *link) send(ctx context.Context, deadline time.Time, m Method, body []byte, done func([]byte, error)) (id uint64, err error) {
	c := &call{ctx: ctx, deadline: deadline, done: done, lane: k.laneFor(len(body), nil)}
	if id, err = k.calls.add(c, k.limits.MaxCalls); err != nil {
		return 0, notRun(k.remote.ID, err)
	}
	end, err := c.lane.out.add(header{kind: kindRequest, method: m, id: id, budget: budgetOf(time.Until(deadline))}, body)
	switch {
	case err == nil:
		c.end.Store(end)
	case k.calls.take(id) != nil: // otherwise done has been told the end of the link
		return 0, notRun(k.remote.ID, k.notQueued(err))
	}
	return id, nil
}

// call sends a request and waits for the answer, or for the end of ctx.
func (k *link) call(ctx context.Context, deadline time.Time, m Method, body []byte) (reply []byte, err error) {
	answered := make(chan error, 1)
	id, err := k.send(ctx, deadline, m, body, func(b []byte, err error) {
		reply = b
		answered <- err
	})
	if err != nil {
		return nil, err
	}
	select {
	case err = <-answered:
	case <-ctx.Done():
		if c := k.calls.take(id); c != nil { // otherwise the answer has come meanwhile, and counts
			k.abandon(id, c, ctx.Err())
		}
		err = <-answered
	}
	return reply, err
}

// abandon ends a call whose caller has gone, and tells the accepter. The accepter sees a deadline for itself.
func (k *link) abandon(id uint64, c *call, why error) {
	if errors.Is(why, context.Canceled) {
		_ = c.lane.out.addShort(header{kind: kindCancel, id: id}, nil) // on a closed link there is nothing to cancel
	}
	c.done(nil, mayHaveRun(k.remote.ID, why))
}

// notQueued explains why a request was not queued.
func (k *link) notQueued(err error) error {
	if errors.Is(err, errOutboxClosed) {
		return errEnded
	}
	return err
}

// lose ends a call whose link has ended. A request whose last byte did not leave cannot have run: its checksum was
// missing.
func (k *link) lose(c *call) {
	lost := fmt.Errorf("%w: %w", ErrLost, context.Cause(k.ctx))
	c.done(nil, &CallError{Peer: k.remote.ID, MayHaveRun: c.end.Load() <= c.lane.out.sent, Err: lost})
}

// onAnswer takes the frames that an accepter sends.
func onAnswer(l *lane, f frame) error {
	switch f.kind {
	case kindPing:
		return nil
	case kindReply:
		if c := l.link.calls.take(f.id); c != nil {
			c.done(f.take(), nil)
		}
		return nil
	case kindRefuse:
		if c := l.link.calls.take(f.id); c != nil {
			c.done(nil, refused(l.link.remote.ID, f.take()))
		}
		return nil
	default:
		return fmt.Errorf("%w: kind %d from an accepter", errFrameKind, f.kind)
	}
}

// CheckCall applies the rules that hold for every call on every [Transport], and returns the
// deadline of ctx.
func CheckCall(ctx context.Context, to kv.NodeID, body []byte, maxBody int) (time.Time, error) {
	deadline, ok := ctx.Deadline()
	switch {
	case !ok:
		return deadline, notRun(to, ErrNoDeadline)
	case ctx.Err() != nil:
		return deadline, notRun(to, ctx.Err())
	case len(body) > maxBody:
		return deadline, notRun(to, fmt.Errorf("%w: %d bytes, at most %d", ErrTooLarge, len(body), maxBody))
	}
	return deadline, nil
}
