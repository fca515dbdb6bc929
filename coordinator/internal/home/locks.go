package home

import (
	"context"

	"golang.org/x/sync/semaphore"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/kv"
)

// keyLock is a fair readers-writer lock on one key. A shared lock has the weight 1.
type keyLock struct {
	sem   *semaphore.Weighted
	count int // the requests that hold the lock or wait for it; guarded by homeState.mu
}

const (
	// exclusiveWeight is the whole weight of a [keyLock].
	exclusiveWeight = 1 << 20
	// maxKnown bounds each of the two generations of caught-up keys in [homeState].
	maxKnown = 1 << 15
)

// heldLock is a request's hold on a key. The zero value holds nothing.
type heldLock struct {
	key    kv.Key
	lock   *keyLock
	weight int64
}

// heldLocks are the locks of one request: one on its key, and a shared one on the key that represents its group.
type heldLocks struct{ own, group heldLock }

// lock takes the locks of the request. It waits until ctx ends. Requests get a lock in the order of their arrival.
func (d *decision) lock(ctx context.Context) (heldLocks, error) {
	return d.homes.lockWith(d.key, d.exclusive, func(t *keyLock, places int64) bool {
		if t.sem.TryAcquire(places) { // Acquire makes ctx allocate its timer
			return true
		}
		defer d.awaitTurn() // all requests that waited for the group go on together, and queue for their keys
		return t.sem.Acquire(ctx, places) == nil
	})
}

// tryLock takes shared locks for a request, if that is possible without waiting.
func (h *homeState) tryLock(key kv.Key) (s heldLocks, ok bool) {
	s, err := h.lockWith(key, false, func(t *keyLock, places int64) bool { return t.sem.TryAcquire(places) })
	return s, err == nil
}

func (h *homeState) lockWith(key kv.Key, alone bool, acquire func(*keyLock, int64) bool) (s heldLocks, err error) {
	if group, ok := key.Group(); ok && group != key {
		if s.group, err = h.lockKey(group, 1, acquire); err != nil {
			return heldLocks{}, err
		}
	}
	places := int64(1)
	if alone {
		places = exclusiveWeight
	}
	if s.own, err = h.lockKey(key, places, acquire); err != nil {
		h.unlock(s)
		return heldLocks{}, err
	}
	return s, nil
}

func (h *homeState) lockKey(key kv.Key, places int64, acquire func(*keyLock, int64) bool) (heldLock, error) {
	t, crowded := h.retainLock(key)
	if !crowded && acquire(t, places) {
		return heldLock{key, t, places}, nil
	}
	h.releaseLock(key, t)
	if crowded {
		return heldLock{}, fanout.ErrQueueFull
	}
	return heldLock{}, fanout.ErrQueueTimeout
}

// tryUpgrade makes the lock exclusive if no other request holds it or waits for it, and reports whether it did.
func (s *heldLock) tryUpgrade() bool {
	if !s.lock.sem.TryAcquire(exclusiveWeight - s.weight) {
		return false
	}
	s.weight = exclusiveWeight
	return true
}

// unlock releases the locks of a request.
func (h *homeState) unlock(s heldLocks) {
	for _, at := range [...]heldLock{s.own, s.group} {
		if at.lock != nil {
			at.lock.sem.Release(at.weight)
			h.releaseLock(at.key, at.lock)
		}
	}
}

// retainLock returns the lock of a key and counts the request as its user. crowded reports that too many requests use
// it.
func (h *homeState) retainLock(key kv.Key) (t *keyLock, crowded bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	t = h.locks[key]
	if t == nil {
		if h.locks == nil {
			h.locks = make(map[kv.Key]*keyLock)
		}
		t = &keyLock{sem: semaphore.NewWeighted(exclusiveWeight)}
		h.locks[key] = t
	}
	t.count++
	most := fanout.MaxQueue
	if group, ok := key.Group(); ok && group == key {
		most = exclusiveWeight / 2 // these are requests for other keys, which have their own bounds
	}
	return t, t.count > most
}

func (h *homeState) releaseLock(key kv.Key, t *keyLock) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if t.count--; t.count == 0 {
		delete(h.locks, key)
	}
}
