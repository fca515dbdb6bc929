package badgerengine

import (
	"slices"
	"time"
	_ "unsafe" // for go:linkname

	"github.com/dgraph-io/badger/v4"
)

// restAfter is how long compactors go on after the last full memtable, which has
// to be written to the disk first.
const restAfter = 10 * time.Second

// shift has badger's compactors work only while there may be something to
// compact: from when a memtable is full until all levels are within their sizes.
// Each of them looks twenty times a second for something to do, and on an idle
// node that takes more of the processor than all else.
type shift struct {
	db     *badger.DB
	pace   *pace
	needed <-chan struct{} // gets something when a memtable is full
	after  time.Duration   // the last such moment, compactors may rest
	ending chan struct{}
	ended  chan struct{}
}

// startShift begins with a database that was just opened, whose compactors work.
func startShift(db *badger.DB, pace *pace, needed <-chan struct{}, after time.Duration) *shift {
	s := &shift{db: db, pace: pace, needed: needed, after: after, ending: make(chan struct{}), ended: make(chan struct{})}
	go s.run()
	return s
}

func (s *shift) run() {
	defer close(s.ended)
	for {
		for working := true; working; {
			select {
			case <-s.ending:
				return
			case <-s.needed:
			case <-time.After(s.after):
				working = !s.idle()
			}
		}
		stopCompactions(s.db)
		select {
		case <-s.ending:
			return
		case <-s.needed:
		}
		startCompactions(s.db)
	}
}

// idle reports whether there is nothing to compact. What a compaction under way reads
// does not count for the size of its level; to stop compactors then would be to wait for
// the end of it, while new tables pile up and writes wait for them.
func (s *shift) idle() bool {
	return s.pace.quiet() >= s.after && !slices.ContainsFunc(s.db.Levels(), func(l badger.LevelInfo) bool { return l.Score >= 1 })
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
