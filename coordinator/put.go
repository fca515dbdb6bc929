package coordinator

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/bucket"
	"github.com/starling-kv/starling/kv"
)

// Put writes or deletes a key on n owners and returns once w of them have it.
// The error is a [kv.Error] whose outcome is the truth about the write. What p
// refers to must not change afterwards, not even once Put has returned: owners
// that it no longer waits for are still being sent the value.
func (c *Coordinator) Put(ctx context.Context, p Put) (PutDone, error) {
	p, b, err := c.Admit(p)
	if err != nil {
		return PutDone{}, err
	}
	if b.Homed {
		return c.PutAtHome(ctx, p, b)
	}
	ctx, cancel := c.WithTimeout(ctx, p.Timeout)
	defer cancel()
	done, err := c.Route(ctx, p, b.Widths)
	if e, ok := errors.AsType[*kv.Error](err); ok && e.Outcome == kv.NotApplied {
		if b, unknown := c.BucketOf(p.Key); unknown == nil && b.Homed { // homes were turned on while the write was under way
			return c.PutAtHome(ctx, p, b)
		}
	}
	return done, c.CountFailure(err)
}

// Admit checks a write, and completes it by what its bucket and the cluster say.
func (c *Writer) Admit(p Put) (Put, bucket.Entry, error) {
	b, err := c.BucketOf(p.Key)
	if err != nil {
		return p, b, err
	}
	if p.N != 0 { // it counts among the first n alone
		b.Widths = 0
	}
	if p.Options, err = c.ResolveOptions(p.Key, p.Options); err != nil {
		return p, b, err
	}
	if err := cmp.Or(p.Validate(), p.CheckExclusive()); err != nil {
		return p, b, err
	}
	p, err = p.ApplyBucket(&b)
	p.R = Quorum // it says nothing of a write, and not every node may know the default
	return p, b, err
}

// Validate refuses what would be stored and could never be decoded again, and the
// delete that would delete nothing: If-Match: * names no value.
func (p Put) Validate() error {
	if p.Tombstone && p.Condition.IfMatchAny && !p.Overwrite && len(p.Token.Seen) == 0 {
		return &kv.Error{
			Code: kv.CodeContextRequired, Outcome: kv.NotApplied,
			Message: "If-Match: * does not say what is to be deleted: send the context of a read, name the value by its tag, " +
				"or overwrite whatever is there",
		}
	}
	if p.Tombstone && len(p.Value) > 0 {
		return BadRequest("a delete carries no value")
	}
	if err := p.checkTTL(); err != nil {
		return err
	}
	if !isSortedMeta(p.Meta) || len(p.Meta) > maxListItems {
		return BadRequest("metadata: give at most %d fields, sorted by name, each name once", maxListItems)
	}
	long := func(s string) bool { return len(s) > maxTextBytes }
	if long(p.ContentType) || slices.ContainsFunc(p.Meta, func(m kv.Meta) bool { return long(m.Name) || long(m.Value) }) {
		return BadRequest("a content type, and a name or value of metadata, has at most %d bytes", maxTextBytes)
	}
	return nil
}

// CheckExclusive refuses counts with which several could each find their value alone.
func (p Put) CheckExclusive() error {
	exclusive := slices.ContainsFunc(p.Ops, func(op Op) bool { return op.Exclusive })
	if exclusive && !p.W.Overlaps(p.W, p.N) {
		return BadRequest("with w=%v and n=%d several writers at once could succeed, and exclusive=true asks for one: use w=quorum", p.W, p.N)
	}
	return nil
}

func (p Put) checkTTL() error {
	switch {
	case p.TTL == 0:
	case p.Tombstone:
		return BadRequest("a delete does not expire: give a time to live to values only")
	case p.TTL < MinTTL || p.TTL > MaxTTL:
		return BadRequest("a time to live is %v to 10 years, not %v", MinTTL, p.TTL)
	}
	return nil
}

// isSortedMeta reports whether the fields are in the one order in which they are
// stored.
func isSortedMeta(meta []kv.Meta) bool {
	for i := 1; i < len(meta); i++ {
		if kv.CompareMeta(meta[i-1], meta[i]) >= 0 {
			return false
		}
	}
	return true
}

// Forwarded coordinates a write that another node handed to this one, which
// owns the key or stands in for an owner. It is never handed on.
func (c *Sequencer) Forwarded(ctx context.Context, req ForwardRequest) (PutDone, error) {
	if c.Lifetime.Err() != nil {
		return PutDone{}, ErrShuttingDown
	}
	v := c.Cluster.View()
	if v.Digest() != req.Fence.Digest {
		return PutDone{}, &StaleViewError{View: v}
	}
	pl, err := NewPlan(v, req.Put.Key, req.Put.N)
	if err != nil {
		return PutDone{}, err
	}
	if req.StandInFor == 0 && !pl.Owns(c.Self) || req.StandInFor != 0 && !pl.Owns(req.StandInFor) {
		return PutDone{}, ErrNotOwner
	}
	if err := pl.CheckCount("w", req.Put.W); err != nil {
		return PutDone{}, err
	}
	pl = pl.WithWidths(req.Widths)
	c.Clock.Hear(req.Clock)
	ctx, cancel := c.WithTimeout(ctx, ReplyTimeout(ctx))
	defer cancel()
	b, err := c.BucketOf(req.Put.Key)
	if err != nil {
		return PutDone{}, err
	}
	var done PutDone
	switch {
	case !b.Homed:
		done, err = c.Coordinate(ctx, pl, req)
	case req.Trip == nil: // the sender has not heard yet that the bucket has homes
		return c.PutAtHome(ctx, req.Put, b)
	default:
		home := c.chooseHome(pl, req.Trip)
		done, err = callHome(ctx, c, home, func(done func(PutDone, error)) { c.sendWrite(ctx, pl, home, &req, done) })
	}
	return done, FinishError(err, req.Put, pl.RepliesNeeded(req.Put.W))
}

// ReplyTimeout leaves the answer the time to arrive before its receiver gives
// up: it says who has the write and who does not.
func ReplyTimeout(ctx context.Context) time.Duration {
	deadline, ok := ctx.Deadline()
	if !ok {
		return MaxTimeout
	}
	left := time.Until(deadline)
	return left - min(left/10, 50*time.Millisecond)
}

// Route has a replica of the key coordinate a write in a bucket without homes. p must be validated, and ctx must have a deadline.
func (c *Writer) Route(ctx context.Context, p Put, widths bucket.Widths) (done PutDone, err error) {
	r := &router{Writer: c, put: p, minted: p.First}
	need := p.W.Number() // a word asks for nothing before it is known how many owners there are
	err = c.RunWithPlan(ctx, p.Key, p.N, func(pl Plan) error {
		if err := pl.CheckCount("w", p.W); err != nil {
			return err
		}
		pl = pl.WithWidths(widths)
		need = pl.RepliesNeeded(p.W)
		done, err = r.run(ctx, pl)
		return err
	})
	return done, FinishError(MarkInDoubt(err, r.doubt || r.openAttempts() > 0), r.put, need)
}
