package vclock

import "slices"

// Versioned is a value together with the dot of the write that created it.
type Versioned[V any] struct {
	Dot   Dot
	Value V
}

// Set is a dotted version vector set. Clock holds the writes that the set has seen, and Live holds the values
// that none of those writes has replaced. Live is sorted by dot, and Clock covers all its dots. The zero Set
// is empty.
type Set[V any] struct {
	Clock Clock
	Live  []Versioned[V]
}

// Merge returns the union of the histories of s and t. It is commutative, associative and idempotent,
// provided that no dot is ever used for two different values.
func (s Set[V]) Merge(t Set[V]) Set[V] {
	return Set[V]{Clock: s.Clock.Merge(t.Clock), Live: mergeLive(s, t)}
}

// mergeLive merges the sorted values of two sets. A value that is in both sets is kept. A value that is in
// only one set is dropped if the other set's clock covers its dot, because the other set has then seen the
// value and replaced it.
func mergeLive[V any](s, t Set[V]) []Versioned[V] {
	var out []Versioned[V]
	a, b := s.Live, t.Live
	for len(a) > 0 || len(b) > 0 {
		switch order := compareHeads(a, b); {
		case order == 0:
			out, a, b = append(out, a[0]), a[1:], b[1:]
		case order < 0:
			if !t.Clock.Covers(a[0].Dot) {
				out = append(out, a[0])
			}
			a = a[1:]
		default:
			if !s.Clock.Covers(b[0].Dot) {
				out = append(out, b[0])
			}
			b = b[1:]
		}
	}
	return out
}

// compareHeads compares the dots of the first elements of a and b. An empty list sorts last.
func compareHeads[V any](a, b []Versioned[V]) int {
	switch {
	case len(a) == 0:
		return 1
	case len(b) == 0:
		return -1
	}
	return a[0].Dot.Compare(b[0].Dot)
}

// Write adds the value v to s, and returns the new set and the dot that identifies the write. The clock
// "seen" is the writer's causal context: values whose dots it covers are replaced, and all others remain as
// siblings of v. The new dot's counter is one more than the actor's highest counter in s or in seen.
func (s Set[V]) Write(seen Clock, actor Actor, v V) (Set[V], Dot) {
	d := Dot{Actor: actor, Counter: 1 + max(s.Clock.Counter(actor), seen.Counter(actor))}
	next := s.Without(func(x Versioned[V]) bool { return seen.Covers(x.Dot) })
	next.Clock = s.Clock.Merge(seen).With(d)
	at, _ := slices.BinarySearchFunc(next.Live, d, func(x Versioned[V], d Dot) int { return x.Dot.Compare(d) })
	next.Live = slices.Insert(next.Live, at, Versioned[V]{Dot: d, Value: v})
	return next, d
}

// Without returns s without the values for which drop returns true. The clock still covers their dots, so a
// merge does not bring them back.
func (s Set[V]) Without(drop func(Versioned[V]) bool) Set[V] {
	kept := make([]Versioned[V], 0, len(s.Live)+1)
	for _, x := range s.Live {
		if !drop(x) {
			kept = append(kept, x)
		}
	}
	return Set[V]{Clock: s.Clock, Live: kept}
}

// Holds reports whether s has a live value with the dot d.
func (s Set[V]) Holds(d Dot) bool {
	_, ok := slices.BinarySearchFunc(s.Live, d, func(x Versioned[V], d Dot) int { return x.Dot.Compare(d) })
	return ok
}

// Replaced reports whether s has seen d but does not hold its value.
func (s Set[V]) Replaced(d Dot) bool { return s.Clock.Covers(d) && !s.Holds(d) }
