package httpd

import (
	"cmp"
	"container/list"
	"sync"
	"time"
)

// A limiter bounds how many requests on keys are under way at once: by most while
// the machine keeps up, and otherwise by what it was seen to keep up with, but
// never by less than least. The bound is raised little by little and lowered in
// proportion (Chiu and Jain, "Analysis of the Increase and Decrease Algorithms for
// Congestion Avoidance", 1989). The others wait for room. It is safe for concurrent
// use.
type limiter struct {
	maxLimit, minLimit int
	lag                func() time.Duration // how late timers are; nil: never

	mu              sync.Mutex
	used            int
	limit           int
	adjusted        time.Time
	waiting         list.List // of *visitor, in the order in which they came
	backloggedSince time.Time // since when the first of them is late; zero: is not
}

// waiter is a request that waits for room.
type waiter struct {
	arrived  time.Time
	admitted chan struct{} // closed when it is let in
	element  *list.Element // nil once it is let in
}

const (
	// maxLag is how late timers may be, on average, of a machine that keeps up.
	// Each time that a request changes hands it waits about as long, and it does
	// some ten times.
	maxLag = time.Millisecond
	// minRequests are let in however strained the machine is: others may be the
	// cause, and this node should have its share.
	minRequests = 32
	// adjustInterval is the least time between two changes of the bound.
	adjustInterval = 10 * time.Millisecond
	// targetWait is how long requests wait in turn. Where that is not enough for all,
	// the last comes first: most are answered as if there were no crowd, and the few
	// that are overtaken are refused, rather than that all are late (Maurer, "Fail at
	// Scale", 2015).
	targetWait = 50 * time.Millisecond
	// backlogGrace is for how long it may not be enough before that: those who gathered while
	// the machine stood still keep their turns, however late (Nichols and Jacobson,
	// "Controlling Queue Delay", 2012).
	backlogGrace = 200 * time.Millisecond
	// maxWait is after how long a request is refused. It holds up the clients
	// that come again at once, whatever they are told: they would otherwise keep the
	// machine busy with refusals.
	maxWait = time.Second
)

func newLimiter(maxBytes int, lag func() time.Duration) *limiter {
	return &limiter{maxLimit: maxBytes, minLimit: min(maxBytes, minRequests), lag: lag, limit: maxBytes}
}

// acquire lets one more request in, at once or when there is room. It returns how long
// that took, and whether it was within a time and before done was closed.
func (l *limiter) acquire(timeout time.Duration, done <-chan struct{}) (waited time.Duration, ok bool) {
	v := l.admitOrEnqueue()
	if v == nil {
		return 0, true
	}
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-v.admitted:
		ok = true
	case <-timer.C:
		ok = l.cancelWait(v)
	case <-done:
		ok = l.cancelWait(v)
	}
	return time.Since(v.arrived), ok
}

// admitOrEnqueue lets a request in and returns nil, or who is to wait.
func (l *limiter) admitOrEnqueue() *waiter {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	l.adjustLimit(now)
	if l.used < l.limit && l.waiting.Len() == 0 {
		l.used++
		return nil
	}
	v := &waiter{arrived: now, admitted: make(chan struct{})}
	v.element = l.waiting.PushBack(v)
	l.admitWaiters()
	return v
}

// cancelWait waits no longer. It reports whether the request was let in meanwhile.
func (l *limiter) cancelWait(v *waiter) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if v.element == nil {
		return true
	}
	l.waiting.Remove(v.element)
	return false
}

// release counts a request out, and lets in who waits.
func (l *limiter) release() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.used--
	l.admitWaiters()
}

// admitWaiters lets in who waits, as far as there is room.
func (l *limiter) admitWaiters() {
	for v := l.nextWaiter(); v != nil; v = l.nextWaiter() {
		l.used++
		l.waiting.Remove(v.element)
		v.element = nil
		close(v.admitted)
	}
}

// nextWaiter returns who is to be let in next, or nil. Nobody is too late where the machine
// keeps up and half of the room is free: it stood still, and nobody crowds it.
func (l *limiter) nextWaiter() *waiter {
	if l.used >= l.limit || l.waiting.Len() == 0 {
		return nil
	}
	now := time.Now()
	first, last := waiterAt(l.waiting.Front()), waiterAt(l.waiting.Back())
	switch {
	case l.isFIFO(now, first):
		return first
	case now.Sub(last.arrived) <= targetWait, l.limit == l.maxLimit && l.used <= l.maxLimit/2:
		return last
	}
	return nil
}

func waiterAt(element *list.Element) *waiter {
	v, _ := element.Value.(*waiter) // the line holds nothing else
	return v
}

// isFIFO reports whether who came first is let in first: unless the first in line has
// always waited for longer than targetWait lately.
func (l *limiter) isFIFO(now time.Time, first *waiter) bool {
	if now.Sub(first.arrived) <= targetWait {
		l.backloggedSince = time.Time{}
		return true
	}
	if l.backloggedSince.IsZero() {
		l.backloggedSince = now
	}
	return now.Sub(l.backloggedSince) <= backlogGrace
}

// currentLimit returns how many requests are let in at the moment.
func (l *limiter) currentLimit() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.limit
}

// inFlight returns how many requests were let in and not yet counted out.
func (l *limiter) inFlight() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.used
}

// adjustLimit has the bound follow the strain, now and then.
func (l *limiter) adjustLimit(now time.Time) {
	if l.lag == nil || now.Sub(l.adjusted) < adjustInterval {
		return
	}
	l.adjusted = now
	l.limit = l.nextLimit(l.limit, l.used, l.lag())
}

// nextLimit is the bound after one of limit, under which so many requests are under
// way and timers are so late. It is raised only where it is in the way.
func (l *limiter) nextLimit(limit, used int, lag time.Duration) int {
	switch {
	case lag > maxLag:
		return max(l.minLimit, min(limit, used)/16*15)
	case used >= limit/4*3:
		return min(l.maxLimit, limit+limit/64+1)
	}
	return limit
}

// Enter waits until the concurrency limit admits one more request on keys. If it returns no error, the caller must call
// [Server.Leave] when the request is done.
//
// The wait counts against the request's timeout, so Enter returns the time that remains. A timeout of zero stands for
// [Config.Timeout], and is returned unchanged if the request did not wait.
func (s *Server) Enter(timeout time.Duration) (remaining time.Duration, err error) {
	total := cmp.Or(timeout, s.timeout)
	waited, ok := s.limiter.acquire(min(total, maxWait), s.base.Done())
	if !ok {
		s.metrics.countRefusal("requests")
		return timeout, errTooManyRequests
	}
	if waited > 0 {
		return max(time.Nanosecond, total-waited), nil
	}
	return timeout, nil
}

// Leave ends a request that [Server.Enter] has admitted.
func (s *Server) Leave() { s.limiter.release() }

var errTooManyRequests = Overloaded("as many requests are under way as this node keeps up with")
