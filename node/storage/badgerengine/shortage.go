package badgerengine

import (
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/internal/fdlimit"
	"github.com/starling-kv/starling/node/storage/datadir"
	storageengine "github.com/starling-kv/starling/node/storage/engine"
)

// A process that has no file descriptor left, or no room for a map, has both again
// once others have let go of theirs. Badger takes it for the end: where it cannot
// make its next log it has lost its table in memory, and with it all reads; and of
// a compaction it forgets the tables that it could not make, and deletes their
// input (see DESIGN.md). So it is held up before it makes a file, until it can.

// passing are the errors of such a shortage, which end without a restart. An error
// of a sync is never one of them: what was not written then is lost.
var passing = []unix.Errno{unix.EMFILE, unix.ENFILE, unix.ENOMEM}

func isPassing(err error) bool { return datadir.Caused(err, passing...) }

const (
	// spareFiles is how many files can be opened before badger goes on: both
	// compactions make up to five tables at a time, beside a flush and a log.
	spareFiles = 12
	// spareMap is what can be mapped then, in bytes: the log of a memtable.
	spareMap = 16 << 20
	// shortagePause is how long to wait before looking again.
	shortagePause = 20 * time.Millisecond
	// filesBeside is how many files a node uses beside its tables: some clients and
	// nodes, logs, and the output of compactions.
	filesBeside = 256
)

// measure returns how many bytes the tables of a database have. Each table is an open
// file: it warns if few others can be opened, and refuses what cannot be opened at all.
func measure(dir string, log *zap.Logger) (stored uint64, err error) {
	tables, err := glob(dir, tableSuffix)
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
		return 0, fmt.Errorf("the store has %d tables, and only %d files may be open: %s", count, limit, datadir.MoreFiles)
	case count+filesBeside > limit:
		log.Warn("the tables of the store leave few open files for clients, and writes may have to wait: "+datadir.MoreFiles,
			zap.Uint64("tables", count), zap.Uint64("open_files", limit))
	}
	return stored, nil
}

// shortages waits for the end of shortages.
type shortages struct {
	log     *zap.Logger
	ending  <-chan struct{} // closed when the database is to be closed
	alarm   *alarm
	waiting atomic.Int32 // how many calls do
}

// wait returns once what badger is about to make can be made.
func (s *shortages) wait() { _ = s.outlast(tryFiles) } // another error is badger's to meet

// outlast calls fn until it returns no error of a shortage. A database that is to be
// closed meanwhile is given up: what it holds in memory is in its logs.
func (s *shortages) outlast(fn func() error) error {
	err := fn()
	if !isPassing(err) {
		return err
	}
	s.waiting.Add(1)
	defer s.waiting.Add(-1)
	since := time.Now()
	s.log.Error("writes wait for open files: "+datadir.MoreFiles+", or end what uses them up", zap.Error(err))
	for isPassing(err) {
		select {
		case <-s.ending:
			s.alarm.raise(err)
		default:
		}
		time.Sleep(shortagePause)
		err = fn()
	}
	s.log.Info("the shortage has ended: writes go on", zap.Duration("after", time.Since(since)))
	return err
}

// Short implements [storage.Waiter].
func (e *engine) Short() error {
	if e.shortages.waiting.Load() > 0 {
		return storageengine.ErrShort
	}
	return nil
}

// tryFiles opens some files, and maps memory.
func tryFiles() (err error) {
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
	memory, err := unix.Mmap(-1, 0, spareMap, unix.PROT_READ, unix.MAP_ANON|unix.MAP_PRIVATE)
	if err != nil {
		return os.NewSyscallError("mmap", err)
	}
	return unix.Munmap(memory)
}
