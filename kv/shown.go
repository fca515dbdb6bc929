package kv

import "cmp"

// What is shown of a record whose values need no context: the latest value and
// all that was added to it.

// Latest returns the value with the latest stamp, unless it was stamped before
// since. The others stay until a write that has seen them.
func (r Record) Latest(since HLC) (last Version, ok bool) {
	for i := range r.Live {
		v := &r.Live[i]
		if v.Value.Kind != KindValue || r.over(&v.Value, since) {
			continue
		}
		if !ok || cmp.Or(cmp.Compare(v.Value.Stamp, last.Value.Stamp), v.Dot.Compare(last.Dot)) > 0 {
			last, ok = *v, true
		}
	}
	return last, ok
}

// Shows reports whether there is a value, or anything that was added, of since or
// later.
func (r Record) Shows(since HLC) bool {
	if _, ok := r.Latest(since); ok {
		return true
	}
	_, ok := r.Added(since)
	return ok
}

// Number returns the value plus all that was added and counts. ok is false if
// there is neither. The error says that the value is no number; it is shown then,
// whatever was added beside it. A value such as 1e3 leaves the sum a fraction, even a
// whole one, until a fraction is added: clients of Redis may not add whole numbers to it.
func (r Record) Number(since HLC) (n Number, ok bool, err error) {
	if r.rooted() {
		if n, _, ok = r.Counter(since); ok {
			return n, true, nil
		}
	}
	n, ok = r.Added(since)
	v, there := r.Latest(since)
	if !there {
		return n.reduced(), ok, nil
	}
	if v.Value.External {
		return Number{}, true, ErrNotNumber
	}
	base, err := ParseNumber(string(v.Value.Inline))
	if err != nil {
		return Number{}, true, err
	}
	return base.with(n), true, nil
}

// with returns the value n with what was added to it.
func (n Number) with(added Number) Number {
	sum := n.Plus(added)
	if n.Fraction != 0 && added.Fraction == 0 {
		return sum
	}
	return sum.reduced()
}

// LastShown returns the stamp of the latest of what r, an item, shows. ok is false if
// it shows nothing, as it does after an end of its key that is later.
func (r Record) LastShown() (last HLC, ok bool) {
	for i := range r.Live {
		v := &r.Live[i]
		shows := v.Value.Kind == KindValue || v.Value.Kind == KindTotal && r.net(v).count > 0
		if shows && !r.over(&v.Value, 0) {
			last, ok = max(last, v.Value.Stamp), true
		}
	}
	return last, ok
}
