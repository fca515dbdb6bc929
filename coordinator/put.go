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
	p, b, err := c.admit(p)
	if err != nil {
		return PutDone{}, err
	}
	if b.Homed {
		return c.putAtHome(ctx, p, b)
	}
	ctx, cancel := c.within(ctx, p.Timeout)
	defer cancel()
	r := &routing{Coordinator: c, put: p, minted: p.First}
	var done PutDone
	need := p.W.number // a word asks for nothing before it is known how many owners there are
	err = c.restarting(ctx, p.Key, p.N, func(pl plan) error {
		if err := pl.check("w", p.W); err != nil {
			return err
		}
		pl = pl.across(b.Widths)
		need = pl.answers(p.W)
		done, err = r.run(ctx, pl)
		return err
	})
	err = truthful(inDoubt(err, r.doubt || r.open() > 0), r.put, need)
	if e, ok := errors.AsType[*kv.Error](err); ok && e.Outcome == kv.NotApplied {
		if b, unknown := c.bucket(p.Key); unknown == nil && b.Homed { // homes were turned on while the write was under way
			return c.putAtHome(ctx, p, b)
		}
	}
	return done, c.counted(err)
}

// admit checks a write, and completes it by what its bucket and the cluster say.
func (c *Coordinator) admit(p Put) (Put, bucket.Entry, error) {
	b, err := c.bucket(p.Key)
	if err != nil {
		return p, b, err
	}
	if p.N != 0 { // it counts among the first n alone
		b.Widths = 0
	}
	if p.Options, err = c.resolve(p.Key, p.Options); err != nil {
		return p, b, err
	}
	if err := cmp.Or(p.check(), p.checkExclusive()); err != nil {
		return p, b, err
	}
	p, err = p.in(&b)
	p.R = Quorum // it says nothing of a write, and not every node may know the default
	return p, b, err
}

// check refuses what would be stored and could never be decoded again, and the
// delete that would delete nothing: If-Match: * names no value.
func (p Put) check() error {
	if p.Tombstone && p.Condition.IfMatchAny && !p.Overwrite && len(p.Token.Seen) == 0 {
		return &kv.Error{
			Code: kv.CodeContextRequired, Outcome: kv.NotApplied,
			Message: "If-Match: * does not say what is to be deleted: send the context of a read, name the value by its tag, " +
				"or overwrite whatever is there",
		}
	}
	if p.Tombstone && len(p.Value) > 0 {
		return badRequest("a delete carries no value")
	}
	if err := p.checkTTL(); err != nil {
		return err
	}
	if !sorted(p.Meta) || len(p.Meta) > maxListItems {
		return badRequest("metadata: give at most %d fields, sorted by name, each name once", maxListItems)
	}
	long := func(s string) bool { return len(s) > maxTextBytes }
	if long(p.ContentType) || slices.ContainsFunc(p.Meta, func(m kv.Meta) bool { return long(m.Name) || long(m.Value) }) {
		return badRequest("a content type, and a name or value of metadata, has at most %d bytes", maxTextBytes)
	}
	return nil
}

// checkExclusive refuses counts with which several could each find their value alone.
func (p Put) checkExclusive() error {
	exclusive := slices.ContainsFunc(p.Ops, func(op Op) bool { return op.Exclusive })
	if exclusive && !p.W.meets(p.W, p.N) {
		return badRequest("with w=%v and n=%d several writers at once could succeed, and exclusive=true asks for one: use w=quorum", p.W, p.N)
	}
	return nil
}

func (p Put) checkTTL() error {
	switch {
	case p.TTL == 0:
	case p.Tombstone:
		return badRequest("a delete does not expire: give a time to live to values only")
	case p.TTL < MinTTL || p.TTL > MaxTTL:
		return badRequest("a time to live is %v to 10 years, not %v", MinTTL, p.TTL)
	}
	return nil
}

// sorted reports whether the fields are in the one order in which they are
// stored.
func sorted(meta []kv.Meta) bool {
	for i := 1; i < len(meta); i++ {
		if kv.CompareMeta(meta[i-1], meta[i]) >= 0 {
			return false
		}
	}
	return true
}

// Forwarded coordinates a write that another node handed to this one, which
// owns the key or stands in for an owner. It is never handed on.
func (c *Coordinator) Forwarded(ctx context.Context, req ForwardRequest) (PutDone, error) {
	if c.base.Err() != nil {
		return PutDone{}, errClosing
	}
	v := c.Cluster.View()
	if v.Digest() != req.Fence.Digest {
		return PutDone{}, &StaleViewError{View: v}
	}
	pl, err := newPlan(v, req.Put.Key, req.Put.N)
	if err != nil {
		return PutDone{}, err
	}
	if req.StandInFor == 0 && !pl.owns(c.Self) || req.StandInFor != 0 && !pl.owns(req.StandInFor) {
		return PutDone{}, ErrNotOwner
	}
	if err := pl.check("w", req.Put.W); err != nil {
		return PutDone{}, err
	}
	pl = pl.across(req.Widths)
	c.Clock.Hear(req.Clock)
	ctx, cancel := c.within(ctx, beforeDeadline(ctx))
	defer cancel()
	b, err := c.bucket(req.Put.Key)
	if err != nil {
		return PutDone{}, err
	}
	var done PutDone
	switch {
	case !b.Homed:
		done, err = c.coordinate(ctx, pl, req)
	case req.Trip == nil: // the sender has not heard yet that the bucket has homes
		return c.putAtHome(ctx, req.Put, b)
	default:
		home := c.homeOf(pl, req.Trip)
		done, err = callHome(ctx, c, home, func(done func(PutDone, error)) { c.decideAt(ctx, pl, home, &req, done) })
	}
	return done, truthful(err, req.Put, pl.answers(req.Put.W))
}

// beforeDeadline leaves the answer the time to arrive before its receiver gives
// up: it says who has the write and who does not.
func beforeDeadline(ctx context.Context) time.Duration {
	deadline, ok := ctx.Deadline()
	if !ok {
		return MaxTimeout
	}
	left := time.Until(deadline)
	return left - min(left/10, 50*time.Millisecond)
}
