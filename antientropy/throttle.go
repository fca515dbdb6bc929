package antientropy

import (
	"context"
	"math"
	"sync"
	"time"
)

// speed is one setting of the throttle, which limits how fast a node copies missing data from its peers.
type speed struct {
	concurrency int     // maximum number of concurrent batches
	rest        float64 // pause after each batch, as a multiple of the batch's duration
	// distantRest replaces both fields for calls to distant peers. Those calls must overlap, so only pauses slow them down.
	distantRest float64
}

// speeds lists the throttle levels for copying data, from slowest to fastest. Even the slowest makes
// progress, so copying finishes however busy the nodes are. The lower levels run one batch at a time, because
// client latency depends mainly on how many goroutines compete for the processors.
var speeds = [...]speed{{1, 1, 1}, {1, 0.5, 0.5}, {1, 0, 0.2}, {2, 0, 0.1}, {4, 0, 0.05}, {8, 0, 0.02}, {math.MaxInt, 0, 0}}

const (
	fullSpeed  = len(speeds) - 1
	firstSpeed = 1 // initial copying speed when client requests appear, as an index into speeds
	// hurriedSpeed is the slowest copying speed that is allowed while rebalancing is urgent (see
	// [mergeRounds.mustHurry]). It is an index into the speeds table.
	hurriedSpeed = 2
	// busyStreams limits the concurrent exchanges with one peer while client requests are being served.
	busyStreams = 2
	// Copying slows down if the scheduler lag (how late timers fire) exceeds highLag, and speeds up if it
	// stays below lowLag.
	highLag, lowLag = 1200 * time.Microsecond, 800 * time.Microsecond
	// speedInterval is the minimum time between two adjustments of the copying speed.
	speedInterval = 250 * time.Millisecond
	// maxRest limits the pause after a batch of records, which otherwise grows with the batch's duration.
	maxRest = time.Second
)

// regulator chooses the copying speed from the scheduler lag (how late timers fire), which is a proxy for
// client latency. It performs no I/O.
type regulator struct {
	speed   int
	clients bool
	since   time.Time     // when the current copying speed was chosen
	maxLag  time.Duration // highest scheduler lag observed at the current copying speed
}

// observeLag records a sample of the scheduler lag (how late timers fire), and adjusts the copying speed if
// an adjustment is due. By convention, a node that serves no clients reports a lag of 0.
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

// throttle protects client latency while a node copies missing data. It limits how many batches of records
// are in progress, and inserts pauses between them. It is safe for concurrent use.
type throttle struct {
	mu        sync.Mutex
	regulator regulator
	working   int
	next      time.Time     // end of the pause after the last batch
	ended     chan struct{} // closed and replaced whenever a batch finishes

	distantEnd  time.Time // when the last call to a distant peer ended
	distantNext time.Time // end of the pause after that call
}

func newThrottle() *throttle {
	return &throttle{regulator: regulator{speed: fullSpeed}, ended: make(chan struct{})}
}

func (t *throttle) observeLag(now time.Time, lag time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.regulator.observeLag(now, lag)
}

// isResting reports whether copying is currently throttled so much that it pauses between batches. Batches
// should then be small.
func (t *throttle) isResting() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return speeds[t.regulator.speed].rest > 0
}

// streamLimit returns how many exchanges should copy data from one peer concurrently. That is the given
// maximum on an idle node, and at most busyStreams while clients are being served. The throttle then usually
// lets only one exchange copy at a time, so more would only add round trips.
func (t *throttle) streamLimit(most int) int {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.regulator.clients {
		return min(most, busyStreams)
	}
	return most
}

// run waits until the throttle admits another batch of copying, and then calls work. minSpeed is the slowest
// throttle level that may apply to this batch, as an index into the speeds table.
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

// tryAcquire admits a batch if possible, and then returns a nil channel. Otherwise it returns how long to
// wait, and a channel that is closed if a running batch finishes earlier.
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

// chargeDistantCall returns how long to pause after a call to a distant peer. The argument work is the call's duration without its
// round trips. Time in which several calls were working counts once. The pauses end one after another, so that the next calls are
// spread out.
func (t *throttle) chargeDistantCall(now time.Time, work time.Duration, minSpeed int) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	share := speeds[max(t.regulator.speed, minSpeed)].distantRest
	if share == 0 {
		return 0
	}
	work = max(min(work, now.Sub(t.distantEnd)), 0)
	owed := max(t.distantNext.Sub(now.Add(-work)), 0) // the part of the earlier pauses that was left when this work began
	rest := min(owed+time.Duration(share*float64(work)), maxRest)
	t.distantEnd, t.distantNext = now, now.Add(rest)
	return rest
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
