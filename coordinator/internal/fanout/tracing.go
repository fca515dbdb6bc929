package fanout

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// NoteReadPlan records the replicas and the r of a read.
func NoteReadPlan(rec *trace.Recorder, pl *quorum.Plan, key kv.Key, r quorum.Count) {
	notePlan(rec, pl, key, trace.Quorum{N: pl.N, R: r.String()})
}

// NoteWritePlan records the replicas and the w of a write or a procedure.
func NoteWritePlan(rec *trace.Recorder, pl *quorum.Plan, key kv.Key, w quorum.Count) {
	notePlan(rec, pl, key, trace.Quorum{N: pl.N, W: w.String()})
}

func notePlan(rec *trace.Recorder, pl *quorum.Plan, key kv.Key, q trace.Quorum) {
	if rec.NoteQuorum(q); !rec.IsTracing() {
		return
	}
	p := &trace.Placement{Bucket: key.Bucket, Key: jsontext.Text(key.Name), Partition: int(pl.Partition)}
	for _, id := range pl.Owners(max(pl.N, pl.MaxN)) {
		p.Replicas = append(p.Replicas, pl.NodeName(id))
	}
	text := fmt.Sprintf("partition %d has the replicas %s (%v)", p.Partition, strings.Join(p.Replicas, ", "), q)
	rec.Mark(trace.Event{Kind: trace.KindPlan, Text: text, Placement: p})
}

// MarkQuorum records that a read or write, as named by action, has stopped waiting for its replicas.
func MarkQuorum(rec *trace.Recorder, action string, pl *quorum.Plan, t *quorum.Tally, err error) {
	if !rec.IsTracing() {
		return
	}
	acked, hinted := pl.ListAcks(t)
	text := fmt.Sprintf("%s quorum of %d reached: %s", action, t.Need(), strings.Join(slices.Concat(acked, hinted), ", "))
	if t.Progress() != quorum.Reached {
		var missing []string
		for _, id := range t.Owners() {
			if v, ok := t.VoteOf(id); !ok || !v.Yes {
				missing = append(missing, pl.NodeName(id))
			}
		}
		text = fmt.Sprintf("%s quorum of %d not reached: missing %s", action, t.Need(), strings.Join(missing, ", "))
	}
	rec.Mark(trace.Event{Kind: trace.KindQuorum, Text: text, Error: trace.DescribeError(err)})
}

// MarkFallback records that a fallback node is asked in place of the replica owner.
func MarkFallback(rec *trace.Recorder, node, owner kv.NodeID) {
	if rec.IsTracing() {
		name := rec.NameOf(node)
		rec.Mark(trace.Event{Kind: trace.KindFallback, Peer: name, Text: "use " + name + " as a fallback node for " + rec.NameOf(owner)})
	}
}

// FindAwaited returns the node that has kept a request waiting: a silent one if the quorum was missed, and otherwise the last
// to reply.
func FindAwaited(t *quorum.Tally, last kv.NodeID) kv.NodeID {
	for i := range t.Votes {
		if v := &t.Votes[i]; !v.Yes && errors.Is(v.Reason, quorum.ErrNoReply) {
			return v.Owner
		}
	}
	return last
}

// DescribeWait returns a wait for a replica, which is a wait for the disk if that replica is this node.
func (p *Pool) DescribeWait(node kv.NodeID, took time.Duration) trace.Wait {
	if node == p.Self || node == 0 {
		return trace.Wait{Stage: trace.StageDisk, Took: took}
	}
	return trace.Wait{Stage: trace.StageReplica, Node: node, Took: took}
}

// EndWait notes that a wait for a replica has just ended.
func (p *Pool) EndWait(ctx context.Context, node kv.NodeID, begun time.Time) {
	trace.From(ctx).NoteWait(p.DescribeWait(node, time.Since(begun)), begun)
}

// LifetimeFor returns the parent context for work that may outlive a request. It carries rec only if that is tracing, because
// any other recorder moves on to the next request.
func (p *Pool) LifetimeFor(rec *trace.Recorder) context.Context {
	if rec.IsTracing() {
		return trace.With(p.Lifetime, rec)
	}
	return p.Lifetime
}

// WithFreshTimeout is like [Pool.WithTimeout] for work that a request waits for, but must not cancel. Of ctx, it keeps only the
// recorder.
func (p *Pool) WithFreshTimeout(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	parent := p.Lifetime
	if rec := trace.From(ctx); rec != nil {
		parent = rec.Context()
	}
	return p.WithTimeout(parent, timeout)
}

// FindLastAwaited is [FindAwaited] for a tally in which each replica has voted only once.
func FindLastAwaited(t *quorum.Tally) kv.NodeID {
	if len(t.Votes) == 0 {
		return 0
	}
	return FindAwaited(t, t.Votes[len(t.Votes)-1].Owner)
}
