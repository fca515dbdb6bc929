package badgerengine

import (
	"reflect"
	"slices"
	"time"
	"unsafe"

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
		s.tidy()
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

// tidy compacts the flushed tables of a store at rest, if they are larger than all other tables together. Badger waits for
// sixteen of them, so a queue whose elements have all been taken would keep 100 MiB of replaced records. The condition
// bounds the cost: the compaction writes at most twice what was flushed.
func (s *shift) tidy() {
	levels := s.db.Levels()
	var below int64
	for _, l := range levels[1:] {
		below += l.Size
	}
	if levels[0].NumTables > 1 && levels[0].Size > below {
		controller := reflect.ValueOf(s.db).Elem().FieldByName("lc").UnsafePointer()
		if err := doCompact(controller, 0, [32]uintptr{}); err != nil && err.Error() != nothingToCompact {
			s.db.Opts().Logger.Warningf("While running doCompact: %v", err) // as a compactor words it: see [fatal]
		}
	}
}

// nothingToCompact is an error that compactors ignore (levels.go, errFillTables). To report it would end all writing.
const nothingToCompact = "Unable to fill tables"

// Badger itself stops and starts its compactors so, around DropPrefix, and a
// database whose compactors rest may be closed. It exports neither function. A
// badger without them does not link.
//
//go:linkname stopCompactions github.com/dgraph-io/badger/v4.(*DB).stopCompactions
func stopCompactions(db *badger.DB)

//go:linkname startCompactions github.com/dgraph-io/badger/v4.(*DB).startCompactions
func startCompactions(db *badger.DB)

// doCompact is one turn of a compactor. Its last parameter is a struct of 13 words on the stack, whose zero asks for the
// flushed tables. The exported Flatten does not do: it ignores few flushed tables, and never ends while writes go on.
//
//go:linkname doCompact github.com/dgraph-io/badger/v4.(*levelsController).doCompact
func doCompact(controller unsafe.Pointer, compactor int, zero [32]uintptr) error
