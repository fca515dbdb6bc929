package sim

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// Report is what came of a run.
type Report struct {
	Plan       Plan
	Trace      uint64 // hash of all that happened, in its order
	Events     int
	Virtual    time.Duration // time that passed in the run
	Outcomes   map[Outcome]int
	Violations []Violation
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
		Outcomes: make(map[Outcome]int), Violations: w.violations, FalseSiblings: w.falseSiblings,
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

// Describe tells what became of an operation.
func (r *Operation) Describe() string {
	parts := []string{fmt.Sprintf("#%d %s %s", r.ID, r.Kind, r.Outcome)}
	if r.Code != "" {
		parts = append(parts, string(r.Code))
	}
	switch {
	case r.Kind == Read && r.Outcome == OK:
		parts = append(parts, fmt.Sprintf("shows %v", r.Result.List()))
		if r.Deleted {
			parts = append(parts, "and a delete")
		}
	case r.Outcome == OK:
		parts = append(parts, fmt.Sprintf("by %v", r.Acked))
	}
	if r.Kind != Read {
		parts = append(parts, fmt.Sprintf("having seen %v", r.Must.List()))
	}
	return strings.Join(parts, " ")
}

// Failed reports whether a promise was broken.
func (r Report) Failed() bool { return len(r.Violations) > 0 }

// Checkers lists the checkers that complained, each once, the first first.
func (r Report) Checkers() []string { return Checkers(r.Violations) }

// Checkers returns the names of the checkers that reported the violations, each once, in order of first appearance.
func Checkers(violations []Violation) (names []string) {
	for _, v := range violations {
		if !slices.Contains(names, v.Checker) {
			names = append(names, v.Checker)
		}
	}
	return names
}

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

// totals sums up many runs.
type totals struct {
	runs     int
	virtual  time.Duration
	events   int
	reaped   uint64
	restored int
	layouts  int
	slowest  time.Duration // to converge
	outcomes map[Outcome]int
	faults   map[FaultKind]int
}

func (s *totals) add(r Report) {
	if s.outcomes == nil {
		s.outcomes, s.faults = make(map[Outcome]int), make(map[FaultKind]int)
	}
	s.runs++
	s.virtual += r.Virtual
	s.events += r.Events
	s.reaped += r.Reaped
	s.restored += r.Restored
	s.layouts += r.Layouts
	s.slowest = max(s.slowest, r.Converged)
	for o, n := range r.Outcomes {
		s.outcomes[o] += n
	}
	for _, f := range r.Plan.Faults {
		s.faults[f.Kind]++
	}
}

// String is one line: runs, simulated time, operations, faults by kind.
func (s *totals) String() string {
	ops := s.outcomes[OK] + s.outcomes[Failed] + s.outcomes[Unknown]
	var kinds []string
	count := 0
	for _, k := range slices.Concat(FaultKinds(), ChangeKinds()) {
		if n := s.faults[k]; n > 0 {
			kinds = append(kinds, fmt.Sprintf("%s %d", k, n))
			count += n
		}
	}
	return fmt.Sprintf("%d seeds, %v simulated, %d events, %d operations (%d ok, %d failed, %d unknown), %d faults (%s), "+
		"%d new layouts, %d records reaped meanwhile, %d values restored, converged in %v at most",
		s.runs, s.virtual.Round(time.Second), s.events, ops, s.outcomes[OK], s.outcomes[Failed], s.outcomes[Unknown],
		count, strings.Join(kinds, ", "), s.layouts, s.reaped, s.restored, s.slowest)
}
