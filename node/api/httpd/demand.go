package httpd

import (
	"container/list"

	"github.com/starling-kv/starling/internal/base/fairshare"
)

// A demand is the requests of one user that have a slot of the limiter, or wait for one.
type demand struct {
	user    fairshare.User
	running int
	waiting list.List     // of *waiter, in order of arrival
	element *list.Element // in demands.queued; nil unless requests wait
}

func (d *demand) countRequests() int { return d.running + d.waiting.Len() }

// demands tracks the users of a limiter, so that the requests of small users can overtake those of the largest one. Each operation
// takes constant time. It is guarded by limiter.mu.
type demands struct {
	byUser map[fairshare.User]*demand
	unused []*demand // kept so that a request allocates nothing
	queued list.List // of the *demand with waiting requests; one that always has some sinks to the back
	// largest is corrected whenever a request of a larger user begins or ends. It is nil only before the first request.
	largest *demand
}

const (
	// protectedRequests is the number of concurrent requests up to which a user is never overtaken.
	protectedRequests = 4
	// maxCandidates limits how many users one admission compares.
	maxCandidates = 16
)

// findOrAdd returns the demand of a user. The caller must add a request to it.
func (ds *demands) findOrAdd(user fairshare.User) *demand {
	d := ds.byUser[user]
	if d != nil {
		return d
	}
	if last := len(ds.unused) - 1; last >= 0 {
		d, ds.unused = ds.unused[last], ds.unused[:last]
	} else {
		d = new(demand)
	}
	d.user, ds.byUser[user] = user, d
	return d
}

// noteChange must be called after each change of d's requests.
func (ds *demands) noteChange(d *demand) {
	switch isQueued := d.waiting.Len() > 0; {
	case isQueued && d.element == nil:
		d.element = ds.queued.PushFront(d)
	case !isQueued && d.element != nil:
		ds.queued.Remove(d.element)
		d.element = nil
	}
	if ds.largest == nil || d.countRequests() > ds.largest.countRequests() {
		ds.largest = d
	}
	if d.countRequests() == 0 {
		delete(ds.byUser, d.user)
		ds.unused = append(ds.unused, d)
	}
}

// chooseOvertaker returns a waiting request to which the largest user must yield, or nil.
//
// A running request cannot be evicted, and may be slow. So the largest user's slots count as free here, and that user gets no more
// until the total is below the limit again.
func (ds *demands) chooseOvertaker(used, limit int) *waiter {
	if ds.queued.Len() == 0 || used-ds.largest.running >= limit {
		return nil
	}
	var smallest *demand
	for e, i := ds.queued.Front(), 0; e != nil && i < maxCandidates; e, i = e.Next(), i+1 {
		d, _ := e.Value.(*demand) // the list contains only demands
		// The smaller of two floods must not take every slot. But a small user must get many even while the largest has none, as when
		// all of that user's requests have waited too long to be admitted.
		mayGrow := d.running <= ds.largest.running || d.running < limit/4*3
		if mayGrow && (smallest == nil || d.countRequests() <= smallest.countRequests()) {
			smallest = d
		}
	}
	switch {
	case smallest == nil || !fairshare.Outweighs(ds.largest.countRequests(), smallest.countRequests(), protectedRequests):
		return nil
	case smallest.waiting.Len() > limit: // a backlog of its own: see targetWait
		return waiterAt(smallest.waiting.Back())
	}
	return waiterAt(smallest.waiting.Front())
}
