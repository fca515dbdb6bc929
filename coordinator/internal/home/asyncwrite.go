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
	"github.com/starling-kv/starling/internal/base/deadline"
)

// asyncWrite is a fast path for the most common request at a key's leader: a mutation of a single record,
// forwarded by another node. It saves starting a goroutine for each such mutation.
//
// The connection's read loop submits the mutation, and the callback of the last acknowledgement that the
// quorum needs sends the reply. A goroutine takes over only if something fails, is late, or needs a second
// round trip.
type asyncWrite struct {
	homeRequest

	req     message.ForwardRequest
	done    func(message.PutResult, error)
	ctx     deadline.Context
	write   write.HomeWrite
	timer   *time.Timer
	begun   time.Time
	claimed atomic.Bool // set by whichever callback or timer finishes the write, so that only one does
}

// TryServeForward starts a write that another node has sent to the key's home, and does not wait. It calls done once, on
// any goroutine. If it returns false, it has done nothing, and the caller must use [Sequencer.ServeForward].
func (sq *Sequencer) TryServeForward(ctx context.Context, req message.ForwardRequest, done func(message.PutResult, error)) bool {
	if len(req.Put.Ops) != 1 || req.Put.Ops[0].Item.Kind != 0 || req.Put.Key != req.Put.Key.Log() {
		return false
	}
	v := sq.pool.Cluster.View()
	req.Put.Factors |= req.Factors
	pl, err := req.Put.BuildPlan(v, req.Put.Key)
	if err != nil || v.Digest() != req.Fence.Digest || !sq.isFirstOwner(pl) || pl.CheckCount("w", req.Put.W) != nil {
		return false
	}
	b, err := sq.pool.BucketOf(req.Put.Key)
	if err != nil || !b.HasHomes || !sq.writer.AllConnected(pl) {
		return false
	}
	w := &asyncWrite{homeRequest: homeRequest{sq: sq, pl: pl, key: req.Put.Key.Own()}, req: req, done: done, begun: time.Now()}
	if !w.tryLock() {
		return false
	}
	sq.pool.Clock.Hear(req.Clock)
	w.ctx = deadline.Context{Parent: ctx, Also: sq.pool.Lifetime, At: w.begun.Add(fanout.ReplyTimeout(ctx))}
	in := requestAtHome(req, &w.homeRequest, &b)
	sq.writer.PrepareAsync(&w.ctx, pl, in, &w.write, w.onProgress) //nolint:contextcheck // w.ctx is a child of ctx
	w.timer = time.AfterFunc(fanout.HomeDelay(ctx), func() {       //nolint:contextcheck // the callback uses w.ctx, a child of ctx
		if w.claimed.CompareAndSwap(false, true) {
			w.awaitInGoroutine()
		}
	})
	if err := w.write.Enqueue(pl, w.write.SetSlots(pl)); err != nil {
		w.write.Abort(err)
	}
	return true
}

// isFirstOwner reports whether this node is tried first as the key's home.
func (sq *Sequencer) isFirstOwner(pl quorum.Plan) bool {
	owners := sq.pool.OrderHomes(pl)
	return len(owners) > 0 && owners[0] == sq.pool.Self && !pl.IsMarkedDown(sq.pool.Self) && !sq.pool.IsAvoided(sq.pool.Self)
}

// tryLock takes a shared lock on the key. It fails if this node is not the key's leader yet, or would have to
// wait.
func (w *asyncWrite) tryLock() (ok bool) {
	if w.locks, ok = w.sq.homes.tryLock(w.key); !ok {
		return false
	}
	if w.term = w.sq.resumeTerm(w.pl.Partition); w.term == nil || !w.sq.pool.BeginWork() {
		w.sq.homes.unlock(w.locks)
		return false
	}
	w.epoch, w.caughtUp = w.term.epoch, w.isCaughtUp(w.key)
	return true
}

// onProgress is called, on any goroutine, when enough replicas may have replied or one has failed. It must not block.
func (w *asyncWrite) onProgress() {
	rep := &w.write
	ended, err := rep.CommitResult()
	if !ended || !w.claimed.CompareAndSwap(false, true) {
		return
	}
	w.timer.Stop()
	if err == nil && len(rep.Changes) > 0 && rep.CountSuccesses() {
		w.sendReply(w.awaitOutcome(&w.ctx, rep))
		return
	}
	w.sq.pool.Resume(w.awaitInGoroutine)
}

// awaitInGoroutine is the slow path: it blocks until the mutation has finished, and then sends the reply.
func (w *asyncWrite) awaitInGoroutine() {
	w.write.Waited = time.Since(w.begun)
	switch err := w.write.AwaitVersion(nil); {
	case err == nil:
		w.sendReply(w.awaitOutcome(&w.ctx, &w.write))
	case errors.Is(err, write.ErrSlowDisk):
		w.sendReply(message.PutResult{}, err)
	default: // nothing was written, so make sendReply rerun the mutation through ServeForward
		w.sendReply(message.PutResult{}, write.ErrNeedsLock)
	}
}

// sendReply sends the reply. After a retryable error, it first reruns the mutation through ServeForward.
func (w *asyncWrite) sendReply(done message.PutResult, err error) {
	defer w.sq.pool.EndWork()
	err = w.handleError(err)
	w.sq.homes.unlock(w.locks)
	w.ctx.Cancel()
	if errors.Is(err, write.ErrNeedsLock) || errors.Is(err, errDeposed) || errors.Is(err, errTakeOver) {
		w.done(w.serveAgain(w.ctx.Parent))
		return
	}
	w.done(done, message.FinishError(err, w.req.Put, w.pl.RepliesNeeded(w.req.Put.W)))
}

// serveAgain starts the write over on the general path. The cluster view may have changed since it began.
func (w *asyncWrite) serveAgain(ctx context.Context) (message.PutResult, error) {
	pl, err := w.sq.pool.PlanForwarded(&w.req)
	if err != nil {
		return message.PutResult{}, err
	}
	ctx, cancel := w.sq.pool.WithTimeout(ctx, fanout.ReplyTimeout(ctx))
	defer cancel()
	done, err := w.sq.ServeForward(ctx, pl, w.req)
	return done, message.FinishError(err, w.req.Put, pl.RepliesNeeded(w.req.Put.W))
}
