package badgerengine

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"

	"golang.org/x/sys/unix"
)

const logSuffix = ".mem"

// walSyncer makes badger's write-ahead logs durable.
//
// Each memtable has its own log, %05d.mem, which is written through a memory map. When a transaction finds
// the memtable full, badger starts a new memtable and a new log (db.go, ensureRoomForWrite). The old log
// stays unsynced until its memtable has become a synced table in the manifest (handleMemTableFlush), and is
// then deleted. DB.Sync syncs only the newest log. So a power failure could lose a transaction from before
// the rotation, yet keep a later, synced transaction that depends on it.
//
// walSyncer therefore follows every rotation, and syncs all logs that are not known to be durable, oldest
// first. It calls fdatasync, which also writes pages that were modified through a memory map: in Linux, msync
// with MS_SYNC runs the same code (mm/msync.c). It uses its own file descriptors, so a sync holds none of the
// badger locks that readers need.
//
// A walSyncer is not safe for concurrent use, except for the function that beginSync returns.
type walSyncer struct {
	dir        string
	dirFile    *os.File // kept open so that a sync never needs a new file descriptor
	fullSize   int64    // size of a full log, in bytes
	number     int      // file number of the newest log
	newest     *os.File
	older      []*os.File // earlier logs that are not known to be durable, oldest first
	dirDirty   bool       // whether the newest log's directory entry still needs a sync
	dirtyBytes int        // approximate bytes written since the last writeback or sync

	syncing sync.WaitGroup // tracks the pending sync returned by beginSync
	syncErr error          // first error of such a sync; read it only after syncing.Wait
}

// writebackBytes is how many bytes may accumulate in the page cache before the kernel is asked to start
// writing them. This keeps syncs short, which matters because a sync delays all writes on the node.
const writebackBytes = 1 << 20

// newWALSyncer returns a walSyncer for a newly opened database. It opens only the newest log, because
// prepareDir has synced all others.
func newWALSyncer(dir string, size int64) (*walSyncer, error) {
	numbers, err := logNumbers(dir)
	if err != nil {
		return nil, err
	}
	if len(numbers) == 0 {
		return nil, errors.New("badger made no write-ahead log")
	}
	l := &walSyncer{dir: dir, fullSize: size, number: numbers[len(numbers)-1], dirDirty: true}
	if l.newest, err = os.OpenFile(l.logPath(l.number), os.O_RDWR, 0); err != nil {
		return nil, err
	}
	if l.dirFile, err = os.Open(dir); err != nil {
		return nil, errors.Join(err, l.newest.Close())
	}
	preallocate(l.newest, size)
	return l, nil
}

// logNumbers returns the file numbers of the write-ahead logs in dir, in ascending order.
func logNumbers(dir string) ([]int, error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	var numbers []int
	for _, e := range entries {
		name, ok := strings.CutSuffix(e.Name(), logSuffix)
		if !ok {
			continue
		}
		n, err := strconv.Atoi(name)
		if err != nil {
			return nil, fmt.Errorf("%s is no write-ahead log: move it elsewhere", e.Name())
		}
		numbers = append(numbers, n)
	}
	slices.Sort(numbers)
	return numbers, nil
}

func (l *walSyncer) logPath(number int) string {
	return filepath.Join(l.dir, fmt.Sprintf("%05d%s", number, logSuffix))
}

// followRotation switches to the new log after a transaction has made badger rotate it. A transaction causes
// at most one rotation.
func (l *walSyncer) followRotation() error {
	f, err := os.OpenFile(l.logPath(l.number+1), os.O_RDWR, 0)
	if err != nil {
		return fmt.Errorf("new write-ahead log: %w", err)
	}
	preallocate(f, l.fullSize)
	l.older = append(l.older, l.newest)
	l.number, l.newest, l.dirDirty = l.number+1, f, true
	return l.closeDeleted()
}

// closeDeleted closes the older logs that badger has deleted. Their contents are already durable in tables.
func (l *walSyncer) closeDeleted() error {
	l.syncing.Wait() // a pending sync may be using them; rotations are rare, so waiting is cheap
	var errs []error
	l.older = slices.DeleteFunc(l.older, func(f *os.File) bool {
		var st unix.Stat_t
		if err := unix.Fstat(int(f.Fd()), &st); err != nil || st.Nlink > 0 {
			return false
		}
		errs = append(errs, f.Close())
		return true
	})
	return errors.Join(errs...)
}

// noteWrite records an unsynced transaction of the given size. Once writebackBytes have accumulated, it
// starts writing them to disk without waiting.
func (l *walSyncer) noteWrite(bytes int) {
	if l.dirtyBytes += bytes; l.dirtyBytes >= writebackBytes {
		l.dirtyBytes = 0
		startWriteback(l.newest)
	}
}

// sync makes all transactions committed so far durable.
func (l *walSyncer) sync() error { return l.beginSync()() }

// beginSync returns a function that makes all transactions committed so far durable. The function may run
// concurrently with later commits, and must be called exactly once.
func (l *walSyncer) beginSync() (sync func() error) {
	l.syncing.Wait()
	dirDirty, older, newest := l.dirDirty, l.older, l.newest
	l.dirDirty, l.older, l.dirtyBytes = false, nil, 0
	l.syncing.Add(1)
	return func() error {
		defer l.syncing.Done()
		if l.syncErr == nil {
			l.syncErr = l.syncFiles(dirDirty, older, newest)
		}
		return l.syncErr
	}
}

// syncFiles syncs the directory if dirDirty is set, then the older logs, which it also closes, and finally
// the newest log.
func (l *walSyncer) syncFiles(dirDirty bool, older []*os.File, newest *os.File) error {
	if dirDirty {
		if err := l.dirFile.Sync(); err != nil {
			return err
		}
	}
	for _, f := range older {
		if err := errors.Join(datasync(f), f.Close()); err != nil {
			return err
		}
	}
	return datasync(newest)
}

func (l *walSyncer) close() error {
	l.syncing.Wait()
	err := errors.Join(l.newest.Close(), l.dirFile.Close())
	for _, f := range l.older {
		err = errors.Join(err, f.Close())
	}
	return err
}
