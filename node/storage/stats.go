package storage

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/node/storage/engine"
)

// State says whether a store accepts writes.
type State uint8

// String returns the name of the state.
func (s State) String() string { return [...]string{"ok", "full", "failed", "short of open files"}[s] }

// The states of a store. Reads work in all of them.
const (
	StateOK       State = iota
	StateFull           // free disk space is too low for ordinary writes
	StateFailed         // a commit or sync has failed
	StateShortage       // the engine is waiting for file descriptors or memory maps
)

// Stats holds a store's current state, and counters since it was opened.
type Stats struct {
	State     State
	Updates   uint64        // tasks completed by the commit goroutine, successful or not
	Commits   uint64        // engine transactions
	Syncs     uint64        // syncs performed, in the commit goroutine or in the background
	Bytes     uint64        // bytes written to the engine, including keys
	Corrupt   uint64        // damaged entries encountered by reads
	Disk      engine.Damage // damage that the engine found in its files
	CacheHits uint64        // reads served by the record cache
	CacheMiss uint64        // reads that missed the record cache
	CacheWarm uint64        // records preloaded into the record cache after Open
	Rebuilt   uint64        // Merkle leaves that were rebuilt from their records
	QueueLen  int           // updates waiting for the commit goroutine
	Free      uint64        // free disk space at the last measurement, or 0 if there was none

	Sync time.Duration // median duration of the recent syncs, or 0 before the first

	FilterBytes int // memory that counts against the budget of the Bloom filters

	EntriesRead uint64 // see [engine.ReadCounter]; it excludes CacheHits
}

type counters struct {
	updates, commits, syncs, bytes, corrupt, rebuilt atomic.Uint64
	failed                                           atomic.Bool
}

// Stats returns the store's current statistics.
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
	if c, ok := s.engine.(engine.ReadCounter); ok {
		st.EntriesRead = c.EntriesRead()
	}
	s.trees.mu.RLock()
	st.FilterBytes = s.trees.filterBudget.Used
	s.trees.mu.RUnlock()
	st.QueueLen, _ = s.queue.depth()
	switch {
	case s.counts.failed.Load():
		st.State = StateFailed
	case s.space.HasShortage():
		st.State = StateShortage
	case full:
		st.State = StateFull
	}
	return st
}

// Size returns the approximate disk usage in bytes, or 0 if the engine does not report it.
func (s *Store) Size() uint64 {
	if sized, ok := s.engine.(engine.Sizer); ok {
		return sized.Size()
	}
	return 0
}

// Tables returns the approximate number of files that the engine keeps open, or 0 if it does not report that.
func (s *Store) Tables() int {
	if sized, ok := s.engine.(engine.Sizer); ok {
		return sized.Tables()
	}
	return 0
}

// syncTimes holds the durations of the most recent syncs. It is safe for concurrent use.
type syncTimes struct {
	mu   sync.Mutex
	took [32]time.Duration
	seen int

	middle atomic.Int64 // the median, which writes read more often than syncs change it
}

func (s *syncTimes) add(d time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.took[s.seen%len(s.took)] = d
	s.seen++
	sorted, n := s.took, min(s.seen, len(s.took))
	slices.Sort(sorted[:n])
	s.middle.Store(int64(sorted[n/2]))
}

// median returns the median of the recent durations, or 0 if there are none. The median ignores a single slow
// sync, which says little about the disk.
func (s *syncTimes) median() time.Duration { return time.Duration(s.middle.Load()) }

// stopwatch times an operation while it runs. One goroutine starts and stops it, and any may read it.
type stopwatch struct {
	mu    sync.Mutex
	begun time.Time     // start of the operation; zero while the stopwatch is stopped
	last  time.Duration // of the previous operation
}

func (w *stopwatch) start() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.begun = time.Now()
}

func (w *stopwatch) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.begun.IsZero() {
		w.begun, w.last = time.Time{}, time.Since(w.begun)
	}
}

// read returns how long the running operation has taken so far, and how long the previous one took. Both are 0 if none is running.
func (w *stopwatch) read() (elapsed, last time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.begun.IsZero() {
		return 0, 0
	}
	return time.Since(w.begun), w.last
}

// CommitTime estimates how long an update must wait for the running commit, from the time that this commit and the previous one have
// taken. It is high for a steadily slow disk as well as for a stalled one, and 0 while the store is idle.
func (s *Store) CommitTime() time.Duration {
	elapsed, last := s.committing.read()
	return max(elapsed, last)
}

// Stalled returns how much longer than normal the running commit or sync has taken: its elapsed time minus
// twice the median sync time, or 0 if that is negative. A hung disk therefore shows as stalled, but neither a
// steadily slow disk nor a long write queue does. It returns 0 while the store is idle.
func (s *Store) Stalled() time.Duration {
	committing, _ := s.committing.read()
	syncing, _ := s.syncing.read()
	return max(max(committing, syncing)-2*s.syncTimes.median(), 0)
}
