// Package trials scales the number of random runs in tests, according to the environment variable TRIALS:
//
//   - If it is unset, tests make a fifth of their runs, so that the whole suite finishes within minutes.
//   - TRIALS=fifth does the same, but also in the simulation, which otherwise runs only a few seeds.
//   - TRIALS=all makes all runs.
//   - A number, as in TRIALS=20, multiplies the full number of runs, to find a rare failure.
//   - TRIALS=few makes a twentieth of the runs. It is meant for the race detector, which slows each run
//     tenfold.
//
// The variable SLOW selects tests instead of scaling them: see [Slow].
//
// Importing the package also makes garbage collection as infrequent as in a real node, unless GOGC is set.
package trials

import (
	"flag"
	"os"
	"runtime/debug"
	"strconv"
	"strings"
	"testing"

	_ "pgregory.net/rapid" // registers the flag rapid.checks, which is set below
)

// divisor divides the number of random runs in tests, unless TRIALS is "all" or a number.
var divisor = divisorFor(os.Getenv("TRIALS"))

func divisorFor(setting string) uint64 {
	if setting == "few" {
		return 20
	}
	return 5
}

// multiplier scales up the number of random runs in tests. It is n for TRIALS=n, and 1 for TRIALS=all. For
// any other setting it is 0, and the number of runs is scaled down by divisor.
var multiplier, _ = strconv.ParseUint(strings.Replace(os.Getenv("TRIALS"), "all", "1", 1), 10, 32)

func init() { //nolint:gochecknoinits // package rapid takes its number of checks from a flag
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(300)
	}
	if _, chosen := os.LookupEnv("RAPID_CHECKS"); multiplier == 0 && !chosen {
		const checks = 100
		_ = flag.Set("rapid.checks", strconv.FormatUint(checks/divisor, 10)) // cannot fail, because package rapid has registered the flag
	}
}

// All reports whether the environment variable TRIALS asks tests to make all of their random runs, and not
// just a fraction.
func All() bool { return multiplier > 0 }

// Slow reports whether the slow tests and all regression seeds should run. SLOW=1 asks for that, and so does [All].
func Slow() bool { return os.Getenv("SLOW") == "1" || All() }

// SkipUnlessSlow leaves a slow test out of a plain go test. The test still runs if [Slow] is true or if -run selects it,
// so a command that names a test never passes by skipping it. Benchmarks are never skipped.
func SkipUnlessSlow(tb testing.TB) {
	tb.Helper()
	if _, isTest := tb.(*testing.T); isTest && !Slow() && flag.Lookup("test.run").Value.String() == "" {
		tb.Skip("this test is slow: set SLOW=1, or select it with -run")
	}
}

// Of returns how many random runs a test should make, given the test's full number of runs. The environment
// variable TRIALS scales that number up or down. The result is at least 1.
func Of(runs uint64) uint64 {
	if All() {
		return runs * multiplier
	}
	return max(1, runs/divisor)
}

// SetParallel sets the number of tests that run in parallel, unless -parallel is given. TestMain calls it in
// packages whose tests mostly wait for gossip, where the default of one test per processor would leave the
// processors idle. With TRIALS=few, tests run one at a time.
func SetParallel(tests int) {
	if os.Getenv("TRIALS") == "few" {
		tests = 1
	}
	_ = flag.Set("test.parallel", strconv.Itoa(tests)) // cannot fail, because package testing has registered the flag
}
