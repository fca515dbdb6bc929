package storage

import (
	"slices"
	"sync"
	"time"
)

// syncTimes are how long the latest synced commits took. It is safe for concurrent use.
type syncTimes struct {
	mu   sync.Mutex
	took [32]time.Duration
	seen int
}

func (s *syncTimes) add(d time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.took[s.seen%len(s.took)] = d
	s.seen++
}

// median returns what most of them took: one slow sync says nothing of the disk. It is 0 before
// the first.
func (s *syncTimes) median() time.Duration {
	s.mu.Lock()
	took := slices.Clone(s.took[:min(s.seen, len(s.took))])
	s.mu.Unlock()
	if len(took) == 0 {
		return 0
	}
	slices.Sort(took)
	return took[len(took)/2]
}

// stopwatch times an operation while it runs. One goroutine starts and stops it, and any may read it.
type stopwatch struct {
	mu    sync.Mutex
	begun time.Time // zero while it is stopped
}

func (w *stopwatch) start() { w.set(time.Now()) }
func (w *stopwatch) stop()  { w.set(time.Time{}) }

func (w *stopwatch) set(begun time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.begun = begun
}

func (w *stopwatch) elapsed() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.begun.IsZero() {
		return 0
	}
	return time.Since(w.begun)
}

// Stalled returns how long the current commit or sync has run beyond twice the usual time of a sync. It tells a disk
// that hangs from one that is always slow, and from a long queue. It is 0 while the store is idle.
func (s *Store) Stalled() time.Duration {
	return max(max(s.committing.elapsed(), s.syncing.elapsed())-2*s.syncTimes.median(), 0)
}
