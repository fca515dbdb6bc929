package check

// IDSet is a set of operations.
type IDSet []uint64

func NewIDSet(list ...int) IDSet {
	var s IDSet
	for _, id := range list {
		s = s.With(id)
	}
	return s
}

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
