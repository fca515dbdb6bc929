package badgerengine

import (
	"slices"
	"time"
	_ "unsafe" // for go:linkname

	"github.com/dgraph-io/badger/v4"
)

// compactorIdleTimeout is how long the compactors keep running after a memtable fills up. It leaves time for
// that memtable to be flushed to disk.
const compactorIdleTimeout = 10 * time.Second

// compactorSwitch runs badger's compactors only while they may have work: it starts them when a memtable
// fills up, and stops them once no level exceeds its target size. Each compactor polls for work twenty times
// a second, which would otherwise be most of an idle node's CPU use.
type compactorSwitch struct {
	db           *badger.DB
	throttle     *throttle
	memtableFull <-chan struct{} // signaled whenever a memtable fills up
	idleTimeout  time.Duration   // minimum time between that signal and stopping the compactors
	stop         chan struct{}
	done         chan struct{}
}

// startCompactorSwitch starts a compactorSwitch for a newly opened database, whose compactors are running.
func startCompactorSwitch(db *badger.DB, limiter *throttle, memtableFull <-chan struct{}, idleTimeout time.Duration) *compactorSwitch {
	s := &compactorSwitch{db: db, throttle: limiter, memtableFull: memtableFull, idleTimeout: idleTimeout, stop: make(chan struct{}), done: make(chan struct{})}
	go s.run()
	return s
}

func (s *compactorSwitch) run() {
	defer close(s.done)
	for {
		for working := true; working; {
			select {
			case <-s.stop:
				return
			case <-s.memtableFull:
			case <-time.After(s.idleTimeout):
				working = !s.isIdle()
			}
		}
		stopCompactions(s.db)
		select {
		case <-s.stop:
			return
		case <-s.memtableFull:
		}
		startCompactions(s.db)
	}
}

// isIdle reports whether there is nothing to compact and no compaction has been active recently. Level sizes
// are not enough to tell, because they exclude the input of a running compaction. Stopping the compactors
// would wait for that compaction, while new tables pile up and stall writes.
func (s *compactorSwitch) isIdle() bool {
	return s.throttle.idleTime() >= s.idleTimeout && !slices.ContainsFunc(s.db.Levels(), func(l badger.LevelInfo) bool { return l.Score >= 1 })
}

// Badger has no public way to pause its compactors. It calls these two private methods
// itself around DropPrefix, and a database can be closed while they are paused.
//
// The linker checks only the names, so link to nothing that has parameters or results:
// TestLinknamesMatchBadger enforces that.
//
//go:linkname stopCompactions github.com/dgraph-io/badger/v4.(*DB).stopCompactions
func stopCompactions(db *badger.DB)

//go:linkname startCompactions github.com/dgraph-io/badger/v4.(*DB).startCompactions
func startCompactions(db *badger.DB)
