package kv

import (
	"slices"
	"sync/atomic"
	"time"
)

// HLC is a hybrid logical clock timestamp (Kulkarni et al., 2014). The upper 48 bits are Unix milliseconds,
// and the lower 16 bits are a logical counter.
type HLC uint64

// Next returns a timestamp that is later than h and not earlier than now.
func (h HLC) Next(now time.Time) HLC {
	wall := HLC(max(0, now.UnixMilli())) << 16
	return max(h+1, wall)
}

// Time returns the physical time of h, without the logical counter.
func (h HLC) Time() time.Time { return time.UnixMilli(int64(h >> 16)) }

// Instant returns the earliest timestamp within the Unix millisecond ms.
func Instant(ms int64) HLC {
	return HLC(min(max(0, ms), 1<<48-1)) << 16
}

// MaxAhead is the largest clock skew that nodes tolerate. A node does not advance its hybrid logical clock to
// a received timestamp that is further ahead of the wall clock than this.
const MaxAhead = time.Minute

// Clock is a node's hybrid logical clock. It keeps two kinds of time.
//
// Hybrid time is shared by all nodes of a cluster, and is used to timestamp writes and to set and check
// expiries. It advances steadily even if the system clock jumps, so that a jump cannot expire a value early.
// The time of day (wall clock time) is what clients use. [Clock.EndAt] and [Clock.DayOf] convert between the
// two.
//
// A Clock is safe for concurrent use.
type Clock struct {
	local        func() time.Time
	last         atomic.Uint64 // latest timestamp that was issued or received
	hybridOffset atomic.Int64  // offset of the hybrid logical clock from c.local, in nanoseconds
	dayOffset    atomic.Int64  // offset of the cluster's wall clock time from c.local, in nanoseconds
	synced       atomic.Bool   // whether [Clock.Agree] has synchronized the clock with the other nodes
}

// NewClock returns a clock that reads its local time from the function own, which must never jump. The clock
// follows that time until [Clock.Agree] or [Clock.Hear] adjusts it to the clocks of other nodes.
func NewClock(own func() time.Time) *Clock { return &Clock{local: own} }

// Now returns the current hybrid time. It is not earlier than any timestamp that the clock has issued or
// received.
func (c *Clock) Now() HLC { return max(HLC(c.last.Load()), c.physicalNow()) }

func (c *Clock) physicalNow() HLC { return instantOf(c.local().UnixNano() + c.hybridOffset.Load()) }

func instantOf(ns int64) HLC { return Instant(ns / int64(time.Millisecond)) }

// Time returns the hybrid time at full precision and without its logical counter. Expiries are set and
// checked against this time.
func (c *Clock) Time() time.Time {
	now := c.local().Add(time.Duration(c.hybridOffset.Load()))
	if last := HLC(c.last.Load()).Time(); last.After(now) {
		return last
	}
	return now
}

// Stamp returns a new timestamp that is later than every timestamp the clock has issued or received.
func (c *Clock) Stamp() HLC {
	now := c.physicalNow()
	for {
		last := c.last.Load()
		if next := max(HLC(last)+1, now); c.last.CompareAndSwap(last, uint64(next)) {
			return next
		}
	}
}

// Hear advances the clock to at least h, a timestamp received from another node. It ignores a timestamp that
// is more than [MaxAhead] ahead of the time of day, which would drag this node's timestamps into the future.
func (c *Clock) Hear(h HLC) {
	own := c.local().UnixNano()
	if h <= instantOf(own+c.hybridOffset.Load()) || h > instantOf(own+c.dayOffset.Load()+int64(MaxAhead)) {
		return
	}
	raiseTo(&c.last, uint64(h))
	// Move this clock forward to the time in h. That time is rounded down to the millisecond, so this clock
	// stays slightly behind the sender's. If the two clocks could overtake each other, they would push each
	// other ahead without bound.
	raiseTo(&c.hybridOffset, h.Time().UnixNano()-own)
}

// Adopt is like [Clock.Hear], but reports whether the clock has reached h. It also accepts a timestamp up to [MaxAhead]
// ahead of hybrid time, so that it still succeeds after the system clocks were set back.
func (c *Clock) Adopt(h HLC) bool {
	if c.Hear(h); h > c.physicalNow()+Instant(MaxAhead.Milliseconds()) {
		return false
	}
	raiseTo(&c.last, uint64(h))
	return true
}

func raiseTo[T int64 | uint64](at interface {
	Load() T
	CompareAndSwap(old, next T) bool
}, to T,
) {
	for {
		old := at.Load()
		if to <= old || at.CompareAndSwap(old, to) {
			return
		}
	}
}

// Own returns the node's unadjusted local time, against which the clocks of other nodes are measured.
func (c *Clock) Own() time.Time { return c.local() }

// Runs reports whether the clock has been synchronized by [Clock.Agree] since the node started.
func (c *Clock) Runs() bool { return c.synced.Load() }

// Day returns the cluster's wall clock time: the median of the nodes' system clocks.
func (c *Clock) Day() time.Time { return c.local().Add(time.Duration(c.dayOffset.Load())) }

// Passed returns the earlier of the hybrid logical clock's time and the wall clock time. Both clocks have
// therefore reached the result.
func (c *Clock) Passed() time.Time {
	return c.local().Add(time.Duration(min(c.hybridOffset.Load(), c.dayOffset.Load())))
}

// Ahead returns how far hybrid time is ahead of wall clock time. The result is rounded to milliseconds, the
// precision of timestamps and write ids. Otherwise a few nanoseconds of measurement noise could shift a write
// into the previous millisecond, and make it look older than the writes that it followed.
func (c *Clock) Ahead() time.Duration {
	return time.Duration(c.hybridOffset.Load() - c.dayOffset.Load()).Round(time.Millisecond)
}

// EndAfter returns the expiry time for a TTL of d that starts now. The result is in Unix milliseconds of
// hybrid time, as stored in records.
func (c *Clock) EndAfter(d time.Duration) int64 { return c.Time().Add(d).UnixMilli() }

// EndAt converts an expiry from wall clock time, which clients use, to the hybrid logical time that records
// store. Both are in Unix milliseconds, and 0 means never.
func (c *Clock) EndAt(day int64) int64 {
	if day == 0 {
		return 0
	}
	return day + c.expiryOffset()
}

// DayOf converts an expiry from the hybrid logical time that records store to wall clock time, which clients
// use. Both are in Unix milliseconds, and 0 means never.
func (c *Clock) DayOf(end int64) int64 {
	if end == 0 {
		return 0
	}
	return end - c.expiryOffset()
}

// expiryOffset returns how many milliseconds hybrid time is ahead of wall clock time, rounded to whole
// seconds. With well-set clocks the result is 0, so a client reads back exactly the expiry time that it set.
func (c *Clock) expiryOffset() int64 { return c.Ahead().Round(time.Second).Milliseconds() }

// Nodes synchronize two clocks:
//
//   - The wall clock (the time of day) is the median of all nodes' system clocks.
//   - The hybrid logical clock timestamps writes. A starting node copies it from the running nodes. If no
//     other node is running, the node sets it from the wall clock.
//
// As a result, one wrong system clock affects no other node, and setting the system clock does not disturb a
// running node.

// Reading is one measurement of another node's system clock (Machine) and hybrid logical clock (Hybrid). Each
// field says how far that clock is at least ahead of this node's local time, [Clock.Own]. The true offset may
// be larger by up to Trip, the round-trip time of the measurement.
type Reading struct {
	Machine time.Duration // how far the measured node's system clock is ahead of [Clock.Own]
	Hybrid  time.Duration
	Trip    time.Duration
	Runs    bool // Runs is true if Hybrid is valid, because the measured node has synchronized its clock since it started.
}

// Middle holds a lower and an upper bound on the median of several clock offsets. For an even number of
// clocks, the range includes both middle values.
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

// Nearest clamps the clock offset c to the range from m.Low to m.High.
func (m Middle) Nearest(c time.Duration) time.Duration { return min(max(c, m.Low), m.High) }

// Off returns how far a clock with the offset c deviates from the median of the cluster's clocks. It returns
// 0 for a deviation of at most [MaxAhead].
//
// The median is known only to lie between m.Low and m.High, and Off measures from whichever bound is farther
// from c. So if the clocks split into two equal groups that disagree, Off is nonzero for every clock, because
// nobody can tell which group is right.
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

// Agree synchronizes c with the other members' clocks, and returns the median of all system clocks. The
// caller passes this node's own system clock (machine), and one reading from each other member. All times are
// offsets from [Clock.Own]. Calls must not overlap.
func (c *Clock) Agree(machine time.Duration, others []Reading) Middle {
	var machines, running timeBounds
	machines.add(machine, 0)
	for _, o := range others {
		machines.add(o.Machine, o.Trip)
		if o.Runs {
			running.add(o.Hybrid, o.Trip+time.Millisecond) // add 1 ms of uncertainty, because the reading is truncated to milliseconds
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
			// This node's hybrid clock is far from the other nodes', so adopt their time. The node was
			// suspended, or ran alone with a wrong clock.
			c.setOffset(now, to)
		}
	case len(running.lower) > 0:
		c.setOffset(now, running.median().Nearest(day))
	default:
		c.setOffset(now, day)
	}
	c.synced.Store(true)
	if certain := middle.High-middle.Low <= MaxAhead; certain && day-time.Duration(c.hybridOffset.Load()) > MaxAhead {
		// The hybrid clock is far behind the wall clock, so move it forward to the wall clock time. This
		// happens when all machines were suspended, or their clocks were set forward.
		raiseTo(&c.hybridOffset, int64(day))
	}
	return middle
}

func (c *Clock) setOffset(from, to time.Duration) {
	c.hybridOffset.Store(int64(to))
	if to < from {
		c.last.Store(0) // the clock moved backward, so forget the last timestamp, which may be ahead of it
	}
}
