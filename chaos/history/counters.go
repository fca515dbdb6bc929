package history

import (
	"cmp"
	"fmt"
	"slices"
)

// Counter is the history of a counter. All attempts at one increment must use the same write ID.
type Counter struct {
	Name       string
	Increments int
	// sums of the acknowledged increments, and of those that may or may not have been applied; all are
	// positive
	Acknowledged, Unknown int64
	Final                 int64
}

// CheckCounters checks that the final value of each counter is at least the sum of its acknowledged
// increments, and exceeds it by at most the sum of the increments with an unknown outcome.
func CheckCounters(counters []Counter) Verdict {
	v, uncertainty := Verdict{Checker: "counter", Unit: "increments"}, int64(0)
	for _, c := range counters {
		v.Checked += c.Increments
		uncertainty += c.Unknown
		if c.Final < c.Acknowledged || c.Final > c.Acknowledged+c.Unknown {
			v.AddViolationf("%s is %d, but should be between %d and %d", c.Name, c.Final, c.Acknowledged, c.Acknowledged+c.Unknown)
		}
	}
	if v.Note = "exact"; uncertainty > 0 {
		v.Note = fmt.Sprintf("unknown increments leave a range of %d", uncertainty)
	}
	return v
}

// Allocation records a request for the next number from a counter in a linearizable bucket.
type Allocation struct {
	Span

	Outcome Outcome
	Number  int64 // the allocated number; valid only if the request was acknowledged
}

// Contest records the results of several clients that tried to acquire one lock or job concurrently.
type Contest struct {
	Name         string
	Won, Unknown int
	Lost         int  // number of clients that were rejected because another client had won
	Home         bool // whether the bucket is linearizable; if not, it is legal for no client to acquire the lock
}

// CheckHomes checks that linearizable buckets, in which one replica (the home) orders each key's writes,
// behave like a single server. A counter must hand out every number at most once and in real-time order, and
// only requests with an unknown outcome may leave gaps. When clients compete for a lock or a job, at most one
// may win, and in a linearizable bucket they must not all lose.
func CheckHomes(allocations []Allocation, contests []Contest) Verdict {
	v := Verdict{Checker: "homes and locks", Unit: "numbers and contests", Checked: len(contests)}
	for _, c := range contests {
		if c.Won > 1 || c.Home && c.Won+c.Unknown == 0 && c.Lost > 0 {
			v.AddViolationf("%s: %d clients won, %d lost, %d got no response", c.Name, c.Won, c.Lost, c.Unknown)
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
		v.AddViolationf("the number %d was allocated after only %d increments", acked[n-1].Number, n+unknown)
	}
	return v
}

// checkOrder checks that the allocated numbers are unique and follow real-time order. The allocations must be
// sorted by number.
func checkOrder(v *Verdict, acked []Allocation) {
	var latest Allocation // of the allocations visited so far, the one with the latest start time
	for i, d := range acked {
		switch {
		case i > 0 && d.Number == acked[i-1].Number:
			v.AddViolationf("the number %d was allocated twice, at %v and %v", d.Number, acked[i-1].Start, d.Start)
		case d.End < latest.Start:
			v.AddViolationf("the number %d was allocated at %v, after %d", latest.Number, latest.Start, d.Number)
		}
		if d.Start > latest.Start {
			latest = d
		}
	}
}
