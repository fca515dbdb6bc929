package watch

import (
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
)

// Query selects the keys that a client watches.
type Query struct {
	Bucket string
	Prefix string // only keys whose names start with Prefix
	// Now leaves out the keys that already exist. It applies only if the watch starts from the zero cursor.
	Now bool
}

const (
	// heartbeat is how long a watch may be silent before the client is sent its cursor again.
	heartbeat    = 10 * time.Second
	readyTimeout = time.Second // how long a new watch waits for the members' first replies
)

// Follow watches the keys selected by q, starting at the cursor c. It calls send with each batch of events
// and the cursor from which to resume after that batch. It also calls send without events once the client has
// caught up, and periodically as a heartbeat. Follow returns the error of send or ctx, or an error if this
// node cannot watch the bucket.
func (w *Watches) Follow(ctx context.Context, q Query, c Cursor, send func(events []*Event, c Cursor) error) error {
	f, err := w.acquireFeed(q.Bucket)
	if err != nil {
		return err
	}
	defer w.releaseFeed(f)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(w.base, func() { cancel(errShuttingDown) })() //nolint:contextcheck // it also ends with the node
	if err := f.awaitReady(ctx); err != nil {
		return context.Cause(ctx)
	}
	c.Partial = false
	follower := &follower{w: w, f: f, q: q, c: c, start: c, logReader: logReader{logIndex: -1}, now: q.Now && c.IsZero(), owesCursor: true}
	follower.send = func(events []*Event, c Cursor) error {
		follower.sentAt, follower.owesCursor = time.Now(), c.Partial
		err := send(events, c)
		if err != nil {
			cancel(err)
		}
		return err
	}
	for ctx.Err() == nil {
		w.yieldToSim("follow", 0)
		follower.runOnce(ctx)
	}
	return context.Cause(ctx)
}

// follower is the state of one watching client.
type follower struct {
	logReader

	w       *Watches
	f       *feed
	q       Query
	c       Cursor
	start   Cursor // cursor with which this connection started
	now     bool   // skip the existing records of members for which the cursor has no position
	send    sendFunc
	backoff time.Duration

	sentAt     time.Time // time of the last call of send
	owesCursor bool      // the client has not been sent a cursor yet, or the last one was partial
}

// runOnce sends the client its next batch of events, or waits for one.
func (r *follower) runOnce(ctx context.Context) {
	events, c, lacking, changed := r.f.readLog(r)
	if len(lacking) > 0 || len(r.c.Until) > 0 {
		r.logReader = logReader{logIndex: -1}
		r.catchUpByScan(ctx, lacking)
		return
	}
	if len(r.missed) > 0 {
		var err error
		if events, err = r.w.readEvents(ctx, r.missed); err != nil { // start over from the old cursor
			r.logReader = logReader{logIndex: -1}
			r.backOff(ctx)
			return
		}
		r.noteReread(r.f.currentTick())
	}
	r.deliverEvents(ctx, events, c, changed)
}

// deliverEvents moves the client to the cursor c, and sends it the events. Without events it sends the cursor if the client
// needs one, or waits.
func (r *follower) deliverEvents(ctx context.Context, events []*Event, c Cursor, changed <-chan struct{}) {
	r.c = Cursor{Heard: c.Heard}
	switch {
	case len(events) > 0:
		c.Partial = c.Partial || c.Equal(r.start)
		_ = r.send(events, c) // an error cancels ctx
	case changed == nil: // the log has more entries
	case r.now && c.IsZero(): // no member has replied yet, so there is no cursor that means "now"
		select {
		case <-changed:
		case <-ctx.Done():
		}
	case r.owesCursor && (r.sentAt.IsZero() || !c.Equal(r.start)):
		_ = r.send(nil, c)
	default:
		r.awaitChange(ctx, changed)
	}
}

// awaitChange waits until the feed changes or a heartbeat is due. Changes that do not concern the client do not postpone
// the heartbeat: proxies close silent connections.
func (r *follower) awaitChange(ctx context.Context, changed <-chan struct{}) {
	left := heartbeat - time.Since(r.sentAt)
	if left <= 0 {
		_ = r.send(nil, r.c)
		return
	}
	idle := time.NewTimer(left)
	defer idle.Stop()
	select {
	case <-changed:
	case <-idle.C:
	case <-ctx.Done():
	}
}

// catchUpByScan has members scan their records for changes that are missing from the feed's log.
func (r *follower) catchUpByScan(ctx context.Context, lacking []kv.NodeID) {
	s := &scan{Watches: r.w, bucket: r.q.Bucket, prefix: r.q.Prefix, c: r.c, read: r.w.readEvents, send: r.send}
	var err error
	r.c, err = s.run(ctx, lacking)
	switch {
	case err == nil:
		r.backoff = 0
	case errors.Is(err, errMustReset):
		r.c, r.now = Cursor{}, false // the client discards its state, so it needs every key
		_ = r.send([]*Event{{Reset: true}}, r.c)
	default:
		r.backOff(ctx)
	}
}

// backOff sleeps after a failure, longer each time, and sends a heartbeat if one is due.
func (r *follower) backOff(ctx context.Context) {
	if !r.sentAt.IsZero() && time.Since(r.sentAt) >= heartbeat {
		_ = r.send(nil, r.c)
	}
	r.backoff = min(max(2*r.backoff, minBackoff), maxBackoff)
	_ = deadline.Sleep(ctx, r.backoff)
}

// awaitReady waits until every member has been polled once, for at most readyTimeout.
func (f *feed) awaitReady(ctx context.Context) error {
	timer := time.NewTimer(readyTimeout)
	defer timer.Stop()
	for {
		f.mu.Lock()
		changed, ready := f.changed, len(f.members) > 0
		for _, m := range f.members {
			ready = ready && m.tried
		}
		f.mu.Unlock()
		if ready {
			return nil
		}
		select {
		case <-changed:
		case <-timer.C:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
