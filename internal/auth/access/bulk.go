package access

import "time"

// A bulk request, such as an import, counts once for each key. It uses the spare half of a token's allowance, so that it
// does not cause the token's other requests, or its own next page, to be refused. The methods in this file may be called
// only after the request has been authorized.

// listLimiters returns the limiters that count the client's requests: a derived token's own, and that of the stored token.
func (v *Session) listLimiters(now time.Time) (all []*limiter) {
	if v.AllowsAll(Any) {
		return nil
	}
	if d := v.derived; d != nil && d.Rate != 0 {
		all = append(all, v.gate.derivedRates.findLimiter(*d, d.Rate, now))
	}
	if v.token.Rate != 0 {
		all = append(all, v.loadLimiter())
	}
	return all
}

// TakeSpare counts as many of n keys as the spare allowance covers, and returns that number.
func (v *Session) TakeSpare(n int) int {
	now := v.gate.cfg.Now()
	for _, l := range v.listLimiters(now) {
		n = l.takeSpare(n, now)
	}
	return n
}

// SpareDelay returns how long a bulk request should pause for spare allowance to build up. It is at most a second.
func (v *Session) SpareDelay() (wait time.Duration) {
	now := v.gate.cfg.Now()
	for _, l := range v.listLimiters(now) {
		wait = max(wait, l.spareDelay(now))
	}
	return wait
}

// AdmitKeys counts n keys, even beyond the allowance. It returns a [*RefusedError] if there is no allowance left at all.
func (v *Session) AdmitKeys(n int) error {
	now := v.gate.cfg.Now()
	for _, l := range v.listLimiters(now) {
		if wait := l.admit(n, now); wait > 0 {
			return &RefusedError{Reason: RateLimited, Token: v.token, RetryAfter: wait}
		}
	}
	return nil
}
