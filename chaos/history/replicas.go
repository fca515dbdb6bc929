package history

import (
	"maps"
	"slices"
)

// Dots checks that a dot, the identifier of one write to a key, always refers to the same value on all
// replicas. The zero value is ready to use.
type Dots struct {
	values  map[[2]string]string
	verdict Verdict
}

// Observe records that a replica holds value under the given dot of a key.
func (d *Dots) Observe(key, dot, value string) {
	if d.values == nil {
		d.values = make(map[[2]string]string)
	}
	switch first, known := d.values[[2]string{key, dot}]; {
	case !known:
		d.values[[2]string{key, dot}] = value
	case first != value:
		d.verdict.AddViolationf("the dot %s of %s refers to both %s and %s", dot, key, first, value)
	}
}

// Verdict returns the result for all observations so far.
func (d *Dots) Verdict() Verdict {
	v := d.verdict
	v.Checker, v.Unit, v.Checked = "dot uniqueness", "dots", len(d.values)
	return v
}

// Replicas holds the state of one record on each node. Owners lists the nodes that should have a replica.
type Replicas struct {
	Owners []string
	Hashes map[string]string // maps a node's name to the hash of its copy of the record
}

// Equal reports whether all owners hold the same version of the record, or none of them holds it.
func (r Replicas) Equal() bool {
	return !slices.ContainsFunc(r.Owners, func(o string) bool { return r.Hashes[o] != r.Hashes[r.Owners[0]] })
}

// CheckConvergence reports a violation for each record in the map whose replicas hold different versions. The
// first argument is the total number of records compared, and is used only in the report.
func CheckConvergence(records int, left map[string]Replicas) Verdict {
	v := Verdict{Checker: "convergence", Unit: "records", Checked: records}
	for _, name := range slices.Sorted(maps.Keys(left)) {
		if r := left[name]; !r.Equal() {
			v.AddViolationf("%s differs among its replicas %v: %v", name, r.Owners, r.Hashes)
		}
	}
	return v
}
