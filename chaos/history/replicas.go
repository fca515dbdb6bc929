package history

import (
	"maps"
	"slices"
)

// Dots checks that a dot of a key names one value, on all replicas and at all times.
type Dots struct {
	values  map[[2]string]string
	verdict Verdict
}

// Observe notes the value that a replica holds under a dot.
func (d *Dots) Observe(key, dot, value string) {
	if d.values == nil {
		d.values = make(map[[2]string]string)
	}
	switch first, known := d.values[[2]string{key, dot}]; {
	case !known:
		d.values[[2]string{key, dot}] = value
	case first != value:
		d.verdict.AddViolationf("the dot %s of %s names %s and %s", dot, key, first, value)
	}
}

// Verdict judges all observations so far.
func (d *Dots) Verdict() Verdict {
	v := d.verdict
	v.Checker, v.Unit, v.Checked = "dot uniqueness", "dots", len(d.values)
	return v
}

// Replicas is the state of one record on its owners.
type Replicas struct {
	Owners []string
	Hashes map[string]string // of the canonical state, by node
}

// Equal reports whether all owners hold the same state, or none of them holds any.
func (r Replicas) Equal() bool {
	return !slices.ContainsFunc(r.Owners, func(o string) bool { return r.Hashes[o] != r.Hashes[r.Owners[0]] })
}

// CheckConvergence judges the records that were not yet equal when the time was over, of so many in all.
func CheckConvergence(records int, left map[string]Replicas) Verdict {
	v := Verdict{Checker: "convergence", Unit: "records", Checked: records}
	for _, name := range slices.Sorted(maps.Keys(left)) {
		if r := left[name]; !r.Equal() {
			v.AddViolationf("%s differs among its owners %v: %v", name, r.Owners, r.Hashes)
		}
	}
	return v
}
