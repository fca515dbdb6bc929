//go:build e2e

package compat

import (
	"maps"
	"math"
	"slices"
	"testing"
)

// A tally counts how often each outcome of a pair has occurred in one cluster.
type tally map[string]int

func (t tally) countRounds() (rounds int) {
	for _, n := range t {
		rounds += n
	}
	return rounds
}

// Every pair runs for screeningRounds. If the share of some outcome then differs by suspiciousGap, the pair runs for decidingRounds
// more, unless the gap closes earlier. Screening only saves time: it can hide a shift, but never cause a report.
const (
	screeningRounds = 24
	suspiciousGap   = 0.25
	decidingRounds  = 16 * screeningRounds
)

// A shift is reported only if the share of an outcome differs by more than scheduling and chance together can explain.
//
// Scheduling: many outcomes depend on whether the requests overlap, or on which is faster. Two clusters can therefore differ for as
// long as they run, even with the same rules. schedulingGap allows for that.
//
// Chance: by Hoeffding's inequality, the gap between two shares of n rounds each exceeds its expected value by g with a probability
// of at most exp(-n*g*g), whatever the shares are, and even if the load changes them from round to round. findShift chooses g so
// that this is falseAlarmRate. A run compares a few hundred outcomes in both directions, so fewer than one in 10,000 runs fail by
// chance, even if scheduling uses up its whole allowance for every outcome.
//
// With decidingRounds, the two add up to 40 percentage points.
const (
	schedulingGap  = 0.2
	falseAlarmRate = 1e-7
)

// measureGap returns the largest change in the share of an outcome, and the outcomes that have lost and gained the most.
// Both tallies must have the same number of rounds.
func measureGap(before, after tally) (gap float64, loser, gainer string) {
	lost, gained := 0, 0
	for _, outcome := range slices.Sorted(maps.Keys(before)) {
		if n := before[outcome] - after[outcome]; n > lost {
			lost, loser = n, outcome
		}
	}
	for _, outcome := range slices.Sorted(maps.Keys(after)) {
		if n := after[outcome] - before[outcome]; n > gained {
			gained, gainer = n, outcome
		}
	}
	return float64(max(lost, gained)) / float64(max(before.countRounds(), 1)), loser, gainer
}

func isSuspicious(before, after tally) bool {
	gap, _, _ := measureGap(before, after)
	return gap >= suspiciousGap
}

// findShift reports whether the outcomes differ by more than scheduling and chance can explain, and describes the shift.
func findShift(before, after tally) (shift string, found bool) {
	gap, loser, gainer := measureGap(before, after)
	chanceGap := math.Sqrt(-math.Log(falseAlarmRate) / float64(before.countRounds()))
	if gap <= schedulingGap+chanceGap {
		return "", false
	}
	return loser + " -> " + gainer, true
}

func TestOnlyLargeShiftsAreReported(t *testing.T) {
	for _, c := range []struct {
		name          string
		before, after tally
		want          string
	}{
		{"no rounds", tally{}, tally{}, ""},
		{"no change", tally{"a": 384}, tally{"a": 384}, ""},
		{"a rare new outcome", tally{"a": 384}, tally{"a": 374, "b": 10}, ""},
		{"just below the threshold", tally{"a": 270, "b": 114}, tally{"a": 115, "b": 269}, ""},
		{"just above the threshold", tally{"a": 270, "b": 114}, tally{"a": 114, "b": 270}, "a -> b"},
		{"too few rounds", tally{"a": 20}, tally{"b": 20}, ""},
		{"siblings in four of five cases", tally{"one": 380, "two": 4}, tally{"one": 77, "two": 307}, "one -> two"},
		{"a loss that is spread out", tally{"a": 384}, tally{"a": 84, "b": 90, "c": 110, "d": 100}, "a -> c"},
		{"a gain that is spread out", tally{"a": 84, "b": 90, "c": 110, "d": 100}, tally{"a": 384}, "c -> a"},
	} {
		got, found := findShift(c.before, c.after)
		if got != c.want || found != (c.want != "") {
			t.Errorf("%s: shift %q, found %v, want %q", c.name, got, found, c.want)
		}
		if found && !isSuspicious(c.before, c.after) {
			t.Errorf("%s: screening would hide the shift", c.name)
		}
	}
}
