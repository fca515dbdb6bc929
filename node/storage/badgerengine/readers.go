package badgerengine

import (
	"sync"

	"github.com/starling-kv/starling/node/storage/engine"
)

// readTracker tracks the reads in progress and the database version that new reads see. It guarantees three
// things. A commit becomes visible only when it has finished. Compactions keep the versions that reads still
// need. The database unmaps its files only after the last read.
//
// A version is a badger timestamp, which here grows with each commit. Badger can manage timestamps itself, but then
// every new read waits for the commit in progress (see readTs in its txn.go). A stalled disk would block all
// reads.
type readTracker struct {
	mu      sync.Mutex
	visible uint64             // version of the last finished commit, which new reads use
	active  map[uint64]int     // number of reads in progress, by version
	pinned  map[*snapshot]bool // snapshots that have not been released; the close method does not wait for them
	closed  bool
	idle    chan struct{} // created by the close method; closed when the last read ends
}

func newReadTracker(visible uint64) *readTracker {
	return &readTracker{visible: visible, active: map[uint64]int{}, pinned: map[*snapshot]bool{}}
}

// beginRead registers a read and returns the database version that it must use. It returns false if the
// tracker is closed. Each successful call must be paired with a call of endRead.
func (r *readTracker) beginRead() (version uint64, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return 0, false
	}
	r.active[r.visible]++
	return r.visible, true
}

// pinSnapshot makes the snapshot s read at the version of the last finished commit, and makes compactions
// keep that version until unpinSnapshot. It returns false if the tracker is closed.
func (r *readTracker) pinSnapshot(s *snapshot) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.closed {
		s.version, r.pinned[s] = r.visible, true
	}
	return !r.closed
}

func (r *readTracker) unpinSnapshot(s *snapshot) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.pinned, s)
}

func (r *readTracker) hasSnapshotBefore(version uint64) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for s := range r.pinned {
		if s.version < version {
			return true
		}
	}
	return false
}

// beginSnapshotRead is like beginRead, but reads at the version of s. It also returns false if s has been
// released.
func (r *readTracker) beginSnapshotRead(s *snapshot) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed || !r.pinned[s] {
		return false
	}
	r.active[s.version]++
	return true
}

func (r *readTracker) endRead(version uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.active[version]--; r.active[version] == 0 {
		delete(r.active, version)
	}
	if r.closed && len(r.active) == 0 {
		close(r.idle)
	}
}

// publishVersion makes all commits up to the given version visible to new reads. It returns the oldest
// version that a read or snapshot may still need.
func (r *readTracker) publishVersion(version uint64) (oldest uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.visible = version
	return r.oldestLocked()
}

// oldestVersion returns the oldest version that a read or snapshot may still need.
func (r *readTracker) oldestVersion() uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.oldestLocked()
}

func (r *readTracker) oldestLocked() uint64 {
	oldest := r.visible
	for v := range r.active {
		oldest = min(oldest, v)
	}
	for s := range r.pinned {
		oldest = min(oldest, s.version)
	}
	return oldest
}

// close rejects new reads and waits for the reads in progress. It reports whether this was the first call.
func (r *readTracker) close() bool {
	r.mu.Lock()
	if r.closed {
		r.mu.Unlock()
		return false
	}
	r.closed = true
	r.idle = make(chan struct{})
	if len(r.active) == 0 {
		close(r.idle)
	}
	r.mu.Unlock()
	<-r.idle
	return true
}

// snapshot implements [engine.Snapshot] by pinning a version, which compactions must then keep.
type snapshot struct {
	engine  *badgerEngine
	version uint64
}

func (e *badgerEngine) Snapshot() (engine.Snapshot, error) {
	s := &snapshot{engine: e}
	if !e.readers.pinSnapshot(s) {
		return nil, engine.ErrClosed
	}
	return s, nil
}

func (s *snapshot) Get(key []byte) ([]byte, error) {
	if !s.engine.readers.beginSnapshotRead(s) {
		return nil, engine.ErrClosed
	}
	defer s.engine.readers.endRead(s.version)
	return s.engine.getAt(s.version, key)
}

func (s *snapshot) Scan(from, to []byte, fn func(key, value []byte) error) error {
	if !s.engine.readers.beginSnapshotRead(s) {
		return engine.ErrClosed
	}
	defer s.engine.readers.endRead(s.version)
	return s.engine.scanAt(s.version, scanRange{from: from, to: to}, fn)
}

func (s *snapshot) Release() { s.engine.readers.unpinSnapshot(s) }
