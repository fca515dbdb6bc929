package write

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// A write avoids a slow coordinator in two ways. It is forwarded to a replica that has just replied, which avoids a paused node. It also
// moves on from a store that is overdue, which avoids a stalled disk. Neither lets two nodes work on the write at the same time.

// preferResponsive puts a replica that is responsive first among the candidates that have not been tried. It never prefers a fallback
// node, whose copy no read would find.
func (r *router) preferResponsive(ctx context.Context, pl quorum.Plan) {
	pool, rest := r.wr.pool, r.candidates[r.tried:]
	ids := make([]kv.NodeID, 0, kv.MaxN)
	for _, c := range rest {
		if c.fallbackFor != 0 || c.node == pool.Self {
			break
		}
		ids = append(ids, c.node)
	}
	if len(ids) == 0 || pl.RepliesNeeded(r.put.W) >= pl.N { // a write that needs all replicas waits for the slow one anyway
		return
	}
	begun := time.Now()
	i := pool.FindResponsive(ctx, ids, r.put.Hedge)
	trace.From(ctx).EndWait(trace.StageForward, ids[0], begun)
	copy(rest, slices.Concat(rest[i:len(ids)], rest[:i])) // the silent replicas come after the others
	if slow := pool.Latencies.NoteForward(ids[i], ids, pool.Locality(pl.View).Class); slow != 0 && r.put.Hedge == message.HedgeAuto {
		r.wr.reader.Probe(pl, r.put.Key, slow)
	}
}

// observeLatency updates the latency estimate of the node to which an attempt was forwarded.
func (r *router) observeLatency(a attempt) {
	if a.From.node != r.wr.pool.Self && (a.Err == nil || isOverloaded(a.Err)) {
		r.wr.pool.Latencies.ObserveWrite(a.From.node, a.From.sent, a.Err == nil)
	}
}

func isOverloaded(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && e.Code == kv.CodeOverloaded && e.Outcome == kv.NotApplied
}

// mayMove reports whether a write may leave a replica before it has waited there for the full time. It must be able to do without that
// replica.
func mayMove(p *message.Put, pl quorum.Plan) bool {
	return p.Hedge != message.HedgeOff && pl.RepliesNeeded(p.W) < pl.N
}

// isSameAnywhere reports whether a write has the same effect at any replica. An overwrite below a majority may find only what its
// coordinator holds. Conditions and mutations that clients send to one node are serialized by its store, and would run concurrently if
// some of them moved.
func isSameAnywhere(p *message.Put, pl quorum.Plan) bool {
	return len(p.Ops) == 0 && p.Condition.IsZero() &&
		!p.Sloppy && p.W.IsMajority(p.N) && len(pl.Groups) == 1 && pl.RepliesNeeded(p.W) < len(pl.Groups[0])
}

// chooseQueueLimit returns how long a write may wait for the local store, before another replica should coordinate it. It returns zero if
// the write should not even enter the queue.
//
// A write that depends on its coordinator leaves only a long queue or a stalled store. A stall counts from its beginning, so the writes
// in the queue leave together, and later ones do not wait at all.
func (wr *Writer) chooseQueueLimit(ctx context.Context, p *message.Put, pl quorum.Plan) time.Duration {
	limit := fanout.RescueDelay(ctx, 0) / 2 // give up before the node that forwarded the write tries another replica
	if !mayMove(p, pl) {
		return limit
	}
	commitTime := wr.pool.CommitTime()
	if !isSameAnywhere(p, pl) {
		return max(limit-min(wr.pool.StoreStall(), commitTime), 0) // a slow sync in the background does not hold up the queue
	}
	limit = min(limit, wr.pool.LimitHedgeDelay(wr.pool.Latencies.MoveDelay(wr.pool.Self, pl.Groups[0])))
	if commitTime >= limit {
		return 0
	}
	return limit
}

// acceptMove reports whether a is the first attempt of a write that may move, and was refused as overloaded. Its replica then becomes the
// last candidate, because it may still be the only one that can coordinate the write.
func (r *router) acceptMove(pl quorum.Plan, a attempt) bool {
	if r.hasMoved || a.From.node != r.triedFirst || !isOverloaded(a.Err) || !mayMove(&r.put, pl) {
		return false
	}
	r.hasMoved, r.candidates = true, append(r.candidates, a.From)
	r.wr.pool.Counters.Hedges.Add(1)
	return true
}
