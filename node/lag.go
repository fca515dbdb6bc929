package node

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/base/notify"
)

// lagMeter measures scheduler lag: how late timers fire. High lag means that goroutines, including those of
// requests, are waiting for a processor, so repairs should slow down.
//
// The meter runs only while its value is being queried, because waking up a hundred times a second would cost
// more than everything else that an idle node does.
type lagMeter struct {
	lag     atomic.Int64  // moving average of how late timers fire, in nanoseconds
	queried atomic.Bool   // whether averageLag was called since the last sample
	once    sync.Once     // creates the wakeup channel
	wakeup  chan struct{} // signaled by averageLag, so that a paused meter resumes sampling
}

const (
	lagSampleInterval = 10 * time.Millisecond
	// highLagThreshold is the scheduler lag (how late timers fire), averaged over a few tenths of a second,
	// above which the machine counts as overloaded. The lag of an idle machine is about a tenth of this
	// threshold.
	highLagThreshold = 2 * time.Millisecond
	// lagSmoothing controls the moving average of the scheduler lag: each new sample has a weight of
	// 1/lagSmoothing.
	lagSmoothing = 16
	// lagIdleSamples decides when an unused lagMeter pauses: after this many samples during which nobody has
	// read the average. By then a past overload has faded from the average.
	lagIdleSamples = 4 * lagSmoothing
)

func (s *lagMeter) wakeupChan() chan struct{} {
	s.once.Do(func() { s.wakeup = make(chan struct{}, 1) })
	return s.wakeup
}

// run measures how late timers fire, until ctx is done.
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

// averageLag returns the moving average of how late timers fire, and resumes sampling if it has paused.
func (s *lagMeter) averageLag() time.Duration {
	if !s.queried.Load() && !s.queried.Swap(true) {
		notify.Set(s.wakeupChan())
	}
	return time.Duration(s.lag.Load())
}
