package read

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// Monotonic and linearizable reads promise that later reads find their result, because a quorum holds it. During a slow read, a
// replica can return the record, lose it, and catch up from the others before they have stored it. Such a read must therefore ask
// again. See "Requests in flight" in internal/recovery/DESIGN.md.

// Votes describes the replies from which a read concludes that a quorum holds a record.
type Votes struct {
	Key     kv.Key
	Need    quorum.Count
	AskedAt time.Time // when the first replica was asked
	// EarlyHolder is a counted replica that returned the record within [fanout.VoteLifetime], or 0. Any other replica that loses
	// its copy finds the record there, so only this one needs to be asked again.
	EarlyHolder kv.NodeID

	needsProof bool // the copies must also prove that a log record is committed
}

// isSlow reports whether a replica may have caught up after a data loss since [Reader.Collect] first asked it.
func (res *Result) isSlow() bool { return time.Since(res.collector.begun[0]) >= fanout.VoteLifetime }

// describeVotes returns the votes of the replicas that count in held. The result must come from [Reader.Collect].
func (res *Result) describeVotes(need quorum.Count, held *quorum.Tally) Votes {
	c := res.collector
	v := Votes{Key: c.Key, Need: need, AskedAt: c.begun[0]}
	for i := range res.Replies {
		r := &res.Replies[i]
		if vote, _ := held.VoteOf(r.From); !vote.Yes || !r.Record.Covers(res.Merged) {
			continue
		}
		call := slices.IndexFunc(c.calls, func(f fetchCall) bool { return f.node == r.From })
		if arrived := c.begun[call].Add(r.took); arrived.Sub(v.AskedAt) < fanout.VoteLifetime {
			v.EarlyHolder = r.From
			break
		}
	}
	return v
}

// NeedsConfirmation reports whether a slow, settled read in a linearizable bucket must call [Reader.ConfirmCommit]. Only log records
// are stored before their commit.
func (rd *Reader) NeedsConfirmation(v Votes, found *Result) bool {
	isSafeLocally := v.EarlyHolder == rd.pool.Self && !rd.pool.HasLostDataSince(v.AskedAt)
	return v.Key == v.Key.Log() && !found.Merged.Absent() && len(found.Replies) > 1 && !isSafeLocally
}

// ConfirmCommit reports whether the replicas that count in found.Tally still prove that the merged record is committed.
func (rd *Reader) ConfirmCommit(ctx context.Context, v Votes, found *Result) bool {
	v.needsProof = true
	held, err := rd.recountHolders(ctx, v, found, found.Tally)
	found.isConfirmed = err == nil && held.Progress() == quorum.Reached
	return found.isConfirmed
}

// recountHolders returns the replicas in held that still count. It only reads, so a frozen disk does not delay it.
func (rd *Reader) recountHolders(ctx context.Context, v Votes, found *Result, held *quorum.Tally) (*quorum.Tally, error) {
	took := time.Since(v.AskedAt)
	if v.EarlyHolder != 0 && rd.recheckEarlyHolder(ctx, v, found) {
		return held, nil
	}
	p, err := quorum.NewPlan(found.Plan.View, v.Key, max(found.Plan.N, found.Plan.MaxN))
	if err != nil {
		return nil, err
	}
	p.Groups = [][]kv.NodeID{nil}
	for _, vote := range held.Votes {
		if vote.Yes {
			p.Groups[0] = append(p.Groups[0], vote.Owner)
		}
	}
	q := Request{Key: v.Key, ItemQuery: rd.newProofQuery(v)}.toAllOwners()
	// A holder that has become unreachable must leave time for another attempt.
	q.Timeout = func(context.Context, time.Duration) time.Duration { return 2 * took }
	again, err := rd.Collect(ctx, p, q)
	if err != nil {
		return nil, err
	}
	again.Plan, again.Merged = found.Plan, found.Merged
	again.Replies = slices.DeleteFunc(again.Replies, func(r Reply) bool { return !v.isConfirmedBy(&r.FetchReply, &found.Merged) })
	held, _ = again.countHolders(v.Need)
	return held, nil
}

// recheckEarlyHolder reports whether the early holder promptly confirms its vote.
func (rd *Reader) recheckEarlyHolder(ctx context.Context, v Votes, found *Result) bool {
	ctx, cancel := context.WithTimeout(ctx, fanout.VoteLifetime)
	defer cancel()
	calls := fanout.NewCalls[kv.NodeID, message.FetchReply](rd.pool, 1)
	req := message.FetchRequest{Fence: message.FenceOf(found.Plan), Key: v.Key, ItemQuery: rd.newProofQuery(v)}
	rd.pool.Replicas.Fetch(ctx, v.EarlyHolder, req, calls.Expect(v.EarlyHolder))
	select {
	case got := <-calls.Results:
		return got.Err == nil && v.isConfirmedBy(&got.Value, &found.Merged)
	case <-ctx.Done():
		return false
	}
}

// newProofQuery returns a query that makes replicas report unproven copies, or nil if those count too.
func (rd *Reader) newProofQuery(v Votes) *message.ItemQuery {
	if !v.needsProof {
		return nil
	}
	return rd.newClockQuery()
}

// isConfirmedBy reports whether a replica's second reply shows that it still holds a record. A later home's record proves no
// commit, because that home may never have seen the first.
func (v Votes) isConfirmedBy(reply *message.FetchReply, record *kv.Record) bool {
	isProof := reply.ItemResult != nil && !reply.ItemResult.IsUnproven(0) && reply.Record.HomeNumber() == record.HomeNumber()
	return reply.InSync && reply.Record.Covers(*record) && (isProof || !v.needsProof)
}
