package backups

import (
	"testing"
	"time"
)

func TestPacer(t *testing.T) {
	var p pacer
	now := time.Unix(1, 0)
	step := func(after, lag, want time.Duration) {
		t.Helper()
		now = now.Add(after)
		if got := p.nextPause(now, time.Millisecond, lag); got != want {
			t.Errorf("pause = %v, want %v", got, want)
		}
	}
	step(0, 0, 0) // a scheduling delay of 0 means that there are no clients, so the backup does not pause
	step(0, 1, maxPauseFactor*time.Millisecond)
	step(0, 1, 2*maxPauseFactor*time.Millisecond) // a second backup stream's pause is added to the first one's
	step(time.Second, 2*time.Millisecond, maxPauseFactor*time.Millisecond)
	step(time.Second, time.Microsecond, maxPauseFactor/2*time.Millisecond) // a low scheduling delay halves the backup's pause
	step(time.Second, time.Microsecond, maxPauseFactor/4*time.Millisecond)
	step(time.Second, time.Millisecond, maxPauseFactor/4*time.Millisecond)
	step(time.Second, 2*time.Millisecond, maxPauseFactor/2*time.Millisecond)
	for range 10 {
		now = now.Add(time.Second)
		p.nextPause(now, time.Millisecond, time.Microsecond)
	}
	step(time.Second, time.Microsecond, time.Millisecond)
	step(time.Second, 0, 0)
	if got := p.nextPause(now, time.Minute, 1); got != maxPause {
		t.Errorf("pause after a minute of work = %v, want maxPause", got)
	}
}
