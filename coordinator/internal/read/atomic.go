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

// errUnsettled ends a quorum read early, because this node's replica shows that an atomic change of the key
// is in progress. The caller then reads from the key's leader instead. Only reads with
// [Request.StopIfUnsettled] return it, and only before they have called another node.
var errUnsettled = errors.New("the local replica has an unapplied write of the key")

// collectOrAskHome reads a key from a quorum, with a shortcut for reads that must not see half of an atomic
// change. If this node's replica shows such a change in progress, the quorum's replies would be unusable. So
// it reads from the key's leader instead, and sets FromHome in the result.
func (rd *Reader) collectOrAskHome(ctx context.Context, atomic bool, p quorum.Plan, q Request) (Result, error) {
	q.StopIfUnsettled = atomic
	found, err := rd.Collect(ctx, p, q)
	if !errors.Is(err, errUnsettled) {
		return found, err
	}
	found.release()
	atHome, err := rd.readAtHome(ctx, p, q.Key, q.ItemQuery.ForNode(true))
	// Use a quorum read after all if the leader is too old to return items (release 0.3), or if its disk is
	// full.
	if err == nil && atHome.Replies[0].ItemResult == nil || isDiskFull(err) {
		q.StopIfUnsettled = false
		return rd.Collect(ctx, p, q)
	}
	return atHome, err
}

// isOwnReplyUnsettled reports whether the local replica has been read, and has an unfinished write of the key
// in its replicated log.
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

// settleRead makes sure that a read in a linearizable bucket does not see half of an atomic change. found is
// the result of a quorum read, and is normally returned as it is. If a change of several records was in
// progress, settleRead reads the key again from its leader.
func (rd *Reader) settleRead(ctx context.Context, atomic bool, p quorum.Plan, q Request, found Result) (Result, error) {
	if !atomic || found.FromHome || found.IsSettled(q.Key) {
		return found, nil
	}
	atHome, err := rd.readAtHome(ctx, p, q.Key, q.ItemQuery.ForNode(true))
	// Fall back to the quorum's result in two cases where that is safe:
	//
	//   - The leader's reply has no ItemResult, which means that it runs release 0.3. In such a cluster,
	//     every acknowledged write is fully stored on a quorum.
	//   - The leader failed because its disk is full, but the quorum's replies show no unfinished write.
	if err == nil && atHome.Replies[0].ItemResult == nil || isDiskFull(err) && found.hasIdleLog() {
		return found, nil
	}
	return atHome, err
}

// IsSettled reports whether the replies to a read in a linearizable bucket are certain not to show half of an
// atomic change.
//
// That requires that no reply shows an unfinished write of the key. The replies must also agree on the data,
// on the version of the key's replicated log, and on their progress in garbage-collecting tombstones.
func (res *Result) IsSettled(key kv.Key) bool {
	var first *Reply
	for i := range res.Replies {
		r := &res.Replies[i]
		if r.Err != nil || r.ItemResult == nil {
			continue
		}
		log, ok := r.ItemResult.LogSummary(len(res.Items))
		// The replica sent no separate report of unfinished writes. Either they are listed in the key's own
		// record, which the reply contains anyway, or the replica runs release 0.3.
		if !ok {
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

// hasIdleLog reports whether the replies prove that no write of the key is in progress, in a linearizable
// bucket. All replicas must have the same version of the key's replicated log, and it must list no write of
// the key.
//
// If so, the merged replies include every acknowledged write, because a write leaves the log only after a
// quorum has applied it.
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
