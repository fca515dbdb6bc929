package home

import (
	"context"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/internal/base/keytable"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// keyLock is a fair readers-writer lock on one key. A reader takes 1 unit of the semaphore; a writer takes
// all.
type keyLock = keytable.Entry[*semaphore.Weighted]

const (
	// exclusiveWeight is the semaphore weight that locks a [keyLock] exclusively: its whole capacity.
	exclusiveWeight = 1 << 20
	// maxCaughtUp limits the leader's cache of the keys that it knows to be up to date. The limit applies to
	// each of the cache's two maps in [homeState].
	maxCaughtUp = 1 << 15
)

// heldLock is a request's hold on a key. The zero value holds nothing.
type heldLock struct {
	key    kv.Key
	lock   *keyLock
	weight int64
}

// heldLocks are the locks of one request: one on its key, and one on the key's group (the keys that
// can change atomically with it). The latter is shared, unless the request claims a value of a unique index.
type heldLocks struct{ own, group heldLock }

// lock locks the request's key and the key's group, first come first served. It gives up when ctx ends.
func (hr *homeRequest) lock(ctx context.Context) (heldLocks, error) {
	return hr.sq.homes.lockWith(hr.key, hr.exclusive, hr.locksGroup, func(l *keyLock, weight int64) bool {
		if l.Value.TryAcquire(weight) { // try first, because Acquire makes ctx allocate its timer
			return true
		}
		defer trace.From(ctx).EndWait(trace.StageKey, 0, time.Now())
		defer hr.noteResume() // waiters may all wake together; this hook lets simulation tests fix their order
		return l.Value.Acquire(ctx, weight) == nil
	})
}

// tryLock takes shared locks for a request, if that is possible without waiting.
func (h *homeState) tryLock(key kv.Key) (s heldLocks, ok bool) {
	s, err := h.lockWith(key, false, false, func(l *keyLock, weight int64) bool { return l.Value.TryAcquire(weight) })
	return s, err == nil
}

func (h *homeState) lockWith(key kv.Key, exclusive, locksGroup bool, acquire func(*keyLock, int64) bool) (s heldLocks, err error) {
	if group, ok := key.Group(); ok && group != key {
		if s.group, err = h.lockKey(group, chooseWeight(locksGroup), acquire); err != nil {
			return heldLocks{}, err
		}
	}
	if s.own, err = h.lockKey(key, chooseWeight(exclusive), acquire); err != nil {
		h.unlock(s)
		return heldLocks{}, err
	}
	return s, nil
}

func chooseWeight(exclusive bool) int64 {
	if exclusive {
		return exclusiveWeight
	}
	return 1
}

func (h *homeState) lockKey(key kv.Key, weight int64, acquire func(*keyLock, int64) bool) (heldLock, error) {
	limit := fanout.MaxQueue
	if group, ok := key.Group(); ok && group == key {
		limit = exclusiveWeight / 2 // a whole group of keys shares this lock, so allow far more waiters than for one key
	}
	l := h.locks.Join(key, limit, func() *semaphore.Weighted { return semaphore.NewWeighted(exclusiveWeight) })
	if l == nil {
		return heldLock{}, fanout.ErrQueueFull
	}
	if !acquire(l, weight) {
		h.locks.Leave(key, l)
		return heldLock{}, fanout.ErrQueueTimeout
	}
	return heldLock{key, l, weight}, nil
}

// tryUpgrade makes the lock exclusive if no other request holds it or waits for it, and reports whether it did.
func (h *heldLock) tryUpgrade() bool {
	if !h.lock.Value.TryAcquire(exclusiveWeight - h.weight) {
		return false
	}
	h.weight = exclusiveWeight
	return true
}

// unlock releases the locks of a request.
func (h *homeState) unlock(s heldLocks) {
	for _, at := range [...]heldLock{s.own, s.group} {
		if at.lock != nil {
			at.lock.Value.Release(at.weight)
			h.locks.Leave(at.key, at.lock)
		}
	}
}
