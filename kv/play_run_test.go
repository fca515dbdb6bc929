package kv

import (
	"flag"
	"testing"
)

var (
	modelRuns      = flag.Int("play.runs", 1000, "random runs of the model of counters")
	firstSeed      = flag.Uint64("play.seed", 1, "seed of the first run")
	countFlawRates = flag.Bool("play.rates", false, "count the runs that detect each planted bug")
)

// flaw is a bug that a test plants in a model by leaving out one rule.
type flaw string

const (
	flawNone      flaw = ""
	flawNoBase    flaw = "a removal does not record the removed totals"
	flawNoVoid    flaw = "all attempts under one write id count"
	flawVoidLate  flaw = "a receipt that arrives before its increments is ignored"
	flawVoidEarly flaw = "a duplicate increment is voided before the original arrives"
	flawByAge     flaw = "receipts are dropped by age without checking other replicas"
	flawFoldEarly flaw = "totals are folded while receipts are left"
	flawTakeOver  flaw = "totals of actors in use are folded too"
	flawFoldClock flaw = "the entries of folded totals leave the clock immediately"
	flawPrune     flaw = "merging drops all values but the latest"
	flawResetAll  flaw = "a retried removal also removes later writes"
	flawNoNumber  flaw = "messages from before a reap round are accepted"
)

// TestCounterModel checks counters against the reference model in random runs. The flag -play.runs sets the
// number of runs, and -play.seed replays a run.
func TestCounterModel(t *testing.T) {
	runSeeds(t, runCounterModel, "attempts recognised", "messages refused", "receipts reaped", "records reaped", "totals folded")
}

// TestCounterModelFindsFlaws checks that the model detects each planted bug.
func TestCounterModelFindsFlaws(t *testing.T) {
	checkFindsFlaws(t, runCounterModel, []flaw{
		flawNoBase, flawNoVoid, flawVoidLate, flawVoidEarly, flawByAge, flawFoldEarly,
		flawTakeOver, flawFoldClock, flawPrune, flawResetAll, flawNoNumber,
	})
}

// runSeeds runs a model with many seeds. It fails the test if a run fails, or if one of the named situations
// occurs too rarely.
func runSeeds(t *testing.T, run func(uint64, flaw, map[string]int) string, happens ...string) {
	t.Helper()
	stats := map[string]int{}
	for seed := *firstSeed; seed < *firstSeed+uint64(*modelRuns); seed++ {
		if wrong := run(seed, flawNone, stats); wrong != "" {
			t.Fatalf("-play.seed=%d: %s", seed, wrong)
		}
	}
	t.Logf("%d runs: %v", *modelRuns, stats)
	for _, what := range happens {
		if stats[what] < *modelRuns/200 {
			t.Errorf("%s: %d in %d runs", what, stats[what], *modelRuns)
		}
	}
}

func checkFindsFlaws(t *testing.T, run func(uint64, flaw, map[string]int) string, flaws []flaw) {
	t.Helper()
	for _, f := range flaws {
		t.Run(string(f), func(t *testing.T) {
			most, found := 20_000, 0
			if *countFlawRates {
				most = *modelRuns
			}
			for seed := uint64(1); seed <= uint64(most) && (found == 0 || *countFlawRates); seed++ {
				if run(seed, f, map[string]int{}) != "" {
					found++
				}
			}
			if *countFlawRates {
				t.Logf("%d of %d runs", found, most)
			}
			if found == 0 {
				t.Errorf("not found in %d runs", most)
			}
		})
	}
}
