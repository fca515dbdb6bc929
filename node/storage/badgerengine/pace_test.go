package badgerengine

import (
	"testing"
	"time"
)

func TestPauseDurations(t *testing.T) {
	p, now := newThrottle(), time.Unix(1, 0)
	steps := []struct{ after, took, want time.Duration }{
		{0, 50 * time.Millisecond, 150 * time.Millisecond},
		{0, 50 * time.Millisecond, 300 * time.Millisecond}, // concurrent with the previous step, so the pauses add up
		{300 * time.Millisecond, 10 * time.Millisecond, 30 * time.Millisecond},
		{0, time.Minute, maxPause},
		{maxPause, 10 * time.Millisecond, 30 * time.Millisecond}, // the excess of the previous step is not carried over
	}
	for i, s := range steps {
		now = now.Add(s.after)
		if got := p.reservePause(now, s.took); got != s.want {
			t.Errorf("step %d: %v, want %v", i, got, s.want)
		}
	}
}

// Badger still logs the message that the throttle relies on to pause compactions.
func TestCompactionsPause(t *testing.T) {
	d := newDisk(t)
	e := d.Open(t)
	p, l := d.lastEngine(t).throttle, d.lastEngine(t).wal
	for i, first := 0, l.number; l.number < first+l0CompactionTrigger; i++ {
		commitLargeValue(t, e, i, false)
	}
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for begun := time.Now(); p.pauses.Load() == 0; <-tick.C {
		if time.Since(begun) > time.Minute {
			t.Fatal("badger compacts without a rest")
		}
	}
	if err := e.Close(); err != nil {
		t.Fatal(err)
	}
}
