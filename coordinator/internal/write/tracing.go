package write

import (
	"context"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// timing says where a write has spent its time at the coordinating node.
type timing struct {
	recorder *trace.Recorder
	begun    time.Time     // when the write entered the local store's queue
	queued   time.Duration // how long it stayed there
	last     kv.NodeID     // the node whose result was counted last; zero for the local commit
}

func startTiming(ctx context.Context) timing {
	return timing{recorder: trace.From(ctx), begun: time.Now()}
}

// assignTraced hands the write to the local store, and records its time in the queue and in the commit.
func (rep *Replication) assignTraced(req message.AssignRequest) error {
	apply, end := rep.timing.recorder.BeginCommit()
	decide, done := req.Decide, req.Done
	req.Decide = func(at message.SlotState) ([]message.RecordChange, error) {
		apply()
		changes, err := decide(at)
		if err != nil { // the request will read first, or is refused, and neither is a failure of the store
			end(nil)
		}
		return changes, err
	}
	req.Done = func(err error) {
		end(err)
		done(err)
	}
	err := rep.wr.pool.Local.Assign(req)
	if err != nil {
		end(err)
	}
	return err
}

// noteCounted remembers whose result the write has waited for. A fallback node that stands in for a silent replica is not to
// blame, because it was asked late.
func (rep *Replication) noteCounted(r sendResult) {
	if rep.timing.last = r.to; r.to != r.owner && !rep.tally.HasReplied(r.owner) {
		rep.timing.last = r.owner
	}
}

// noteOutcome records that the write has its quorum, or has failed with err.
func (rep *Replication) noteOutcome(err error) {
	t := &rep.timing
	if err != nil {
		t.last = fanout.FindAwaited(rep.tally, t.last)
	}
	fanout.MarkQuorum(t.recorder, "write", &rep.Plan, rep.tally, err)
	t.recorder.NoteWait(rep.LongestWait(), t.begun)
}

// NoteDiskWait records that the write has waited for the local store until now.
func (rep *Replication) NoteDiskWait() {
	rep.timing.last = 0
	rep.timing.recorder.EndWait(trace.StageDisk, 0, rep.timing.begun)
}

// LongestWait returns the longer of two waits of a write that has just ended: that in the local store's queue, during which
// nothing was sent, and that for the last result.
func (rep *Replication) LongestWait() trace.Wait {
	t, took := &rep.timing, time.Since(rep.timing.begun)
	switch {
	case t.last == 0:
		return rep.wr.pool.DescribeWait(0, took)
	case t.queued > took/2:
		return rep.wr.pool.DescribeWait(0, t.queued)
	}
	return rep.wr.pool.DescribeWait(t.last, took-t.queued)
}
