package coordinator

import (
	"context"
	"errors"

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

// Edit changes what stands under a key on n owners and returns once w of them have
// it. The owner that coordinates it first merges what a quorum holds. If it removes the
// last item, the key's end goes along. Of the error and of what e refers to holds the
// same as with [Coordinator.Put].
func (c *Coordinator) Edit(ctx context.Context, e Edit) (Edited, error) {
	done, err := c.applyEdit(ctx, e)
	return c.finishEdit(ctx, e, done, err)
}

// applyEdit is Edit for who settles the key's end himself.
func (c *Coordinator) applyEdit(ctx context.Context, e Edit) (Edited, error) {
	if err := e.Validate(); err != nil {
		return Edited{}, err
	}
	if err := c.CheckItemSupport(ctx); err != nil {
		return Edited{}, err
	}
	if err := c.CheckLongNames(ctx, e.Ops); err != nil {
		return Edited{}, err
	}
	done, err := c.Put(ctx, e.ToPut())
	if err != nil {
		return Edited{}, err
	}
	return editedOf(done), nil
}

func editedOf(d PutDone) Edited {
	return Edited{Ops: d.Ops, Acked: d.Acked, WriteID: d.WriteID, Token: d.Token, ETag: d.ETag, Ends: d.Ends, Kinds: d.Kinds}
}
