package kv

import "github.com/starling-kv/starling/internal/base/invariant"

// assertMerged checks that a merge has kept the history of both inputs.
func assertMerged(out, a, b Record) {
	for _, in := range []Record{a, b} {
		if !out.Clock.Dominates(in.Clock) || out.NMax < in.NMax {
			invariant.Failf("a merge turns the clock %v and n=%d into %v and n=%d", in.Clock, in.NMax, out.Clock, out.NMax)
		}
		for _, v := range out.Live {
			if in.Replaced(v.Dot) && !out.isKept(&v) && v.Value.Kind != KindEnd { // see [Record.restoreExpiry]
				invariant.Failf("a merge brings back the replaced sibling %v", v.Dot)
			}
		}
	}
}

// assertLaterVersion checks a home's new version of a record. Every replica would acknowledge one that is not later
// than old, and then discard it in the merge.
func assertLaterVersion(old *Home, epoch, step uint64) {
	if old.compare(&Home{Number: epoch, Step: step}) >= 0 {
		invariant.Failf("a home writes version %#x.%d over %#x.%d", epoch, step, old.Number, old.Step)
	}
}
