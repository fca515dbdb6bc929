package check

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/sim/plan"
	"github.com/starling-kv/starling/kv"
)

// Outcome is what the harness knows of an operation.
type Outcome string

// The outcomes. Unknown is not settled by anything that comes later.
const (
	Pending Outcome = "pending" // under way, or never begun
	OK      Outcome = "ok"
	Failed  Outcome = "failed" // a write: certainly not applied; a read: no answer
	Unknown Outcome = "unknown"
)

// Operation is an operation and what became of it. Moments are numbers of events,
// so that of any two it is known which came first.
type Operation struct {
	plan.Op
	Outcome    Outcome
	Begin, End int           // 0: not yet
	BeginTime  time.Duration // the time of begin
	EndTime    time.Duration // and of end
	Code       kv.Code

	// Must are the writes that the server must know the write to replace, may
	// those that it may take it to: the causal history of the write, from below
	// and from above. For a read they are what its context stands for.
	Must, May IDSet
	// ReplacesAll says that may has no bound: the write replaces what its
	// coordinator holds.
	ReplacesAll bool

	Number        uint64 // of a counter that was looked at
	Fields        [plan.HashFields]int
	Result        IDSet // what a read returned
	Deleted       bool  // it said that a delete is there
	Floor         IDSet // what it had to reflect
	WriteID       kv.WriteID
	Acked         []string
	Fallbacks     map[string]string // of the nodes that acknowledged it, those that did for an owner, with it
	lostUnnoticed bool              // a node that acknowledged it lost part of its disk since, and does not know
	lost          bool              // all of them lost part of theirs
}

// MayBeApplied reports whether the write may have been applied by now.
func (r *Operation) MayBeApplied() bool {
	return r.Kind != plan.Read && r.Kind != plan.Query && r.Begin > 0 && r.Outcome != Failed
}

// isStrict reports whether promise 2 holds for the operation.
func (r *Operation) isStrict() bool { return !r.Sloppy }

// Describe tells what became of an operation.
func (r *Operation) Describe() string {
	parts := []string{fmt.Sprintf("#%d %s %s", r.ID, r.Kind, r.Outcome)}
	if r.Code != "" {
		parts = append(parts, string(r.Code))
	}
	switch {
	case r.Kind == plan.Read && r.Outcome == OK:
		parts = append(parts, fmt.Sprintf("shows %v", r.Result.List()))
		if r.Deleted {
			parts = append(parts, "and a delete")
		}
	case r.Outcome == OK:
		parts = append(parts, fmt.Sprintf("by %v", r.Acked))
	}
	if r.Kind != plan.Read {
		parts = append(parts, fmt.Sprintf("having seen %v", r.Must.List()))
	}
	return strings.Join(parts, " ")
}

// History is what happened in a run, as its clients saw it. It is written by
// the gate's goroutine.
type History struct {
	Ops           []*Operation // by the ID of the operation
	lastSeq       int
	losses        map[string][]DiskLoss
	layoutChanges bool // the layout changes, and records move
	membersLeave  bool // a member may go
	aging         bool // values expire, and deletes are reaped
	plan          plan.Plan
	now           func() time.Duration

	SplitBrain     bool // sides of a cut removed each other
	ReunitedAt     int  // when the last node ended because of that
	HomesEnabledAt int  // when all members knew that a bucket has homes
}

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

func (h *History) NextSeq() int {
	h.lastSeq++
	return h.lastSeq
}

func (h *History) Op(id int) *Operation {
	if id >= len(h.Ops) {
		return nil
	}
	return h.Ops[id]
}

// ForEachWrite calls fn with every write of the key that may have been applied.
func (h *History) ForEachWrite(key int, fn func(*Operation)) {
	for _, r := range h.Ops {
		if r != nil && r.Key == key && r.MayBeApplied() {
			fn(r)
		}
	}
}

// mayReplace is what r may have been taken to replace by now. An overwrite may
// replace what was begun before its client heard how it ended, or so soon after
// it that the times of the two are one; what came later was not there to be
// overwritten, whatever attempt is still on its way.
func (h *History) mayReplace(r *Operation) IDSet {
	if !r.ReplacesAll {
		return r.May
	}
	all := slices.Clone(r.May)
	h.ForEachWrite(r.Key, func(w *Operation) {
		if w != r && (r.End == 0 || w.Begin < r.End || w.BeginTime < r.BeginTime+plan.Tick) {
			all = all.With(w.ID)
		}
	})
	return all
}

// TokenBounds returns what a token stands for that came with these values: exactly
// the values and their histories, and perhaps any delete, if deletes may be
// beside them, and whatever may be gone by now.
func (h *History) TokenBounds(key int, values IDSet, deleted bool) (must, may IDSet) {
	must, may = slices.Clone(values), slices.Clone(values)
	values.forEach(func(id int) {
		must = must.Union(h.Ops[id].Must)
		may = may.Union(h.mayReplace(h.Ops[id]))
	})
	if deleted || h.aging {
		h.ForEachWrite(key, func(w *Operation) {
			if deleted && w.Kind == plan.Delete || h.MayHaveVanished(w) {
				may = may.With(w.ID).Union(h.mayReplace(w))
			}
		})
	}
	return must, may
}

// accountsFor reports whether the write w may rightly be missing from an answer
// that shows the given values and perhaps a delete: something replaced it that
// is there, or that was replaced in its turn.
func (h *History) accountsFor(w *Operation, values IDSet, deleted bool) bool {
	if values.Has(w.ID) || w.Kind == plan.Delete && deleted || h.MayHaveVanished(w) {
		return true
	}
	_, may := h.TokenBounds(w.Key, values, deleted)
	return may.Has(w.ID)
}

// MayHaveVanished reports whether a write may have left no trace by now: a value that has
// expired, or a delete that was reaped.
func (h *History) MayHaveVanished(w *Operation) bool {
	switch {
	case !h.aging || w.Begin == 0:
		return false
	case w.Kind == plan.Delete:
		return h.now() >= w.BeginTime+plan.IDMemory
	}
	return w.TTL > 0 && h.now() >= w.BeginTime+w.TTL-h.plan.ExpiryTolerance()
}
