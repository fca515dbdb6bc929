package check

import (
	"slices"

	"github.com/starling-kv/starling/chaos/sim/plan"
)

// CheckQuery checks the counter and the hash fields that a query has returned.
func (h *History) CheckQuery(r *Operation) []Violation {
	out := h.checkCounter(r)
	for i := range r.Fields {
		out = append(out, h.checkField(r, i)...)
	}
	return out
}

// mustReflect reports whether the query r must reflect the write w.
func (h *History) mustReflect(w, r *Operation) bool {
	return w.Outcome == OK && w.End <= r.Begin && !h.MayBeLost(w)
}

// checkCounter checks the counter that a query returned. An acknowledged increment must count exactly once,
// an increment that was reported as not applied must not count, and only r.Duplicates may count twice.
func (h *History) checkCounter(r *Operation) []Violation {
	var out []Violation
	known := uint64(0)
	for _, w := range h.Ops {
		if w == nil || w.Key != r.Key || w.Kind != plan.AddToCounter {
			continue
		}
		share := r.Number >> (2 * w.Slot) & 3
		known |= 3 << (2 * w.Slot)
		switch {
		case share > 1+r.Duplicates>>(2*w.Slot)&3:
			out = append(out, NewViolation("count", "query #%d counts #%d %d times", r.ID, w.ID, share))
		case share > 0 && (w.Begin == 0 || w.Outcome == Failed):
			out = append(out, NewViolation("not applied", "query #%d counts #%d, which was reported as not applied", r.ID, w.ID))
		case share == 0 && h.mustReflect(w, r):
			out = append(out, NewViolation("count", "query #%d does not count #%d, which was acknowledged", r.ID, w.ID))
		}
	}
	if h.mayIncludeBase(r) {
		known |= plan.BaseNumber
	}
	if r.Number&^known != 0 {
		out = append(out, NewViolation("count", "query #%d shows the amount %x, which was never added", r.ID, r.Number&^known))
	}
	return out
}

// mayIncludeBase reports whether the counter value that the query r returned may include the number that a
// PutNumber operation wrote. It returns false if the key has no PutNumber.
//
// It also returns false if the counter certainly existed before the first PutNumber. The number is then a
// conflicting sibling, not the counter's initial value. That is certain if some increment X meets all of
// these conditions:
//
//   - X was acknowledged before the first PutNumber began, so X did not build on the number.
//   - The query is required to reflect X.
//   - No other increment can have started a new counter from the number. Each one either was acknowledged
//     before that PutNumber too, or began after X had ended.
func (h *History) mayIncludeBase(r *Operation) bool {
	first, counts := h.firstPutNumber(r.Key)
	before := func(w *Operation) bool { return w.Outcome == OK && w.End < first }
	return first > 0 && !slices.ContainsFunc(counts, func(one *Operation) bool {
		unseen := func(w *Operation) bool { return w != one && !before(w) && w.Begin < one.End }
		return before(one) && h.mustReflect(one, r) && !slices.ContainsFunc(counts, unseen)
	})
}

// firstPutNumber returns when the key's first PutNumber operation began, as a position in the history. The
// position is 0 if the key has no PutNumber. The second result lists the key's increments. Operations that
// failed or have not begun are ignored.
func (h *History) firstPutNumber(key int) (first int, counts []*Operation) {
	for _, w := range h.Ops {
		switch {
		case w == nil || w.Key != key || w.Begin == 0 || w.Outcome == Failed:
		case w.Kind == plan.PutNumber && (first == 0 || w.Begin < first):
			first = w.Begin
		case w.Kind == plan.AddToCounter:
			counts = append(counts, w)
		}
	}
	return first, counts
}

// fieldWrites returns the operations that have begun to set or remove a hash field.
func (h *History) fieldWrites(key, slot int) (all []*Operation) {
	for _, w := range h.Ops {
		if w != nil && w.Key == key && w.Slot == slot && (w.Kind == plan.SetField || w.Kind == plan.RemoveField) && w.Begin > 0 {
			all = append(all, w)
		}
	}
	return all
}

// checkField checks hash field i in the result of a query. Its value must come from a write to that field,
// and must not have been replaced by a later write that the query is required to see.
func (h *History) checkField(r *Operation, i int) []Violation {
	id, changes := r.Fields[i], h.fieldWrites(r.Key, i)
	if id < 0 {
		return h.checkMissingField(r, i, changes)
	}
	shown := h.Ops[id]
	if shown.Begin == 0 || shown.Outcome == Failed || shown.Kind != plan.SetField || shown.Slot != i {
		return []Violation{NewViolation("field", "query #%d shows #%d in field %d, which was not applied there", r.ID, id, i)}
	}
	for _, w := range changes {
		if w != shown && h.mustFind(w, shown) && h.mustReflect(w, r) && !h.mayPrecedeValue(w) {
			return []Violation{NewViolation("field", "query #%d shows #%d in field %d, which #%d had replaced", r.ID, id, i, w.ID)}
		}
	}
	return nil
}

// mayPrecedeValue reports whether the write w may legitimately lose to an older value because of clock skew.
// A node with a fast clock may have given the older value a timestamp later than the one in w's write ID. So
// this requires a run with clock faults, and a write that has a write ID.
func (h *History) mayPrecedeValue(w *Operation) bool {
	return w.HasWriteID && h.plan.HasClockFaults()
}

// checkMissingField checks a hash field that a query found absent. For every acknowledged write that set the
// field, there must be a removal that may have come after it.
func (h *History) checkMissingField(r *Operation, i int, changes []*Operation) []Violation {
	for _, set := range changes {
		removed := func(w *Operation) bool {
			return w.Kind == plan.RemoveField && w.Outcome != Failed && (!h.mustSpare(w, set) || (w.Retry && h.plan.HasClockFaults()))
		}
		if set.Kind == plan.SetField && h.mustReflect(set, r) && !slices.ContainsFunc(changes, removed) {
			return []Violation{NewViolation("field", "query #%d lacks field %d, although no operation removed #%d", r.ID, i, set.ID)}
		}
	}
	return nil
}

// CheckNumber checks the number that the operation r received from a linearizable key that hands out sequence numbers. r either
// took a new number, or is a query that read the latest one. The numbers must be unique and increasing. If k requests were
// acknowledged before r began, r must receive at least k.
func (h *History) CheckNumber(r *Operation) []Violation {
	if h.SplitBrain || h.HomesEnabledAt == 0 || r.Begin < h.HomesEnabledAt {
		return nil
	}
	before, possible, forgotten := uint64(0), uint64(0), false
	for _, w := range h.numberRequests(r.Key) {
		if h.mayBeForgotten(w) {
			forgotten = true
			continue
		}
		possible += countIf(w.Outcome != OK || w.Begin < h.HomesEnabledAt || w.Number <= r.Number)
		before += countIf(w != r && w.Outcome == OK && w.End < r.Begin)
		if out := r.checkNumberOrder(w); out != nil && w.Begin > h.HomesEnabledAt {
			return out
		}
	}
	if !forgotten && (r.Number > possible || r.Number < before) {
		return []Violation{NewViolation("turns", "#%d returned %d, want between %d and %d", r.ID, r.Number, before, possible)}
	}
	return nil
}

// CheckTornList returns a violation for an atomic list operation that found its list inconsistent. It returns
// none after a split brain or disk losses, or if the bucket was not linearizable.
func (h *History) CheckTornList(r *Operation) []Violation {
	if h.SplitBrain || h.HomesEnabledAt == 0 || slices.ContainsFunc(h.numberRequests(r.Key), h.mayBeForgotten) {
		return nil
	}
	return []Violation{NewViolation("turns", "#%d found a list that is not the result of the earlier changes", r.ID)}
}

// checkNumberOrder compares the numbers that two operations received from the same counter. The numbers must
// differ. If the operation w ended before the operation r began, w must not have the higher number.
func (r *Operation) checkNumberOrder(w *Operation) []Violation {
	switch {
	case w == r || w.Outcome != OK:
	case r.Kind.TakesNumber() && w.Number == r.Number:
		return []Violation{NewViolation("turns", "#%d and #%d both returned %d", w.ID, r.ID, r.Number)}
	case w.End < r.Begin && w.Number > r.Number:
		return []Violation{NewViolation("turns", "#%d returned %d after #%d had returned %d", r.ID, r.Number, w.ID, w.Number)}
	}
	return nil
}

// mayHaveTaken reports whether the operation may have advanced a key that serves as a generator of unique
// numbers.
func (r *Operation) mayHaveTaken() bool {
	return r.Kind.TakesNumber() && r.Begin != 0 && r.Outcome != Failed
}

// numberRequests returns the operations that use the key as a generator of unique numbers, and may have taken
// effect.
func (h *History) numberRequests(key int) []*Operation {
	return slices.DeleteFunc(slices.Clone(h.Ops), func(w *Operation) bool { return w == nil || w.Key != key || !w.mayHaveTaken() })
}

// HasNumberRequests reports whether any operation uses the key as a generator of sequence numbers.
func (h *History) HasNumberRequests(key int) bool {
	return slices.ContainsFunc(h.Ops, func(r *Operation) bool { return r != nil && r.Key == key && r.Kind.TakesNumber() })
}

func countIf(counts bool) uint64 {
	if counts {
		return 1
	}
	return 0
}
