package home

import (
	"context"

	"golang.org/x/sync/semaphore"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/kv"
)

// keyLock is of the requests at one key.
type keyLock struct {
	sem   *semaphore.Weighted
	count int // of requests, those that wait too; guarded by homes.mu
}

const (
	// exclusiveWeight are all places at a key: a request that needs it for itself takes them all.
	exclusiveWeight = 1 << 20
	maxKnown        = 1 << 15 // of each half
)

// heldLock is the places that a request holds at a key. The zero seat holds none.
type heldLock struct {
	key    kv.Key
	lock   *keyLock
	weight int64
}

// heldLocks are those of a request: at its key, and beside other requests at the key of its group.
type heldLocks struct{ own, group heldLock }

// lock takes the places of a request, and waits for them until ctx ends. Requests come in turn.
func (d *decision) lock(ctx context.Context) (heldLocks, error) {
	return d.homes.lockWith(d.key, d.exclusive, func(t *keyLock, places int64) bool {
		if t.sem.TryAcquire(places) { // Acquire has ctx make its timer
			return true
		}
		defer d.awaitTurn() // all requests that waited for the group go on together, and queue for their keys
		return t.sem.Acquire(ctx, places) == nil
	})
}

// tryLock takes a place beside other requests, if that needs no waiting.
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

// tryUpgrade takes all other places at the key, and reports whether they were free.
func (s *heldLock) tryUpgrade() bool {
	if !s.lock.sem.TryAcquire(exclusiveWeight - s.weight) {
		return false
	}
	s.weight = exclusiveWeight
	return true
}

// unlock gives the places back.
func (h *homeState) unlock(s heldLocks) {
	for _, at := range [...]heldLock{s.own, s.group} {
		if at.lock != nil {
			at.lock.sem.Release(at.weight)
			h.releaseLock(at.key, at.lock)
		}
	}
}

// retainLock counts a request at a key.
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
		most = exclusiveWeight / 2 // requests at other keys, which have bounds of their own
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
