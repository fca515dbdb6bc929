package antientropy

import (
	"testing"
	"time"
)

func TestSpeedFollowsSchedulerLag(t *testing.T) {
	now := time.Now()
	r := regulator{speed: fullSpeed}
	tell := func(times int, late time.Duration) {
		for range times {
			now = now.Add(speedInterval)
			r.observeLag(now, late)
		}
	}
	expect := func(what string, speed int) {
		t.Helper()
		if r.speed != speed {
			t.Fatalf("%s: speed %d, want %d", what, r.speed, speed)
		}
	}
	tell(9, 0)
	expect("no clients", fullSpeed)
	r.observeLag(now, 1)
	expect("first clients, low lag", firstSpeed)
	tell(2, lowLag/2)
	expect("the lag stays low", firstSpeed+2)
	tell(3, (lowLag+highLag)/2)
	expect("medium lag", firstSpeed+2)
	tell(1, 2*highLag)
	expect("high lag", firstSpeed+1)
	r.observeLag(now.Add(speedInterval/2), 2*highLag)
	expect("too early for another adjustment", firstSpeed+1)
	tell(1, 0)
	expect("one node has clients, the other has none", firstSpeed)
	tell(99, 2*highLag)
	expect("the floor", 0)
	tell(99, 1)
	expect("the ceiling", fullSpeed)
	tell(1, 2*highLag)
	expect("from the ceiling", fullSpeed-1)
	tell(1, 0)
	expect("the clients have gone", fullSpeed)
}

func TestThrottleLimitsConcurrency(t *testing.T) {
	now := time.Now()
	throttle := newThrottle()
	for range 100 {
		if _, ended := throttle.tryAcquire(now, 0); ended != nil {
			t.Fatal("a batch waits although there are no clients")
		}
	}
	for range 100 {
		throttle.release(now, now)
	}
	if n := throttle.streamLimit(8); n != 8 {
		t.Errorf("%d streams without clients", n)
	}
	throttle.regulator = regulator{speed: 0, clients: true}
	if n := throttle.streamLimit(8); n != busyStreams {
		t.Errorf("%d streams with clients", n)
	}
	if _, ended := throttle.tryAcquire(now, 0); ended != nil {
		t.Fatal("the first batch waits")
	}
	_, ended := throttle.tryAcquire(now, 0)
	if ended == nil {
		t.Fatal("two batches run concurrently")
	}
	later := now.Add(10 * time.Millisecond)
	throttle.release(now, later)
	select {
	case <-ended:
	default:
		t.Error("waiters were not woken when the batch finished")
	}
	if wait, ended := throttle.tryAcquire(later, 0); ended == nil || wait != 10*time.Millisecond {
		t.Errorf("a pause of %v after a batch of 10 ms", wait)
	}
	if _, ended := throttle.tryAcquire(later.Add(10*time.Millisecond), 0); ended != nil {
		t.Error("the pause lasts longer than 10 ms")
	}
	throttle.release(now, now.Add(time.Hour))
	if wait, _ := throttle.tryAcquire(now.Add(time.Hour), 0); wait != maxRest {
		t.Errorf("a pause of %v, want maxRest", wait)
	}
}
