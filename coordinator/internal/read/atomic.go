package read

import (
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// ReadsAtomically reports whether a read with the options o must show one committed state of its key.
// That holds for quorum reads in linearizable buckets.
func ReadsAtomically(b *bucket.Entry, o message.Options) bool {
	return b.HasHomes && !o.LocalOnly && !o.Sloppy && !o.R.ByZone() && o.R.Overlaps(quorum.Quorum, o.N)
}

// getLinearizable is [Reader.getLeaderless] for a bucket with homes. It turns to the key's home if the replies may be uncommitted.
func (rd *Reader) getLinearizable(ctx context.Context, p quorum.Plan, g Get, b *bucket.Entry) (GetResult, error) {
	q, asked, hasStale := rd.beginRead(&g), g.Options, false
	asked.R = q.Need
	g.inGroup = g.Key.Kind == 0 && g.Key != g.Key.Log()
	if g.atomic = g.Key.Kind == 0 && ReadsAtomically(b, asked); g.atomic {
		q.ItemQuery = new(message.ItemQuery) // any ItemQuery, even an empty one, makes replicas report unfinished writes
	}
	defer func() {
		if hasStale {
			rd.pool.Repairs.ReportStale(ctx, g.Key, p.N)
		}
	}()
	for pause := firstRereadPause; ; pause *= 2 {
		found, err := rd.collectOrAskHome(ctx, g.atomic, p, q)
		if err != nil {
			return GetResult{}, g.explainError(err)
		}
		hasStale = detectStaleReplicas(ctx, &found) || hasStale
		if found, err = rd.settleGet(ctx, p, g, q, found); err != nil {
			return GetResult{}, err
		}
		if got, err := rd.buildGetResult(ctx, g, found); !rd.prepareReread(ctx, &g, &q, &found, err, pause) {
			return got, err
		}
	}
}

// settleGet decides whether found, the result of a quorum read in a linearizable bucket, can go to the
// client. If not, it reads the key again from the key's leader. That is necessary in two cases:
//
//   - found may show uncommitted data, or half of an atomic change.
//   - found lacks a write that the client's token covers. The write may be committed but not yet applied.
func (rd *Reader) settleGet(ctx context.Context, p quorum.Plan, g Get, q Request, found Result) (Result, error) {
	if g.inGroup && !g.Sloppy && !found.FromHome && !found.Merged.Clock.Dominates(g.Floor) {
		return rd.readAtHome(ctx, p, g.Key, rd.newClockQuery())
	}
	return rd.settleRead(ctx, g.atomic, p, q, found)
}

// newClockQuery returns a query for no items. It makes the home report the time of its read.
func (rd *Reader) newClockQuery() *message.ItemQuery {
	return &message.ItemQuery{Clock: rd.pool.Clock.Now()}
}

// getAtHome reads a key at its home, the replica that orders its writes.
func (rd *Reader) getAtHome(ctx context.Context, g Get, b *bucket.Entry) (got GetResult, err error) {
	if !b.HasHomes {
		return got, message.BadRequest("exact=true requires a bucket with homes, and bucket %s has none: run %s",
			g.Key.Bucket, shell.Command("starling bucket set %s --home", g.Key.Bucket))
	}
	err = rd.pool.RunWithPlan(ctx, g.Key, g.Options, func(pl quorum.Plan) error {
		found, err := rd.readAtHome(ctx, pl, g.Key, rd.newClockQuery())
		if err == nil {
			got, err = rd.buildGetResult(ctx, g, found)
		}
		return err
	})
	return got, err
}

// GetLocally reads a key from this node's store at the time g.At, for a procedure that runs at the key's home.
func (rd *Reader) GetLocally(ctx context.Context, g Get) (got GetResult, err error) {
	b, err := rd.pool.BucketOf(g.Key)
	if err != nil {
		return got, err
	}
	g.policy = b.Policy()
	err = rd.pool.RunWithPlan(ctx, g.Key, g.Options, func(p quorum.Plan) error {
		found, err := rd.Collect(ctx, p, Request{Key: g.Key, LocalOnly: true, ItemQuery: new(message.ItemQuery)})
		if err == nil {
			found.checkedAt = g.At
			got, err = rd.buildGetResult(ctx, g, found)
		}
		return err
	})
	return got, err
}

// errUnsettled ends a quorum read early, because this node's replica shows that an atomic change of the key
// is in progress. The caller then reads from the key's leader instead. Only reads with
// [Request.StopIfUnsettled] return it, and only before they have called another node.
var errUnsettled = errors.New("the local replica has an unapplied write of the key")

// collectOrAskHome reads a key from a quorum, with a shortcut for reads that must not see half of an atomic
// change. If this node's replica shows such a change in progress, the quorum's replies would be unusable. So
// it reads from the key's leader instead, and sets FromHome in the result.
func (rd *Reader) collectOrAskHome(ctx context.Context, atomic bool, p quorum.Plan, q Request) (Result, error) {
	if q.StopIfUnsettled = atomic; !atomic {
		return rd.collectMergeable(ctx, p, q)
	}
	found, err := rd.Collect(ctx, p, q)
	if !errors.Is(err, errUnsettled) {
		return found, err
	}
	found.release()
	atHome, err := rd.readAtHome(ctx, p, q.Key, q.ItemQuery.ForNode(true))
	if IsDiskFull(err) { // a quorum read needs no disk space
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

// IsDiskFull reports whether a home has failed because its own disk is full, or that of another replica.
func IsDiskFull(err error) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && message.HasCode(e, kv.CodeDiskFull)
}

// settleRead makes sure that a read in a linearizable bucket shows one committed state. found is the result of
// a quorum read, and is normally returned as it is. If it is not settled, settleRead reads the key again from
// its leader.
func (rd *Reader) settleRead(ctx context.Context, atomic bool, p quorum.Plan, q Request, found Result) (Result, error) {
	if !atomic || found.FromHome || (found.IsSettled(q.Key, rd.pool.Clock) && rd.confirmIfSlow(ctx, q.Need, &found)) {
		return found, nil
	}
	atHome, err := rd.readAtHome(ctx, p, q.Key, q.ItemQuery.ForNode(true))
	if IsDiskFull(err) {
		if usable, ok := rd.readWithoutHome(ctx, p, q, found); ok {
			return usable, nil
		}
	}
	return atHome, err
}

// confirmIfSlow reports whether the replies to a settled read still prove its result: see [Votes].
func (rd *Reader) confirmIfSlow(ctx context.Context, need quorum.Count, found *Result) bool {
	if !found.isSlow() {
		return true
	}
	v := found.describeVotes(need, found.Tally)
	return !rd.NeedsConfirmation(v, found) || rd.ConfirmCommit(ctx, v, found)
}

// readWithoutHome reads all replicas, and looks for a quorum among them that can replace the unsettled result
// found. Unlike a read at the home, it never needs to write.
func (rd *Reader) readWithoutHome(ctx context.Context, p quorum.Plan, q Request, found Result) (Result, bool) {
	q.ItemQuery = new(*q.ItemQuery.ForNode(true)) // Collect changes the query, which late calls may still use
	all, err := rd.Collect(ctx, p, q.toAllOwners())
	isUnusable := func(r Reply) bool { return err != nil || r.Err != nil || !r.InSync || r.ItemResult == nil }
	usable := slices.DeleteFunc(slices.Clone(all.Replies), isUnusable)
	proven := slices.DeleteFunc(slices.Clone(usable), func(r Reply) bool { return r.ItemResult.IsUnproven(len(all.Items)) })
	// An unrecorded expiry does not refuse the read, because the home cannot record it.
	if some, ok := all.findQuorum(p, proven, (*Reply).hasSameData); ok && some.showsOnlyCommitted(q.Key) {
		some.checkedAt = rd.pool.Clock.Now()
		return some, true
	}
	if found.showsOnlyCommitted(q.Key) {
		return found, true
	}
	if q.Key == q.Key.Log() {
		usable = proven
	}
	some, ok := all.findQuorum(p, usable, func(a, b *Reply) bool {
		pair := Result{Items: all.Items, Replies: []Reply{*a, *b}}
		return pair.hasIdleLog()
	})
	some.checkedAt = rd.pool.Clock.Now()
	return some, ok && some.showsOnlyCommitted(q.Key)
}

// showsOnlyCommitted reports whether the merged replies have every acknowledged write, and none that can still be lost.
// Unlike [Result.IsSettled], it allows for replicas that have not stored all data records, which hold only committed
// changes. A log record needs proof of its commit, even if no home can provide one:
//
//  1. A home stores a write in its own log record, and is cut off.
//  2. The disks fill up, so that no home can commit that record. A read merges it, and returns the write.
//  3. The first home fails. The next one reads a quorum that lacks the write.
func (res *Result) showsOnlyCommitted(key kv.Key) bool {
	return (res.showsWholeSteps(key) || res.hasIdleLog()) && (key != key.Log() || res.isCommitted())
}

// findQuorum merges a quorum of the given replies that all agree with one of them.
func (res *Result) findQuorum(p quorum.Plan, replies []Reply, agree func(a, b *Reply) bool) (Result, bool) {
	for _, candidate := range replies {
		some := Result{Plan: p, Tally: p.NewTally(quorum.Quorum), Items: res.Items, collector: res.collector}
		for _, r := range replies {
			if agree(&r, &candidate) {
				some.Replies = append(some.Replies, r)
				some.Merge(r)
				some.Tally.Yes(r.From)
			}
		}
		if some.Tally.Progress() == quorum.Reached {
			return some, true
		}
	}
	return Result{}, false
}

// IsSettled reports whether the replies to a read in a linearizable bucket are certain to show one committed
// state of the key. It also fixes the time by which the result's expiry is judged.
//
// Only the home can declare a key expired, because a step that began before the expiry may still extend it.
func (res *Result) IsSettled(key kv.Key, clock *kv.Clock) bool {
	res.checkedAt = clock.Now()
	return res.showsWholeSteps(key) && (res.isCommitted() || key != key.Log()) && !res.Merged.HasUnrecordedExpiry(res.checkedAt)
}

// readTime returns the time that decides whether the result's key has expired. A later time would be wrong in
// a linearizable bucket, because the expiry may have been extended since the replies were read.
func (res *Result) readTime(clock *kv.Clock) kv.HLC {
	at := res.checkedAt
	if res.FromHome && res.Replies[0].ItemResult != nil {
		at = res.Replies[0].ItemResult.Clock
	}
	if at == 0 {
		return clock.Now()
	}
	return at
}

// isCommitted reports whether the replies prove that the merged record, a log record, is committed. Every
// replica that counts toward the quorum must hold it, and none may call its copy unproven.
func (res *Result) isCommitted() bool {
	for i := range res.Replies {
		r := &res.Replies[i]
		if r.Err != nil || !r.InSync {
			continue
		}
		if r.ItemResult != nil && r.ItemResult.IsUnproven(len(res.Items)) {
			return false
		}
		// A record from before the bucket had homes has no version.
		if kv.CompareVersions(r.Record, res.Merged) != 0 || (r.Record.Home == nil && !r.Record.Covers(res.Merged)) {
			return false
		}
	}
	return true
}

// showsWholeSteps reports whether the replies are certain not to show half of an atomic change.
//
// That requires that no reply shows an unfinished write of the key. The replies must also agree on the data,
// on the version of the key's replicated log, and on their progress in garbage-collecting tombstones.
func (res *Result) showsWholeSteps(key kv.Key) bool {
	var first *Reply
	for i := range res.Replies {
		r := &res.Replies[i]
		if r.Err != nil || r.ItemResult == nil {
			continue
		}
		log, ok := r.ItemResult.LogSummary(len(res.Items))
		// The replica sent no separate report of unfinished writes. They are listed in the key's own
		// record, which the reply contains anyway.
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
