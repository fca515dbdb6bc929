package coordinator

import (
	"context"
	"errors"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/home"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// Put writes or deletes a key on n replicas, and returns once w of them have stored it. The error is a [kv.Error],
// whose outcome says whether the write may have been applied. The caller must not modify the data that p refers to,
// even after Put has returned, because the remaining replicas may still be receiving it.
func (c *Coordinator) Put(ctx context.Context, p Put) (PutResult, error) {
	p, b, err := c.writer.Admit(p)
	if err != nil {
		return PutResult{}, err
	}
	if b.HasHomes {
		defer c.pool.RaiseToClock(p.Session)
		return c.sequencer.PutAtHome(ctx, p, b)
	}
	ctx, cancel := c.pool.WithTimeout(ctx, p.Timeout)
	defer cancel()
	done, err := c.writer.Route(ctx, p)
	if e, ok := errors.AsType[*kv.Error](err); ok && e.Outcome == kv.NotApplied {
		// retry through the key's leader if the bucket became linearizable during the write
		if b, unknown := c.pool.BucketOf(p.Key); unknown == nil && b.HasHomes {
			defer c.pool.RaiseToClock(p.Session)
			return c.sequencer.PutAtHome(ctx, p, b)
		}
	}
	return done, c.pool.CountFailure(err)
}

// ServeForward coordinates a write that another node has forwarded. This node must be a replica of the key, or a fallback node for one.
func (c *Coordinator) ServeForward(ctx context.Context, req message.ForwardRequest) (PutResult, error) {
	if err := c.pool.AdoptSession(req.Put.Session); err != nil {
		return PutResult{}, err
	}
	defer c.pool.RaiseToClock(req.Put.Session)
	req.Put.Factors |= req.Factors
	pl, err := c.pool.PlanForwarded(&req)
	if err != nil {
		return PutResult{}, err
	}
	c.pool.Clock.Hear(req.Clock)
	ctx, cancel := c.pool.WithTimeout(ctx, fanout.ReplyTimeout(ctx))
	defer cancel()
	b, err := c.pool.BucketOf(req.Put.Key)
	if err != nil {
		return PutResult{}, err
	}
	var done PutResult
	switch {
	case !b.HasHomes && req.Retry != nil:
		return done, home.ErrNotHomedYet
	case !b.HasHomes:
		done, err = c.writer.Coordinate(ctx, pl, req)
	case req.Retry == nil: // the sender did not know that the bucket is linearizable, so pass its write to the home
		req.Put.FirstAttempt = false // the sender may have tried other replicas
		return c.sequencer.PutAtHome(ctx, req.Put, b)
	default:
		done, err = c.sequencer.ServeForward(ctx, pl, req)
	}
	return done, message.FinishError(err, req.Put, pl.RepliesNeeded(req.Put.W))
}

// Mutate atomically changes a key's value or items on n replicas, and returns once w of them have stored the
// change. The coordinating replica first merges the records of a quorum. Removing the last item also clears
// the key's expiry. The rules of [Coordinator.Put] for errors and for the request's data apply.
func (c *Coordinator) Mutate(ctx context.Context, e Mutation) (MutationResult, error) {
	done, err := c.applyMutation(ctx, e)
	return c.finishMutation(ctx, e, done, err)
}

// OldestRelease returns the oldest release in the cluster.
func (c *Coordinator) OldestRelease() release.Number { return c.pool.OldestRelease() }

// MarksTTL reports whether the TTL of a new value ends only that value. It is false while a node runs release 0.8.
func (c *Coordinator) MarksTTL() bool { return c.pool.OldestRelease() >= release.V09 }

// applyMutation is like [Coordinator.Mutate], but does not clear the expiry of a key that has become empty. It
// appends the internal operations, which change records that clients cannot name.
func (c *Coordinator) applyMutation(ctx context.Context, e Mutation, internal ...Op) (MutationResult, error) {
	if err := e.Validate(); err != nil {
		return MutationResult{}, err
	}
	if err := c.pool.CheckClockSync(); err != nil {
		return MutationResult{}, err
	}
	e.Ops = append(e.Ops, internal...)
	done, err := c.Put(ctx, e.ToPut())
	if err != nil {
		return MutationResult{}, err
	}
	return toMutationResult(done), nil
}

func toMutationResult(d PutResult) MutationResult {
	return MutationResult{Ops: d.Ops, Acked: d.Acked, WriteID: d.WriteID, Token: d.Token, ETag: d.ETag, Expiry: d.Expiry, Kinds: d.Kinds}
}

// CheckQuota returns an error if a bucket has reached its quota. Every write checks that itself. A caller needs CheckQuota only
// to refuse a request before it writes.
func (c *Coordinator) CheckQuota(bucket string) error { return c.pool.Space.CheckQuota(bucket, 1) }
