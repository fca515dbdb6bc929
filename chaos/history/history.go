// Package history judges what clients did and saw. The checkers are pure functions, and rely on
// nothing that a node says about causality: the harness notes which values each write had read.
package history

import (
	"fmt"
	"time"
)

// Outcome is the end of a write.
type Outcome uint8

// The outcomes.
const (
	Unknown Outcome = iota // the write may take effect at any later time
	Acknowledged
	Refused // the write provably has no effect
)

// Span is the time from a request to its answer, counted from the start of the run.
type Span struct{ Start, End time.Duration }

// Verdict is the result of one checker.
type Verdict struct {
	Checker string `json:"checker"`
	// Checked counts the Unit that the checker has judged, and Broken the violations.
	Checked    int      `json:"checked"`
	Unit       string   `json:"unit"`
	Violations int      `json:"broken"`
	Note       string   `json:"note,omitempty"`
	Examples   []string `json:"examples,omitempty"`
}

const maxExamples = 5

// AddViolationf counts a violation.
func (v *Verdict) AddViolationf(format string, args ...any) {
	if v.Violations++; len(v.Examples) < maxExamples {
		v.Examples = append(v.Examples, fmt.Sprintf(format, args...))
	}
}
