package membership

import (
	"cmp"
	"slices"
	"time"
)

// These constants bound the delay between two attempts to contact an address. Jitter shortens a delay by up
// to half. An unreachable node is retried forever, and is reached within five seconds after a network
// partition heals: maxBackoff, plus connectTimeout for an attempt that began just before.
const (
	initialBackoff = 2 * time.Second
	maxBackoff     = 3500 * time.Millisecond
	// urgentDelay is the longest delay before an urgent contact, which follows a startup or a view change.
	// The delay is random, and grows with the number of contacts, to spread the load.
	urgentDelay = 200 * time.Millisecond
)

// maxContacts limits the number of concurrent state exchanges that this node starts.
const maxContacts = 8

// contactRequest asks for a state exchange with an address.
type contactRequest struct {
	address string
	urgent  bool
	// cause identifies the reason for the request. A new cause resets the backoff that earlier attempts have
	// built up.
	cause uint64
}

// contactSchedule decides when to contact each address, with backoff and jitter. It starts no goroutines,
// reads no clock, and is not safe for concurrent use.
type contactSchedule struct {
	entries map[string]*scheduleEntry
	jitter  func() uint64
}

type scheduleEntry struct {
	next    time.Time
	backoff time.Duration // most recent backoff, before jitter
	cause   uint64
	busy    bool
}

func newContactSchedule(jitter func() uint64) *contactSchedule {
	return &contactSchedule{entries: make(map[string]*scheduleEntry), jitter: jitter}
}

// takeDue updates the schedule to match wanted, and returns up to limit addresses that are due, most overdue
// first. These count as busy until markFinished is called. wake is the latest time at which to call takeDue
// again. It is zero if no call is needed until something changes.
func (a *contactSchedule) takeDue(now time.Time, wanted []contactRequest, limit int) (due []string, wake time.Time) {
	a.setWanted(now, wanted)
	waiting := make([]string, 0, len(a.entries))
	for address, e := range a.entries {
		if !e.busy {
			waiting = append(waiting, address)
		}
	}
	slices.SortFunc(waiting, func(x, y string) int {
		return cmp.Or(a.entries[x].next.Compare(a.entries[y].next), cmp.Compare(x, y))
	})
	for _, address := range waiting {
		e := a.entries[address]
		if e.next.After(now) {
			return due, e.next
		}
		if len(due) == limit {
			return due, time.Time{} // nothing more can start until a contact finishes
		}
		e.busy = true
		due = append(due, address)
	}
	return due, time.Time{}
}

// setWanted schedules the requests in wanted, and drops all other entries that are not busy.
func (a *contactSchedule) setWanted(now time.Time, wanted []contactRequest) {
	isWanted := make(map[string]bool, len(wanted))
	for _, w := range wanted {
		isWanted[w.address] = true
		e := a.entries[w.address]
		if e != nil && e.cause == w.cause {
			continue
		}
		fresh := &scheduleEntry{cause: w.cause, backoff: initialBackoff, next: now.Add(a.applyJitter(initialBackoff))}
		if w.urgent {
			spread := urgentDelay * time.Duration(1+len(wanted)/16)
			fresh.next = now.Add(time.Duration(a.jitter() % uint64(spread)))
		}
		fresh.busy = e != nil && e.busy
		a.entries[w.address] = fresh
	}
	for address, e := range a.entries {
		if !isWanted[address] && !e.busy {
			delete(a.entries, address)
		}
	}
}

// markFinished records the end of an attempt to contact address, and schedules the next attempt with a longer
// backoff.
func (a *contactSchedule) markFinished(now time.Time, address string) {
	e := a.entries[address]
	if e == nil {
		return
	}
	e.busy = false
	e.backoff = min(2*e.backoff, maxBackoff)
	e.next = now.Add(a.applyJitter(e.backoff))
}

// applyJitter returns a random duration between d/2 and d.
func (a *contactSchedule) applyJitter(d time.Duration) time.Duration {
	return d - time.Duration(a.jitter()%uint64(d/2))
}
