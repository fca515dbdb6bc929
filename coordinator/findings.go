package coordinator

import (
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Reply is what one node answered to a fetch.
type Reply struct {
	FetchReply
	From  kv.NodeID
	Owner kv.NodeID // for whom it counts: from itself, or the one it stands in for
	took  time.Duration
	Err   error
}

// ReadResult are the answers that a read has heard and their merge, which dominates
// every clock that was counted.
type ReadResult struct {
	Plan    Plan
	Tally   *Tally
	Merged  kv.Record
	Replies []Reply // in order of arrival
	minReap uint64  // the reap number that all were to learn before they answered
	maxReap uint64  // of the reap numbers that owners in good standing know
	Items   []Item  // that were asked for beside the key's own record

	FromHome bool // the only reply is the home's, and no later read can contradict it

	collector *collector    // whose room they use
	Kinds     []kv.ItemKind // that stand under the key, for an edit with a premise
}

// Merge takes an answer into what is known. One that is in good standing was
// there when rounds of reaping were confirmed, so that nothing of what it tells
// was reaped, even if it has not heard of the last. One that is not may be of a
// disk that was set back, and bring back deletes.
func (f *ReadResult) Merge(r Reply) {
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

func (f *ReadResult) mergeRecord(r Reply) {
	if f.isMergeable(r) && !f.Merged.Covers(r.Record) {
		f.Merged = f.Merged.Merge(r.Record)
	}
}

// isMergeable reports whether an answer may be part of the merge.
func (f *ReadResult) isMergeable(r Reply) bool {
	return r.Err == nil && r.Reap >= f.minReap && (r.Standing || r.Reap >= f.maxReap)
}

// ReapNumber is the reap number under which the merge may be stored: the lowest of
// those under which its parts were read.
func (f *ReadResult) ReapNumber() uint64 {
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
func (f *ReadResult) StaleOwners() []kv.NodeID {
	var ids []kv.NodeID
	for _, r := range f.Replies {
		if r.Err == nil && r.From == r.Owner && !r.Record.Covers(f.Merged) && f.Plan.Keeps(r.From, f.Merged) {
			ids = append(ids, r.From)
		}
	}
	return ids
}

// shortfallError is the error of a read that too few owners answered.
func (f *ReadResult) shortfallError(code kv.Code) error {
	for _, r := range f.Replies {
		if later, ok := errors.AsType[*StaleHomeError](r.Err); ok {
			return MarkNotRun(later)
		}
	}
	e := f.Plan.ShortfallError(code, f.Tally)
	e.R = f.Tally.Need()
	e.Message = fmt.Sprintf("too few owners answered: %s", f.Plan.DescribeTally(f.Tally))
	return e
}

// release returns the buffers of the result to the reader. The result must not be used afterwards.
func (f *ReadResult) release() { f.collector.release() }
