package check

import (
	"fmt"
	"slices"

	"github.com/starling-kv/starling/internal/sim/plan"
)

// Violation is a broken promise.
type Violation struct {
	Checker string
	Text    string
	// Reappeared is a value that shows although it was replaced; of a write that was
	// attempted twice that is a false sibling, which goes away by itself.
	Reappeared *Operation
}

// String is the checker and what it saw.
func (v Violation) String() string { return v.Checker + ": " + v.Text }

func NewViolation(checker, format string, args ...any) Violation {
	return Violation{Checker: checker, Text: fmt.Sprintf(format, args...)}
}

// Checkers returns the names of the checkers that reported the violations, each once, in order of first appearance.
func Checkers(violations []Violation) (names []string) {
	for _, v := range violations {
		if !slices.Contains(names, v.Checker) {
			names = append(names, v.Checker)
		}
	}
	return names
}

// CheckRead judges the answer of a read by what is promised of every read, by
// what its context asks, and by what quorums that overlap promise.
func (h *History) CheckRead(r *Operation) []Violation {
	out := h.checkValues(r.Key, r.Result, fmt.Sprintf("read #%d", r.ID))
	out = append(out, h.checkSession(r)...)
	return append(out, h.checkFreshness(r)...)
}

// checkValues judges values that are shown together: each was written, and none
// is in the history of another.
func (h *History) checkValues(key int, values IDSet, where string) []Violation {
	var out []Violation
	values.forEach(func(id int) {
		switch w := h.Op(id); {
		case w == nil || w.Key != key || w.Begin == 0:
			out = append(out, NewViolation("set", "%s shows #%d, which nobody has written to k%d", where, id, key))
		case w.Outcome == Failed:
			out = append(out, NewViolation("not applied", "%s shows #%d, which was reported as not applied", where, id))
		default:
			if s, ok := w.Must.findFirst(func(s int) bool { return s != id && values.Has(s) }); ok && !h.mayReappear(s, w) {
				v := NewViolation("causal", "%s shows #%d beside #%d, whose context had seen it", where, s, id)
				v.Reappeared = h.Ops[s]
				out = append(out, v)
			}
		}
	})
	return out
}

// checkSession judges a read that was given a floor. What was reaped is missing
// from all owners as is what all who held it lost: where things are reaped, no
// promise is made for the latter.
func (h *History) checkSession(r *Operation) []Violation {
	var out []Violation
	r.Floor.forEach(func(id int) {
		w := h.Ops[id]
		if h.aging && len(h.losses) > 0 && h.MayBeLost(w) {
			return
		}
		if v, bad := h.checkReflects(r, w, "session"); bad {
			out = append(out, v)
		}
	})
	return out
}

// checkFreshness judges a read by the writes that were acknowledged before it
// began and whose quorum its own overlaps. What all nodes that acknowledged a
// write have lost since is lost, and of one that was set back by less than it can
// notice nothing is promised, see [History.applyLosses].
func (h *History) checkFreshness(r *Operation) []Violation {
	var out []Violation
	h.ForEachWrite(r.Key, func(w *Operation) {
		overlap := h.plan.QuorumsOverlap(r.Op, w.Op) && r.isStrict() && w.isStrict()
		if w.Outcome != OK || w.End > r.Begin || !overlap || h.MayBeLost(w) {
			return
		}
		if v, bad := h.checkReflects(r, w, "freshness"); bad {
			out = append(out, v)
		}
	})
	return out
}

// checkReflects reports whether the answer of r shows that w was seen.
func (h *History) checkReflects(r, w *Operation, checker string) (v Violation, bad bool) {
	if !h.accountsFor(w, r.Result, r.Deleted) {
		return NewViolation(checker, "read #%d shows %v and not #%d, nor anything that replaced it", r.ID, r.Result.List(), w.ID), true
	}
	if s, ok := w.Must.findFirst(func(s int) bool { return s != w.ID && r.Result.Has(s) }); ok {
		v = NewViolation(checker, "read #%d shows #%d, which #%d had replaced", r.ID, s, w.ID)
		v.Reappeared = h.Ops[s]
		return v, true
	}
	return Violation{}, false
}

// CheckFinal judges what all replicas of a key hold together once all is
// healed: live are the siblings, tombstones among them.
func (h *History) CheckFinal(key int, live IDSet) []Violation {
	out := h.checkValues(key, live, "the final state")
	for i := range out {
		if len(h.losses) == 0 {
			out[i].Reappeared = nil // all attempts are known by now, unless a disk forgot one
		}
	}
	h.ForEachWrite(key, func(w *Operation) {
		if w.Outcome != OK {
			return
		}
		if h.applyLosses(w); w.lost {
			return
		}
		if !h.accountsFor(w, live, false) {
			out = append(out, NewViolation("set", "#%d was acknowledged by %v and is lost: k%d holds %v", w.ID, w.Acked, key, live.List()))
		}
		if s, ok := w.Must.findFirst(func(s int) bool { return s != w.ID && live.Has(s) }); ok && !h.mayReappear(s, w) {
			v := NewViolation("resurrection", "k%d holds #%d, which #%d (acknowledged) had replaced", key, s, w.ID)
			if len(h.losses) > 0 {
				v.Reappeared = h.Ops[s]
			}
			out = append(out, v)
		}
	})
	return out
}

// RecheckReads judges all reads again by the outcomes that are known by now.
func (h *History) RecheckReads() []Violation {
	var out []Violation
	for _, r := range h.Ops {
		if r == nil || r.Kind != plan.Read {
			continue
		}
		if id, ok := r.Result.findFirst(func(id int) bool { w := h.Op(id); return w != nil && w.Outcome == Failed }); ok {
			out = append(out, NewViolation("not applied", "read #%d shows #%d, which was reported as not applied", r.ID, id))
		}
	}
	return out
}
