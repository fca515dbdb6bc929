package node

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestStrainOfAnIdleMachine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s strain
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		s.run(ctx)
		if s.high() || s.late.Load() != 0 {
			t.Errorf("late by %v where timers are never late", time.Duration(s.late.Load()))
		}
		s.late.Store(int64(10 * time.Millisecond))
		if !s.high() {
			t.Error("timers that are late by 10 ms are no strain")
		}
	})
}

// The meter rests while nobody asks, and measures at once when somebody does.
func TestStrainRests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s strain
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go s.run(ctx)
		time.Sleep(time.Minute)
		const before = time.Second
		s.late.Store(int64(before))
		time.Sleep(time.Minute)
		if late := s.average(); late != before {
			t.Errorf("%v after a minute in which nobody asked", late)
		}
		time.Sleep(2 * strainTick)
		if late := s.average(); late >= before {
			t.Errorf("%v, nothing was measured", late)
		}
		for range 1000 {
			time.Sleep(strainTick)
			s.average()
		}
		if late := s.average(); late > time.Millisecond {
			t.Errorf("%v after ten seconds on an idle machine", late)
		}
	})
}
