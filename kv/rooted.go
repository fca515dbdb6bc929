package kv

import (
	"cmp"
	"math"
	"slices"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/vclock"
)

// rootField is the metadata field in which a counter total names its root.
//
// In a bucket that keeps siblings, a counter is one of the siblings. Its increments add to the value that the
// counter started from, and every other value is a separate sibling. Version vectors cannot tell these apart,
// so each total names the root of its counter: the dot of the starting value or, if there was none, of the
// first increment. Older releases store this field but ignore it.

const rootField = "on"

func rootMeta(root vclock.Dot) []Meta {
	return []Meta{{Name: rootField, Value: string(vclock.AppendDot(nil, root))}}
}

// RootOf returns the root that the counter total s names: the dot of the value or increment that its counter
// started from. Totals have no root in items, in last-write-wins buckets, or if an older release wrote them.
func RootOf(s *Sibling) (root vclock.Dot, ok bool) {
	if s.Kind != KindTotal || len(s.Meta) != 1 || s.Meta[0].Name != rootField {
		return root, false
	}
	rd := wire.NewReader([]byte(s.Meta[0].Value))
	root = vclock.ReadDot(rd)
	return root, rd.Close() == nil
}

// findBaseValue returns the index in r.Live of the value that the counter's increments add to, or -1 if there
// is none. The result counts is false if there are no increments.
//
// If a root was overwritten, concurrent increments add to its replacement, which is the latest numeric value.
// A total without a root can only add to a value with an earlier timestamp.
func (r Record) findBaseValue(since HLC) (at int, counts bool) {
	if r.latestNumber(since, math.MaxUint64) < 0 { // common case: the record has no numeric value
		for i := range r.Live {
			counts = counts || r.isLiveTotal(i, since)
		}
		return -1, counts
	}
	at = -1
	var rootIsIncrement, replaced bool
	var last HLC
	for i := range r.Live {
		if !r.isLiveTotal(i, since) {
			continue
		}
		counts = true
		root, named := RootOf(&r.Live[i].Value)
		switch on, live := findDot(r.Live, root); {
		case !named:
			last = max(last, r.Live[i].Value.Stamp)
		case live && r.isNumber(on, since):
			at = r.laterOf(at, on)
		case r.countsIncrement(root):
			rootIsIncrement = true
		default:
			replaced = true
		}
	}
	switch {
	case at >= 0 || !counts:
		return at, counts
	case replaced:
		return r.latestNumber(since, math.MaxUint64), true
	case rootIsIncrement:
		return -1, true
	}
	return r.latestNumber(since, last), true
}

// isLiveTotal reports whether the i-th sibling is a counter total that has not expired and still has
// increments that count.
func (r Record) isLiveTotal(i int, since HLC) bool {
	v := &r.Live[i]
	return v.Value.Kind == KindTotal && !r.isGone(&v.Value, since) && r.netTotal(v).count > 0
}

// latestNumber returns the index in r.Live of the latest numeric value with a timestamp below before, or -1
// if there is none.
func (r Record) latestNumber(since, before HLC) int {
	at := -1
	for i := range r.Live {
		if r.Live[i].Value.Stamp < before && r.isNumber(i, since) {
			at = r.laterOf(at, i)
		}
	}
	return at
}

// isNumber reports whether the i-th sibling is a value that increments can add to.
func (r Record) isNumber(i int, since HLC) bool {
	s := &r.Live[i].Value
	if s.Kind != KindValue || s.External || r.isGone(s, since) {
		return false
	}
	_, err := ParseNumber(string(s.Inline))
	return err == nil
}

// laterOf returns whichever of the sibling indexes i and k has the later timestamp. If i is -1, it returns k.
func (r Record) laterOf(i, k int) int {
	if i < 0 || cmp.Or(cmp.Compare(r.Live[k].Value.Stamp, r.Live[i].Value.Stamp), r.Live[k].Dot.Compare(r.Live[i].Dot)) > 0 {
		return k
	}
	return i
}

// countsIncrement reports whether the increment with dot d is part of a live total and has not been removed.
func (r Record) countsIncrement(d vclock.Dot) bool {
	if r.Notes != nil {
		if i, ok := r.Notes.findBase(d.Actor); ok && r.Notes.Base[i].Dot.Counter >= d.Counter {
			return false
		}
	}
	for i := range r.Live {
		v := &r.Live[i]
		if v.Value.Kind == KindTotal && v.Dot.Actor == d.Actor {
			return totalOf(&v.Value).from < d.Counter && d.Counter <= v.Dot.Counter
		}
	}
	return false
}

// chooseRoot returns the root that a new increment of r must name for its counter. The argument next is the
// dot of that increment.
func (r Record) chooseRoot(next vclock.Dot) vclock.Dot {
	at, counts := r.findBaseValue(0)
	if !counts {
		if v, ok := r.Latest(0); ok {
			return v.Dot
		}
		return next
	}
	if at >= 0 {
		return r.Live[at].Dot
	}
	for i := range r.Live {
		if !r.isLiveTotal(i, 0) {
			continue
		}
		if root, ok := RootOf(&r.Live[i].Value); ok && r.countsIncrement(root) {
			return root
		}
		next = r.Live[i].Dot
	}
	return next
}

// hasRoot reports whether a counter total of r names a root, which implies that the bucket keeps siblings.
func (r Record) hasRoot() bool {
	for i := range r.Live {
		if _, ok := RootOf(&r.Live[i].Value); ok {
			return true
		}
	}
	return false
}

// Counter returns the value of r's counter in a bucket that keeps siblings. The result on is the dot of the
// value that the increments add to, or zero if there is none. The result ok is false if there are no
// increments.
func (r Record) Counter(since HLC) (n Number, on vclock.Dot, ok bool) {
	at, counts := r.findBaseValue(since)
	if !counts {
		return Number{}, on, false
	}
	n, _ = r.Added(since)
	if at < 0 {
		return n.foldFraction(), on, true
	}
	base, _ := ParseNumber(string(r.Live[at].Value.Inline)) // findBaseValue returns only values that parse as numbers
	return base.plusIncrements(n), r.Live[at].Dot, true
}

// primaryValue returns the value whose TTL applies to the whole key. That is the base value if r has a
// counter with a root, and otherwise the latest value.
func (r Record) primaryValue() (v Version, ok bool) {
	if r.hasRoot() {
		if at, counts := r.findBaseValue(0); at >= 0 {
			return r.Live[at], true
		} else if counts {
			return v, false
		}
	}
	return r.Latest(0)
}

// Crowded reports whether r has values that are siblings of its counter. The totals of such a counter must
// not be combined, because the combined total would have no root and would add to those values.
func (r Record) Crowded() bool {
	if !r.hasRoot() {
		return false
	}
	at, _ := r.findBaseValue(0)
	return slices.ContainsFunc(r.Live, func(v Version) bool { return v.Value.Kind == KindValue && (at < 0 || v.Dot != r.Live[at].Dot) })
}

// Beside filters values, the visible values of r, down to the siblings of its counter. It removes the
// counter's base value, whose dot is on, and other attempts at the same write.
func (r Record) Beside(values []Version, on vclock.Dot) []Version {
	at, ok := findDot(r.Live, on)
	return filterOut(values, func(v Version) bool { return v.Dot == on || ok && sameWrite(v, r.Live[at]) })
}
