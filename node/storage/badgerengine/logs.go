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

// logs makes badger's write-ahead logs durable.
//
// Each memtable has a log of its own, %05d.mem, written through a memory map.
// Badger starts a new memtable, and so a new log, at the beginning of a
// transaction when the old one is full (db.go, ensureRoomForWrite), and leaves
// the old log as it is until the memtable has become a synced table file that
// the manifest names (handleMemTableFlush); then the log is deleted. What badger
// syncs on request (db.go, Sync) is the newest log only. A transaction committed
// before the change of logs would stay unsynced after a sync that came later,
// and a power cut could take it and leave what was built upon it.
//
// So logs follows each change, and syncs all that are not known to be durable,
// oldest first. fdatasync writes pages that were changed through a memory map
// too; msync with MS_SYNC is the same call within Linux (mm/msync.c). It is done
// on files of our own, so that no lock of badger's, which readers need, is held
// meanwhile. Logs are used by one goroutine at a time, but for what begin returns.
type logs struct {
	dir     string
	folder  *os.File // open all the time: a sync must not need another descriptor
	size    int64    // of a full log
	number  int      // of the newest log
	newest  *os.File
	older   []*os.File // not known to be durable, oldest first
	created bool       // the directory does not yet name newest durably
	behind  int        // bytes, about, since the disk was last told to write

	aside  sync.WaitGroup // a sync that begin returned
	failed error          // of such a sync; read after aside
}

// writeBytes is how much may wait in memory before the disk is told to write it. A sync
// holds up all writes of the node, and takes as long as the disk needs for what is left.
const writeBytes = 1 << 20

// openLogs finds the newest log of a database that was just opened. All others
// were synced before that, by prepare.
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

// logNumbers returns the numbers of the logs in dir, ascending.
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

// follow takes up the new log after a transaction that filled a memtable, which
// can make one at most.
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

// forget closes the older logs that badger has deleted, whose content is
// durable elsewhere.
func (l *logs) forget() error {
	l.aside.Wait() // it may use them; a new log is rare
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

// wrote notes a transaction that need not be durable yet, and has the disk begin with what
// has come together. Nobody waits for it.
func (l *logs) wrote(bytes int) {
	if l.behind += bytes; l.behind >= writeBytes {
		l.behind = 0
		beginWriting(l.newest)
	}
}

// sync makes all transactions so far durable.
func (l *logs) sync() error { return l.begin()() }

// begin returns what makes all transactions so far durable, also beside later ones. It is
// called once.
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

// write makes logs durable, the folder first if it has to name the newest one, and closes
// the older ones.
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
