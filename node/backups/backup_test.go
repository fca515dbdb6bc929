package backups

import (
	"testing"
	"testing/synctest"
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

// On a saturated machine, a stream often waits for a processor. Its pauses must not multiply those waits.
func TestPacedStreamProgressesOnSaturatedMachine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := pacedStream{pacer: new(pacer), lag: func() time.Duration { return 2 * highLag }}
		began := time.Now()
		for range 10_000 {
			s.resumeWork()
			time.Sleep(100 * time.Microsecond)
			if err := s.pauseIfDue(t.Context(), 500); err != nil {
				t.Fatal(err)
			}
		}
		if paused := time.Since(began) - time.Second; paused < time.Second/2 || paused > time.Second {
			t.Errorf("the stream paused for %v, want 0.5 to 1 s", paused)
		}
	})
}
