package writeclock

import (
	"net/http"
	"strconv"
	"testing"
	"testing/synctest"
	"time"
)

func TestClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const day = 24 * time.Hour
		var skew time.Duration
		c := New(func() time.Time { return time.Now().Add(skew) })
		observe := func(endpoint string, ahead, roundTrip time.Duration) {
			c.Observe(endpoint, time.Now().Add(ahead).UTC().Format(http.TimeFormat), roundTrip)
		}
		expect := func(when string, want time.Duration) {
			t.Helper()
			if got := time.Until(c.Now()); got != want {
				t.Errorf("%s, with skew %v: the clock is %v ahead, want %v", when, skew, got, want)
			}
		}
		for _, skew = range []time.Duration{day, -day, -5 * time.Second} {
			observe("node", 0, time.Minute)
			if !c.NeedsSample("node") {
				t.Error("the clock relies on a slow response, or on one from before a jump")
			}
			observe("node", 0, 0)
			expect("after a response", dateResolution)
		}
		skew = 0
		observe("proxy", day, 0)
		if c.NeedsSample("proxy") || !c.NeedsSample("node") {
			t.Error("a correction needs a sample from a second endpoint, and no other")
		}
		c.NoteRefusal(c.Now())
		expect("after a refusal of the proxy's time", 0)
		c.NoteRefusal(c.Now())
		expect("after a refusal of the local time", day+dateResolution)
		c = New(time.Now)
		observe("node", 0, 0)
		observe("proxy", day, 0)
		expect("while one endpoint agrees", 0)
	})
}

func TestBoundsEncloseTheClustersTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		skew, ahead := -1500*time.Millisecond, time.Duration(0)
		c := New(func() time.Time { return time.Now().Add(skew) })
		observe := func(there, back time.Duration) {
			time.Sleep(there)
			header := strconv.FormatInt(time.Now().Add(ahead).UnixMilli(), 10)
			time.Sleep(back)
			c.ObserveExact(header, there+back)
		}
		expect := func(when string, width time.Duration) {
			t.Helper()
			now := time.Now().Add(ahead)
			if b, ok := c.FindBounds(); !ok || b.Earliest.After(now) || b.Latest.Before(now) || b.Latest.Sub(b.Earliest) > width {
				t.Errorf("%s: the bounds of %v are %v, want at most %v between them", when, now, b, width)
			}
		}
		observe(time.Second, 0)
		expect("after a slow request", 1002*time.Millisecond)
		observe(0, time.Second)
		expect("after a slow response too", 2*time.Millisecond)
		time.Sleep(5 * time.Minute)
		if expect("after a pause", 63*time.Millisecond); c.Until(time.Now()) < 30*time.Millisecond {
			t.Error("the clock ignores its drift")
		}
		ahead = -time.Hour
		observe(0, 0)
		expect("after the cluster's time has changed", time.Millisecond)
		skew += time.Minute
		observe(3*time.Second, 0)
		if _, ok := c.FindBounds(); ok {
			t.Error("the clock relies on a slow response, or on one from before a jump")
		}
	})
}
