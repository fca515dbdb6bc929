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

// A clock that was advanced by a timestamp from a faster node stays ahead of its local time afterwards.
// Otherwise a value that it writes with a TTL of one second would already be expired on the faster node.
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

// [Clock.Ahead] must ignore nanoseconds of measurement noise. The noise could otherwise shift a write into
// the previous millisecond. The write would then look older than the value that it overwrites, and both would
// remain as siblings.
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

const m = time.Minute // shorthand for the table in TestAgree

func TestAgree(t *testing.T) {
	reads := func(machine, hybrid time.Duration) Reading {
		return Reading{Machine: machine, Hybrid: hybrid, Runs: true}
	}
	starts := func(machine time.Duration) Reading { return Reading{Machine: machine, Hybrid: machine} }
	for _, tt := range []struct {
		name        string
		before      []Reading // readings from an earlier synchronization; nil if the node is just starting
		machine     time.Duration
		others      []Reading
		hybrid, day time.Duration
		off         time.Duration
	}{
		{"single node", nil, 0, nil, 0, 0, 0},
		{"all nodes start, this one far ahead", nil, 0, []Reading{starts(-10 * m), starts(-10 * m)}, -10 * m, -10 * m, 10 * m},
		{"all nodes start, another far ahead", nil, 0, []Reading{starts(0), starts(10 * m)}, 0, 0, 0},
		{"this node starts with a fast clock", nil, 0, []Reading{reads(-m/2, -m/2), reads(-m/2, -m/2)}, -m / 2, -m / 2, 0},
		{"hybrid time is ahead of the time of day", nil, 0, []Reading{reads(0, m/2), reads(0, m/2)}, m / 2, 0, 0},
		{"hybrid time is far ahead of the time of day", nil, 0, []Reading{reads(0, 9*m), reads(0, 9*m)}, 9 * m, 0, 0},
		{"this node starts far ahead of its only peer", nil, 0, []Reading{reads(-9*m, -9*m)}, -9 * m, 0, 9 * m},
		{"all nodes were suspended", []Reading{reads(0, 0), reads(0, 0)}, 9 * m, []Reading{reads(9*m, 0), reads(9*m, 0)}, 9 * m, 9 * m, 0},
		{"two nodes start with different clocks", nil, 0, []Reading{starts(10 * m)}, 0, 0, -10 * m},
		{"system clock jumps", []Reading{reads(0, 0), reads(0, 0)}, 5 * m, []Reading{reads(0, 0), reads(0, 0)}, 0, 0, 5 * m},
		{"single node, small clock jump", []Reading{}, m / 2, nil, 0, m / 2, 0},
		{"single node, large clock jump", []Reading{}, 5 * m, nil, 5 * m, 5 * m, 0},
		{"all clocks jump backward", []Reading{reads(0, 0), reads(0, 0)}, -9 * m, []Reading{reads(-9*m, 0), reads(-9*m, 0)}, 0, -9 * m, 0},
		{"this node was suspended", []Reading{reads(0, 0), reads(0, 0)}, 5 * m, []Reading{reads(5*m, 5*m), reads(5*m, 5*m)}, 5 * m, 5 * m, 0},
		{"this node ran alone, far ahead", []Reading{}, 0, []Reading{reads(-5*m, -5*m), reads(-5*m, -5*m)}, -5 * m, -5 * m, 5 * m},
	} {
		c, own := newTestClock()
		if tt.before != nil {
			c.Agree(0, tt.before)
			c.Stamp()
		}
		off := c.Agree(tt.machine, tt.others).Off(tt.machine)
		if hybrid, day := c.Time().Sub(*own), c.Day().Sub(*own); (hybrid-tt.hybrid).Abs() > time.Millisecond || day != tt.day || off != tt.off {
			t.Errorf("%s: hybrid time %v, time of day %v, off by %v, want %v, %v, %v", tt.name, hybrid, day, off, tt.hybrid, tt.day, tt.off)
		}
	}
}

func TestHLC(t *testing.T) {
	now := time.UnixMilli(1_700_000_000_123)
	h := HLC(0).Next(now)
	if !h.Time().Equal(now) {
		t.Errorf("time %v, want %v", h.Time(), now)
	}
	for name, tt := range map[string]struct {
		now  time.Time
		want time.Time
	}{
		"clock unchanged": {now, now},
		"clock goes back": {now.Add(-time.Hour), now},
		"clock advances":  {now.Add(time.Hour), now.Add(time.Hour)},
		"before 1970":     {time.UnixMilli(-1), now},
	} {
		if next := h.Next(tt.now); next <= h || !next.Time().Equal(tt.want) {
			t.Errorf("%s: %v after %v, time %v, want %v", name, next, h, next.Time(), tt.want)
		}
	}
	if next := HLC(5).Next(time.UnixMilli(-1)); next != 6 {
		t.Errorf("before 1970: %v after 5, want 6", next)
	}
}
