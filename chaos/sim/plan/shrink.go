package plan

import "slices"

// Shrink returns a subset of the plan that still fails, and from which no single fault or operation can be
// removed. try executes a plan, and reports whether it fails and whether there is time for more attempts. If
// time runs out, Shrink returns the smallest failing plan so far.
func Shrink(p Plan, try func(Plan) (fails, more bool)) Plan {
	for {
		before := len(p.Faults) + len(p.Ops)
		var more bool
		if p, more = shrinkFaults(p, try); more {
			p, more = shrinkOps(p, try)
		}
		if !more || len(p.Faults)+len(p.Ops) == before {
			return p
		}
	}
}

func shrinkFaults(p Plan, try func(Plan) (fails, more bool)) (Plan, bool) {
	faults, more := minimizeList(p.Faults, func(kept []Fault) (bool, bool) {
		q := p
		q.Faults = kept
		return try(q)
	})
	p.Faults = faults
	return p, more
}

func shrinkOps(p Plan, try func(Plan) (fails, more bool)) (Plan, bool) {
	ops, more := minimizeList(p.Ops, func(kept []Op) (bool, bool) {
		q := p
		q.Ops = kept
		return try(q)
	})
	p.Ops = ops
	return p, more
}

// minimizeList removes the elements of list that the failure does not need. It first tries to remove halves,
// and finally single elements (delta debugging, Zeller and Hildebrandt, 2002).
func minimizeList[T any](list []T, try func([]T) (fails, more bool)) ([]T, bool) {
	for size := max(1, len(list)/2); ; size /= 2 {
		for at := 0; at < len(list); {
			kept := slices.Delete(slices.Clone(list), at, min(at+size, len(list)))
			fails, more := try(kept)
			if fails {
				list = kept
			} else {
				at += size
			}
			if !more {
				return list, false
			}
		}
		if size <= 1 {
			return list, true
		}
	}
}
