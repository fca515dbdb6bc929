// Package trials says how many random runs a test makes. By default these are few, so that all tests together pass
// within minutes; with TRIALS=all, as in CI, they are all. A number, as in TRIALS=20, makes so many times all of
// them, to hunt a rare failure. TRIALS=few is for the race detector, under which a run takes ten times as long.
package trials

import (
	"flag"
	"os"
	"strconv"
	"strings"

	_ "pgregory.net/rapid" // whose flag is set below
)

// share is the part of all runs that are made by default.
var share = shareOf(os.Getenv("TRIALS"))

func shareOf(setting string) uint64 {
	if setting == "few" {
		return 20
	}
	return 5
}

// times is how often all runs are made; 0: a share of them.
var times, _ = strconv.ParseUint(strings.Replace(os.Getenv("TRIALS"), "all", "1", 1), 10, 32)

func init() { //nolint:gochecknoinits // the checks of rapid are counted by a flag
	if _, chosen := os.LookupEnv("RAPID_CHECKS"); times == 0 && !chosen {
		const checks = 100
		_ = flag.Set("rapid.checks", strconv.FormatUint(checks/share, 10)) // rapid has registered it
	}
}

// All reports whether tests run at their full size.
func All() bool { return times > 0 }

// Of returns how many of so many runs to make, at least one.
func Of(runs uint64) uint64 {
	if All() {
		return runs * times
	}
	return max(1, runs/share)
}

// SetParallel lets so many parallel tests run at once, unless -parallel is given. TestMain calls it where tests mostly wait
// for gossip: the default of one for each processor would leave the processors idle. With TRIALS=few, tests take turns.
func SetParallel(tests int) {
	if os.Getenv("TRIALS") == "few" {
		tests = 1
	}
	_ = flag.Set("test.parallel", strconv.Itoa(tests)) // package testing has registered it
}
