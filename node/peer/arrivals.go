package peer

import (
	"slices"
	"sync"
	"time"
)

const (
	// viewWaitTimeout limits how long a request waits for a view that another message is carrying.
	lostAfter = 100 * time.Millisecond
	// maxArrivals is the number of recently received views that are remembered.
	keptArrivals = 8
	// waiterStagger is the delay between the callbacks of two waiters. If all waiters resumed at the same
	// instant, their order would be random and a simulation could not be replayed.
	apart = time.Microsecond
)

// viewWaiters lets requests that know only the digest of a view wait until another message delivers that
// view. T is the result that the waiters receive. The zero value is ready to use, and is safe for concurrent
// use.
type arrivals[T any] struct {
	mu      sync.Mutex
	came    []arrival[T] // recently received views, one entry per digest, newest last
	waiting []waiter[T]  // blocked requests, oldest first
	timed   bool         // a timer for expireWaiters is pending
}

type arrival[T any] struct {
	digest uint64
	what   T
}

// waiter is a request that waits for a view. Its callback runs once, with no lock held; ok is false if the
// view did not arrive in time.
type waiter[T any] struct {
	digest uint64
	begun  time.Time
	call   func(what T, ok bool)
}

// put records the result of receiving a view and notifies the requests that wait for that view.
func (a *arrivals[T]) put(digest uint64, what T) {
	a.mu.Lock()
	a.came = slices.DeleteFunc(a.came, func(c arrival[T]) bool { return c.digest == digest })
	if len(a.came) == keptArrivals {
		a.came = slices.Delete(a.came, 0, 1)
	}
	a.came = append(a.came, arrival[T]{digest, what})
	told := a.take(func(w waiter[T]) bool { return w.digest == digest })
	a.mu.Unlock()
	tell(told, what, true)
}

// notifyWaiters runs the callbacks of the waiters in order, each on its own timer.
func tell[T any](waited []waiter[T], what T, ok bool) {
	for i, w := range waited {
		time.AfterFunc(time.Duration(i+1)*apart, func() { w.call(what, ok) })
	}
}

// removeWaiters removes and returns the waiters that match. The caller must hold a.mu.
func (a *arrivals[T]) take(is func(waiter[T]) bool) (taken []waiter[T]) {
	var left []waiter[T]
	for _, w := range a.waiting {
		if is(w) {
			taken = append(taken, w)
		} else {
			left = append(left, w)
		}
	}
	a.waiting = left
	return taken
}

// await runs call once the view has arrived or the wait has timed out. call runs either before await returns,
// or later on another goroutine.
func (a *arrivals[T]) await(digest uint64, call func(what T, ok bool)) {
	a.mu.Lock()
	if i := slices.IndexFunc(a.came, func(c arrival[T]) bool { return c.digest == digest }); i >= 0 {
		what := a.came[i].what
		a.mu.Unlock()
		call(what, true)
		return
	}
	a.waiting = append(a.waiting, waiter[T]{digest, time.Now(), call})
	if !a.timed {
		a.timed = true
		time.AfterFunc(lostAfter, a.expire)
	}
	a.mu.Unlock()
}

// expireWaiters fails the waiters whose timeout has passed, and sets a timer for the remaining ones.
func (a *arrivals[T]) expire() {
	a.mu.Lock()
	end := time.Now().Add(-lostAfter)
	late := a.take(func(w waiter[T]) bool { return !w.begun.After(end) })
	if a.timed = len(a.waiting) > 0; a.timed {
		time.AfterFunc(a.waiting[0].begun.Sub(end), a.expire)
	}
	a.mu.Unlock()
	var none T
	tell(late, none, false)
}
