package home

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// A readWindow lets the leader read a key that is being written, without waiting for the key's lock; see
// DESIGN.md.
//
// The window is open while the leader's store is safe to read: it holds every acknowledged change, and
// nothing uncommitted or half applied. A read is valid if the window stays open from its start to its end.
// Readers never block writers. The zero value is closed, and safe for concurrent use.
type readWindow struct {
	mu       sync.Mutex
	openings uint64 // counts the times that lock-free reads were allowed, so that a reader can detect an interruption
	isOpen   bool
	paused   chan struct{} // closed to wake the readers that wait while writes are applied to the local store
}

// pause suspends lock-free reads while committed writes are applied to the local store. Readers wait for the
// next call of setOpen.
func (w *readWindow) pause() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.isOpen, w.paused = false, make(chan struct{})
}

// setOpen allows or forbids lock-free reads, and wakes the readers that wait after [readWindow.pause].
func (w *readWindow) setOpen(open bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.isOpen = open; open {
		w.openings++
	}
	if w.paused != nil {
		close(w.paused)
		w.paused = nil
	}
}

// currentOpening reports whether the key may be read without its lock. It returns 0 if not, and otherwise a
// number that identifies the current period of lock-free reading. A read is valid if it gets the same number
// before and after.
//
// If lock-free reads are only paused, currentOpening also returns a channel that is closed when the pause
// ends.
func (w *readWindow) currentOpening() (opening uint64, paused <-chan struct{}) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.isOpen {
		return 0, w.paused
	}
	return w.openings, nil
}

// maxUnlockedReads is how many times a read is tried without the key's lock before it takes the lock.
const maxUnlockedReads = 3

// readUnlocked tries to run the reads in b against this node's store without locking the key, so that they do
// not wait for writes in flight. It reports whether it succeeded. If so, the caller must still ask a quorum
// whether this node is the key's leader.
func (hr *homeRequest) readUnlocked(ctx context.Context, b *readBatch) bool {
	window := hr.joinBusyLog()
	if window == nil {
		return false
	}
	for range maxUnlockedReads {
		opening, paused := window.currentOpening()
		if paused != nil {
			select {
			case <-paused:
			case <-ctx.Done():
				return false
			}
			hr.noteResume()
			continue
		}
		if opening == 0 || !hr.mayReadUnlocked() || hr.readBatchLocally(ctx, b) != nil {
			return false
		}
		if after, _ := window.currentOpening(); after == opening {
			return true
		}
	}
	return false
}

// joinBusyLog prepares a read that skips the key's lock, so that it need not wait for writes in flight. It
// returns the [readWindow] that says when such a read is safe. It returns nil unless this node is the key's
// leader and is currently replicating writes to the key's group.
func (hr *homeRequest) joinBusyLog() *readWindow {
	t := hr.sq.homes.findTerm(hr.pl.Partition, hr.sq.pool.Local.HomeEpoch(uint16(hr.pl.Partition)))
	if t == nil {
		return nil
	}
	t.mu.Lock()
	l := t.logs[hr.key.Log()]
	t.mu.Unlock()
	if l == nil {
		return nil
	}
	hr.term, hr.epoch = t, t.epoch
	hr.caughtUp = hr.isCaughtUp(hr.key)
	return &l.window
}

// mayReadUnlocked reports whether this node's copy of the key is up to date and not about to expire. Near the
// expiry, a lock-free read could report the key as gone although a write in flight has extended its TTL.
func (hr *homeRequest) mayReadUnlocked() bool {
	own, err := hr.readLocal(hr.key)
	if err != nil || hr.CheckCaughtUp(own) != nil {
		return false
	}
	return !expiresBefore(own, hr.sq.pool.Clock.Time().Add(hr.sq.pool.Defaults.Timeout))
}

// expiresBefore reports whether a key, or one of its values, expires before t. own is the key's record.
func expiresBefore(own kv.Record, t time.Time) bool {
	if end := own.End(); end != 0 && end <= t.UnixMilli() {
		return true
	}
	return slices.ContainsFunc(own.Live, func(v kv.Version) bool { return v.Value.Kind == kv.KindValue && v.Value.Expired(t) })
}
