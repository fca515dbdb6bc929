package check

// IDSet is an immutable set of operation IDs, stored as a bitmap. nil is the empty set.
type IDSet []uint64

// NewIDSet returns the set of the given IDs.
func NewIDSet(list ...int) IDSet {
	var s IDSet
	for _, id := range list {
		s = s.With(id)
	}
	return s
}

// Has reports whether id is in the set.
func (s IDSet) Has(id int) bool { return id/64 < len(s) && s[id/64]>>(id%64)&1 == 1 }

// With returns a copy of s that also contains id.
func (s IDSet) With(id int) IDSet {
	out := make(IDSet, max(len(s), id/64+1))
	copy(out, s)
	out[id/64] |= 1 << (id % 64)
	return out
}

// Union returns a new set with the IDs of both s and t.
func (s IDSet) Union(t IDSet) IDSet {
	out := make(IDSet, max(len(s), len(t)))
	copy(out, s)
	for i, w := range t {
		out[i] |= w
	}
	return out
}

// forEach calls fn for each ID in the set, in ascending order.
func (s IDSet) forEach(fn func(id int)) {
	for i := range len(s) * 64 {
		if s.Has(i) {
			fn(i)
		}
	}
}

// findFirst returns the smallest ID in the set for which ok returns true.
func (s IDSet) findFirst(ok func(id int) bool) (int, bool) {
	for i := range len(s) * 64 {
		if s.Has(i) && ok(i) {
			return i, true
		}
	}
	return 0, false
}

// List returns the IDs in ascending order.
func (s IDSet) List() []int {
	out := []int{}
	s.forEach(func(id int) { out = append(out, id) })
	return out
}
