package check

import (
	"fmt"
	"slices"

	"github.com/starling-kv/starling/chaos/sim/plan"
)

// Violation describes a guarantee that the cluster has broken, and names the checker that detected it.
type Violation struct {
	Checker string
	Text    string
	// Reappeared is set if the violation is a value that is visible although a later write replaced it. If
	// the value's write was retried, this may be only a harmless duplicate sibling, which disappears on its
	// own.
	Reappeared *Operation
}

// String returns the checker's name and its message.
func (v Violation) String() string { return v.Checker + ": " + v.Text }

// NewViolation returns a violation of the named checker with a formatted message.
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

// CheckRead checks the result of a successful read in three ways:
//
//   - Every returned value was really written, and none of them replaces another.
//   - The result reflects all writes that the read's context token covers.
//   - The result reflects every earlier acknowledged write whose quorum overlaps the read's quorum.
func (h *History) CheckRead(r *Operation) []Violation {
	out := h.checkValues(r.Key, r.Result, fmt.Sprintf("read #%d", r.ID))
	if h.plan.Mix != nil {
		return append(out, h.checkEffects(r)...)
	}
	out = append(out, h.checkSession(r)...)
	return append(out, h.checkFreshness(r)...)
}

// checkValues checks values that are visible together: each must have been written, and none may be in the
// causal history of another.
func (h *History) checkValues(key int, values IDSet, where string) []Violation {
	var out []Violation
	values.forEach(func(id int) {
		switch w := h.Op(id); {
		case w == nil || w.Key != key || w.Begin == 0:
			out = append(out, NewViolation("set", "%s shows #%d, which was never written to k%d", where, id, key))
		case w.Outcome == Failed:
			out = append(out, NewViolation("not applied", "%s shows #%d, which was reported as not applied", where, id))
		default:
			if s, ok := w.Must.findFirst(func(s int) bool { return s != id && values.Has(s) }); ok && !h.mayReappear(s, w) {
				v := NewViolation("causal", "%s shows #%d together with #%d, whose context covers it", where, s, id)
				v.Reappeared = h.Ops[s]
				out = append(out, v)
			}
		}
	})
	return out
}

// checkSession checks that a read reflects all writes that the client has already seen, according to the
// read's context token. In runs with garbage collection, writes that a disk failure may have destroyed are
// exempt. A node cannot tell whether such a write was lost, or was deleted and garbage-collected.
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

// checkFreshness checks that a read reflects every write that was acknowledged before the read began and
// whose quorum overlaps the read's. It skips writes that disk losses excuse: see [History.MayBeLost].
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

// checkReflects returns a violation if the read r shows neither the write w nor a write that replaced w, or
// if it shows a value that w replaced.
func (h *History) checkReflects(r, w *Operation, checker string) (v Violation, bad bool) {
	if !h.accountsFor(w, r.Result, r.Deleted) {
		return NewViolation(checker, "read #%d shows %v, without #%d or a write that replaced it", r.ID, r.Result.List(), w.ID), true
	}
	if s, ok := w.Must.findFirst(func(s int) bool { return s != w.ID && r.Result.Has(s) }); ok {
		v = NewViolation(checker, "read #%d shows #%d, which #%d had replaced", r.ID, s, w.ID)
		v.Reappeared = h.Ops[s]
		return v, true
	}
	return Violation{}, false
}

// CheckFinal checks the merged state of all replicas of a key after the cluster has healed. live holds the
// writes that remain as siblings, including tombstones.
func (h *History) CheckFinal(key int, live IDSet) []Violation {
	out := h.checkValues(key, live, "the final state")
	for i := range out {
		if len(h.losses) == 0 {
			// While the run is in progress, a replaced value is allowed to reappear briefly if its write was
			// retried. The field Reappeared grants that exception. In the final state, only a data loss can
			// excuse such a value, so revoke the exception.
			out[i].Reappeared = nil
		}
	}
	h.ForEachWrite(key, func(w *Operation) {
		if w.Outcome != OK {
			return
		}
		if h.applyLosses(w); w.lost || h.awaitsOperator(w) {
			return
		}
		if !h.accountsFor(w, live, false) {
			out = append(out, NewViolation("set", "#%d was acknowledged by %v but is lost: k%d holds %v", w.ID, w.Acked, key, live.List()))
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

// RecheckReads checks that no read has shown a write that was reported as not applied. Call it at the end of
// a run, because a write may fail after the read has ended.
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
