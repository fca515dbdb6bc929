package transport

import (
	"errors"
	"testing"
	"time"
)

// runTicks runs up to n liveness checks on a lane, and returns the tick at which one failed. step simulates
// the connection's activity before each tick.
func runTicks(l *lane, n, limit int, step func(tick int)) (ended int, err error) {
	for i := range n {
		step(i)
		if err := l.checkLiveness(choosePace(3, limit)[laneSmall]); err != nil {
			return i, err
		}
	}
	return n, nil
}

func TestTickEndsASilentLane(t *testing.T) {
	l := &lane{out: newOutbox(1 << 20)}
	ended, err := runTicks(l, 100, 5, func(i int) {
		if i < 10 {
			l.received.Store(true)
		}
	})
	if !errors.Is(err, errSilent) || ended != 15 {
		t.Errorf("ended at tick %d: %v", ended, err)
	}
}

func TestTickEndsAStalledLane(t *testing.T) {
	l := &lane{out: newOutbox(1 << 20)}
	ended, err := runTicks(l, 100, 5, func(i int) {
		l.received.Store(true)
		// Simulate ten socket writes that finish, and then one that hangs. Each write calls noteWrite once
		// when it starts and once when it finishes, which makes 21 calls.
		if i < 21 {
			l.out.noteWrite(0)
		}
	})
	if !errors.Is(err, errStalled) || ended != 26 {
		t.Errorf("ended at tick %d: %v", ended, err)
	}
}

// A connection must queue a ping only after a ping interval without writes, and must never have two pings
// queued.
func TestTickPingsAnIdleLane(t *testing.T) {
	l := &lane{out: newOutbox(1 << 20)}
	queued := func() int { return l.out.queuedBytes / frameOverhead }
	_, err := runTicks(l, 10, 100, func(int) {})
	if err != nil || queued() != 1 {
		t.Errorf("%d pings queued, error %v", queued(), err)
	}
	l.out.noteWrite(0)
	l.out.noteWrite(frameOverhead) // the ping has been written
	if _, err := runTicks(l, 1, 100, func(int) {}); err != nil || queued() != 0 {
		t.Errorf("%d pings queued right after a write, error %v", queued(), err)
	}
	if _, err := runTicks(l, 1, 100, func(int) {}); err != nil || queued() != 1 {
		t.Errorf("%d pings queued a tick later, error %v", queued(), err)
	}
}

func TestRoundTripIgnoresSingleDelays(t *testing.T) {
	var r roundTrips
	for i, step := range []struct{ sample, want time.Duration }{{80, 80}, {5000, 80}, {81, 80}, {250, 81}, {251, 81}, {252, 250}, {1, 1}} {
		r.addSample(step.sample)
		if got := time.Duration(r.shortest.Load()); got != step.want {
			t.Errorf("estimate after sample %d = %d, want %d", i, got, step.want)
		}
	}
}
