package home

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/deadline"
)

// asyncWrite is an edit at its home for which no goroutine waits.
//
// Two of three edits reach their home from another node. If such an edit changes only a log record, the connection's
// read loop submits it, and the acknowledgement that completes the quorum sends the reply. A goroutine takes over as
// soon as anything fails, is late, or needs a second round.
type asyncWrite struct {
	decision

	req     message.ForwardRequest
	done    func(message.PutDone, error)
	ctx     deadline.Context
	write   write.Replication
	timer   *time.Timer
	begun   time.Time
	claimed atomic.Bool // set by whoever finishes the edit
}

// ForwardedNow starts a write that another node has forwarded, and does not wait. It calls done once, on any goroutine.
// If it returns false, it has done nothing, and the caller must use [Sequencer.Forwarded].
func (c *Sequencer) ForwardedNow(ctx context.Context, req message.ForwardRequest, done func(message.PutDone, error)) bool {
	if req.Trip == nil || len(req.Put.Ops) != 1 || req.Put.Ops[0].Item.Kind != 0 || req.Put.Key != req.Put.Key.Log() {
		return false
	}
	v := c.Cluster.View()
	pl, err := quorum.NewPlan(v, req.Put.Key, req.Put.N)
	if err != nil || v.Digest() != req.Fence.Digest || !c.isFirstOwner(pl) || pl.CheckCount("w", req.Put.W) != nil {
		return false
	}
	b, err := c.BucketOf(req.Put.Key)
	if pl = pl.WithWidths(req.Widths); err != nil || !b.Homed || !c.AllConnected(pl) {
		return false
	}
	u := &asyncWrite{decision: decision{Sequencer: c, pl: pl, key: req.Put.Key.Own()}, req: req, done: done, begun: time.Now()}
	if !u.tryLock() {
		return false
	}
	c.Clock.Hear(req.Clock)
	u.ctx = deadline.Context{Parent: ctx, Also: c.Lifetime, At: u.begun.Add(fanout.ReplyTimeout(ctx))}
	in := requestAtHome(req, &u.decision, &b)
	u.write.Init(&u.ctx, c.Writer, pl, in, u.onProgress)     //nolint:contextcheck // u.ctx is a child of ctx
	u.timer = time.AfterFunc(fanout.HomeDelay(ctx), func() { //nolint:contextcheck // attend uses u.ctx, a child of ctx
		if u.claimed.CompareAndSwap(false, true) {
			u.awaitInGoroutine()
		}
	})
	if err := u.write.Submit(pl); err != nil {
		u.write.Abort(err)
	}
	return true
}

// isFirstOwner reports whether this node is the key's home as long as all replicas are up.
func (c *Sequencer) isFirstOwner(pl quorum.Plan) bool {
	owners := pl.View.Owners(pl.Partition, pl.N)
	return len(owners) > 0 && owners[0] == c.Self && !pl.IsDown(c.Self) && !c.Avoids(c.Self)
}

// tryLock takes a shared lock on the key. It fails if this node is not the home yet, or would have to wait.
func (u *asyncWrite) tryLock() (ok bool) {
	if u.locks, ok = u.homes.tryLock(u.key); !ok {
		return false
	}
	p := u.pl.Partition
	if u.term = u.homes.findTerm(p, u.Local.HomeNumber(uint16(p))); u.term == nil || !u.BeginWork() {
		u.homes.unlock(u.locks)
		return false
	}
	u.number, u.caughtUp = u.term.number, u.homes.isCaughtUp(u.term, u.key)
	return true
}

// onProgress is called, on any goroutine, when enough replicas may have replied or one has failed. It must not block.
func (u *asyncWrite) onProgress() {
	s := &u.write
	ended, err := s.CommitResult()
	if !ended || !u.claimed.CompareAndSwap(false, true) {
		return
	}
	u.timer.Stop()
	if err == nil && len(s.Changes) > 0 && s.CountSuccesses() {
		u.finish(u.awaitOutcome(&u.ctx, s))
		return
	}
	u.Resume(u.awaitInGoroutine)
}

// awaitInGoroutine waits for the edit in the same way as an ordinary request.
func (u *asyncWrite) awaitInGoroutine() {
	u.write.Waited = time.Since(u.begun)
	switch err := u.write.AwaitDot(); {
	case err == nil:
		u.finish(u.awaitOutcome(&u.ctx, &u.write))
	case errors.Is(err, write.ErrSlowDisk):
		u.finish(message.PutDone{}, err)
	default: // nothing was done
		u.finish(message.PutDone{}, write.ErrNeedsLock)
	}
}

// finish sends the reply. If the edit has done nothing and can be retried, it starts again on the ordinary path.
func (u *asyncWrite) finish(done message.PutDone, err error) {
	defer u.EndWork()
	err = u.handleError(err)
	u.homes.unlock(u.locks)
	u.ctx.End()
	if errors.Is(err, write.ErrNeedsLock) || errors.Is(err, errDeposed) || errors.Is(err, errTakeOver) {
		u.done(u.Forwarded(u.ctx.Parent, u.req))
		return
	}
	u.done(done, message.FinishError(err, u.req.Put, u.pl.RepliesNeeded(u.req.Put.W)))
}
