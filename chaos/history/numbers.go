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
	v, slack := Verdict{Checker: "counter", Unit: "increments"}, int64(0)
	for _, c := range counters {
		v.Checked += c.Increments
		slack += c.Unknown
		if c.Final < c.Acknowledged || c.Final > c.Acknowledged+c.Unknown {
			v.Breakf("%s shows %d, and should show %d to %d", c.Name, c.Final, c.Acknowledged, c.Acknowledged+c.Unknown)
		}
	}
	if v.Note = "exact"; slack > 0 {
		v.Note = fmt.Sprintf("unknown increments leave a range of %d", slack)
	}
	return v
}

// Draw is an increment by one of a counter in a bucket with homes.
type Draw struct {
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
func CheckHomes(draws []Draw, contests []Contest) Verdict {
	v := Verdict{Checker: "homes and locks", Unit: "numbers and contests", Checked: len(contests)}
	for _, c := range contests {
		if c.Won > 1 || c.Home && c.Won+c.Unknown == 0 && c.Lost > 0 {
			v.Breakf("%s: %d clients won, %d lost, %d got no answer", c.Name, c.Won, c.Lost, c.Unknown)
		}
	}
	var given []Draw
	unknown := 0
	for _, d := range draws {
		switch d.Outcome {
		case Acknowledged:
			given = append(given, d)
		case Unknown:
			unknown++
		case Refused:
		}
	}
	slices.SortFunc(given, func(a, b Draw) int { return cmp.Compare(a.Number, b.Number) })
	v.Checked += len(given)
	checkOrder(&v, given)
	if n := len(given); n > 0 && given[n-1].Number > int64(n+unknown) {
		v.Breakf("the number %d was given after only %d increments", given[n-1].Number, n+unknown)
	}
	return v
}

// checkOrder judges draws that are sorted by their numbers.
func checkOrder(v *Verdict, given []Draw) {
	var latest Draw // the last to begin among those with lower numbers
	for i, d := range given {
		switch {
		case i > 0 && d.Number == given[i-1].Number:
			v.Breakf("the number %d was given twice, at %v and %v", d.Number, given[i-1].Begun, d.Begun)
		case d.Ended < latest.Begun:
			v.Breakf("the number %d was given at %v, after %d", latest.Number, latest.Begun, d.Number)
		}
		if d.Begun > latest.Begun {
			latest = d
		}
	}
}
