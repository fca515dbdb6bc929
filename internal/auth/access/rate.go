package access

import (
	"maps"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

// takeAllowance counts a request and returns 0 if l allows it. Otherwise it returns how long the client should wait.
func takeAllowance(l *rate.Limiter, now time.Time) time.Duration {
	if l.AllowN(now, 1) {
		return 0
	}
	next := l.ReserveN(now, 1)
	defer next.CancelAt(now)
	return max(next.DelayFrom(now), time.Millisecond)
}

// derivedRates enforces the rate limits of derived tokens. Any number of such tokens can exist, so it keeps only the
// limiters that were used in the last seconds. It is safe for concurrent use.
type derivedRates struct {
	mu       sync.Mutex
	limiters map[derivedToken]*rate.Limiter
	sweptAt  time.Time
}

// countRequest calls [takeAllowance] on the token's limiter. Tokens that differ only in their expiry share one, so that a
// user gains nothing by requesting many tokens.
func (r *derivedRates) countRequest(d derivedToken, now time.Time) time.Duration {
	if d.Rate == 0 {
		return 0
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if now.Sub(r.sweptAt) >= time.Second {
		// A limiter that has refilled is the same as a new one.
		maps.DeleteFunc(r.limiters, func(_ derivedToken, l *rate.Limiter) bool { return l.TokensAt(now) >= float64(l.Burst()) })
		r.sweptAt = now
	}
	d.Until = time.Time{}
	if r.limiters[d] == nil {
		r.limiters[d] = rate.NewLimiter(rate.Limit(d.Rate), int(d.Rate))
	}
	return takeAllowance(r.limiters[d], now)
}
