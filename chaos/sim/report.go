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

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
)

// Report is the result of a run.
type Report struct {
	Plan       plan.Plan
	Trace      uint64 // hash of all events, in order
	Events     int
	Virtual    time.Duration // virtual time that the run took
	Outcomes   map[check.Outcome]int
	Violations []check.Violation
	Coverage   Coverage
	// Reaped counts the records that garbage collection removed, or whose vector clocks it compacted, before
	// the faults ended.
	Reaped uint64
	Narrow uint64 // completed rounds of garbage collection that left out a member
	// Converged is the time that the replicas took to become identical after the faults ended.
	Converged  time.Duration
	Changed    time.Duration // time that the last layout change took to finish after the faults ended
	Restored   int           // number of values restored from quarantine at the end of the run
	Layouts    int           // number of ring layouts created after the initial one
	Members    int           // bit mask of the machines that are members at the end
	Operations []string      // one line for each operation, with its outcome
}

func (w *world) buildReport() Report {
	r := Report{
		Plan: w.plan, Trace: w.sched.TraceHash(), Events: w.sched.Released, Virtual: w.sched.Now(),
		Outcomes: make(map[check.Outcome]int), Violations: w.violations,
		Reaped: w.reapedBeforeHeal, Converged: w.convergeTime, Changed: w.changeTime, Restored: w.restored,
		Layouts: int(w.view.Newest().Version()) - 1, Narrow: w.narrow, Coverage: w.coverage,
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

// Failed reports whether the run has violated a guarantee.
func (r Report) Failed() bool { return len(r.Violations) > 0 }

// Checkers returns the names of the checkers that failed, each once, in order of first failure.
func (r Report) Checkers() []string { return check.Checkers(r.Violations) }

// String returns the violations, the plan, and the outcome of each operation.
func (r Report) String() string {
	var b strings.Builder
	for _, v := range r.Violations {
		fmt.Fprintf(&b, "VIOLATION %v\n", v)
	}
	fmt.Fprintf(&b, "%v", r.Plan)
	for _, line := range r.Operations {
		b.WriteString(line + "\n")
	}
	fmt.Fprintf(&b, "seed %d trace %016x\n", r.Plan.Seed, r.Trace)
	return b.String()
}

// shrinkTime limits the real time that is spent on shrinking a failure.
const shrinkTime = 20 * time.Second

// Explain returns the report of a failed run: the violations, the command that replays the seed, and the
// smallest plan found that fails the same checker.
func Explain(t *testing.T, r Report) string {
	t.Helper()
	small := shrinkFailure(t, r)
	var b strings.Builder
	fmt.Fprintf(&b, "seed %d violates a guarantee at commit %s\n", r.Plan.Seed, buildCommit())
	for _, v := range r.Violations {
		fmt.Fprintf(&b, "  %v\n", v)
	}
	replay := "make sim SEED"
	if regions, narrow := r.Plan.RoundTrip > 0, r.Plan.ReplicasOnly; r.Plan.Mix == nil && (regions || narrow || !r.Plan.HasDevices) {
		replay = fmt.Sprintf("go test ./chaos/sim -run '^TestSim$' -sim.regions=%t -sim.narrow=%t -sim.devices=%t -sim.seed",
			regions, narrow, r.Plan.HasDevices)
	}
	if r.Plan.Mix != nil {
		kind := "contended"
		if r.Plan.Aging {
			kind = "mixed"
		}
		replay = fmt.Sprintf("go test ./chaos/sim -run '^TestSim$' -sim.plans=%s -sim.devices=%t -sim.seed", kind, r.Plan.HasDevices)
	}
	fmt.Fprintf(&b, "replay it: %s=%d\n", replay, r.Plan.Seed)
	fmt.Fprintf(&b, "the smallest failing plan found has %d of %d operations and %d of %d faults:\n",
		len(small.Plan.Ops), len(r.Plan.Ops), len(small.Plan.Faults), len(r.Plan.Faults))
	return b.String() + small.String()
}

// shrinkFailure removes operations and faults from the plan of a failed run, and returns the report of the
// smallest plan that still fails.
func shrinkFailure(t *testing.T, r Report) Report {
	t.Helper()
	started := time.Now()
	best := r
	plan.Shrink(r.Plan, func(p plan.Plan) (fails, more bool) {
		again := Execute(t, p)
		if fails = sameFailure(r, again); fails {
			best = again
		}
		return fails, time.Since(started) < shrinkTime
	})
	return best
}

// sameFailure reports whether the first checker that failed in run a also fails in run b.
func sameFailure(a, b Report) bool {
	return b.Failed() && slices.Contains(b.Checkers(), a.Checkers()[0])
}

// buildCommit returns the Git commit that the running code was built from, or "unknown".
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
