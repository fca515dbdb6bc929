package storage

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/node/storage/engine"
)

// State says whether a store takes writes.
type State uint8

// String returns the state as a word.
func (s State) String() string { return [...]string{"ok", "full", "failed", "short of open files"}[s] }

// The states of a store. Reads go on in all of them.
const (
	StateOK     State = iota
	StateFull         // free space is under the watermark
	StateFailed       // a commit or sync failed
	StateShort        // the engine waits for open files
)

// Stats is what a store has done since it was opened, and how it is.
type Stats struct {
	State     State
	Updates   uint64        // turns of the serial order that were answered, whatever the answer
	Commits   uint64        // transactions of the engine
	Syncs     uint64        // of them with a sync
	Bytes     uint64        // given to the engine, keys included
	Corrupt   uint64        // damaged values met by reads
	Disk      engine.Damage // that the engine found in its files
	CacheHits uint64        // reads of records that a copy in memory answered
	CacheMiss uint64        // and those that none did
	CacheWarm uint64        // records that were cached in the background after the start
	Rebuilt   uint64        // leaves of hash trees that were made anew from records
	QueueLen  int           // updates waiting
	Free      uint64        // free space when last looked at, 0 if never

	Sync time.Duration // that most of the latest synced commits took, 0 before the first
}

type counters struct {
	updates, commits, syncs, bytes, corrupt, rebuilt atomic.Uint64
	failed                                           atomic.Bool
}

// Stats returns figures for metrics.
func (s *Store) Stats() Stats {
	free, full := s.space.Status()
	st := Stats{
		Updates:   s.counts.updates.Load(),
		Commits:   s.counts.commits.Load(),
		Syncs:     s.counts.syncs.Load(),
		Bytes:     s.counts.bytes.Load(),
		Corrupt:   s.counts.corrupt.Load(),
		Rebuilt:   s.counts.rebuilt.Load(),
		CacheHits: s.cache.Hits.Load(), CacheMiss: s.cache.Misses.Load(), CacheWarm: s.cache.Warmed.Load(),
		Free: free, Sync: s.syncTimes.median(),
	}
	if c, ok := s.engine.(engine.Checker); ok {
		st.Disk = c.Damage()
	}
	st.QueueLen, _ = s.queue.depth()
	switch {
	case s.counts.failed.Load():
		st.State = StateFailed
	case s.space.HasShortage():
		st.State = StateShort
	case full:
		st.State = StateFull
	}
	return st
}

// Size returns what the data take on the disk, about; 0 if the engine does not know.
func (s *Store) Size() uint64 {
	if sized, ok := s.engine.(engine.Sized); ok {
		return sized.Size()
	}
	return 0
}

// Tables returns how many open files the data take, about; 0 if the engine does not know.
func (s *Store) Tables() int {
	if sized, ok := s.engine.(engine.Sized); ok {
		return sized.Tables()
	}
	return 0
}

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

func (w *stopwatch) stop() { w.set(time.Time{}) }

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
