package node

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/notify"
)

// strain tells whether the machine keeps up: by how late timers are. Where they
// are, goroutines wait for a processor, those of requests too, and repairs give
// way to them.
//
// It measures only while somebody asks: to wake up a hundred times a second is
// more than all else that an idle node does.
type strain struct {
	late  atomic.Int64  // nanoseconds, averaged
	asked atomic.Bool   // since the last measurement
	once  sync.Once     // makes woken
	woken chan struct{} // gets something when a resting meter is asked
}

const (
	strainTick = 10 * time.Millisecond
	// strained is how late timers are, on average over some tenths of a second,
	// on a machine that does not keep up. An idle one is late by a tenth of it.
	strained = 2 * time.Millisecond
	// strainMemory is the weight of what was, in parts of the next.
	strainMemory = 16
	// strainRest is after how many measurements for nobody it rests. By then a
	// strain that has ended is forgotten.
	strainRest = 4 * strainMemory
)

func (s *strain) wakes() chan struct{} {
	s.once.Do(func() { s.woken = make(chan struct{}, 1) })
	return s.woken
}

// run measures until ctx ends.
func (s *strain) run(ctx context.Context) {
	timer := time.NewTimer(strainTick)
	defer timer.Stop()
	for unasked := 0; ; unasked++ {
		if s.asked.Swap(false) {
			unasked = 0
		}
		if unasked > strainRest {
			select {
			case <-ctx.Done():
				return
			case <-s.wakes():
			}
		}
		begun := time.Now()
		timer.Reset(strainTick)
		select {
		case <-ctx.Done():
			return
		case <-timer.C:
		}
		late := int64(time.Since(begun) - strainTick)
		before := s.late.Load()
		s.late.Store(before + (late-before)/strainMemory)
	}
}

// high reports whether the machine does not keep up.
func (s *strain) high() bool { return s.average() > strained }

// average returns how late timers are.
func (s *strain) average() time.Duration {
	if !s.asked.Load() && !s.asked.Swap(true) {
		notify.Set(s.wakes())
	}
	return time.Duration(s.late.Load())
}
