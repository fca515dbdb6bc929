package badgerengine

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/table"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
)

const (
	// quietInterval is how often the engine considers a full compaction. It must have had few writes meanwhile.
	quietInterval = time.Minute
	// A quiet engine compacts once a quarter of its data, and at least minAutoGarbage bytes, are obsolete.
	minAutoGarbage = 16 << 20
	// Garbage is measured exactly in up to exactScanBytes of tables. In a larger store it is estimated from
	// garbageSamples scans of sampleBytes each.
	exactScanBytes = 256 << 20
	garbageSamples = 256
	sampleBytes    = 64 << 10
	// writeHeadroom is the free space that logs and flushes may take during one step of a full compaction.
	writeHeadroom = 80 << 20
	// reclaimCloseTimeout is how long Close waits for such a step, which badger cannot cancel.
	reclaimCloseTimeout = 15 * time.Second
	reclaimPoll         = 10 * time.Millisecond
)

var errBusy = errors.New("stopped early because of heavy writes, which cause compactions of their own: try again when the node is less busy")

// reclaimer runs full compactions, which merge all levels into the last one and so drop deleted data. Badger
// itself compacts only when a level grows, and deletes are too small to cause that.
type reclaimer struct {
	*badgerEngine

	options   Options
	requested chan struct{}
	done      chan struct{} // closed when run returns

	mu    sync.Mutex
	state engine.Compaction
}

var _ engine.Compacter = (*badgerEngine)(nil)

// StartCompaction implements [engine.Compacter].
func (e *badgerEngine) StartCompaction() {
	r := e.reclaimer
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.state.Running {
		r.state = engine.Compaction{Running: true, Before: e.Size()}
		r.requested <- struct{}{}
	}
}

// Compaction implements [engine.Compacter].
func (e *badgerEngine) Compaction() engine.Compaction {
	e.reclaimer.mu.Lock()
	defer e.reclaimer.mu.Unlock()
	return e.reclaimer.state
}

// run serves requests for a full compaction, and makes such a request itself when the engine is quiet and holds
// much garbage. It measures the garbage after a start, and then only if enough was written to change the result.
func (r *reclaimer) run() {
	defer close(r.done)
	tick := time.NewTicker(quietInterval)
	defer tick.Stop()
	var previous, measureAt uint64 // values of writtenBytes
	for {
		select {
		case <-r.throttle.closing:
			return
		case <-r.requested:
			r.finishCompaction(r.compactAll())
		case <-tick.C:
			written, size := r.writtenBytes(), r.tableBytes()
			if written-previous < uint64(r.options.memTable()) && written >= measureAt && size >= minAutoGarbage {
				measureAt = written + size/256
				if garbage, err := r.estimateGarbage(); err == nil && garbage >= max(minAutoGarbage, size/4) {
					r.StartCompaction()
				}
			}
			previous = written
		}
	}
}

func (r *reclaimer) finishCompaction(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.state.Running, r.state.After, r.state.Err = false, r.Size(), err
	r.inspector.log.Info("a full compaction has ended", zap.Uint64("before", r.state.Before), zap.Uint64("after", r.state.After), zap.Error(err))
}

// awaitStop waits for run to return after the engine has begun to close.
func (r *reclaimer) awaitStop() error {
	select {
	case <-r.done:
		return nil
	case <-r.alarm.raised:
		return r.alarm.cause
	case <-time.After(reclaimCloseTimeout):
		return errors.New("a long compaction was abandoned: no data is lost, and the next start removes its files")
	}
}

func (e *badgerEngine) writtenBytes() uint64 {
	e.writing.Lock()
	defer e.writing.Unlock()
	return e.written
}

// compactAll merges the levels, one compaction at a time. It does nothing if under 1% of the data is garbage.
func (r *reclaimer) compactAll() error {
	size := r.tableBytes()
	if garbage, err := r.estimateGarbage(); err != nil || garbage < max(1<<20, size/100) {
		return err
	}
	if err := r.flushDeletes(); err != nil {
		return err
	}
	// Each new flush makes the merge rewrite the base level. Limit that extra work to about the store's size.
	limit := r.writtenBytes() + (4+size/baseLevelSize)*uint64(r.options.memTable())
	for {
		levels := slices.DeleteFunc(r.db.Levels(), func(l badger.LevelInfo) bool { return l.NumTables == 0 })
		if len(levels) <= 1 {
			return nil
		}
		if r.writtenBytes() > limit {
			return errBusy
		}
		need, err := r.largestStep(levels[0], levels[1])
		if err == nil {
			err = r.checkSpace(need)
		}
		if err == nil {
			err = r.compactors.compactTopLevel()
			r.alarm.wakeCompactors() // the step has started them, so the switch must stop them again
		}
		if err = cmp.Or(err, r.pauseBriefly()); err != nil {
			return err
		}
	}
}

// flushDeletes moves the latest deletes from the memtable into a table. Badger cannot be asked to compact a
// store that has only flushed tables, so such a store gets tiny ones until badger compacts it by itself.
func (r *reclaimer) flushDeletes() error {
	hasDeeper := func() bool {
		return slices.ContainsFunc(r.db.Levels()[1:], func(l badger.LevelInfo) bool { return l.NumTables > 0 })
	}
	isDue := func() bool { return r.db.Levels()[0].NumTables >= r.options.compactionTrigger() }
	err := r.checkSpace(uint64(r.db.Levels()[0].Size))
	for i := 0; err == nil && (i == 0 || i < l0CompactionTrigger && !hasDeeper() && !isDue()); i++ {
		err = r.flushMemtable()
	}
	for err == nil && !hasDeeper() && isDue() {
		err = r.pauseBriefly()
	}
	return err
}

// flushMemtable fills the memtable with padding, and waits until it is a table. Badger has no call for that.
func (r *reclaimer) flushMemtable() error {
	padding, full := bytes.Repeat([]byte{0xff}, 64<<10), ""
	for full == "" {
		var err error
		if full, err = r.writePadding(padding); err != nil {
			return err
		}
	}
	for {
		if _, err := os.Stat(full); err != nil { // badger deletes the log after the flush
			return nil //nolint:nilerr // the error is the awaited event
		}
		if err := r.pauseBriefly(); err != nil {
			return err
		}
	}
}

// paddingKey is in none of the store's key spaces.
const paddingKey = "q"

// writePadding writes an expired entry, which no read sees. All padding between two commits has the same
// version, so a table keeps one copy. If the memtable has filled up, writePadding returns the path of its log.
func (e *badgerEngine) writePadding(padding []byte) (fullLog string, err error) {
	version, ok := e.readers.beginRead()
	if !ok {
		return "", engine.ErrClosed
	}
	defer e.readers.endRead(version)
	e.writing.Lock()
	defer e.writing.Unlock()
	if e.failed.Load() || e.alarm.err() != nil {
		return "", storage.ErrFailed
	}
	var b engine.Batch
	b.Add(engine.Op{Key: []byte(paddingKey), Value: padding, Delete: true})
	log := e.wal.number
	if err := e.commitBatch(&b, false); err != nil {
		e.alarm.raise(err) // stop all writes, as after any other failed commit
		return "", err
	}
	e.db.SetDiscardTs(e.readers.oldestVersion())
	if e.wal.number == log {
		return "", nil
	}
	return e.wal.logPath(log), nil
}

// pauseBriefly waits for a moment. It returns an error if the engine is closing or has failed.
func (r *reclaimer) pauseBriefly() error {
	select {
	case <-r.throttle.closing:
		return engine.ErrClosed
	case <-r.alarm.raised:
		return r.alarm.cause
	case <-time.After(reclaimPoll):
		return nil
	}
}

// largestStep returns the most bytes that one compaction of the level top can write.
func (r *reclaimer) largestStep(top, below badger.LevelInfo) (uint64, error) {
	if top.Level == 0 && !below.IsBaseLevel {
		return uint64(top.Size), nil
	}
	if both := uint64(top.Size + below.Size); top.Level == 0 || both <= baseLevelSize {
		return both, nil
	}
	tables, err := r.inspector.listTables()
	sizes, largest := make([]uint64, len(tables)), uint64(0)
	for i, t := range tables {
		if st, err := os.Stat(table.NewFilename(t.id, r.path)); err == nil {
			sizes[i] = uint64(st.Size())
		}
	}
	for i, t := range tables {
		if t.level != top.Level {
			continue
		}
		step, end := sizes[i], append(slices.Clip(t.keys.last), 0)
		for j, u := range tables {
			if u.level == t.level+1 && u.keys.overlaps(t.keys.first, end) {
				step += sizes[j]
			}
		}
		largest = max(largest, step)
	}
	return largest, err
}

// checkSpace fails unless the disk can take a compaction's output, because a full disk crashes the process.
func (r *reclaimer) checkSpace(output uint64) error {
	need := output + writeHeadroom
	if output > 2*baseLevelSize { // the store's reserve does not cover this step, and clients keep writing during it
		need = 2*output + r.options.Reserve(r.options.diskBytes)
	}
	free, _, err := datadir.DiskSpace(r.path)
	if err == nil && free < need {
		err = fmt.Errorf("%w: the compaction needs %d MiB, but %d MiB are free: free some space", engine.ErrDiskFull, need>>20, free>>20)
	}
	return err
}

// estimateGarbage returns about how many bytes belong to entries that were deleted or overwritten.
func (r *reclaimer) estimateGarbage() (garbage uint64, err error) {
	size := r.tableBytes()
	err = r.withTables(func(tables []tableInfo) (err error) {
		if size <= exactScanBytes {
			garbage, _, err = r.scanGarbage(nil, 2*exactScanBytes)
			return err
		}
		var dead, all uint64
		for i := 0; i < len(tables) && err == nil; i += 1 + len(tables)/garbageSamples {
			var d, a uint64
			d, a, err = r.scanGarbage(tables[i].keys.first, sampleBytes)
			dead, all = dead+d, all+a
		}
		garbage = uint64(float64(size) * float64(dead) / float64(max(all, 1)))
		return err
	})
	return garbage, err
}

// scanGarbage reads about limit bytes of entries, starting at a key. It returns the obsolete and total bytes.
func (r *reclaimer) scanGarbage(from []byte, limit uint64) (dead, all uint64, err error) {
	defer recoverFaults(&err)()
	it := r.db.NewTransactionAt(r.readers.oldestVersion(), false).NewIterator(badger.IteratorOptions{AllVersions: true})
	defer closeIterator(it)
	var previous []byte
	for it.Seek(from); it.Valid() && all < limit; it.Next() {
		item := it.Item()
		size := uint64(item.EstimatedSize())
		if all += size; item.IsDeletedOrExpired() || bytes.Equal(item.Key(), previous) {
			dead += size
		}
		previous = item.KeyCopy(previous)
	}
	return dead, all, nil
}
