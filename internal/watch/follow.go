package watch

import (
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
)

// Query says what a client watches.
type Query struct {
	Bucket string
	Prefix string // of the names of its keys
	// Now leaves out the keys that already exist. It applies only if the watch starts from the zero cursor.
	Now bool
}

const (
	// heartbeat is after how long a client is sent its cursor if there is nothing else.
	heartbeat = 10 * time.Second
	readyTime = time.Second // that members get to answer the first time
)

// Follow has take called with events of what the query names, from a cursor on, each time with the
// cursor from which to go on after the last of them; and without an event once the client has heard all
// that there is, and now and then. It returns the error of take, that of ctx, or why the bucket cannot
// be watched at this node.
func (w *Watches) Follow(ctx context.Context, q Query, c Cursor, take func(events []*Event, c Cursor) error) error {
	f, err := w.enter(q.Bucket)
	if err != nil {
		return err
	}
	defer w.leave(f)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(w.base, func() { cancel(errEnding) })() //nolint:contextcheck // it also ends with the node
	if err := f.ready(ctx); err != nil {
		return context.Cause(ctx)
	}
	c.Partial = false
	follower := &follower{w: w, f: f, q: q, c: c, start: c, reading: reading{place: -1}, now: q.Now && c.IsZero(), owesCursor: true}
	follower.take = func(events []*Event, c Cursor) error {
		follower.sentAt, follower.owesCursor = time.Now(), c.Partial
		err := take(events, c)
		if err != nil {
			cancel(err)
		}
		return err
	}
	for ctx.Err() == nil {
		w.takeTurn("follow", 0)
		follower.turn(ctx)
	}
	return context.Cause(ctx)
}

// follower is one client.
type follower struct {
	reading

	w     *Watches
	f     *feed
	q     Query
	c     Cursor
	start Cursor // where this connection began
	now   bool   // skip the existing records of members for which the cursor has no position
	take  taker
	pause time.Duration

	sentAt     time.Time // of the last call of take
	owesCursor bool      // the client has not been sent a cursor yet, or the last one was partial
}

// turn sends what there is, or waits for it.
func (r *follower) turn(ctx context.Context) {
	events, c, lacking, changed := r.f.read(r)
	if len(lacking) > 0 || len(r.c.Until) > 0 {
		r.reading = reading{place: -1}
		r.scan(ctx, lacking)
		return
	}
	if len(r.missed) > 0 {
		var err error
		if events, err = r.w.readEvents(ctx, r.missed); err != nil { // all is looked at again, from the old position
			r.reading = reading{place: -1}
			r.rest(ctx)
			return
		}
		r.noteReread(r.f.now())
	}
	r.deliver(ctx, events, c, changed)
}

// deliver moves the client to the cursor c, and sends it the events. Without events it sends the cursor if the client
// needs one, or waits.
func (r *follower) deliver(ctx context.Context, events []*Event, c Cursor, changed <-chan struct{}) {
	r.c = Cursor{Heard: c.Heard}
	switch {
	case len(events) > 0:
		c.Partial = c.Partial || c.Equal(r.start)
		_ = r.take(events, c) // an error cancels ctx
	case changed == nil: // the log has more
	case r.now && c.IsZero(): // no member has answered yet, so there is no cursor that means "now"
		select {
		case <-changed:
		case <-ctx.Done():
		}
	case r.owesCursor && (r.sentAt.IsZero() || !c.Equal(r.start)):
		_ = r.take(nil, c)
	default:
		r.awaitChange(ctx, changed)
	}
}

// awaitChange waits until the feed changes or a heartbeat is due. Changes that do not concern the client do not postpone
// the heartbeat: proxies close silent connections.
func (r *follower) awaitChange(ctx context.Context, changed <-chan struct{}) {
	left := heartbeat - time.Since(r.sentAt)
	if left <= 0 {
		_ = r.take(nil, r.c)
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

// scan has members tell what the log does not have any more.
func (r *follower) scan(ctx context.Context, lacking []kv.NodeID) {
	s := &scan{Watches: r.w, bucket: r.q.Bucket, prefix: r.q.Prefix, c: r.c, tell: r.w.readEvents, take: r.take}
	var err error
	r.c, err = s.run(ctx, lacking)
	switch {
	case err == nil:
		r.pause = 0
	case errors.Is(err, errBegins):
		r.c, r.now = Cursor{}, false // the client drops what it has, so it needs every key
		_ = r.take([]*Event{{Reset: true}}, r.c)
	default:
		r.rest(ctx)
	}
}

// rest waits longer each time that too few members answer.
func (r *follower) rest(ctx context.Context) {
	if !r.sentAt.IsZero() && time.Since(r.sentAt) >= heartbeat {
		_ = r.take(nil, r.c)
	}
	r.pause = min(max(2*r.pause, leastPause), mostPause)
	_ = deadline.Sleep(ctx, r.pause)
}

// ready waits until all members were asked once, but not long.
func (f *feed) ready(ctx context.Context) error {
	timer := time.NewTimer(readyTime)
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
