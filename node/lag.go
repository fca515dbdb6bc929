package node

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/notify"
)

// lagMeter tells whether the machine keeps up: by how late timers are. Where they
// are, goroutines wait for a processor, those of requests too, and repairs give
// way to them.
//
// It measures only while somebody asks: to wake up a hundred times a second is
// more than all else that an idle node does.
type lagMeter struct {
	lag     atomic.Int64  // nanoseconds, averaged
	queried atomic.Bool   // since the last measurement
	once    sync.Once     // makes woken
	wakeup  chan struct{} // gets something when a resting meter is asked
}

const (
	lagSampleInterval = 10 * time.Millisecond
	// highLagThreshold is how late timers are, on average over some tenths of a second,
	// on a machine that does not keep up. An idle one is late by a tenth of it.
	highLagThreshold = 2 * time.Millisecond
	// lagSmoothing is the weight of what was, in parts of the next.
	lagSmoothing = 16
	// lagIdleSamples is after how many measurements for nobody it rests. By then a
	// strain that has ended is forgotten.
	lagIdleSamples = 4 * lagSmoothing
)

func (s *lagMeter) wakeupChan() chan struct{} {
	s.once.Do(func() { s.wakeup = make(chan struct{}, 1) })
	return s.wakeup
}

// run measures until ctx ends.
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

// isHigh reports whether the machine does not keep up.
func (s *lagMeter) isHigh() bool { return s.averageLag() > highLagThreshold }

// averageLag returns how late timers are.
func (s *lagMeter) averageLag() time.Duration {
	if !s.queried.Load() && !s.queried.Swap(true) {
		notify.Set(s.wakeupChan())
	}
	return time.Duration(s.lag.Load())
}
