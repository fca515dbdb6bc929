package sim

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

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
	Op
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
	Fields        [HashFields]int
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
	return r.Kind != Read && r.Kind != Query && r.Begin > 0 && r.Outcome != Failed
}

// isStrict reports whether promise 2 holds for the operation.
func (r *Operation) isStrict() bool { return !r.Sloppy }

// History is what happened in a run, as its clients saw it. It is written by
// the gate's goroutine.
type History struct {
	Ops           []*Operation // by the ID of the operation
	lastSeq       int
	losses        map[string][]DiskLoss
	layoutChanges bool // the layout changes, and records move
	membersLeave  bool // a member may go
	aging         bool // values expire, and deletes are reaped
	plan          Plan
	now           func() time.Duration

	SplitBrain     bool // sides of a cut removed each other
	ReunitedAt     int  // when the last node ended because of that
	HomesEnabledAt int  // when all members knew that a bucket has homes
}

// DiskLoss is a moment at which a node's disk lost something.
type DiskLoss struct {
	at         int
	Unsynced   bool  // only what had not been synced
	Unnoticed  bool  // the node cannot have noticed
	SnapshotAt int   // of a disk that was set back: when its backup was made
	Hinted     IDSet // the writes that stand-ins were still holding for the node
}

func NewHistory(p Plan, now func() time.Duration) *History {
	last := -1
	for _, o := range p.Ops {
		last = max(last, o.ID)
	}
	h := &History{Ops: make([]*Operation, last+1), losses: make(map[string][]DiskLoss), aging: p.Aging, plan: p, now: now}
	h.layoutChanges = slices.ContainsFunc(p.Faults, Fault.ChangesLayout)
	h.membersLeave = slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.ChangesLayout() && f.Kind != Join })
	for _, o := range p.Ops {
		h.Ops[o.ID] = &Operation{Op: o, Outcome: Pending}
	}
	return h
}

func (h *History) NextSeq() int {
	h.lastSeq++
	return h.lastSeq
}

func (h *History) RecordLoss(node string, l DiskLoss) {
	l.at = h.NextSeq()
	h.losses[node] = append(h.losses[node], l)
}

// applyLosses sets what the losses so far mean for r.
func (h *History) applyLosses(r *Operation) {
	hit := func(node string, silent bool) bool {
		return slices.ContainsFunc(h.losses[node], func(l DiskLoss) bool {
			return l.at > r.Begin && (!l.Unsynced || r.Async) && (l.Unnoticed || !silent)
		})
	}
	r.lostUnnoticed = slices.ContainsFunc(r.Acked, func(node string) bool { return hit(node, true) })
	r.lost = !slices.ContainsFunc(r.Acked, func(node string) bool { return !hit(node, false) && !h.lostAfterHandoff(r, node) })
	if h.layoutChanges && !r.lost { // others may have the copies by now
		losers := 0
		for node := range h.losses {
			if hit(node, false) {
				losers++
			}
		}
		r.lost = losers >= len(r.Acked) || h.membersLeave && losers >= r.W // a member that has gone may have had a copy beyond w
	}
}

// MayBeLost reports whether disk losses excuse a read that misses the acknowledged write r.
func (h *History) MayBeLost(r *Operation) bool {
	h.applyLosses(r)
	return r.lost || r.lostUnnoticed
}

// mayReappear reports whether what the write r replaced may show again: it was on a
// backup to which a disk was set back since without anybody knowing, and all that
// told of its replacement may have been folded or reaped before.
func (h *History) mayReappear(replaced int, r *Operation) bool {
	if !h.aging {
		return false
	}
	for _, losses := range h.losses {
		if slices.ContainsFunc(losses, func(l DiskLoss) bool {
			return l.Unnoticed && l.at > r.Begin && l.SnapshotAt > h.Ops[replaced].Begin
		}) {
			return true
		}
	}
	return false
}

// lostAfterHandoff reports whether a stand-in had given the write to its owner when that
// one lost it: it keeps it no longer than until then.
func (h *History) lostAfterHandoff(r *Operation, node string) bool {
	return slices.ContainsFunc(h.losses[r.Fallbacks[node]], func(l DiskLoss) bool {
		return l.at > r.Begin && !l.Unsynced && !l.Hinted.Has(r.ID)
	})
}

// parseAcks are the nodes that an answer names: owners, and stand-ins, which are
// named as "stand-in for owner", with the owners of these.
func parseAcks(acked, hinted []string) (all []string, standIn map[string]string) {
	all, standIn = slices.Clone(acked), make(map[string]string)
	for _, s := range hinted {
		name, owner, _ := strings.Cut(s, " for ")
		all = append(all, name)
		standIn[name] = owner
	}
	return all, standIn
}

// ForEachWrite calls fn with every write of the key that may have been applied.
func (h *History) ForEachWrite(key int, fn func(*Operation)) {
	for _, r := range h.Ops {
		if r != nil && r.Key == key && r.MayBeApplied() {
			fn(r)
		}
	}
}

// Tick is the resolution of the times of write ids and of siblings.
const Tick = time.Millisecond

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
		if w != r && (r.End == 0 || w.Begin < r.End || w.BeginTime < r.BeginTime+Tick) {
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
			if deleted && w.Kind == Delete || h.MayHaveVanished(w) {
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
	if values.Has(w.ID) || w.Kind == Delete && deleted || h.MayHaveVanished(w) {
		return true
	}
	_, may := h.TokenBounds(w.Key, values, deleted)
	return may.Has(w.ID)
}

// Value is what the operation writes: its ID, and bytes to fill a large one.
func (o Op) Value() []byte {
	v := "value-" + strconv.Itoa(o.ID)
	if o.Large {
		v += strings.Repeat(".", kv.InlineLimit)
	}
	return []byte(v)
}

// IDOfValue returns the operation that wrote a value.
func IDOfValue(b []byte) (int, error) {
	text, _, _ := strings.Cut(string(b), ".")
	id, err := strconv.Atoi(strings.TrimPrefix(text, "value-"))
	if err != nil {
		return 0, fmt.Errorf("no operation wrote the value %q", text)
	}
	return id, nil
}

// NewWriteID makes the id under which all attempts of the operation go, issued by the
// client's clock.
func (o Op) NewWriteID(seed uint64, now time.Time) kv.WriteID {
	draw := uint64(0)
	return kv.NewWriteID(now, func() uint64 {
		draw++
		return Mix(seed, SaltID, uint64(o.ID), draw)
	})
}

// IDSet is a set of operations.
type IDSet []uint64

func (s IDSet) Has(id int) bool { return id/64 < len(s) && s[id/64]>>(id%64)&1 == 1 }

// With returns s and id.
func (s IDSet) With(id int) IDSet {
	out := make(IDSet, max(len(s), id/64+1))
	copy(out, s)
	out[id/64] |= 1 << (id % 64)
	return out
}

func (s IDSet) Union(t IDSet) IDSet {
	out := make(IDSet, max(len(s), len(t)))
	copy(out, s)
	for i, w := range t {
		out[i] |= w
	}
	return out
}

// forEach calls fn with the members in ascending order.
func (s IDSet) forEach(fn func(id int)) {
	for i := range len(s) * 64 {
		if s.Has(i) {
			fn(i)
		}
	}
}

// findFirst returns the least member for which ok holds.
func (s IDSet) findFirst(ok func(id int) bool) (int, bool) {
	for i := range len(s) * 64 {
		if s.Has(i) && ok(i) {
			return i, true
		}
	}
	return 0, false
}

func (s IDSet) List() []int {
	out := []int{}
	s.forEach(func(id int) { out = append(out, id) })
	return out
}

func NewIDSet(list ...int) IDSet {
	var s IDSet
	for _, id := range list {
		s = s.With(id)
	}
	return s
}
