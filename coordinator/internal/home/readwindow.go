package home

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// A readWindow tells readers when they may read a busy group without locking their key; see DESIGN.md.
//
// While the window is open, this node's store shows every acknowledged step of the group, no uncommitted
// change, and no half-applied step. A read is valid if the window stays open from its start to its end. Readers
// never block the group's log. The zero value is closed, and safe for concurrent use.
type readWindow struct {
	mu       sync.Mutex
	openings uint64 // how often the window has opened
	isOpen   bool
	paused   chan struct{} // not nil while the window is expected to reopen soon; closed when that is decided
}

// pause closes the window while committed writes are applied to the local store. Readers wait for the next
// call of setOpen.
func (w *readWindow) pause() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.isOpen, w.paused = false, make(chan struct{})
}

// setOpen opens or closes the window, and ends a pause.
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

// currentOpening returns a number that identifies the period for which the window has been open, or 0 if it
// is closed. During a pause it also returns a channel that is closed when the pause ends.
func (w *readWindow) currentOpening() (opening uint64, paused <-chan struct{}) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.isOpen {
		return 0, w.paused
	}
	return w.openings, nil
}

// maxUnlockedReads is how often a read tries to fit into a [readWindow] before it locks its key.
const maxUnlockedReads = 3

// readUnlocked runs the reads of a batch in this node's store without locking the key, so that they do not
// wait for the writes in flight. It reports whether that was possible. If so, the caller must still have a
// quorum confirm the epoch.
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

// joinBusyLog adds the request to this node's current term, and returns the window of the key's group. It
// returns nil if this node is not committing steps of that group.
func (hr *homeRequest) joinBusyLog() *readWindow {
	t := hr.homes.findTerm(hr.pl.Partition, hr.Local.HomeEpoch(uint16(hr.pl.Partition)))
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

// mayReadUnlocked reports whether this node has caught up with the key, and the key is not about to expire. A
// step in flight may have extended the expiry just in time, and a reader must not see the key expire first.
func (hr *homeRequest) mayReadUnlocked() bool {
	own, err := hr.readLocal(hr.key)
	if err != nil || hr.CheckCaughtUp(own) != nil {
		return false
	}
	return !expiresBefore(own, hr.Clock.Time().Add(hr.Defaults.Timeout))
}

// expiresBefore reports whether the key with the record own, or one of its values, expires before t.
func expiresBefore(own kv.Record, t time.Time) bool {
	if end := own.End(); end != 0 && end <= t.UnixMilli() {
		return true
	}
	return slices.ContainsFunc(own.Live, func(v kv.Version) bool { return v.Value.Kind == kv.KindValue && v.Value.Expired(t) })
}
