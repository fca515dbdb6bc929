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

// Reply is what one node answered to a fetch.
type Reply struct {
	message.FetchReply
	From  kv.NodeID
	Owner kv.NodeID // for whom it counts: from itself, or the one it stands in for
	took  time.Duration
	Err   error
}

// Result are the answers that a read has heard and their merge, which dominates
// every clock that was counted.
type Result struct {
	Plan    quorum.Plan
	Tally   *quorum.Tally
	Merged  kv.Record
	Replies []Reply        // in order of arrival
	minReap uint64         // the reap number that all were to learn before they answered
	maxReap uint64         // of the reap numbers that owners in good standing know
	Items   []message.Item // that were asked for beside the key's own record

	FromHome bool // the only reply is the home's, and no later read can contradict it

	collector *collector    // whose room they use
	Kinds     []kv.ItemKind // that stand under the key, for an edit with a premise
}

// HasReplyFrom reports whether a node has said what it holds, in a reply that counts. Other replies take no part in comparisons.
func (f *Result) HasReplyFrom(id kv.NodeID) bool {
	return slices.ContainsFunc(f.Replies, func(r Reply) bool { return r.From == id && r.Err == nil && r.Standing })
}

// Merge takes an answer into what is known. One that is in good standing was
// there when rounds of reaping were confirmed, so that nothing of what it tells
// was reaped, even if it has not heard of the last. One that is not may be of a
// disk that was set back, and bring back deletes.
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

// isMergeable reports whether an answer may be part of the merge.
func (f *Result) isMergeable(r Reply) bool {
	return r.Err == nil && r.Reap >= f.minReap && (r.Standing || r.Reap >= f.maxReap)
}

// ReapNumber is the reap number under which the merge may be stored: the lowest of
// those under which its parts were read.
func (f *Result) ReapNumber() uint64 {
	lowest := uint64(math.MaxUint64)
	for _, r := range f.Replies {
		if f.isMergeable(r) && !r.Record.Absent() {
			lowest = min(lowest, r.Reap)
		}
	}
	return lowest
}

// StaleOwners lists the owners whose answers lack what others hold. Who is an owner for a
// larger n alone than the key was ever written with keeps nothing of it.
func (f *Result) StaleOwners() []kv.NodeID {
	var ids []kv.NodeID
	for _, r := range f.Replies {
		if r.Err == nil && r.From == r.Owner && !r.Record.Covers(f.Merged) && f.Plan.Keeps(r.From, f.Merged) {
			ids = append(ids, r.From)
		}
	}
	return ids
}

// shortfallError is the error of a read that too few owners answered.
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

// countHolders counts the owners that hold all that was found, and lists those that
// would count if they did.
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

// ItemSums are those of the kinds whose items were to be counted.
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

// RecordAt returns the findings on one of the records that were asked for: the key's own, or
// the i-th item, from 1 on.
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

// Project returns the findings on one record among those that the replies hold.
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

// findDot returns where the value under d was told of: in the record of key or of an
// item. i is its place there, -1 if there is none.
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
