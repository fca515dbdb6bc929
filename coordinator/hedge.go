package coordinator

import "time"

// readTimers are the moments at which a read that waits does something about it. One
// timer serves both, so that which of the two comes first is never left to it.
type readTimers struct {
	hedgeEvery, rescueEvery time.Duration
	hedge, rescue           time.Time
}

// start starts both, and returns how long it is to the first.
func (a *readTimers) start(now time.Time) time.Duration {
	a.rescue = now.Add(a.rescueEvery)
	a.hedge = now.Add(a.hedgeEvery)
	return min(a.hedgeEvery, a.rescueEvery)
}

func (a *readTimers) rescueDue(now time.Time) bool { return !now.Before(a.rescue) }

// advance sets anew what was due, and returns how long it is to the next.
func (a *readTimers) advance(now time.Time, hedges bool) time.Duration {
	if a.rescueDue(now) {
		a.rescue = now.Add(a.rescueEvery)
	}
	if !hedges {
		return a.rescue.Sub(now)
	}
	if !now.Before(a.hedge) {
		a.hedge = now.Add(a.hedgeEvery)
	}
	return min(a.hedge.Sub(now), a.rescue.Sub(now))
}
