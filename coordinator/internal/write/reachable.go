package write

import (
	"context"
	"fmt"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// CheckReachable refuses a write that cannot reach w replicas, before anything is sent.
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

// checkReachableUnlessSloppy is [Writer.CheckReachable] for a leaderless write. A sloppy one can use fallback nodes instead.
func (wr *Writer) checkReachableUnlessSloppy(ctx context.Context, pl quorum.Plan, p message.Put) error {
	if p.Sloppy {
		return nil
	}
	err := wr.CheckReachable(ctx, pl, p)
	if err != nil {
		wr.startStopwatch(pl, p.Key, p.W).noteRefused(pl)
	}
	return err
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
