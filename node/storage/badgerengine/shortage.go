package badgerengine

import (
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/internal/base/fdlimit"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
)

// Running out of file descriptors or memory maps is temporary, but badger treats it as fatal. If it cannot
// create its next write-ahead log, it loses its memtable and fails all reads. If a compaction cannot create
// an output table, badger still deletes the input (see node/storage/DESIGN.md). So the engine blocks badger
// just before it creates a file, until the resources are available.

// shortageErrnos are the errors that mean a temporary lack of file descriptors or memory, which can end
// without a restart. A failed sync is never treated as temporary, because its unwritten data is lost.
var shortageErrnos = []unix.Errno{unix.EMFILE, unix.ENFILE, unix.ENOMEM}

func isShortage(err error) bool { return datadir.CausedBy(err, shortageErrnos...) }

const (
	// spareFiles is the number of file descriptors that must be free before badger may continue. Each of the
	// two compactions writes up to five tables at a time, and a flush and a new log need one each.
	spareFiles = 12
	// spareMapBytes is how much memory must be mappable before badger may continue: enough for one
	// write-ahead log.
	spareMapBytes = 16 << 20
	// shortagePollInterval is how often a blocked caller checks whether file descriptors and memory maps are
	// available again.
	shortagePollInterval = 20 * time.Millisecond
	// nonTableFiles estimates the file descriptors that a node needs in addition to its tables: for some
	// client and peer connections, logs, and compaction output.
	nonTableFiles = 256
)

// measureTables returns the total size of the tables in dir. Each table needs a file descriptor, so
// measureTables fails if the tables would exhaust the open file limit, and warns if they would leave few
// descriptors free.
func measureTables(dir string, log *zap.Logger) (stored uint64, err error) {
	tables, err := filesWithSuffix(dir, tableSuffix)
	if err != nil {
		return 0, err
	}
	for _, path := range tables {
		st, err := os.Stat(path)
		if err != nil {
			return 0, err
		}
		stored += uint64(st.Size())
	}
	limit, err := fdlimit.Get()
	if err != nil {
		return 0, err
	}
	switch count := uint64(len(tables)); {
	case count >= limit:
		return 0, fmt.Errorf("the store has %d table files, but the open file limit is %d: %s", count, limit, datadir.OpenFilesAdvice)
	case count+nonTableFiles > limit:
		log.Warn("the store's table files leave few file descriptors for clients, so writes may stall: "+datadir.OpenFilesAdvice,
			zap.Uint64("tables", count), zap.Uint64("open_files", limit))
	}
	return stored, nil
}

// shortageWaiter blocks its callers while the process is out of file descriptors or memory maps.
type shortageWaiter struct {
	log     *zap.Logger
	closing <-chan struct{} // closed when the database begins to close
	alarm   *alarm
	waiting atomic.Int32 // number of callers that are currently blocked
}

// awaitResources blocks until there are enough file descriptors and memory maps for badger to create its next
// files. It ignores other errors, because badger will hit and report them itself.
func (s *shortageWaiter) awaitResources() { _ = s.retryDuringShortage(probeResources) }

// retryDuringShortage calls fn until it stops failing for lack of file descriptors or memory maps. If the
// database begins to close meanwhile, it marks the engine as failed, so that Close returns without waiting
// for the blocked badger goroutine. Unflushed data is safe in the write-ahead logs.
func (s *shortageWaiter) retryDuringShortage(fn func() error) error {
	err := fn()
	if !isShortage(err) {
		return err
	}
	s.waiting.Add(1)
	defer s.waiting.Add(-1)
	since := time.Now()
	s.log.Error("writes are blocked by a lack of file descriptors: "+datadir.OpenFilesAdvice+", or reduce their use", zap.Error(err))
	for isShortage(err) {
		select {
		case <-s.closing:
			s.alarm.raise(err)
		default:
		}
		time.Sleep(shortagePollInterval)
		err = fn()
	}
	s.log.Info("file descriptors are available again: writes resume", zap.Duration("after", time.Since(since)))
	return err
}

const (
	// maxNodeBytes bounds the bytes that an entry takes in a memtable beyond those that it takes in the log.
	maxNodeBytes = 128
	// spaceCheckInterval is how long checkRotationSpace trusts a measurement. It spares a busy engine a system call per commit.
	spaceCheckInterval = 5 * time.Millisecond
)

// checkRotationSpace returns [engine.ErrDiskFull] if committing b may make badger replace a full memtable, and the disk
// has no room for its table. Badger writes the table and the next log through memory maps, so it would die of SIGBUS.
// The store's watermarks act much earlier, but they take a moment to notice that another program has filled the disk.
func (e *badgerEngine) checkRotationSpace(b *engine.Batch) error {
	if b.Len() == 0 || !e.isMemtableNearlyFull() {
		return nil
	}
	if time.Since(e.spaceCheckedAt) < spaceCheckInterval {
		return nil
	}
	if free, _, err := datadir.DiskSpace(e.path); err == nil && free < uint64(e.wal.fullSize) {
		return fmt.Errorf("%w: %d bytes are free, but flushing the memtable requires %d", engine.ErrDiskFull, free, e.wal.fullSize)
	}
	e.spaceCheckedAt = time.Now()
	return nil
}

// isMemtableNearlyFull reports whether the next transaction may start a new memtable. The caller must hold e.writing.
func (e *badgerEngine) isMemtableNearlyFull() bool {
	return e.wal.end+e.wal.entries*maxNodeBytes >= e.memTable/8*7 // the sum is an estimate, so leave a margin
}

// Shortage implements [engine.Waiter].
func (e *badgerEngine) Shortage() error {
	if e.shortages.waiting.Load() > 0 {
		return engine.ErrShortage
	}
	return nil
}

// probeResources checks that the process can open spareFiles files and map spareMapBytes of memory. It
// releases them again.
func probeResources() (err error) {
	files := make([]*os.File, 0, spareFiles)
	defer func() {
		for _, f := range files {
			err = errors.Join(err, f.Close())
		}
	}()
	for range spareFiles {
		f, err := os.Open(os.DevNull)
		if err != nil {
			return err
		}
		files = append(files, f)
	}
	memory, err := unix.Mmap(-1, 0, spareMapBytes, unix.PROT_READ, unix.MAP_ANON|unix.MAP_PRIVATE)
	if err != nil {
		return os.NewSyscallError("mmap", err)
	}
	return unix.Munmap(memory)
}
