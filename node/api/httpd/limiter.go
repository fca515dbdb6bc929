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
	most, least int
	late        func() time.Duration // how late timers are; nil: never

	mu       sync.Mutex
	used     int
	limit    int
	adjusted time.Time
	waiting  list.List // of *visitor, in the order in which they came
	unfair   time.Time // since when the first of them is late; zero: is not
}

// visitor is a request that waits for room.
type visitor struct {
	came  time.Time
	room  chan struct{} // closed when it is let in
	place *list.Element // nil once it is let in
}

const (
	// lateLimit is how late timers may be, on average, of a machine that keeps up.
	// Each time that a request changes hands it waits about as long, and it does
	// some ten times.
	lateLimit = time.Millisecond
	// fewRequests are let in however strained the machine is: others may be the
	// cause, and this node should have its share.
	fewRequests = 32
	// adjustEvery is the least time between two changes of the bound.
	adjustEvery = 10 * time.Millisecond
	// fairWait is how long requests wait in turn. Where that is not enough for all,
	// the last comes first: most are answered as if there were no crowd, and the few
	// that are overtaken are refused, rather than that all are late (Maurer, "Fail at
	// Scale", 2015).
	fairWait = 50 * time.Millisecond
	// surge is for how long it may not be enough before that: those who gathered while
	// the machine stood still keep their turns, however late (Nichols and Jacobson,
	// "Controlling Queue Delay", 2012).
	surge = 200 * time.Millisecond
	// longestWait is after how long a request is refused. It holds up the clients
	// that come again at once, whatever they are told: they would otherwise keep the
	// machine busy with refusals.
	longestWait = time.Second
)

func newLimiter(most int, late func() time.Duration) *limiter {
	return &limiter{most: most, least: min(most, fewRequests), late: late, limit: most}
}

// take lets one more request in, at once or when there is room. It returns how long
// that took, and whether it was within a time and before done was closed.
func (l *limiter) take(within time.Duration, done <-chan struct{}) (waited time.Duration, ok bool) {
	v := l.join()
	if v == nil {
		return 0, true
	}
	timer := time.NewTimer(within)
	defer timer.Stop()
	select {
	case <-v.room:
		ok = true
	case <-timer.C:
		ok = l.withdraw(v)
	case <-done:
		ok = l.withdraw(v)
	}
	return time.Since(v.came), ok
}

// join lets a request in and returns nil, or who is to wait.
func (l *limiter) join() *visitor {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	l.adjust(now)
	if l.used < l.limit && l.waiting.Len() == 0 {
		l.used++
		return nil
	}
	v := &visitor{came: now, room: make(chan struct{})}
	v.place = l.waiting.PushBack(v)
	l.fill()
	return v
}

// withdraw waits no longer. It reports whether the request was let in meanwhile.
func (l *limiter) withdraw(v *visitor) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if v.place == nil {
		return true
	}
	l.waiting.Remove(v.place)
	return false
}

// give counts a request out, and lets in who waits.
func (l *limiter) give() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.used--
	l.fill()
}

// fill lets in who waits, as far as there is room.
func (l *limiter) fill() {
	for v := l.next(); v != nil; v = l.next() {
		l.used++
		l.waiting.Remove(v.place)
		v.place = nil
		close(v.room)
	}
}

// next returns who is to be let in next, or nil. Nobody is too late where the machine
// keeps up and half of the room is free: it stood still, and nobody crowds it.
func (l *limiter) next() *visitor {
	if l.used >= l.limit || l.waiting.Len() == 0 {
		return nil
	}
	now := time.Now()
	first, last := visitorAt(l.waiting.Front()), visitorAt(l.waiting.Back())
	switch {
	case l.inTurn(now, first):
		return first
	case now.Sub(last.came) <= fairWait, l.limit == l.most && l.used <= l.most/2:
		return last
	}
	return nil
}

func visitorAt(place *list.Element) *visitor {
	v, _ := place.Value.(*visitor) // the line holds nothing else
	return v
}

// inTurn reports whether who came first is let in first: unless the first in line has
// always waited for longer than fairWait lately.
func (l *limiter) inTurn(now time.Time, first *visitor) bool {
	if now.Sub(first.came) <= fairWait {
		l.unfair = time.Time{}
		return true
	}
	if l.unfair.IsZero() {
		l.unfair = now
	}
	return now.Sub(l.unfair) <= surge
}

// bound returns how many requests are let in at the moment.
func (l *limiter) bound() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.limit
}

// underWay returns how many requests were let in and not yet counted out.
func (l *limiter) underWay() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.used
}

// adjust has the bound follow the strain, now and then.
func (l *limiter) adjust(now time.Time) {
	if l.late == nil || now.Sub(l.adjusted) < adjustEvery {
		return
	}
	l.adjusted = now
	l.limit = l.after(l.limit, l.used, l.late())
}

// after is the bound after one of limit, under which so many requests are under
// way and timers are so late. It is raised only where it is in the way.
func (l *limiter) after(limit, used int, late time.Duration) int {
	switch {
	case late > lateLimit:
		return max(l.least, min(limit, used)/16*15)
	case used >= limit/4*3:
		return min(l.most, limit+limit/64+1)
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
	waited, ok := s.requests.take(min(total, longestWait), s.base.Done())
	if !ok {
		s.metrics.shed("requests")
		return timeout, errTooMany
	}
	if waited > 0 {
		return max(time.Nanosecond, total-waited), nil
	}
	return timeout, nil
}

// Leave ends a request that [Server.Enter] has admitted.
func (s *Server) Leave() { s.requests.give() }

var errTooMany = Overloaded("as many requests are under way as this node keeps up with")
