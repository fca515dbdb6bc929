package httpd

import "time"

// A backlogTrend tells lasting overload from a burst or a stall, by watching the limiter's queue in periods of targetWait.
//
// Under lasting overload, a slot that becomes free is kept for the next new request, which is about to arrive. Giving it to
// a request that has waited for long would serve no more requests, and make many of them slow. After a burst, however, few
// new requests arrive, and the node would idle until the waiting ones are refused.
type backlogTrend struct {
	hasSpareCapacity bool // the result of the last period

	begun    time.Time     // of the current period
	length   int           // of the queue when the period began
	admitted int           // requests in this period
	idle     time.Duration // for how much of this period the node was idle

	observed time.Time
	isIdle   bool // whether at most a quarter of the slots have been in use since then
}

// maxIdle is how long the node may be idle within one period before it counts as having spare capacity.
const maxIdle = targetWait / 2

// observeQueue accounts for the time since its last call, and begins a new period if one is due.
func (t *backlogTrend) observeQueue(now time.Time, length int) {
	if t.isIdle {
		t.idle += now.Sub(t.observed)
	}
	switch t.observed = now; {
	case t.idle >= maxIdle:
		t.hasSpareCapacity = true
	case now.Sub(t.begun) < targetWait || t.admitted == 0:
		return
	default: // new requests have replaced at most three quarters of the admitted ones
		t.hasSpareCapacity = 4*(t.length-length) >= t.admitted
	}
	t.begun, t.length, t.admitted, t.idle = now, length, 0, 0
}
