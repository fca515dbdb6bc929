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
	firstWait = 2 * time.Second
	lastWait  = 3500 * time.Millisecond
	// urgentDelay is the longest delay before an urgent contact, which follows a startup or a view change.
	// The delay is random, and grows with the number of contacts, to spread the load.
	urgentWait = 200 * time.Millisecond
)

// maxContacts limits the number of concurrent state exchanges that this node starts.
const maxContacts = 8

// contactRequest asks for a state exchange with an address.
type want struct {
	address string
	urgent  bool
	// cause identifies the reason for the request. A new cause resets the backoff that earlier attempts have
	// built up.
	cause uint64
}

// contactSchedule decides when to contact each address, with backoff and jitter. It starts no goroutines,
// reads no clock, and is not safe for concurrent use.
type agenda struct {
	entries map[string]*entry
	jitter  func() uint64
}

type entry struct {
	next  time.Time
	wait  time.Duration // most recent backoff, before jitter
	cause uint64
	busy  bool
}

func newAgenda(jitter func() uint64) *agenda {
	return &agenda{entries: make(map[string]*entry), jitter: jitter}
}

// takeDue updates the schedule to match wanted, and returns up to limit addresses that are due, most overdue
// first. These count as busy until markFinished is called. wake is the latest time at which to call takeDue
// again. It is zero if no call is needed until something changes.
func (a *agenda) plan(now time.Time, wanted []want, room int) (due []string, wake time.Time) {
	a.adopt(now, wanted)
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
		if len(due) == room {
			return due, time.Time{} // nothing more can start until a contact finishes
		}
		e.busy = true
		due = append(due, address)
	}
	return due, time.Time{}
}

// setWanted schedules the requests in wanted, and drops all other entries that are not busy.
func (a *agenda) adopt(now time.Time, wanted []want) {
	still := make(map[string]bool, len(wanted))
	for _, w := range wanted {
		still[w.address] = true
		e := a.entries[w.address]
		if e != nil && e.cause == w.cause {
			continue
		}
		fresh := &entry{cause: w.cause, wait: firstWait, next: now.Add(a.spread(firstWait))}
		if w.urgent {
			spread := urgentWait * time.Duration(1+len(wanted)/16)
			fresh.next = now.Add(time.Duration(a.jitter() % uint64(spread)))
		}
		fresh.busy = e != nil && e.busy
		a.entries[w.address] = fresh
	}
	for address, e := range a.entries {
		if !still[address] && !e.busy {
			delete(a.entries, address)
		}
	}
}

// markFinished records the end of an attempt to contact address, and schedules the next attempt with a longer
// backoff.
func (a *agenda) finished(now time.Time, address string) {
	e := a.entries[address]
	if e == nil {
		return
	}
	e.busy = false
	e.wait = min(2*e.wait, lastWait)
	e.next = now.Add(a.spread(e.wait))
}

// applyJitter returns a random duration between d/2 and d.
func (a *agenda) spread(d time.Duration) time.Duration {
	return d - time.Duration(a.jitter()%uint64(d/2))
}
