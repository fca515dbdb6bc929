package writeclock

import (
	"net/http"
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
