package node

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestLagOfIdleMachine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s lagMeter
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		s.run(ctx)
		if s.isHigh() || s.lag.Load() != 0 {
			t.Errorf("lag = %v in virtual time, want 0", time.Duration(s.lag.Load()))
		}
		s.lag.Store(int64(10 * time.Millisecond))
		if !s.isHigh() {
			t.Error("a lag of 10 ms does not count as high")
		}
	})
}

// The meter of scheduler lag stops sampling while nobody reads it, and resumes at the next read.
func TestLagMeterSleepsWhenUnused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s lagMeter
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go s.run(ctx)
		time.Sleep(time.Minute)
		const before = time.Second
		s.lag.Store(int64(before))
		time.Sleep(time.Minute)
		if lag := s.averageLag(); lag != before {
			t.Errorf("lag changed to %v although the meter should have been asleep", lag)
		}
		time.Sleep(2 * lagSampleInterval)
		if lag := s.averageLag(); lag >= before {
			t.Errorf("lag is still %v: the meter did not wake up", lag)
		}
		for range 1000 {
			time.Sleep(lagSampleInterval)
			s.averageLag()
		}
		if lag := s.averageLag(); lag > time.Millisecond {
			t.Errorf("lag = %v after ten seconds on an idle machine", lag)
		}
	})
}
