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
type logs struct {
	dir     string
	folder  *os.File // kept open so that a sync never needs a new file descriptor
	size    int64    // size of a full log, in bytes
	number  int      // file number of the newest log
	newest  *os.File
	older   []*os.File // earlier logs that are not known to be durable, oldest first
	created bool       // whether the newest log's directory entry still needs a sync
	behind  int        // approximate bytes written since the last writeback or sync

	aside  sync.WaitGroup // tracks the pending sync returned by beginSync
	failed error          // first error of such a sync; read it only after syncing.Wait
}

// writebackBytes is how many bytes may accumulate in the page cache before the kernel is asked to start
// writing them. This keeps syncs short, which matters because a sync delays all writes on the node.
const writeBytes = 1 << 20

// newWALSyncer returns a walSyncer for a newly opened database. It opens only the newest log, because
// prepareDir has synced all others.
func openLogs(dir string, size int64) (*logs, error) {
	numbers, err := logNumbers(dir)
	if err != nil {
		return nil, err
	}
	if len(numbers) == 0 {
		return nil, errors.New("badger made no write-ahead log")
	}
	l := &logs{dir: dir, size: size, number: numbers[len(numbers)-1], created: true}
	if l.newest, err = os.OpenFile(l.name(l.number), os.O_RDWR, 0); err != nil {
		return nil, err
	}
	if l.folder, err = os.Open(dir); err != nil {
		return nil, errors.Join(err, l.newest.Close())
	}
	allocate(l.newest, size)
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

func (l *logs) name(number int) string {
	return filepath.Join(l.dir, fmt.Sprintf("%05d%s", number, logSuffix))
}

// followRotation switches to the new log after a transaction has made badger rotate it. A transaction causes
// at most one rotation.
func (l *logs) follow() error {
	f, err := os.OpenFile(l.name(l.number+1), os.O_RDWR, 0)
	if err != nil {
		return fmt.Errorf("new write-ahead log: %w", err)
	}
	allocate(f, l.size)
	l.older = append(l.older, l.newest)
	l.number, l.newest, l.created = l.number+1, f, true
	return l.forget()
}

// closeDeleted closes the older logs that badger has deleted. Their contents are already durable in tables.
func (l *logs) forget() error {
	l.aside.Wait() // a pending sync may be using them; rotations are rare, so waiting is cheap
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
func (l *logs) wrote(bytes int) {
	if l.behind += bytes; l.behind >= writeBytes {
		l.behind = 0
		beginWriting(l.newest)
	}
}

// sync makes all transactions committed so far durable.
func (l *logs) sync() error { return l.begin()() }

// beginSync returns a function that makes all transactions committed so far durable. The function may run
// concurrently with later commits, and must be called exactly once.
func (l *logs) begin() (sync func() error) {
	l.aside.Wait()
	created, older, newest := l.created, l.older, l.newest
	l.created, l.older, l.behind = false, nil, 0
	l.aside.Add(1)
	return func() error {
		defer l.aside.Done()
		if l.failed == nil {
			l.failed = l.write(created, older, newest)
		}
		return l.failed
	}
}

// syncFiles syncs the directory if dirDirty is set, then the older logs, which it also closes, and finally
// the newest log.
func (l *logs) write(created bool, older []*os.File, newest *os.File) error {
	if created {
		if err := l.folder.Sync(); err != nil {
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

func (l *logs) close() error {
	l.aside.Wait()
	err := errors.Join(l.newest.Close(), l.folder.Close())
	for _, f := range l.older {
		err = errors.Join(err, f.Close())
	}
	return err
}
