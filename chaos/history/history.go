// Package history checks the requests and responses that the clients of a chaos run have recorded. The
// checkers do no I/O. They do not trust the nodes' vector clocks: the harness itself records which values
// each client had read before it wrote.
package history

import (
	"fmt"
	"time"
)

// Outcome is the result of a write, as far as its client knows.
type Outcome uint8

// The possible outcomes of a write.
const (
	Unknown Outcome = iota // the write may take effect at any later time
	Acknowledged
	Refused // the cluster guarantees that the write has no effect
)

// Span holds the times at which a request was sent and its response arrived, measured from the start of the
// run.
type Span struct{ Start, End time.Duration }

// Verdict is the result of one checker.
type Verdict struct {
	Checker string `json:"checker"`
	// Checked is the number of things that were checked, and Unit names them, for example "reads".
	Checked    int      `json:"checked"`
	Unit       string   `json:"unit"`
	Violations int      `json:"broken"`
	Note       string   `json:"note,omitempty"`
	Examples   []string `json:"examples,omitempty"`
}

const maxExamples = 5

// AddViolationf counts a violation. It keeps the formatted description for the first few.
func (v *Verdict) AddViolationf(format string, args ...any) {
	if v.Violations++; len(v.Examples) < maxExamples {
		v.Examples = append(v.Examples, fmt.Sprintf(format, args...))
	}
}
