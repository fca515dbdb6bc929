package write

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// Coordinate executes a leaderless write on the replicas in pl, with this node as its coordinator. If req names an unreachable replica,
// this node acts as the fallback for that replica.
func (wr *Writer) Coordinate(ctx context.Context, pl quorum.Plan, req message.ForwardRequest) (message.PutResult, error) {
	b, err := wr.pool.BucketOf(req.Put.Key)
	if err != nil {
		return message.PutResult{}, err
	}
	if max(pl.N, pl.MaxN) < b.NOrDefault(wr.pool.Defaults.N) && wr.pool.SmallN != nil {
		return wr.coordinateSmallN(ctx, pl, req, &b)
	}
	return wr.coordinateOn(ctx, pl, req, &b)
}

// coordinateOn runs the steps of a write to the bucket b, once pl is final.
func (wr *Writer) coordinateOn(
	ctx context.Context, pl quorum.Plan, req message.ForwardRequest, b *bucket.Entry,
) (message.PutResult, error) {
	// 1. Refuse a write that cannot reach w replicas, while it is still certain that nothing was stored.
	if !req.Put.Sloppy {
		if err := wr.CheckReachable(ctx, pl, req.Put); err != nil {
			wr.startStopwatch(pl, req.Put.Key, req.Put.W).noteRefused(pl)
			return message.PutResult{}, err
		}
	}
	in := wr.beginAttempt(req, pl, b)

	// 2. Decide what to read from other replicas first. A plain put plans no read.
	reads := in.planRead(wr.pool.Self, wr.pool.Clock.Time())

	// 3. Assign a version in the local store, fan the new record out to the other replicas, and wait for w
	// acknowledgments. That wait, in awaitDotAndAcks, ends early if a replica fails, or if w is not reached
	// within the limit from chooseQueueLimit. If the store is too slow to begin, this fails as not applied,
	// and another replica coordinates.
	rep, err := wr.assignVersion(ctx, pl, in, reads)
	if err != nil {
		return message.PutResult{}, err
	}

	// 4. Count the acknowledgments, and wait further only if step 3 ended with fewer than w. The other sends
	// continue, and each that fails leaves a hint.
	done, err := wr.AwaitReplicas(ctx, pl, rep)
	if err == nil && len(done.Ops) > 0 {
		rep.correctSums(ctx, done.Ops)
	}
	return done, err
}

// assignVersion applies a write to this node's record, which gives the write its dot (version). The store does that by calling
// [Replication.decideChanges], which also starts the sends. The loop repeats only if the local record is not enough, for
// example because the client's token covers a write that this node has missed. The write then reads the other replicas, and goes
// ahead with the replies that arrive in time. On success, w replicas have normally acknowledged the write too.
func (wr *Writer) assignVersion(ctx context.Context, pl quorum.Plan, in Request, reads readPlan) (*Replication, error) {
	blobs := newBlobs(&in)
	for {
		for reads.isDue {
			if err := wr.readFirst(ctx, pl, &in, &reads); err != nil {
				return nil, err
			}
		}
		rep, err := in.order.submit(wr.newReplication(ctx, &in, blobs), pl)
		if err == nil {
			return rep, nil
		}
		if missing, ok := errors.AsType[*message.MissingBlobsError](err); ok {
			blobs, err = wr.fetchBlobs(ctx, pl, &in, &reads, blobs, missing.Dots)
		} else if many, ok := errors.AsType[*manyPinsError](err); ok {
			err = wr.readAllReplicas(ctx, pl, &in, many)
		} else {
			err = wr.planNextRead(ctx, &in, &reads, err)
		}
		if err != nil {
			return rep, err
		}
	}
}

// AwaitReplicas waits until enough replicas have stored a write that was already assigned its dot (version), and
// returns the reply.
func (wr *Writer) AwaitReplicas(ctx context.Context, pl quorum.Plan, rep *Replication) (message.PutResult, error) {
	if len(rep.Request.Ops) > 0 {
		return rep.RunMutation(ctx, pl)
	}
	if len(rep.record.Live) >= message.SiblingsWarn {
		wr.pool.Counters.ManySiblings.Add(1)
		wr.pool.Log.Warn("a key has many siblings; clients should read it and send the context with their writes",
			zap.Stringer("key", rep.Request.Key), zap.Int("siblings", len(rep.record.Live)))
	}
	return rep.Run(ctx)
}

// CheckReachable refuses a write without sloppy=true that cannot reach w replicas, before anything is sent.
// Only a failed connection counts against a replica, because a replica that is merely silent may still reply.
func (wr *Writer) CheckReachable(ctx context.Context, pl quorum.Plan, p message.Put) error {
	if wr.AllConnected(pl) {
		return nil
	}
	t := pl.NewTally(p.W)
	t.Yes(wr.pool.Self)
	for _, id := range t.Owners() {
		switch {
		case id == wr.pool.Self:
		case pl.IsMarkedDown(id):
			t.No(id, quorum.ErrTakenDown)
		case wr.pool.Replicas.Connected(id):
			t.Yes(id)
		}
	}
	if t.Progress() == quorum.Reached {
		return nil
	}
	return wr.awaitConnections(ctx, pl, p.W, t)
}

// AllConnected reports whether this node is connected to every replica that counts toward w.
func (wr *Writer) AllConnected(pl quorum.Plan) bool {
	for _, group := range pl.Groups {
		for _, id := range group {
			if id != wr.pool.Self && (pl.IsMarkedDown(id) || !wr.pool.Replicas.Connected(id)) {
				return false
			}
		}
	}
	return true
}

// awaitConnections dials the replicas that t has not counted yet. It returns nil once enough are connected to satisfy
// w, and an error if that becomes impossible.
func (wr *Writer) awaitConnections(ctx context.Context, pl quorum.Plan, w quorum.Count, t *quorum.Tally) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	owners := t.Owners()
	calls := fanout.NewCalls[kv.NodeID, struct{}](wr.pool, len(owners))
	for _, id := range owners {
		if !t.HasReplied(id) {
			calls.Go(id, func() (struct{}, error) { return struct{}{}, wr.pool.Replicas.Reachable(ctx, id) })
		}
	}
	rec, begun := trace.From(ctx), time.Now()
	err := fanout.AwaitTally(ctx, pl, calls, t, owners)
	if rec.EndWait(trace.StageConnection, fanout.FindLastAwaited(t), begun); err != nil || t.Progress() == quorum.Reached {
		return err
	}
	err = unreachableError(pl, w, t, message.ShortfallCode(ctx))
	fanout.MarkQuorum(rec, "write", &pl, t, err)
	return err
}

func unreachableError(pl quorum.Plan, w quorum.Count, t *quorum.Tally, code kv.Code) error {
	e := pl.ShortfallError(code, t)
	e.Outcome, e.W, e.Acked = kv.NotApplied, t.Need(), nil
	if w.ByZone() {
		e.Message = fmt.Sprintf("w=%v cannot be reached, nothing was written: %s; w=quorum counts all zones together", w, pl.DescribeTally(t))
		return e
	}
	if pl.HasLostFactor(t) {
		e.Message = fmt.Sprintf("too few replicas are reachable, nothing was written: %s; start the missing nodes", pl.DescribeTally(t))
		return e
	}
	e.Message = fmt.Sprintf("fewer than w=%d replicas are reachable, nothing was written: missing %s; start those nodes, or, in a bucket "+
		"without homes, lower w or allow fallback nodes with sloppy=true", e.W, quorum.FormatFailures(e.Failed))
	return e
}
