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
		t.Errorf("after it heard of %v it shows %v", ahead, got)
	}
	if got := c.Stamp(); got <= ahead {
		t.Errorf("stamp %v is not later than %v, of which it has heard", got, ahead)
	}
	c.Hear(Instant(own.Add(2 * MaxAhead).UnixMilli()))
	if got := c.Now(); got.Time().After(own.Add(MaxAhead)) {
		t.Errorf("it follows a clock that is far ahead, to %v", got.Time())
	}
}

// A clock that has followed a faster clock keeps its lead. Otherwise a value written with a TTL of one second
// would already be expired on the other node.
func TestClockKeepsItsLead(t *testing.T) {
	c, own := newTestClock()
	c.Hear(Instant(own.Add(30 * time.Second).UnixMilli()))
	*own = own.Add(10 * time.Second)
	if got := c.Time(); !got.Equal(own.Add(30 * time.Second)) {
		t.Errorf("10 s after it heard of a clock 30 s ahead it is %v ahead", got.Sub(*own))
	}
	day := own.Add(time.Hour).UnixMilli()
	if end := c.EndAt(day); end != day+30_000 || c.DayOf(end) != day {
		t.Errorf("the time of day %d ends at %d, and that reads %d", day, end, c.DayOf(end))
	}
	if c.EndAt(0) != 0 || c.DayOf(0) != 0 {
		t.Error("what never ends has an end")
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
			t.Errorf("the clock that differs by %v is ahead by %v", noise, got)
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
