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
	Owner kv.NodeID // the replica that it counts for: From, unless that is a fallback node
	took  time.Duration
	Err   error
}

// Result holds the replies of a read and their merge, whose clock dominates that of every reply that was counted.
type Result struct {
	Plan    quorum.Plan
	Tally   *quorum.Tally
	Merged  kv.Record
	Replies []Reply        // in order of arrival
	minReap uint64         // the reap number that replicas had to learn before they replied
	maxReap uint64         // the highest reap number of a replica that is in sync
	Items   []message.Item // the items that were requested by name

	FromHome bool // the only reply is the home's, and no later read can contradict it

	collector *collector    // owns the buffers
	Kinds     []kv.ItemKind // the kinds of data that the key holds: see [Reader.FillKinds]
}

// HasReplyFrom reports whether a node has replied and is in sync. Only such replies take part in comparisons.
func (f *Result) HasReplyFrom(id kv.NodeID) bool {
	return slices.ContainsFunc(f.Replies, func(r Reply) bool { return r.From == id && r.Err == nil && r.Standing })
}

// Merge merges a reply into the result. A replica that is in sync has confirmed every round of garbage collection, so
// it returns no collected data even if it does not know the latest reap number. Any other replica may have a
// rolled-back disk, and is ignored if its reap number is lower.
func (f *Result) Merge(r Reply) {
	if r.Standing && r.Reap > f.maxReap {
		f.maxReap = r.Reap
		f.Merged = kv.Record{}
		for _, earlier := range f.Replies {
			f.mergeRecord(earlier)
		}
		return
	}
	f.mergeRecord(r)
}

func (f *Result) mergeRecord(r Reply) {
	if f.isMergeable(r) && !f.Merged.Covers(r.Record) {
		f.Merged = f.Merged.Merge(r.Record)
	}
}

// isMergeable reports whether a reply may be part of the merge.
func (f *Result) isMergeable(r Reply) bool {
	return r.Err == nil && r.Reap >= f.minReap && (r.Standing || r.Reap >= f.maxReap)
}

// ReapNumber returns the reap number under which the merge may be stored: the lowest among the replies that went into
// it.
func (f *Result) ReapNumber() uint64 {
	lowest := uint64(math.MaxUint64)
	for _, r := range f.Replies {
		if f.isMergeable(r) && !r.Record.Absent() {
			lowest = min(lowest, r.Reap)
		}
	}
	return lowest
}

// StaleOwners returns the replicas whose replies lack part of the merge. It leaves out nodes beyond the largest n that
// the key was written with.
func (f *Result) StaleOwners() []kv.NodeID {
	var ids []kv.NodeID
	for _, r := range f.Replies {
		if r.Err == nil && r.From == r.Owner && !r.Record.Covers(f.Merged) && f.Plan.Keeps(r.From, f.Merged) {
			ids = append(ids, r.From)
		}
	}
	return ids
}

// shortfallError returns the error for a read that too few replicas have replied to.
func (f *Result) shortfallError(code kv.Code) error {
	for _, r := range f.Replies {
		if later, ok := errors.AsType[*message.StaleHomeError](r.Err); ok {
			return message.MarkNotRun(later)
		}
	}
	e := f.Plan.ShortfallError(code, f.Tally)
	e.R = f.Tally.Need()
	e.Message = fmt.Sprintf("too few owners answered: %s", f.Plan.DescribeTally(f.Tally))
	return e
}

// release returns the buffers of the result to the reader. The result must not be used afterwards.
func (f *Result) release() { f.collector.release() }

// mostlyRemoved reports whether a replica has listed more removed items than others in the i-th range.
func (f *Result) mostlyRemoved(i int) bool {
	return slices.ContainsFunc(f.Replies, func(r Reply) bool {
		if !f.isMergeable(r) || r.Under == nil || i >= len(r.Under.Pages) {
			return false
		}
		records, shown := r.Under.Pages[i].Records, 0
		for at := range records {
			if records[at].Shows(f.Merged.Over(r.Under.Clock)) {
				shown++
			}
		}
		return 2*shown < len(records)
	})
}

// countHolders counts the replicas that hold the whole merge, and lists those that would count if they did.
func (f *Result) countHolders(need quorum.Count) (held *quorum.Tally, lacking []kv.NodeID) {
	held = f.Plan.NewTally(need)
	for _, v := range f.Tally.Votes {
		if !v.Yes {
			held.No(v.Owner, v.Reason)
		}
	}
	for _, r := range f.Replies {
		switch {
		case r.Err != nil || r.From != r.Owner || !r.Standing:
		case r.Record.Covers(f.Merged):
			held.Yes(r.From)
		default:
			lacking = append(lacking, r.From)
		}
	}
	return held, lacking
}

// ItemSums returns the sums for the kinds that the read has counted.
func (f *Result) ItemSums() (all []message.ItemSum) {
	first := true
	for i := range f.Replies {
		r := &f.Replies[i]
		if r.Err != nil || !r.Standing || r.Under == nil {
			continue
		}
		for at, n := range r.Under.Counts {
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

// RecordAt returns the result for one of the requested records. Index 0 is the key's own record, and the items follow.
func (f *Result) RecordAt(i int) Result {
	if i == 0 {
		return *f
	}
	return f.Project(func(h *message.Found) (r kv.Record) {
		if i <= len(h.Items) {
			r = h.Items[i-1]
		}
		return r
	})
}

// Project returns the result for the one record that the function record selects from each reply.
func (f *Result) Project(record func(*message.Found) kv.Record) Result {
	out := Result{Plan: f.Plan, Tally: f.Tally, minReap: f.minReap, Replies: make([]Reply, 0, len(f.Replies))}
	for _, r := range f.Replies {
		r.Record = kv.Record{}
		if r.Err == nil && r.Under != nil {
			r.Record = record(r.Under)
		}
		out.Replies = append(out.Replies, r)
		out.Merge(r)
	}
	return out
}

// findDot finds the value with the dot d, in the record of key or of a requested item. i is its index among that
// record's siblings, or -1.
func (f *Result) findDot(key kv.Key, d vclock.Dot) (at kv.Key, found Result, i int) {
	for n := range len(f.Items) + 1 {
		found = f.RecordAt(n)
		i = slices.IndexFunc(found.Merged.Live, func(v kv.Version) bool { return v.Dot == d })
		if i >= 0 {
			if n > 0 {
				item := f.Items[n-1]
				key = item.Of(key)
			}
			return key, found, i
		}
	}
	return key, found, -1
}
