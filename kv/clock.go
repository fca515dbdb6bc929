package kv

import (
	"sync/atomic"
	"time"
)

// MaxAhead limits how far ahead of the time of day another node's timestamp may be for hybrid time to follow
// it.
const MaxAhead = time.Minute

// Clock is a node's hybrid logical clock. All nodes of a cluster share the same hybrid time, which is used to
// timestamp writes and to set and check expiries. It advances steadily even if the system clock jumps, so
// that a jump cannot expire a value early.
//
// Clients use the time of day instead. [Clock.EndAt] and [Clock.DayOf] convert between the two.
//
// A Clock is safe for concurrent use.
type Clock struct {
	local        func() time.Time
	last         atomic.Uint64 // latest timestamp that was issued or received
	hybridOffset atomic.Int64  // hybrid time minus local time, in nanoseconds
	dayOffset    atomic.Int64  // time of day minus local time, in nanoseconds
	synced       atomic.Bool   // whether [Clock.Agree] has been called
}

// NewClock returns a clock based on own, a local time source that must never jump. Hybrid time and time of
// day both equal own until [Clock.Agree] or [Clock.Hear] adjusts them.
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
	// Timestamps are truncated to milliseconds, so this clock stays slightly behind the sender's. Two clocks
	// that kept overtaking each other would drift ahead without bound.
	raiseTo(&c.hybridOffset, h.Time().UnixNano()-own)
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

// Day returns the time of day according to the median of the nodes' system clocks.
func (c *Clock) Day() time.Time { return c.local().Add(time.Duration(c.dayOffset.Load())) }

// Passed returns the earlier of hybrid time and time of day, which is a time that has passed on both.
func (c *Clock) Passed() time.Time {
	return c.local().Add(time.Duration(min(c.hybridOffset.Load(), c.dayOffset.Load())))
}

// Ahead returns how far hybrid time is ahead of the time of day. The result is rounded to milliseconds, the
// precision of timestamps and write ids. Without rounding, a few nanoseconds of noise could make a write look
// older than everything else stored in the same millisecond.
func (c *Clock) Ahead() time.Duration {
	return time.Duration(c.hybridOffset.Load() - c.dayOffset.Load()).Round(time.Millisecond)
}

// EndAfter returns the expiry time for a TTL of d that starts now. The result is in Unix milliseconds of
// hybrid time, as stored in records.
func (c *Clock) EndAfter(d time.Duration) int64 { return c.Time().Add(d).UnixMilli() }

// EndAt converts an expiry from time of day to hybrid time, as stored in records. Both are in Unix
// milliseconds, and 0 means never.
func (c *Clock) EndAt(day int64) int64 {
	if day == 0 {
		return 0
	}
	return day + c.expiryOffset()
}

// DayOf converts an expiry stored in a record from hybrid time to time of day. Both are in Unix milliseconds,
// and 0 means never.
func (c *Clock) DayOf(end int64) int64 {
	if end == 0 {
		return 0
	}
	return end - c.expiryOffset()
}

// expiryOffset returns [Clock.Ahead] in milliseconds, rounded to whole seconds. Well-set clocks differ by
// less than that, so a client reads back exactly the expiry time that it set.
func (c *Clock) expiryOffset() int64 { return c.Ahead().Round(time.Second).Milliseconds() }
