package kv

import (
	"slices"
	"time"
)

// Nodes synchronize two kinds of time. The time of day is the median of their system clocks. Hybrid time is
// shared by the running nodes: a starting node adopts it from them, and uses the time of day only if no other
// node is running. So a single wrong clock affects no other node, and setting the system clock under a
// running node changes nothing.

// Reading is a measurement of another node's clocks. Machine and Hybrid are lower bounds on how far those
// clocks are ahead of this node's local time ([Clock.Own]). The true offsets may be larger by up to Trip, the
// round-trip time of the measurement.
type Reading struct {
	Machine time.Duration // offset of the other node's system clock
	Hybrid  time.Duration
	Trip    time.Duration
	Runs    bool // whether the other node has synchronized its clock since it started
}

// Middle holds the lower and upper bound of the median of several clocks. For an even number of clocks, the
// range covers both middle clocks.
type Middle struct{ Low, High time.Duration }

// timeBounds collects the offsets of several clocks, each as a lower and an upper bound.
type timeBounds struct{ lower, upper []time.Duration }

func (c *timeBounds) add(at, trip time.Duration) {
	c.lower, c.upper = append(c.lower, at), append(c.upper, at+trip)
}

func (c *timeBounds) median() Middle {
	slices.Sort(c.lower)
	slices.Sort(c.upper)
	n := len(c.lower)
	return Middle{c.lower[(n-1)/2], c.upper[n/2]}
}

// Nearest clamps the clock offset c to the range of the median.
func (m Middle) Nearest(c time.Duration) time.Duration { return min(max(c, m.Low), m.High) }

// Off returns how far the clock offset c is from the median, or 0 if the distance is at most [MaxAhead]. If
// half of the clocks disagree with the other half, there is no way to tell which are right, and all are
// reported as off.
func (m Middle) Off(c time.Duration) time.Duration {
	off := c - m.Low
	if (c - m.High).Abs() > off.Abs() {
		off = c - m.High
	}
	if off.Abs() <= MaxAhead {
		return 0
	}
	return off
}

// Agree synchronizes the clock with readings from the other members, and returns the median of all system
// clocks. The machine argument is how far this machine's system clock is ahead of [Clock.Own]. Calls must not
// overlap.
func (c *Clock) Agree(machine time.Duration, others []Reading) Middle {
	var machines, running timeBounds
	machines.add(machine, 0)
	for _, o := range others {
		machines.add(o.Machine, o.Trip)
		if o.Runs {
			running.add(o.Hybrid, o.Trip+time.Millisecond) // hybrid time is truncated to milliseconds
		}
	}
	middle := machines.median()
	day := middle.Nearest(machine)
	c.dayOffset.Store(int64(day))
	now := time.Duration(c.hybridOffset.Load())
	switch {
	case c.synced.Load():
		running.add(now, 0)
		if to := running.median().Nearest(now); (to - now).Abs() > MaxAhead {
			c.setOffset(now, to) // this node was suspended, or ran alone with a badly wrong clock
		}
	case len(running.lower) > 0:
		c.setOffset(now, running.median().Nearest(day))
	default:
		c.setOffset(now, day)
	}
	c.synced.Store(true)
	if certain := middle.High-middle.Low <= MaxAhead; certain && day-time.Duration(c.hybridOffset.Load()) > MaxAhead {
		raiseTo(&c.hybridOffset, int64(day)) // all machines were suspended, or their system clocks were set forward
	}
	return middle
}

func (c *Clock) setOffset(from, to time.Duration) {
	c.hybridOffset.Store(int64(to))
	if to < from {
		c.last.Store(0) // the last timestamp belongs to the old time base
	}
}
