package peer

import (
	"slices"
	"sync"
	"time"
)

const (
	// viewWaitTimeout limits how long a request waits for a view that another message is carrying.
	viewWaitTimeout = 100 * time.Millisecond
	// maxArrivals is the number of recently received views that are remembered.
	maxArrivals = 8
	// waiterStagger is the delay between the callbacks of two waiters. If all waiters resumed at the same
	// instant, their order would be random and a simulation could not be replayed.
	waiterStagger = time.Microsecond
)

// viewWaiters lets requests that know only the digest of a view wait until another message delivers that
// view. T is the result that the waiters receive. The zero value is ready to use, and is safe for concurrent
// use.
type viewWaiters[T any] struct {
	mu       sync.Mutex
	recent   []arrival[T] // recently received views, one entry per digest, newest last
	waiters  []waiter[T]  // blocked requests, oldest first
	timerSet bool         // a timer for expireWaiters is pending
}

type arrival[T any] struct {
	digest uint64
	result T
}

// waiter is a request that waits for a view. Its callback runs once, with no lock held; ok is false if the
// view did not arrive in time.
type waiter[T any] struct {
	digest uint64
	since  time.Time
	call   func(what T, ok bool)
}

// put records the result of receiving a view and notifies the requests that wait for that view.
func (a *viewWaiters[T]) put(digest uint64, result T) {
	a.mu.Lock()
	a.recent = slices.DeleteFunc(a.recent, func(c arrival[T]) bool { return c.digest == digest })
	if len(a.recent) == maxArrivals {
		a.recent = slices.Delete(a.recent, 0, 1)
	}
	a.recent = append(a.recent, arrival[T]{digest, result})
	ready := a.removeWaiters(func(w waiter[T]) bool { return w.digest == digest })
	a.mu.Unlock()
	notifyWaiters(ready, result, true)
}

// notifyWaiters runs the callbacks of the waiters in order, each on its own timer.
func notifyWaiters[T any](waiters []waiter[T], result T, ok bool) {
	for i, w := range waiters {
		time.AfterFunc(time.Duration(i+1)*waiterStagger, func() { w.call(result, ok) })
	}
}

// removeWaiters removes and returns the waiters that match. The caller must hold a.mu.
func (a *viewWaiters[T]) removeWaiters(match func(waiter[T]) bool) (removed []waiter[T]) {
	var left []waiter[T]
	for _, w := range a.waiters {
		if match(w) {
			removed = append(removed, w)
		} else {
			left = append(left, w)
		}
	}
	a.waiters = left
	return removed
}

// await runs call once the view has arrived or the wait has timed out. call runs either before await returns,
// or later on another goroutine.
func (a *viewWaiters[T]) await(digest uint64, call func(result T, ok bool)) {
	a.mu.Lock()
	if i := slices.IndexFunc(a.recent, func(c arrival[T]) bool { return c.digest == digest }); i >= 0 {
		result := a.recent[i].result
		a.mu.Unlock()
		call(result, true)
		return
	}
	a.waiters = append(a.waiters, waiter[T]{digest, time.Now(), call})
	if !a.timerSet {
		a.timerSet = true
		time.AfterFunc(viewWaitTimeout, a.expireWaiters)
	}
	a.mu.Unlock()
}

// expireWaiters fails the waiters whose timeout has passed, and sets a timer for the remaining ones.
func (a *viewWaiters[T]) expireWaiters() {
	a.mu.Lock()
	end := time.Now().Add(-viewWaitTimeout)
	late := a.removeWaiters(func(w waiter[T]) bool { return !w.since.After(end) })
	if a.timerSet = len(a.waiters) > 0; a.timerSet {
		time.AfterFunc(a.waiters[0].since.Sub(end), a.expireWaiters)
	}
	a.mu.Unlock()
	var none T
	notifyWaiters(late, none, false)
}
