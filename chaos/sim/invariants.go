package sim

import (
	"fmt"
	"strings"
)

// reportInvariants turns the nodes' failed assertions into violations, so that the plan is shrunk as for any checker.
func (w *world) reportInvariants() {
	for _, failure := range w.invariants.Drain() {
		w.violatef("invariant", "%s", failure)
	}
}

// stopInvariants panics if a failed assertion has not been reported. Many directed tests never look at the violations.
func (w *world) stopInvariants() {
	if failures := w.invariants.Stop(); len(failures) > 0 {
		panic(fmt.Sprintf("seed %d: broken invariant: %s", w.plan.Seed, strings.Join(failures, "; ")))
	}
}
