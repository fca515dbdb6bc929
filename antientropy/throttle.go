package antientropy

import (
	"context"
	"math"
	"sync"
	"time"
)

// speed is how fast a node copies what it needs to become whole.
type speed struct {
	concurrency int     // pieces of work
	rest        float64 // after each piece, times as long as it took
}

// speeds go from the floor, by which copying ends however busy the nodes are, to the
// ceiling. Most take one piece at a time: what clients feel is that their goroutines wait
// for a processor behind many others.
var speeds = [...]speed{{1, 1}, {1, 0.5}, {1, 0}, {2, 0}, {4, 0}, {8, 0}, {math.MaxInt, 0}}

const (
	fullSpeed  = len(speeds) - 1
	firstSpeed = 1 // once clients are met
	// hurriedSpeed is the least with which a node works that hurries, see [rounds.mustHurry].
	hurriedSpeed = 2
	// busyStreams is how many exchanges with one peer are under way while there are clients.
	busyStreams = 2
	// highLag is from when on clients feel that nodes are busy, and lowLag up to
	// when they do not: how late timers are there.
	highLag, lowLag = 1200 * time.Microsecond, 800 * time.Microsecond
	// speedInterval is how long a speed is tried.
	speedInterval = 250 * time.Millisecond
	// maxRest bounds how long nothing is copied after a piece that took long.
	maxRest = time.Second
)

// regulator chooses the speed by what clients feel. It is pure.
type regulator struct {
	speed   int
	clients bool
	since   time.Time     // when the speed was chosen
	maxLag  time.Duration // the most that was told since
}

// observeLag takes the word of a node that has clients on how late its timers are, or of one
// that has none: 0.
func (r *regulator) observeLag(now time.Time, lag time.Duration) {
	r.maxLag = max(r.maxLag, lag)
	switch {
	case !r.clients && lag > 0:
		r.clients = true
		r.setSpeed(now, firstSpeed)
	case !r.clients || now.Sub(r.since) < speedInterval:
	case r.maxLag == 0:
		r.clients = false
		r.setSpeed(now, fullSpeed)
	case r.maxLag > highLag:
		r.setSpeed(now, r.speed-1)
	case r.maxLag < lowLag:
		r.setSpeed(now, r.speed+1)
	default:
		r.setSpeed(now, r.speed)
	}
}

func (r *regulator) setSpeed(now time.Time, speed int) {
	r.speed, r.since, r.maxLag = min(max(speed, 0), fullSpeed), now, 0
}

// throttle has the pieces of work by which a node becomes whole take turns. It is safe
// for concurrent use.
type throttle struct {
	mu        sync.Mutex
	regulator regulator
	working   int
	next      time.Time     // when the next piece may begin
	ended     chan struct{} // closed, and replaced, when a piece ends
}

func newThrottle() *throttle {
	return &throttle{regulator: regulator{speed: fullSpeed}, ended: make(chan struct{})}
}

func (t *throttle) observeLag(now time.Time, lag time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.regulator.observeLag(now, lag)
}

// isResting reports whether there are rests between pieces, which are to be small then.
func (t *throttle) isResting() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return speeds[t.regulator.speed].rest > 0
}

// streamLimit returns how many exchanges with one peer are to be under way. With clients their
// work takes turns: fewer and larger ones have fewer calls to wait for.
func (t *throttle) streamLimit(most int) int {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.regulator.clients {
		return min(most, busyStreams)
	}
	return most
}

// run runs a piece of work when it is its turn, at no less than a speed.
func (t *throttle) run(ctx context.Context, minSpeed int, work func() error) error {
	for {
		wait, ended := t.tryAcquire(time.Now(), minSpeed)
		if ended == nil {
			break
		}
		waitFor(ctx, ended, wait)
		if err := ctx.Err(); err != nil {
			return err
		}
	}
	began := time.Now()
	defer func() { t.release(began, time.Now()) }()
	return work()
}

// tryAcquire takes a turn, or returns for how long there is none, and what tells of an end
// that comes before.
func (t *throttle) tryAcquire(now time.Time, minSpeed int) (wait time.Duration, ended <-chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := speeds[max(t.regulator.speed, minSpeed)]
	switch {
	case t.working >= s.concurrency:
		return maxRest, t.ended
	case s.rest > 0 && now.Before(t.next):
		return t.next.Sub(now), t.ended
	}
	t.working++
	return 0, nil
}

func (t *throttle) release(began, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.working--
	rest := time.Duration(speeds[t.regulator.speed].rest * float64(now.Sub(began)))
	t.next = now.Add(min(rest, maxRest))
	close(t.ended)
	t.ended = make(chan struct{})
}
