package read

import (
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// ReadsAtomically reports whether a read with the options o must show all of a multi-record change or nothing
// of it. That holds for quorum reads in linearizable buckets.
func ReadsAtomically(b *bucket.Entry, o message.Options) bool {
	return b.HasHomes && !o.LocalOnly && !o.Sloppy && !o.R.ByZone() && o.R.Overlaps(quorum.Quorum, o.N)
}

// errUnsettled ends a read with [Request.StopIfUnsettled], before any other node was called.
var errUnsettled = errors.New("the local replica has an unapplied write of the key")

// collectOrAskHome is [Reader.Collect] for a read that may have to be atomic. If this node's own reply already
// shows a multi-record change in flight, the other replies cannot settle the read. It then goes straight to
// the key's home (leader replica), and the result has FromHome set.
func (rd *Reader) collectOrAskHome(ctx context.Context, atomic bool, p quorum.Plan, q Request) (Result, error) {
	q.StopIfUnsettled = atomic
	found, err := rd.Collect(ctx, p, q)
	if !errors.Is(err, errUnsettled) {
		return found, err
	}
	found.release()
	atHome, err := rd.readAtHome(ctx, p, q.Key, q.ItemQuery.ForNode(true))
	if err == nil && atHome.Replies[0].ItemResult == nil || isDiskFull(err) { // [Reader.settleRead] needs a quorum's result in these cases
		q.StopIfUnsettled = false
		return rd.Collect(ctx, p, q)
	}
	return atHome, err
}

// isOwnReplyUnsettled reports whether this node has replied, and its log summary shows a change in flight.
func (c *collector) isOwnReplyUnsettled() bool {
	if !c.hasOwn.Load() || c.own.ItemResult == nil {
		return false
	}
	log, ok := c.own.ItemResult.LogSummary(len(c.Items))
	return ok && len(log.Pending()) > 0
}

func isDiskFull(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && e.Code == kv.CodeDiskFull
}

// settleRead returns the quorum's result, found, unless the read must be atomic and a multi-record change was
// in flight. In that case it repeats the read at the key's home (leader replica).
func (rd *Reader) settleRead(ctx context.Context, atomic bool, p quorum.Plan, q Request, found Result) (Result, error) {
	if !atomic || found.FromHome || found.IsSettled(q.Key) {
		return found, nil
	}
	atHome, err := rd.readAtHome(ctx, p, q.Key, q.ItemQuery.ForNode(true))
	// Keep the quorum's result in two cases:
	//
	//   - The key's leader runs release 0.3, and so returns no collection items. While such a node exists,
	//     changes are acknowledged only after a quorum has applied them, so the result is not stale.
	//   - A full disk keeps the leader from taking over, and no committed write is waiting to be applied.
	if err == nil && atHome.Replies[0].ItemResult == nil || isDiskFull(err) && found.hasIdleLog() {
		return found, nil
	}
	return atHome, err
}

// IsSettled reports whether the replies show one committed state of a key, with no atomic change in flight.
// They must agree on the data, on the key's commit log record, and on the round of tombstone garbage
// collection. The log record must also list no unapplied write of the key.
func (res *Result) IsSettled(key kv.Key) bool {
	var first *Reply
	for i := range res.Replies {
		r := &res.Replies[i]
		if r.Err != nil || r.ItemResult == nil {
			continue
		}
		log, ok := r.ItemResult.LogSummary(len(res.Items))
		if !ok { // a reply has no log summary if the record that was read is the log, or the replica runs release 0.3
			return !res.Merged.HasPendingFor(key) || key != key.Log() || len(res.Items)+len(r.ItemResult.Pages) == 0 && res.Merged.Shows(0)
		}
		if first == nil {
			first = r
		}
		if len(log.Pending()) > 0 || r != first && !r.hasSameData(first) {
			return false
		}
	}
	return true
}

// hasIdleLog reports whether all replies have the same commit log record, and it lists no unapplied write of
// the key. Every acknowledged write was then on a quorum before any of the replicas was read, so the merged
// replies are not stale.
func (res *Result) hasIdleLog() bool {
	var logs []kv.Record
	for i := range res.Replies {
		if r := &res.Replies[i]; r.Err == nil && r.ItemResult != nil {
			log, ok := r.ItemResult.LogSummary(len(res.Items))
			if !ok || len(log.Pending()) > 0 {
				return false
			}
			logs = append(logs, log)
		}
	}
	return !slices.ContainsFunc(logs, func(log kv.Record) bool { return kv.CompareVersions(log, logs[0]) != 0 })
}

func (r *Reply) hasSameData(o *Reply) bool {
	return r.Reap == o.Reap && message.SameRecord(r.Record, o.Record) && r.ItemResult.HasSameData(o.ItemResult)
}
