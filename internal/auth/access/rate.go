package access

import (
	"maps"
	"math"
	"sync"
	"time"
)

// A limiter is a token bucket that holds one second's allowance of requests or bytes. Unlike the one in x/time/rate, it can
// be overdrawn by any amount, which later requests must wait out. It is safe for concurrent use.
type limiter struct {
	perSecond float64

	mu        sync.Mutex
	allowance float64 // negative if overdrawn
	updatedAt time.Time
}

func newLimiter(perSecond uint32, now time.Time) *limiter {
	return &limiter{perSecond: float64(perSecond), allowance: float64(perSecond), updatedAt: now}
}

// lockAt locks l, and adds the allowance that has built up until the given time.
func (l *limiter) lockAt(now time.Time) {
	l.mu.Lock()
	if passed := now.Sub(l.updatedAt); passed > 0 {
		l.allowance, l.updatedAt = min(l.perSecond, l.allowance+passed.Seconds()*l.perSecond), now
	}
}

// delayUntil returns the time until l has the given allowance, rounded up to milliseconds. The caller holds the lock.
func (l *limiter) delayUntil(allowance float64) time.Duration {
	const roundingError = 1e-9
	return time.Duration(math.Ceil(max(0, allowance-l.allowance-roundingError)/l.perSecond*1000)) * time.Millisecond
}

// admit subtracts n and returns 0 if the allowance is at least 1. Otherwise it returns how long the client should wait.
func (l *limiter) admit(n int, now time.Time) time.Duration {
	l.lockAt(now)
	defer l.mu.Unlock()
	wait := l.delayUntil(1)
	if wait == 0 {
		l.allowance -= float64(n)
	}
	return wait
}

// charge always subtracts n, and returns the time until admit succeeds.
func (l *limiter) charge(n int, now time.Time) time.Duration {
	l.lockAt(now)
	defer l.mu.Unlock()
	l.allowance -= float64(n)
	return l.delayUntil(1)
}

// takeSpare subtracts up to n, and returns the amount. It leaves half of the full allowance, and at least 1.
func (l *limiter) takeSpare(n int, now time.Time) int {
	l.lockAt(now)
	defer l.mu.Unlock()
	n = max(0, min(n, int(l.allowance-max(1, l.perSecond/2))))
	l.allowance -= float64(n)
	return n
}

// spareDelay returns 0 if at least half of the spare allowance is left. Otherwise it returns the time until l is full, up to
// a second, so that a bulk request does not proceed in tiny steps.
func (l *limiter) spareDelay(now time.Time) time.Duration {
	l.lockAt(now)
	defer l.mu.Unlock()
	if l.allowance >= max(1, l.perSecond*3/4) {
		return 0
	}
	return min(time.Second, l.delayUntil(l.perSecond))
}

// isIdle reports whether l has been full and unused for a while, so that a new limiter can replace it.
func (l *limiter) isIdle(now time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return now.Sub(l.updatedAt) >= max(time.Second, l.delayUntil(l.perSecond))
}

// derivedRates holds the limiters of derived tokens. Any number of such tokens can exist, so it drops the idle ones. It is
// safe for concurrent use.
type derivedRates struct {
	mu       sync.Mutex
	limiters map[derivedToken]*limiter
	sweptAt  time.Time
}

// findLimiter returns the token's limiter, for immediate use. Tokens that differ only in their expiry share one, so that a
// user gains nothing by requesting many tokens.
func (r *derivedRates) findLimiter(d derivedToken, perSecond uint32, now time.Time) *limiter {
	r.mu.Lock()
	defer r.mu.Unlock()
	if now.Sub(r.sweptAt) >= time.Second {
		maps.DeleteFunc(r.limiters, func(_ derivedToken, l *limiter) bool { return l.isIdle(now) })
		r.sweptAt = now
	}
	d.Until = time.Time{}
	if r.limiters[d] == nil {
		r.limiters[d] = newLimiter(perSecond, now)
	}
	return r.limiters[d]
}

// countRequest counts a request and returns 0 if the token's rate allows it. Otherwise it returns how long to wait.
func (r *derivedRates) countRequest(d derivedToken, now time.Time) time.Duration {
	if d.Rate == 0 {
		return 0
	}
	return r.findLimiter(d, d.Rate, now).admit(1, now)
}
