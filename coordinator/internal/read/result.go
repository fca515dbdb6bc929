package read

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Reply is one node's reply to a fetch.
type Reply struct {
	message.FetchReply
	From  kv.NodeID
	Owner kv.NodeID // the replica for which the reply counts: From, unless From is a fallback node
	took  time.Duration
	Err   error
}

// Result holds the replies of a read. Merged combines their records, and includes every write known to the
// replicas that counted toward the quorum.
type Result struct {
	Plan    quorum.Plan
	Tally   *quorum.Tally
	Merged  kv.Record
	Replies []Reply // replies in order of arrival, including failures
	// minReap excludes stale replies from the merge: a replica must have caught up with the tombstone garbage
	// collection of this number.
	minReap uint64
	maxReap uint64         // latest tombstone garbage collection round that an in-sync replica has reported
	Items   []message.Item // the items that were requested by name

	FromHome    bool   // the result is linearizable, because its only reply is from the key's leader
	isConfirmed bool   // [Reader.ConfirmCommit] has succeeded
	isUnanimous bool   // all replies are known to have the digest of Merged, which saves comparing them
	checkedAt   kv.HLC // the time at which [Result.IsSettled] checked the key's expiry, or 0

	duplicates Duplicates // see [Reader.cancelDuplicates]

	collector *collector    // owns this result's buffers, which are reused after [Result.release]
	Kinds     []kv.ItemKind // the kinds of data that the key holds: see [Reader.FillKinds]
}

// HasReplyFrom reports whether a node has replied and is in sync (is not recovering from data loss). Only
// such replies are compared with each other.
func (res *Result) HasReplyFrom(id kv.NodeID) bool {
	return slices.ContainsFunc(res.Replies, func(r Reply) bool { return r.From == id && r.Err == nil && r.InSync })
}

// Merge merges a reply into the result, unless the reply could bring back data whose tombstones were
// garbage-collected. A replica that is in sync has confirmed every round of garbage collection, so its reply
// is always safe. A replica that is not in sync may have a rolled-back disk, and is ignored if it has missed
// a round.
func (res *Result) Merge(r Reply) {
	if r.InSync && r.Reap > res.maxReap {
		res.maxReap = r.Reap
		res.Merged = kv.Record{}
		for _, earlier := range res.Replies {
			res.mergeRecord(earlier)
		}
		return
	}
	res.mergeRecord(r)
}

func (res *Result) mergeRecord(r Reply) {
	if res.isMergeable(r) && !res.Merged.Covers(r.Record) {
		res.Merged = res.Merged.Merge(r.Record)
	}
}

// isMergeable reports whether a reply may be merged into the result: see [Result.Merge].
func (res *Result) isMergeable(r Reply) bool {
	return r.Err == nil && r.Reap >= res.minReap && (r.InSync || r.Reap >= res.maxReap)
}

// ReapNumber returns the number of the latest tombstone garbage collection that all merged replies have seen.
// Send this number along with the merged record. A replica that has run a later collection then refuses the
// record, which could bring back deleted data.
func (res *Result) ReapNumber() uint64 {
	lowest := uint64(math.MaxUint64)
	for _, r := range res.Replies {
		if res.isMergeable(r) && !r.Record.Absent() {
			lowest = min(lowest, r.Reap)
		}
	}
	return lowest
}

// straddlesCollection reports whether the result may show a value beside the write that has replaced it:
//
//  1. One replica replies with the value.
//  2. A write replaces the value, and garbage collection removes the value's actor from the record's clock.
//  3. A slow replica replies with that record, which has no trace of the value. The merge keeps both.
func (res *Result) straddlesCollection() bool {
	if len(res.Merged.Live) < 2 || res.ReapNumber() >= res.maxReap {
		return false
	}
	return slices.ContainsFunc(res.Merged.Live, func(v kv.Version) bool {
		return !slices.ContainsFunc(res.Replies, func(r Reply) bool { return r.Err == nil && r.Reap >= res.maxReap && r.Record.Holds(v.Dot) })
	})
}

// StaleOwners returns the replicas whose records lack part of the merged record. It omits nodes that need not
// store the key: if the key was written with n=2 and is read with n=3, the third node is not stale.
func (res *Result) StaleOwners() []kv.NodeID {
	if res.isUnanimous {
		return nil
	}
	var ids []kv.NodeID
	for _, r := range res.Replies {
		if r.Err == nil && r.From == r.Owner && !r.Record.Covers(res.Merged) && res.Plan.Keeps(r.From, res.Merged) {
			ids = append(ids, r.From)
		}
	}
	return ids
}

// maxReplacedAttempts limits how many overwritten writes a token names. Without it, every read of a busy key from a
// lagging replica would return a token of several kilobytes.
const maxReplacedAttempts = 16

// isFromMajority reports whether a majority of the replicas have replied. What they all have is then settled: every
// later read of a majority meets a replica that has it.
func (res *Result) isFromMajority() bool {
	return !slices.ContainsFunc(res.Plan.Groups, func(group []kv.NodeID) bool {
		replied := 0
		for i := range res.Replies {
			if r := &res.Replies[i]; r.Err == nil && r.From == r.Owner && slices.Contains(group, r.From) {
				replied++
			}
		}
		return 2*replied <= len(group)
	})
}

func (res *Result) hasReplyWithout(has func(kv.Record) bool) bool {
	return slices.ContainsFunc(res.Replies, func(r Reply) bool { return r.Err == nil && !has(r.Record) })
}

// ListUnsettledAttempts returns the attempts that a client's context must name, because a later read of a majority may
// not learn their write IDs. The values that the client receives come first, followed by the newest overwritten ones
// that some reply lacks.
func (res *Result) ListUnsettledAttempts() []vclock.Attempt {
	isMinority := !res.isFromMajority()
	if res.Merged.Home != nil || (!isMinority && len(res.StaleOwners()) == 0) {
		return nil
	}
	var live, replaced []vclock.Attempt
	for _, write := range slices.Backward(res.Merged.IDs) {
		for _, dot := range write.Dots {
			isLive := res.Merged.Holds(dot)
			list, limit := &replaced, maxReplacedAttempts
			if isLive {
				list, limit = &live, vclock.MaxAttempts
			}
			knowsIt := func(r kv.Record) bool { return slices.Contains(r.Attempts(write.ID), dot) }
			if len(*list) < limit && !dot.IsMarker() && ((isMinority && isLive) || res.hasReplyWithout(knowsIt)) {
				*list = append(*list, vclock.Attempt{WriteID: write.ID, Dot: dot})
			}
		}
	}
	return append(live, replaced[:min(len(replaced), vclock.MaxAttempts-len(live))]...)
}

// ListUnsettledIDs returns the write IDs in the merged record that a later read of a majority may not find.
func (res *Result) ListUnsettledIDs() (ids []kv.WriteID) {
	isMinority := !res.isFromMajority()
	add := func(id kv.WriteID) {
		if !id.IsZero() && (isMinority || res.hasReplyWithout(func(r kv.Record) bool { return len(r.Attempts(id)) > 0 })) {
			ids = append(ids, id)
		}
	}
	for _, write := range res.Merged.IDs {
		if !write.IsNotice() {
			add(write.ID)
		}
	}
	for i := range res.Merged.Live {
		if id := res.Merged.Live[i].Value.WriteID; id.Compare(res.Merged.IDFloor) <= 0 {
			add(id)
		}
	}
	return ids
}

// HasUnsettledLargeValue reports whether storing the merged record on a majority may take a copy of a large value.
func (res *Result) HasUnsettledLargeValue() bool {
	return slices.ContainsFunc(res.Merged.Live, func(v kv.Version) bool {
		return v.Value.External && (!res.isFromMajority() || !res.IsInAllReplies(v.Dot))
	})
}

// IsInAllReplies reports whether every replica that has replied holds the version d.
func (res *Result) IsInAllReplies(d vclock.Dot) bool {
	return !res.hasReplyWithout(func(r kv.Record) bool { return r.Holds(d) })
}

// CheckTerm returns an error if a replica has refused a home's read because it knows of a newer term.
func (res *Result) CheckTerm() error {
	for _, r := range res.Replies {
		if later, ok := errors.AsType[*message.StaleHomeError](r.Err); ok {
			return message.MarkNotRun(later)
		}
	}
	return nil
}

// shortfallError returns the error for a read that too few replicas have replied to.
func (res *Result) shortfallError(code kv.Code) error {
	if err := res.CheckTerm(); err != nil {
		return err
	}
	e := res.Plan.ShortfallError(code, res.Tally)
	e.R = res.Tally.Need()
	e.Message = fmt.Sprintf("too few replicas replied: %s", res.Plan.DescribeTally(res.Tally))
	return e
}

// release returns the buffers of the result to the reader. The result must not be used afterwards.
func (res *Result) release() { res.collector.release() }

// isMostlyRemoved reports whether a replica has listed more tombstones than visible items in the i-th
// requested range.
func (res *Result) isMostlyRemoved(i int) bool {
	return slices.ContainsFunc(res.Replies, func(r Reply) bool {
		if !res.isMergeable(r) || r.ItemResult == nil || i >= len(r.ItemResult.Pages) {
			return false
		}
		records, visible := r.ItemResult.Pages[i].Records, 0
		for at := range records {
			if records[at].Shows(res.Merged.Over(r.ItemResult.Clock)) {
				visible++
			}
		}
		return 2*visible < len(records)
	})
}

// countHolders counts the replicas that already hold everything in the merged record. The returned tally says
// whether they satisfy need. lacking lists the replicas that replied with less, to which the merged record
// could be sent.
func (res *Result) countHolders(need quorum.Count) (held *quorum.Tally, lacking []kv.NodeID) {
	held = res.Plan.NewTally(need)
	for _, v := range res.Tally.Votes {
		if !v.Yes {
			held.No(v.Owner, v.Reason)
		}
	}
	for _, r := range res.Replies {
		switch {
		case r.Err != nil || r.From != r.Owner || !r.InSync || !slices.Contains(held.Owners(), r.From):
		case r.Record.Covers(res.Merged):
			held.Yes(r.From)
		default:
			lacking = append(lacking, r.From)
		}
	}
	return held, lacking
}

// Recount returns how far the replicas that have replied satisfy another r. Fallback nodes do not count.
func (res *Result) Recount(need quorum.Count) *quorum.Tally {
	t := res.Plan.NewTally(need)
	for _, v := range res.Tally.Votes {
		switch {
		case !v.Yes:
			t.No(v.Owner, v.Reason)
		case v.Fallback == 0:
			t.Yes(v.Owner)
		}
	}
	t.MarkSilent(t.Owners())
	return t
}

// ItemSums returns a checksum for each collection named in the query's Counts. A checksum is marked as known
// only if the replicas agree on it.
func (res *Result) ItemSums() (all []message.ItemSum) {
	first := true
	for i := range res.Replies {
		r := &res.Replies[i]
		if r.Err != nil || !r.InSync || r.ItemResult == nil {
			continue
		}
		for at, n := range r.ItemResult.Counts {
			s := message.ItemSum{Records: n.Records, Sum: n.Sum, Known: n.Known}
			switch {
			case first:
				all = append(all, s)
			case at < len(all) && all[at] != s:
				all[at].Known = false
			}
		}
		first = false
	}
	return all
}

// MayHaveItems reports whether any replica holds collection items of the key, including removed and expired
// ones, or could not count them. The query must have had Counts.
func (res *Result) MayHaveItems() bool {
	return slices.ContainsFunc(res.Replies, func(r Reply) bool {
		return r.Err == nil && r.ItemResult != nil &&
			slices.ContainsFunc(r.ItemResult.Counts, func(n message.ItemCount) bool { return n.Records > 0 || !n.Known })
	})
}

// RecordAt returns the result for one of the requested records. Index 0 is the record of the key's value, and
// the requested collection items follow.
func (res *Result) RecordAt(i int) Result {
	if i == 0 {
		return *res
	}
	return res.Project(func(h *message.ItemResult) (r kv.Record) {
		if i <= len(h.Items) {
			r = h.Items[i-1]
		}
		return r
	})
}

// Project narrows a result of several records to a single one, which the callback selects from each reply.
func (res *Result) Project(record func(*message.ItemResult) kv.Record) Result {
	out := Result{Plan: res.Plan, Tally: res.Tally, minReap: res.minReap, Replies: make([]Reply, 0, len(res.Replies))}
	for _, r := range res.Replies {
		r.Record = kv.Record{}
		if r.Err == nil && r.ItemResult != nil {
			r.Record = record(r.ItemResult)
		}
		out.Replies = append(out.Replies, r)
		out.Merge(r)
	}
	return out
}

// findDot searches the result for the value with the dot (version) d. It looks in the key's record and in the
// record of each requested collection item. It returns the matching record's key and result, and the value's
// index among the siblings. The index is -1 if there is no match.
func (res *Result) findDot(key kv.Key, d vclock.Dot) (at kv.Key, found Result, i int) {
	for n := range len(res.Items) + 1 {
		found = res.RecordAt(n)
		i = slices.IndexFunc(found.Merged.Live, func(v kv.Version) bool { return v.Dot == d })
		if i >= 0 {
			if n > 0 {
				item := res.Items[n-1]
				key = item.Of(key)
			}
			return key, found, i
		}
	}
	return key, found, -1
}
