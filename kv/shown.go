package kv

import "cmp"

// The following methods read a record by last-write-wins rules: the visible data is the latest value plus all
// increments.

// Latest returns the value with the latest timestamp, ignoring values written before since. The older values
// stay in the record until a write that has seen them replaces them.
func (r Record) Latest(since HLC) (last Version, ok bool) {
	for i := range r.Live {
		v := &r.Live[i]
		if v.Value.Kind != KindValue || r.isGone(&v.Value, since) {
			continue
		}
		if !ok || cmp.Or(cmp.Compare(v.Value.Stamp, last.Value.Stamp), v.Dot.Compare(last.Dot)) > 0 {
			last, ok = *v, true
		}
	}
	return last, ok
}

// Shows reports whether r has a value or an increment that was written at or after since.
func (r Record) Shows(since HLC) bool {
	if _, ok := r.Latest(since); ok {
		return true
	}
	_, ok := r.Added(since)
	return ok
}

// Number returns the latest value plus all increments that count. The result ok is false if there is neither.
// If the value is not a number, Number returns an error, and clients see the value without the increments.
//
// If the value is written as a float, such as 1e3, the sum stays in Fraction even if it is integral, until a
// float is added. Redis clients may not add integers to such a value.
func (r Record) Number(since HLC) (n Number, ok bool, err error) {
	if r.hasRoot() {
		if n, _, ok = r.Counter(since); ok {
			return n, true, nil
		}
	}
	n, ok = r.Added(since)
	v, hasValue := r.Latest(since)
	if !hasValue {
		return n.foldFraction(), ok, nil
	}
	if v.Value.External {
		return Number{}, true, ErrNotNumber
	}
	base, err := ParseNumber(string(v.Value.Inline))
	if err != nil {
		return Number{}, true, err
	}
	return base.plusIncrements(n), true, nil
}

// plusIncrements returns the base value n plus the sum of its increments. A base that was written as a float
// stays a float if only integers were added.
func (n Number) plusIncrements(added Number) Number {
	sum := n.Plus(added)
	if n.Fraction != 0 && added.Fraction == 0 {
		return sum
	}
	return sum.foldFraction()
}

// LastShown returns the timestamp of the latest visible value or increment in r, the record of an item. The
// item is gone if its key expires after that time. The result ok is false if nothing is visible.
func (r Record) LastShown() (last HLC, ok bool) {
	for i := range r.Live {
		v := &r.Live[i]
		shows := v.Value.Kind == KindValue || v.Value.Kind == KindTotal && r.netTotal(v).count > 0
		if shows && !r.isGone(&v.Value, 0) {
			last, ok = max(last, v.Value.Stamp), true
		}
	}
	return last, ok
}
