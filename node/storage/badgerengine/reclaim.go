package badgerengine

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/table"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
)

const (
	// A large store's garbage is estimated from garbageSamples scans of sampleBytes each.
	garbageSamples = 256
	sampleBytes    = 64 << 10
	// recheckIntervals is after how many intervals a quiet engine measures its garbage even without new writes.
	// An automatic compaction that has failed is retried then.
	recheckIntervals = 60
	// writeHeadroom is the free space that logs and flushes may take during one step of a full compaction.
	// It grows with memtables above smallMemTable.
	writeHeadroom = 80 << 20
	// maxAutomaticStep limits the bytes that one step of an automatic compaction rewrites, because Close has to
	// wait for the step, and so may other compactions.
	maxAutomaticStep = 1 << 30
	reclaimPoll      = 10 * time.Millisecond
	// requestedPaddingPause limits padding to 64 MiB per second while an operator waits for the compaction.
	requestedPaddingPause = time.Millisecond
)

// reclaimLimits are the settings of full compactions that tests change.
type reclaimLimits struct {
	interval       time.Duration // how often the engine considers an automatic compaction
	minGarbage     uint64        // the fewest obsolete bytes that are worth an automatic compaction
	exactScanBytes uint64        // the size of the largest store whose garbage is measured by a full scan
	snapshotWait   time.Duration // how long a compaction waits for the snapshots that were taken before it
	paddingPause   time.Duration // how long an automatic compaction pauses after each entry of padding
	diskSpace      func(path string) (free, total uint64, err error)
}

var defaultReclaimLimits = reclaimLimits{
	interval: time.Minute, minGarbage: 16 << 20, exactScanBytes: 256 << 20, snapshotWait: 10 * time.Second, diskSpace: datadir.DiskSpace,
	paddingPause: 16 * time.Millisecond, // 4 MiB per second
}

var (
	errBusy         = errors.New("stopped early because of heavy writes: try again when the node is less busy")
	errSnapshotOpen = errors.New("a running backup still needs the deleted data: try again when it has finished")
	errStepTooLarge = errors.New("the next step is too large to run automatically: run starling compact")
	errSkipped      = errors.New("too little data is obsolete")
)

// reclaimer runs full compactions, which merge all levels into the last one and so drop deleted data. Badger
// itself compacts only when a level grows, and deletes are too small to cause that.
//
// A full compaction is a series of steps, and each step is one of badger's ordinary compactions. So it is as safe
// in a crash as they are, and it can stop after any step.
type reclaimer struct {
	*badgerEngine
	reclaimLimits

	options Options
	// requested holds the request for a compaction until the run method takes it. Sending never blocks, because
	// a request is sent only when state.Running changes to true.
	requested chan struct{}
	done      chan struct{} // closed when run returns

	mu    sync.Mutex
	state engine.Compaction
	// forcePending means that a forced compaction has been requested, and has not begun. It follows the running
	// compaction, which may have begun before the deletes that the caller wants to erase.
	forcePending bool
	// isAwaited means that an operator has requested the running compaction, or has requested one since it began.
	isAwaited bool
}

func startReclaimer(e *badgerEngine, o Options) *reclaimer {
	r := &reclaimer{
		badgerEngine: e, reclaimLimits: *cmp.Or(o.reclaim, &defaultReclaimLimits), options: o,
		requested: make(chan struct{}, 1), done: make(chan struct{}),
	}
	go r.run()
	return r
}

var _ engine.Compacter = (*badgerEngine)(nil)

// StartCompaction implements [engine.Compacter].
func (e *badgerEngine) StartCompaction(force bool) {
	r := e.reclaimer
	r.mu.Lock()
	defer r.mu.Unlock()
	r.isAwaited, r.forcePending = true, r.forcePending || force
	if r.markRunningLocked() {
		r.requested <- struct{}{}
	}
}

// Compaction implements [engine.Compacter].
func (e *badgerEngine) Compaction() engine.Compaction {
	e.reclaimer.mu.Lock()
	defer e.reclaimer.mu.Unlock()
	state := e.reclaimer.state
	if err := e.alarm.err(); err != nil && state.Running { // a step that meets a destroyed table never returns
		state.Running, state.Err = false, err
	}
	return state
}

// markRunning records that a compaction begins. It returns false if one is already running.
func (r *reclaimer) markRunning() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.markRunningLocked()
}

func (r *reclaimer) markRunningLocked() bool {
	if r.state.Running {
		return false
	}
	r.state = engine.Compaction{Running: true, Before: r.Size()}
	return true
}

// finishCompaction records the result of a compaction. If a forced one is pending, it runs that first, and records
// its result instead.
func (r *reclaimer) finishCompaction(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for r.forcePending {
		r.forcePending = false
		r.mu.Unlock()
		err = r.eraseGarbage()
		r.mu.Lock()
	}
	if r.state.Skipped = errors.Is(err, errSkipped); r.state.Skipped {
		err = nil
	}
	r.state.Running, r.state.After, r.state.Err = false, r.Size(), err
	r.isAwaited = false
	_ = background.FullCompaction.Report(r.inspector.log, err)
	r.inspector.log.Info("a full compaction has ended",
		zap.Uint64("before", r.state.Before), zap.Uint64("after", r.state.After), zap.Bool("skipped", r.state.Skipped), zap.Error(err))
}

func (r *reclaimer) isForcePending() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.forcePending
}

// choosePaddingPause returns how long the running compaction must pause after each entry of padding.
func (r *reclaimer) choosePaddingPause() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.isAwaited {
		return requestedPaddingPause
	}
	return r.paddingPause
}

// run serves requests for a full compaction, and starts one itself when the engine is quiet and holds much garbage.
func (r *reclaimer) run() {
	defer close(r.done)
	check := time.NewTimer(timeUntilCheck(time.Now(), r.interval, r.options.Phase))
	defer check.Stop()
	schedule := reclaimSchedule{quietBytes: uint64(r.options.memTable()), minGarbage: r.minGarbage}
	for {
		select {
		case <-r.throttle.closing:
			return
		case <-r.requested:
			var err error
			if !r.isForcePending() {
				err = r.compactAll(math.MaxUint64)
			}
			r.finishCompaction(err)
		case <-check.C:
			if _, err := r.awaitOlderSnapshots(); err == nil {
				r.compactIfDue(&schedule)
			}
			check.Reset(timeUntilCheck(time.Now(), r.interval, r.options.Phase))
		}
	}
}

// timeUntilCheck returns the time until the wall clock is at the given phase of an interval. Nodes with different phases thus
// stay apart, whenever they were started. The result is at least half an interval, because a busy engine would look quiet
// in a shorter time.
func timeUntilCheck(now time.Time, interval time.Duration, phase float64) time.Duration {
	offset := time.Duration(phase * float64(interval))
	return now.Add(interval - offset).Round(interval).Add(offset).Sub(now)
}

// compactIfDue runs an automatic compaction if the schedule calls for one.
func (r *reclaimer) compactIfDue(s *reclaimSchedule) {
	size := r.tableBytes()
	if !s.shouldMeasure(r.writtenBytes(), size) {
		return
	}
	if garbage, err := r.estimateGarbage(); err != nil || !s.shouldCompact(garbage, size) || !r.markRunning() {
		return
	}
	err := r.compactAll(maxAutomaticStep)
	if err == nil {
		s.unfreed, err = r.estimateGarbage()
	}
	r.finishCompaction(err)
}

// reclaimSchedule decides when an engine measures its garbage, and when it compacts automatically.
type reclaimSchedule struct {
	quietBytes uint64 // the engine is quiet if it writes fewer bytes in an interval
	minGarbage uint64
	// unfreed is the garbage that the last automatic compaction left behind. It does not count toward the next
	// one, so that an engine does not rewrite its data again and again without gain.
	unfreed uint64

	written       uint64 // bytes written up to the previous interval
	measureAt     uint64 // bytes written at which the next measurement is due
	intervalsLeft int    // intervals until the next measurement is due regardless of writes
}

// shouldMeasure must be called once per interval, with the bytes written so far and the size of the tables. It
// reports whether the engine is quiet, and its garbage may have changed since the last measurement.
func (s *reclaimSchedule) shouldMeasure(written, size uint64) bool {
	quiet := written-s.written < s.quietBytes
	s.written = written
	s.intervalsLeft--
	if !quiet || size < s.minGarbage || written < s.measureAt && s.intervalsLeft > 0 {
		return false
	}
	// A delete writes far fewer bytes than it makes obsolete, so a small share of the size must suffice.
	s.measureAt, s.intervalsLeft = written+size/256, recheckIntervals
	return true
}

// shouldCompact reports whether at least a quarter of the tables is garbage that a compaction can free.
func (s *reclaimSchedule) shouldCompact(garbage, size uint64) bool {
	s.unfreed = min(s.unfreed, garbage)
	return garbage-s.unfreed >= max(s.minGarbage, size/4)
}

func (e *badgerEngine) writtenBytes() uint64 {
	e.writing.Lock()
	defer e.writing.Unlock()
	return e.written
}

// compactAll merges the levels until little garbage is left. It returns errSkipped if that is so from the start.
func (r *reclaimer) compactAll(maxStep uint64) error {
	if _, err := r.awaitOlderSnapshots(); err != nil {
		return err
	}
	if clean, err := r.isClean(); clean || err != nil {
		return cmp.Or(err, errSkipped)
	}
	return r.mergeLevels(maxStep, r.isClean)
}

// awaitOlderSnapshots returns the current commit version, once no snapshot needs an older one. Later snapshots must not
// matter, because a continuous backup may always have one.
func (r *reclaimer) awaitOlderSnapshots() (version uint64, err error) {
	version, ok := r.readers.beginRead()
	if !ok {
		return 0, engine.ErrClosed
	}
	r.readers.endRead(version)
	for began := time.Now(); err == nil && r.readers.hasSnapshotBefore(version); err = r.pauseBriefly() {
		if time.Since(began) >= r.snapshotWait {
			return 0, errSnapshotOpen
		}
	}
	return version, err
}

// mergeLevels merges the levels step by step, until one is left or isDone returns true. It stops before a step that
// could write more than maxStep bytes.
func (r *reclaimer) mergeLevels(maxStep uint64, isDone func() (bool, error)) error {
	if err := r.flushDeletes(); err != nil {
		return err
	}
	// A step always takes the top level, so each new flush is merged through all levels too. Limit that extra
	// work, and check after each flush whether the goal has been reached already.
	memtable, checkedAt := uint64(r.options.memTable()), r.writtenBytes()
	limit := checkedAt + (4+r.tableBytes()/r.options.baseLevel())*memtable
	for {
		// A step would move the garbage that a snapshot needs into the last level, where it is hard to remove.
		if _, err := r.awaitOlderSnapshots(); err != nil {
			return err
		}
		levels := slices.DeleteFunc(r.db.Levels(), func(l badger.LevelInfo) bool { return l.NumTables == 0 })
		if len(levels) <= 1 {
			return nil
		}
		written := r.writtenBytes()
		if written-checkedAt >= memtable {
			checkedAt = written
			if done, err := isDone(); done || err != nil {
				return err
			}
		}
		if written > limit {
			return errBusy
		}
		if err := r.runStep(levels[0], levels[1], maxStep); err != nil {
			return err
		}
	}
}

// isClean reports whether the garbage is too little for a compaction: less than 1% of the data, or than 1 MiB.
func (r *reclaimer) isClean() (bool, error) {
	garbage, err := r.estimateGarbage()
	return garbage < max(1<<20, r.tableBytes()/100), err
}

// runStep runs one compaction of the level top, if that is safe. below is the next level that has tables.
func (r *reclaimer) runStep(top, below badger.LevelInfo, maxStep uint64) error {
	output, err := r.largestStep(top, below)
	switch {
	case err != nil:
		return err
	case output > maxStep:
		return errStepTooLarge
	}
	if err := r.checkSpace(output); err != nil {
		return err
	}
	err = r.compactors.compactTopLevel()
	r.alarm.wakeCompactors() // the step has started the compactors, so the switch must stop them again
	return cmp.Or(err, r.pauseBriefly())
}

// flushDeletes moves the latest deletes from the memtable into a table. Badger cannot be asked to compact a
// store that has only flushed tables, so such a store gets tiny ones until badger compacts it by itself.
func (r *reclaimer) flushDeletes() error {
	hasDeeper := func() bool {
		return slices.ContainsFunc(r.db.Levels()[1:], func(l badger.LevelInfo) bool { return l.NumTables > 0 })
	}
	isDue := func() bool { return r.db.Levels()[0].NumTables >= r.options.compactionTrigger() }
	var err error
	for i := 0; err == nil && (i == 0 || i < l0CompactionTrigger && !hasDeeper() && !isDue()); i++ {
		if err = r.checkSpace(uint64(r.db.Levels()[0].Size)); err == nil {
			err = r.flushMemtable()
		}
	}
	for err == nil && !hasDeeper() && isDue() {
		err = r.pauseBriefly()
	}
	return err
}

func (e *badgerEngine) pauseBriefly() error { return e.pause(reclaimPoll) }

// pause waits for the given time. It returns an error if the engine is closing or has failed.
func (e *badgerEngine) pause(d time.Duration) error {
	select {
	case <-e.throttle.closing:
		return engine.ErrClosed
	case <-e.alarm.raised:
		return e.alarm.cause
	case <-time.After(d):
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
	need := output + max(writeHeadroom, writeHeadroom/smallMemTable*uint64(r.memTable))
	if output > 2*r.options.baseLevel() { // the store's reserve does not cover this step, and clients keep writing during it
		need = 2*output + r.options.Reserve(r.options.diskBytes)
	}
	free, _, err := r.diskSpace(r.path)
	if err == nil && free < need {
		err = fmt.Errorf("%w: the compaction needs %d MiB, but %d MiB are free: free some space", engine.ErrDiskFull, need>>20, free>>20)
	}
	return err
}

// estimateGarbage returns about how many bytes belong to entries that were deleted or overwritten.
func (r *reclaimer) estimateGarbage() (garbage uint64, err error) {
	size := r.tableBytes()
	err = r.withTables(func(tables []tableInfo) (err error) {
		if size <= r.exactScanBytes {
			garbage, _, err = r.scanGarbage(nil, math.MaxUint64)
			return err
		}
		// Each sample begins at the first key of a table. Flushed tables all begin near the store's first key,
		// which would get too much weight.
		tables = slices.DeleteFunc(slices.Clone(tables), func(t tableInfo) bool { return t.level == 0 })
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
		if all += size; isObsolete(item, previous) {
			dead += size
		}
		previous = item.KeyCopy(previous)
	}
	return dead, all, nil
}
