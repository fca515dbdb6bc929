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

// errUnsettled aborts a read that has [Request.StopIfUnsettled] set. It means that the local replica shows an
// unfinished write of the key. No other node has been called at that point.
var errUnsettled = errors.New("the local replica has an unapplied write of the key")

// collectOrAskHome is [Reader.Collect] with a shortcut for atomic reads. If the local replica shows an
// unfinished change of several records, a quorum read would be wasted. The key is then read at its home
// (leader replica) instead, and the result has FromHome set.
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
// in its commit log.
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

// settleRead makes sure that an atomic read does not see half of a change. found is the result of a quorum
// read, and is normally returned as it is. If a change of several records was in progress, settleRead reads
// the key again at its home (leader replica).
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

// IsSettled reports whether the replies show one committed state of a key, and not part of an atomic change.
// No reply may show an unfinished write of the key. All replies must also have the same data, the same
// version of the commit log, and the same progress in garbage-collecting tombstones.
func (res *Result) IsSettled(key kv.Key) bool {
	var first *Reply
	for i := range res.Replies {
		r := &res.Replies[i]
		if r.Err != nil || r.ItemResult == nil {
			continue
		}
		log, ok := r.ItemResult.LogSummary(len(res.Items))
		// The reply has no summary of the commit log. Either the log is stored in the same record as the
		// key's value, or the replica runs release 0.3.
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

// hasIdleLog reports whether all replicas returned the same version of the key's commit log, with no
// unfinished write of the key. If so, the merged replies include every acknowledged write, because a write
// leaves the log only after a quorum has stored it.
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
