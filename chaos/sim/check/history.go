// Package check records what the clients of a simulation saw, and checks it against the cluster's guarantees.
//
// The checkers do not trust the cluster's vector clocks. A [History] derives its own causal order from the
// context tokens that clients received and sent: for each write, the writes that it must replace and those
// that it may replace. It also records when disks lost data, because the guarantees have limits after such
// losses. The package never accesses a node, and its checks return violations instead of failing a test.
package check

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/kv"
)

// Outcome says whether, as far as its client knows, an operation succeeded, failed, or may have taken effect.
type Outcome string

// These are the possible outcomes of an operation. An Unknown outcome stays unknown, even if later reads show
// the write.
const (
	Pending Outcome = "pending" // the operation is in progress or has not begun
	OK      Outcome = "ok"
	Failed  Outcome = "failed" // a write was certainly not applied, or a read returned an error
	Unknown Outcome = "unknown"
)

// Operation is a planned operation together with its result. Begin and End are sequence numbers of the
// history, so any two of them are strictly ordered.
type Operation struct {
	plan.Op
	Outcome    Outcome
	Begin, End int           // sequence numbers; 0 until the operation begins or ends
	BeginTime  time.Duration // virtual time at which the operation began
	EndTime    time.Duration // virtual time at which the operation ended
	Code       kv.Code

	// Must and May bound the set of writes that the operation's context token covers. The token covers all
	// writes in Must, and possibly others in May. A write replaces the writes that its token covers.
	Must, May IDSet
	// ReplacesAll is true for overwrites and conditional writes. They replace every value that their
	// coordinator holds, whether or not their context token covers it.
	ReplacesAll bool
	HasContext  bool // the request carries a context token
	IsRetried   bool // a node has received an attempt with a write ID that was not marked as the first
	// CutOffAttempts counts the attempts that are not known to have had a reachable majority of replicas in sync or,
	// for a put with a write ID, all of them.
	CutOffAttempts int
	// StrayUntil is the sequence number until which an attempt was in progress that the client had abandoned, and that could not reach
	// any replica that has acknowledged the operation.
	StrayUntil   int
	hasConverged bool // the replicas have converged since the operation ended

	Number        uint64 // the counter value that a Query read, or the sequence number that a TakeNumber got
	Duplicates    uint64 // sum of the repeated increments that a Query may still show, because their receipts are in transit
	Fields        [plan.HashFields]int
	Result        IDSet // writes whose values a read returned
	Deleted       bool  // the read reported a tombstone
	Floor         IDSet // writes that the read must reflect, because its context token covers them
	WriteID       kv.WriteID
	Acked         []string
	Fallbacks     map[string]string // maps each fallback node that acknowledged the write to the replica that it replaced
	lostUnnoticed bool              // a node that acknowledged the write has since lost data without noticing
	lost          bool              // every node that acknowledged the write has since lost data
}

// MayBeApplied reports whether the operation is a write that may have been applied by now.
func (r *Operation) MayBeApplied() bool {
	return r.Kind != plan.Read && r.Kind != plan.Query && r.Begin > 0 && r.Outcome != Failed
}

// isStrict reports whether the operation uses a strict quorum, which the freshness guarantee requires.
func (r *Operation) isStrict() bool { return !r.Sloppy }

// Describe returns the operation's result as a line for a failure report.
func (r *Operation) Describe() string {
	parts := []string{fmt.Sprintf("#%d %s %s", r.ID, r.Kind, r.Outcome)}
	parts = append(parts, fmt.Sprintf("(%v to %v)", r.BeginTime.Round(plan.Tick), r.EndTime.Round(plan.Tick)))
	if r.Code != "" {
		parts = append(parts, string(r.Code))
	}
	switch {
	case r.Kind == plan.Read && r.Outcome == OK:
		parts = append(parts, fmt.Sprintf("shows %v", r.Result.List()))
		if r.Deleted {
			parts = append(parts, "and a tombstone")
		}
	case r.Outcome == OK:
		parts = append(parts, fmt.Sprintf("acknowledged by %v", r.Acked))
	}
	if r.Kind != plan.Read {
		parts = append(parts, fmt.Sprintf("with a context that covers %v", r.Must.List()))
	}
	return strings.Join(parts, " ")
}

// History records the operations of a run as clients saw them, and the data that disks have lost. Only the
// scheduler's goroutine may use it.
type History struct {
	Ops           []*Operation // indexed by operation ID; nil where minimizing a failed plan removed the operation
	lastSeq       int
	losses        map[string][]DiskLoss
	layoutChanges bool // the run includes topology changes, so records move between nodes
	membersLeave  bool // a member may leave the cluster during the run
	aging         bool // values expire and tombstones are garbage-collected during the run
	plan          plan.Plan
	now           func() time.Duration

	SplitBrain bool // one side of a network partition has tried to remove nodes of the other
	// ReunitedAt marks the end of a split brain. It is the history's sequence number at which the last
	// removed node exited.
	ReunitedAt     int
	HomesEnabledAt int // when all members knew that the bucket is linearizable, as a sequence number; 0 until then
	// TimeLeapt means that wrong clocks have moved the cluster's time so far ahead that every tombstone can be garbage-collected.
	TimeLeapt bool

	// Quarantined holds the writes that are still in quarantine after the cluster has healed.
	Quarantined map[NodeKey]IDSet
}

// NewHistory returns a history in which all operations of the plan are pending. now returns the virtual time.
func NewHistory(p plan.Plan, now func() time.Duration) *History {
	last := -1
	for _, o := range p.Ops {
		last = max(last, o.ID)
	}
	h := &History{Ops: make([]*Operation, last+1), losses: make(map[string][]DiskLoss), aging: p.Aging, plan: p, now: now}
	h.layoutChanges = slices.ContainsFunc(p.Faults, plan.Fault.ChangesLayout)
	h.membersLeave = slices.ContainsFunc(p.Faults, func(f plan.Fault) bool { return f.ChangesLayout() && f.Kind != plan.Join })
	for _, o := range p.Ops {
		h.Ops[o.ID] = &Operation{Op: o, Outcome: Pending}
	}
	return h
}

// NextSeq returns a new sequence number, which orders an event after all earlier events in the history.
func (h *History) NextSeq() int {
	h.lastSeq++
	return h.lastSeq
}

// MarkConverged records that the replicas have converged, so that later reads must reflect even the sloppy writes so far.
func (h *History) MarkConverged() {
	for _, o := range h.Ops {
		if o != nil {
			o.hasConverged = true
		}
	}
}

// Op returns the operation with the given ID, or nil if the plan has none.
func (h *History) Op(id int) *Operation {
	if id >= len(h.Ops) {
		return nil
	}
	return h.Ops[id]
}

// ForEachWrite calls fn for every write to the key that may have been applied.
func (h *History) ForEachWrite(key int, fn func(*Operation)) {
	for _, r := range h.Ops {
		if r != nil && r.Key == key && r.MayBeApplied() {
			fn(r)
		}
	}
}

// mayReplace returns the writes that the operation r is allowed to have replaced, according to the history so
// far.
//
// An overwrite may replace any write that began before one of its attempts was acknowledged, so one with an unknown outcome may take
// effect late. It must not replace later writes, even if another attempt is still in flight. Without a majority, it may also replace
// a write that began within one [plan.Tick] of it, because timestamps cannot order the two.
func (h *History) mayReplace(r *Operation) IDSet {
	if !r.ReplacesAll {
		return r.May
	}
	all := slices.Clone(r.May)
	h.ForEachWrite(r.Key, func(w *Operation) {
		if w != r && (!r.precedes(w) || (!r.HasMajority() && w.BeginTime < r.BeginTime+plan.Tick)) {
			all = all.With(w.ID)
		}
	})
	return all
}

// TokenBounds returns the writes that a context token must cover and those that it may cover, given the
// values that were returned with it. The token must cover these values and their causal histories. It may
// also cover writes that may have expired or been garbage-collected. If the reply reported a tombstone
// (deleted), the token may cover any delete too.
func (h *History) TokenBounds(key int, values IDSet, deleted bool) (must, may IDSet) {
	must, may = slices.Clone(values), slices.Clone(values)
	values.forEach(func(id int) {
		must = must.Union(h.Ops[id].Must)
		may = may.Union(h.mayReplace(h.Ops[id]))
	})
	if deleted || h.aging || h.TimeLeapt {
		h.ForEachWrite(key, func(w *Operation) {
			if deleted && w.Kind == plan.Delete || h.MayHaveVanished(w) {
				may = may.With(w.ID).Union(h.mayReplace(w))
			}
		})
	}
	return must, may
}

// accountsFor reports whether a read result is consistent with the write w having happened. The result
// consists of values, and a tombstone if deleted is true. It is consistent if it shows w, if w may have
// expired or been garbage-collected, or if it shows a write that may have replaced w directly or indirectly.
func (h *History) accountsFor(w *Operation, values IDSet, deleted bool) bool {
	if values.Has(w.ID) || w.Kind == plan.Delete && deleted || h.MayHaveVanished(w) {
		return true
	}
	_, may := h.TokenBounds(w.Key, values, deleted)
	return may.Has(w.ID)
}

// MayHaveVanished reports whether a write may have left no trace by now, because it is a value that has
// expired or a delete whose tombstone has been garbage-collected.
func (h *History) MayHaveVanished(w *Operation) bool {
	switch {
	case w.Begin == 0:
		return false
	case !h.aging:
		return h.TimeLeapt && w.Kind == plan.Delete
	case w.Kind == plan.Delete:
		return h.now() >= min(w.BeginTime, w.issuedAt())+plan.IDMemory
	}
	return w.TTL > 0 && h.now() >= w.BeginTime+w.TTL-h.plan.ExpiryTolerance()
}
