// Package invariant switches on assertions that are too costly for production. Only tests and the simulation enable them.
//
// Guard every assertion, so that production pays one branch, and evaluates no arguments:
//
//	if invariant.Enabled && next < old {
//		invariant.Failf("the epoch falls from %d to %d", old, next)
//	}
//
// Assert only what a node itself decides or stores. Its inputs may break any order, because repairs, retries and
// rolled-back peers deliver old records.
package invariant

import (
	"flag"
	"fmt"
	"slices"
	"sync"
)

// Enabled says whether assertions run. It may change only while no node is running. It is not a constant under a build
// tag, because tests would then need a compilation of their own.
var Enabled bool

// EnableForTests is called by TestMain. It leaves the assertions off if benchmarks will run, whose figures they would distort.
func EnableForTests() {
	flag.Parse()
	Enabled = flag.Lookup("test.bench").Value.String() == ""
}

// maxRecorded limits the failures that a [Recorder] keeps. Later ones are mostly consequences of the first.
const maxRecorded = 10

// A Recorder collects failed assertions, which would otherwise panic.
type Recorder struct{ failures []string }

var (
	mu     sync.Mutex // guards active and its failures
	active *Recorder
)

// StartRecording enables the assertions, and collects the failures of the whole process until [Recorder.Stop]. Tests that
// call it cannot run in parallel.
func StartRecording() *Recorder {
	mu.Lock()
	defer mu.Unlock()
	active = new(Recorder)
	if !Enabled { // otherwise nodes may be reading it
		Enabled = true
	}
	return active
}

// Drain returns the distinct failures since the previous call, in their order.
func (r *Recorder) Drain() (failures []string) {
	mu.Lock()
	defer mu.Unlock()
	failures, r.failures = r.failures, nil
	return failures
}

// Stop makes later failures panic again, and returns the remaining ones.
func (r *Recorder) Stop() []string {
	mu.Lock()
	if active == r {
		active = nil
	}
	mu.Unlock()
	return r.Drain()
}

// Failf reports a broken invariant. It panics unless a [Recorder] is active.
func Failf(format string, args ...any) {
	failure := fmt.Sprintf(format, args...)
	mu.Lock()
	defer mu.Unlock()
	if active == nil {
		panic("broken invariant: " + failure)
	}
	if len(active.failures) < maxRecorded && !slices.Contains(active.failures, failure) {
		active.failures = append(active.failures, failure)
	}
}
