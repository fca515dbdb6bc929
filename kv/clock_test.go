package kv

import (
	"testing"
	"time"
)

// newTestClock returns a clock and a pointer through which the test sets the clock's local time.
func newTestClock() (c *Clock, own *time.Time) {
	at := time.UnixMilli(1_000_000)
	return NewClock(func() time.Time { return at }), &at
}

func TestClock(t *testing.T) {
	c, own := newTestClock()
	first, second := c.Stamp(), c.Stamp()
	if second <= first || !first.Time().Equal(*own) {
		t.Errorf("stamps %v and %v at %v", first, second, own)
	}
	ahead := Instant(own.Add(time.Second).UnixMilli())
	c.Hear(ahead)
	if got := c.Now(); got != ahead {
		t.Errorf("after receiving %v, Now returns %v", ahead, got)
	}
	if got := c.Stamp(); got <= ahead {
		t.Errorf("timestamp %v is not later than the received timestamp %v", got, ahead)
	}
	c.Hear(Instant(own.Add(2 * MaxAhead).UnixMilli()))
	if got := c.Now(); got.Time().After(own.Add(MaxAhead)) {
		t.Errorf("the clock followed a timestamp beyond MaxAhead, to %v", got.Time())
	}
}

// A clock that has followed a faster clock keeps its lead. Otherwise a value written with a TTL of one second
// would already be expired on the other node.
func TestClockKeepsItsLead(t *testing.T) {
	c, own := newTestClock()
	c.Hear(Instant(own.Add(30 * time.Second).UnixMilli()))
	*own = own.Add(10 * time.Second)
	if got := c.Time(); !got.Equal(own.Add(30 * time.Second)) {
		t.Errorf("10 s after receiving a timestamp 30 s ahead, the clock is %v ahead", got.Sub(*own))
	}
	day := own.Add(time.Hour).UnixMilli()
	if end := c.EndAt(day); end != day+30_000 || c.DayOf(end) != day {
		t.Errorf("time of day %d converts to expiry %d, which converts back to %d", day, end, c.DayOf(end))
	}
	if c.EndAt(0) != 0 || c.DayOf(0) != 0 {
		t.Error("an expiry of 0 (never) was converted to a time")
	}
}

// Measurements of the system clock always have some noise. If the noise counted as an offset, an overwrite in
// the same millisecond as the previous write would leave siblings.
func TestClockIsNotAheadByNoise(t *testing.T) {
	c, _ := newTestClock()
	c.Agree(0, nil)
	for _, noise := range []time.Duration{-300 * time.Nanosecond, 300 * time.Nanosecond} {
		c.Agree(noise, nil)
		if got := c.Ahead(); got != 0 {
			t.Errorf("with noise of %v, Ahead returns %v, want 0", noise, got)
		}
	}
}

// Two clocks that exchange timestamps without delay do not drift ahead of the faster one, although timestamps
// are truncated to milliseconds.
func TestClocksDoNotRunAway(t *testing.T) {
	now := time.UnixMilli(1_000_000)
	a := NewClock(func() time.Time { return now.Add(700 * time.Microsecond) })
	b := NewClock(func() time.Time { return now })
	for range 10_000 {
		now = now.Add(130 * time.Microsecond)
		a.Hear(b.Now())
		b.Hear(a.Now())
	}
	if ahead := a.Time().Sub(now); ahead > time.Millisecond {
		t.Errorf("after 10,000 messages hybrid time is %v ahead", ahead)
	}
}
