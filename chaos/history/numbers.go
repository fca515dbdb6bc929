package history

import (
	"cmp"
	"fmt"
	"slices"
)

// Counter is the history of a counter. All attempts at one increment carry one write id.
type Counter struct {
	Name                  string
	Increments            int
	Acknowledged, Unknown int64 // sums of positive increments
	Final                 int64
}

// CheckCounters requires that each counter lies within what its increments allow. That is one
// exact number where no increment ended unknown.
func CheckCounters(counters []Counter) Verdict {
	v, uncertainty := Verdict{Checker: "counter", Unit: "increments"}, int64(0)
	for _, c := range counters {
		v.Checked += c.Increments
		uncertainty += c.Unknown
		if c.Final < c.Acknowledged || c.Final > c.Acknowledged+c.Unknown {
			v.AddViolationf("%s shows %d, and should show %d to %d", c.Name, c.Final, c.Acknowledged, c.Acknowledged+c.Unknown)
		}
	}
	if v.Note = "exact"; uncertainty > 0 {
		v.Note = fmt.Sprintf("unknown increments leave a range of %d", uncertainty)
	}
	return v
}

// Allocation is an increment by one of a counter in a bucket with homes.
type Allocation struct {
	Span

	Outcome Outcome
	Number  int64 // the answer, if acknowledged
}

// Contest is the result of several clients' attempts to take one thing at the same time.
type Contest struct {
	Name         string
	Won, Unknown int
	Lost         int  // clients that were told that another one has the thing
	Home         bool // without a home, all clients may lose
}

// CheckHomes requires the answers of a single server: every number is given once, in the order of
// time and without unexplained gaps, and every contest has one winner.
func CheckHomes(allocations []Allocation, contests []Contest) Verdict {
	v := Verdict{Checker: "homes and locks", Unit: "numbers and contests", Checked: len(contests)}
	for _, c := range contests {
		if c.Won > 1 || c.Home && c.Won+c.Unknown == 0 && c.Lost > 0 {
			v.AddViolationf("%s: %d clients won, %d lost, %d got no answer", c.Name, c.Won, c.Lost, c.Unknown)
		}
	}
	var acked []Allocation
	unknown := 0
	for _, d := range allocations {
		switch d.Outcome {
		case Acknowledged:
			acked = append(acked, d)
		case Unknown:
			unknown++
		case Refused:
		}
	}
	slices.SortFunc(acked, func(a, b Allocation) int { return cmp.Compare(a.Number, b.Number) })
	v.Checked += len(acked)
	checkOrder(&v, acked)
	if n := len(acked); n > 0 && acked[n-1].Number > int64(n+unknown) {
		v.AddViolationf("the number %d was given after only %d increments", acked[n-1].Number, n+unknown)
	}
	return v
}

// checkOrder judges draws that are sorted by their numbers.
func checkOrder(v *Verdict, acked []Allocation) {
	var latest Allocation // the last to begin among those with lower numbers
	for i, d := range acked {
		switch {
		case i > 0 && d.Number == acked[i-1].Number:
			v.AddViolationf("the number %d was given twice, at %v and %v", d.Number, acked[i-1].Start, d.Start)
		case d.End < latest.Start:
			v.AddViolationf("the number %d was given at %v, after %d", latest.Number, latest.Start, d.Number)
		}
		if d.Start > latest.Start {
			latest = d
		}
	}
}
