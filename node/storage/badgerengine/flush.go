package badgerengine

import (
	"os"
	"sync"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/table"

	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/internal/fileio"
)

// This file splits the disk work of a memtable flush into small steps. By itself, badger syncs the new table in one
// piece, and then deletes the memtable's log in one piece, under the lock that commits and reads need. Each of the two
// delays every sync on the same disk for tens of milliseconds.

const (
	// flushStepInterval is the time between two steps. Badger reports neither the progress nor the end of a flush, so each
	// step also looks for those.
	flushStepInterval = 4 * time.Millisecond
	// maxFlushSteps limits how long a flush is followed. A flush can wait a long time for room in level 0.
	maxFlushSteps = int(5 * time.Second / flushStepInterval)
	// shrinkBytes is how much of a flushed log one step frees.
	shrinkBytes = 1 << 20
	// writebackLag is how far the writeback of a table stays behind badger's writes. It is the largest unit in which Linux
	// caches a file. A unit that changes after its writeback would be written twice.
	writebackLag = 2 << 20
)

// flushTracker holds the engine's state for following flushes. Its first two fields are guarded by badgerEngine.writing.
type flushTracker struct {
	preparedLog int    // number of the last log for which prepareFlush has run
	next        *flush // nil unless the active memtable is nearly full, and its flush will be followed
	followers   sync.WaitGroup

	rotated  chan struct{} // wakes releaseLogs
	releaser sync.WaitGroup
}

// A flush describes a memtable that is the next to become a table.
type flush struct {
	log *logIdentity
	// pin is an iterator that refers only to this memtable. Dropping the last reference deletes the log, so the pin
	// keeps badger from doing that under its lock.
	pin *badger.Iterator
	// level0Tables is the number of tables in level 0 at a moment before the flush has ended.
	level0Tables int
}

// prepareFlush must be called before each transaction, with e.writing held. It pins the active memtable once that is nearly full.
func (e *badgerEngine) prepareFlush() {
	t := &e.flushes
	if t.preparedLog != e.wal.number && e.isMemtableNearlyFull() {
		t.preparedLog = e.wal.number
		// An older log may belong to an unfinished flush. Its end would pass for the end of this one, and the only durable
		// copy of this memtable would be deleted. Flushes that fall behind should run at full speed anyway.
		if logs, err := logNumbers(e.path); err == nil && len(logs) == 1 {
			t.next = &flush{log: e.wal.identity.Load(), pin: newPin(e.db)}
		}
	}
	if t.next != nil {
		t.next.level0Tables = e.db.Levels()[0].NumTables
	}
}

// followFlush must be called after each rotation of the log, with e.writing held.
func (e *badgerEngine) followFlush() {
	select {
	case e.flushes.rotated <- struct{}{}:
	default:
	}
	f := e.flushes.next
	if f == nil {
		return
	}
	e.flushes.next = nil
	e.flushes.followers.Go(func() {
		defer closeIterator(f.pin)
		if e.awaitTable(f) && e.keeper.syncTables() == nil {
			e.shrinkLog(f)
		}
	})
}

// close waits for the goroutines that follow flushes, and drops the pins of this file. The engine must be closing.
func (t *flushTracker) close() {
	t.followers.Wait()
	t.releaser.Wait()
	if t.next != nil {
		closeIterator(t.next.pin)
	}
}

// awaitTable starts the writeback of the new table while badger is still filling it, so that little is left for badger's
// sync. It returns true once badger has synced the table and the manifest, and false if it gives up.
func (e *badgerEngine) awaitTable(f *flush) bool {
	if e.flushing != nil {
		defer e.flushing()()
	}
	writeback := newTableWriteback(e.path)
	for range maxFlushSteps {
		// Only a flush adds a table to level 0, after it has synced the table and the manifest. Badger's compactor 0
		// could add one too, but the engine does not let it work: see firstCompactorPrefix.
		tables := e.db.Levels()[0].NumTables
		if tables > f.level0Tables {
			return true
		}
		f.level0Tables = tables
		writeback.advance()
		if !e.awaitFlushStep(f) {
			break
		}
	}
	return false
}

// shrinkLog frees the disk space of a flushed log in steps. If it fails or stops early, badger frees the rest.
func (e *badgerEngine) shrinkLog(f *flush) {
	path := e.wal.logPath(f.log.number)
	log, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return
	}
	defer log.Close() //nolint:errcheck // its contents are no longer needed
	if info, err := log.Stat(); err != nil || !os.SameFile(info, f.log.info) {
		return
	}
	// The log must durably lose its name first. After a crash, a shortened log would look damaged, and its replay could revive
	// a value whose delete a compaction has dropped. An empty file takes the name, because badger expects to remove one.
	if datadir.ReplaceFile(path, nil) != nil {
		return
	}
	for size := e.wal.fullSize; size > 0 && e.awaitFlushStep(f); size -= shrinkBytes {
		if log.Truncate(max(size-shrinkBytes, 0)) != nil {
			return
		}
	}
}

// awaitFlushStep waits until the next step is due. It returns false if the engine is closing or has failed, or if the next
// memtable is full too. The pin must not add to the memory and disk space that heavy writes need.
func (e *badgerEngine) awaitFlushStep(f *flush) bool {
	return e.pause(flushStepInterval) == nil && e.wal.identity.Load().number == f.log.number+1
}

// A tableWriteback follows the table files that badger creates, in the order of their ids. Compactions take their ids from the
// same sequence as flushes. Errors are ignored, since they cost only speed, and badger's own sync reports those of the disk.
type tableWriteback struct {
	dir     string
	id      uint64 // of the table that is being filled, or will be created next
	started int64  // bytes of that table whose writeback has been started
}

func newTableWriteback(dir string) *tableWriteback {
	w := &tableWriteback{dir: dir, id: 1}
	paths, _ := filesWithSuffix(dir, tableSuffix)
	for _, path := range paths {
		id, _ := table.ParseFileID(path)
		w.id = max(w.id, id) // the newest table may already be that of the flush
	}
	return w
}

// advance starts the writeback of the bytes that badger has written since the last call.
func (w *tableWriteback) advance() {
	for w.advanceInTable() {
		w.id, w.started = w.id+1, 0
	}
}

func (w *tableWriteback) advanceInTable() (isComplete bool) {
	f, err := os.Open(table.NewFilename(w.id, w.dir))
	if err != nil {
		return false
	}
	defer f.Close() //nolint:errcheck // not written to
	// Badger creates a sparse file of the final size, and fills it from the beginning.
	filled, isComplete := fileio.FindHole(f, w.started)
	if end := filled - writebackLag; end > w.started && !isComplete {
		fileio.StartWriteback(f, w.started, end-w.started)
		w.started = end
	}
	return isComplete
}
