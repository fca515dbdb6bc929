package coordinator

import (
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/starling-kv/starling/kv"
)

// reply is what one node answered to a fetch.
type reply struct {
	FetchReply
	from  kv.NodeID
	owner kv.NodeID // for whom it counts: from itself, or the one it stands in for
	took  time.Duration
	err   error
}

// findings are the answers that a read has heard and their merge, which dominates
// every clock that was counted.
type findings struct {
	plan    plan
	tally   *Tally
	merged  kv.Record
	replies []reply // in order of arrival
	learnt  uint64  // the reap number that all were to learn before they answered
	highest uint64  // of the reap numbers that owners in good standing know
	items   []Item  // that were asked for beside the key's own record

	fromHome bool // the only reply is the home's, and no later read can contradict it

	by    *collector    // whose room they use
	kinds []kv.ItemKind // that stand under the key, for an edit with a premise
}

// merge takes an answer into what is known. One that is in good standing was
// there when rounds of reaping were confirmed, so that nothing of what it tells
// was reaped, even if it has not heard of the last. One that is not may be of a
// disk that was set back, and bring back deletes.
func (f *findings) merge(r reply) {
	if r.Standing && r.Reap > f.highest {
		f.highest = r.Reap
		f.merged = kv.Record{}
		for _, earlier := range f.replies {
			f.add(earlier)
		}
		return
	}
	f.add(r)
}

func (f *findings) add(r reply) {
	if f.merges(r) && !f.merged.Covers(r.Record) {
		f.merged = f.merged.Merge(r.Record)
	}
}

// merges reports whether an answer may be part of the merge.
func (f *findings) merges(r reply) bool {
	return r.err == nil && r.Reap >= f.learnt && (r.Standing || r.Reap >= f.highest)
}

// number is the reap number under which the merge may be stored: the lowest of
// those under which its parts were read.
func (f *findings) number() uint64 {
	lowest := uint64(math.MaxUint64)
	for _, r := range f.replies {
		if f.merges(r) && !r.Record.Absent() {
			lowest = min(lowest, r.Reap)
		}
	}
	return lowest
}

// behind lists the owners whose answers lack what others hold. Who is an owner for a
// larger n alone than the key was ever written with keeps nothing of it.
func (f *findings) behind() []kv.NodeID {
	var ids []kv.NodeID
	for _, r := range f.replies {
		if r.err == nil && r.from == r.owner && !r.Record.Covers(f.merged) && f.plan.keeps(r.from, f.merged) {
			ids = append(ids, r.from)
		}
	}
	return ids
}

// unreached is the error of a read that too few owners answered.
func (f *findings) unreached(code kv.Code) error {
	for _, r := range f.replies {
		if later, ok := errors.AsType[*StaleHomeError](r.err); ok {
			return MarkNotRun(later)
		}
	}
	e := f.plan.shortfall(code, f.tally)
	e.R = f.tally.Need()
	e.Message = fmt.Sprintf("too few owners answered: %s", f.plan.state(f.tally))
	return e
}
