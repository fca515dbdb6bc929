package node

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/notify"
)

// lagMeter measures scheduler lag: how late timers fire. High lag means that goroutines, including those of
// requests, are waiting for a processor, so repairs should slow down.
//
// The meter runs only while its value is being queried, because waking up a hundred times a second would cost
// more than everything else that an idle node does.
type lagMeter struct {
	lag     atomic.Int64  // moving average of the lag, in nanoseconds
	queried atomic.Bool   // whether the lag was queried since the last sample
	once    sync.Once     // creates the wakeup channel
	wakeup  chan struct{} // signaled when the lag is queried, to wake a sleeping meter
}

const (
	lagSampleInterval = 10 * time.Millisecond
	// highLagThreshold is the lag, averaged over a few tenths of a second, above which the machine counts as
	// overloaded. An idle machine has a tenth of that.
	highLagThreshold = 2 * time.Millisecond
	// lagSmoothing sets the moving average: each new sample has a weight of 1/lagSmoothing.
	lagSmoothing = 16
	// lagIdleSamples is the number of samples without a query after which the meter sleeps. By then a past
	// overload has faded from the average.
	lagIdleSamples = 4 * lagSmoothing
)

func (s *lagMeter) wakeupChan() chan struct{} {
	s.once.Do(func() { s.wakeup = make(chan struct{}, 1) })
	return s.wakeup
}

// run samples the scheduler lag until ctx is done.
func (s *lagMeter) run(ctx context.Context) {
	timer := time.NewTimer(lagSampleInterval)
	defer timer.Stop()
	for idle := 0; ; idle++ {
		if s.queried.Swap(false) {
			idle = 0
		}
		if idle > lagIdleSamples {
			select {
			case <-ctx.Done():
				return
			case <-s.wakeupChan():
			}
		}
		begun := time.Now()
		timer.Reset(lagSampleInterval)
		select {
		case <-ctx.Done():
			return
		case <-timer.C:
		}
		lag := int64(time.Since(begun) - lagSampleInterval)
		before := s.lag.Load()
		s.lag.Store(before + (lag-before)/lagSmoothing)
	}
}

// isHigh reports whether the scheduler lag shows that the machine is overloaded.
func (s *lagMeter) isHigh() bool { return s.averageLag() > highLagThreshold }

// averageLag returns the moving average of the scheduler lag, and wakes the meter if it is sleeping.
func (s *lagMeter) averageLag() time.Duration {
	if !s.queried.Load() && !s.queried.Swap(true) {
		notify.Set(s.wakeupChan())
	}
	return time.Duration(s.lag.Load())
}
