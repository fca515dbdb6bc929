package sim

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/sim/check"
	"github.com/starling-kv/starling/internal/sim/plan"
)

// Report is what came of a run.
type Report struct {
	Plan       plan.Plan
	Trace      uint64 // hash of all that happened, in its order
	Events     int
	Virtual    time.Duration // time that passed in the run
	Outcomes   map[check.Outcome]int
	Violations []check.Violation
	// FalseSiblings counts values that showed for a while after one of their
	// attempts had been replaced; they are no broken promise.
	FalseSiblings int
	// Reaped counts records that were reaped, or their clocks folded, before all
	// was healed; Converged is what the replicas took to be the same after that.
	Reaped     uint64
	Converged  time.Duration
	Changed    time.Duration // what the last change of the layout took to end, once all was healed
	Restored   int           // values that were restored from quarantine at the end
	Layouts    int           // that came after the first one
	Members    int           // at the end, by their bits
	Operations []string      // each with its outcome
}

func (w *world) buildReport() Report {
	r := Report{
		Plan: w.plan, Trace: w.sched.TraceHash(), Events: w.sched.Released, Virtual: w.sched.Now(),
		Outcomes: make(map[check.Outcome]int), Violations: w.violations, FalseSiblings: w.falseSiblings,
		Reaped: w.reapedBeforeHeal, Converged: w.convergeTime, Changed: w.changeTime, Restored: w.restored, Layouts: int(w.view.Newest().Version()) - 1,
	}
	for _, m := range w.members() {
		r.Members |= 1 << m.index
	}
	for _, rec := range w.history.Ops {
		if rec == nil {
			continue
		}
		r.Outcomes[rec.Outcome]++
		r.Operations = append(r.Operations, rec.Describe())
	}
	return r
}

// Failed reports whether a promise was broken.
func (r Report) Failed() bool { return len(r.Violations) > 0 }

// Checkers lists the checkers that complained, each once, the first first.
func (r Report) Checkers() []string { return check.Checkers(r.Violations) }

// String is what a person needs to see of a failure.
func (r Report) String() string {
	var b strings.Builder
	for _, v := range r.Violations {
		fmt.Fprintf(&b, "BROKEN %v\n", v)
	}
	fmt.Fprintf(&b, "%v", r.Plan)
	for _, line := range r.Operations {
		b.WriteString(line + "\n")
	}
	fmt.Fprintf(&b, "seed %d trace %016x\n", r.Plan.Seed, r.Trace)
	return b.String()
}

// shrinkTime bounds how long a failure is shrunk, in real time.
const shrinkTime = 20 * time.Second

// Explain returns what a person needs to see of a run that failed: what broke,
// the command that replays it, and the shortest history found that breaks the
// same promise.
func Explain(t *testing.T, r Report) string {
	t.Helper()
	small := shrinkFailure(t, r)
	var b strings.Builder
	fmt.Fprintf(&b, "seed %d breaks a promise, at commit %s\n", r.Plan.Seed, buildCommit())
	for _, v := range r.Violations {
		fmt.Fprintf(&b, "  %v\n", v)
	}
	fmt.Fprintf(&b, "replay it: make sim SEED=%d\n", r.Plan.Seed)
	fmt.Fprintf(&b, "the shortest history found that fails, %d of %d operations and %d of %d faults:\n",
		len(small.Plan.Ops), len(r.Plan.Ops), len(small.Plan.Faults), len(r.Plan.Faults))
	return b.String() + small.String()
}

// shrinkFailure shrinks the plan of a failed run.
func shrinkFailure(t *testing.T, r Report) Report {
	t.Helper()
	begun := time.Now()
	best := r
	plan.Shrink(r.Plan, func(p plan.Plan) (fails, more bool) {
		again := Execute(t, p)
		if fails = sameFailure(r, again); fails {
			best = again
		}
		return fails, time.Since(begun) < shrinkTime
	})
	return best
}

// sameFailure reports whether b breaks what a broke first.
func sameFailure(a, b Report) bool {
	return b.Failed() && slices.Contains(b.Checkers(), a.Checkers()[0])
}

// buildCommit is the commit that the running code was built from, as far as known.
func buildCommit() string {
	if c := os.Getenv("STARLING_COMMIT"); c != "" {
		return c
	}
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, s := range info.Settings {
			if s.Key == "vcs.revision" {
				return s.Value
			}
		}
	}
	out, err := exec.CommandContext(context.Background(), "git", "rev-parse", "--short", "HEAD").Output()
	if err != nil {
		return "unknown"
	}
	return strings.TrimSpace(string(out))
}
