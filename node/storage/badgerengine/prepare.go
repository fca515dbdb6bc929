package badgerengine

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/cespare/xxhash/v2"
	"github.com/dgraph-io/badger/v4"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
)

const (
	tableSuffix    = ".sst"
	valueLogSuffix = ".vlog"
	// closedName is the name of the file that records the manifest's size and hash after a clean shutdown.
	// The file does not exist while the engine is open.
	closedName = "CLOSED"
	// damagedName is the name of a marker file, whose presence means that the write-ahead logs were found
	// incomplete or damaged. It is written before badger truncates the logs, and removed once the store has
	// handled the loss.
	damagedName = "DAMAGED"
)

// prepareDir validates and repairs the files in dir before badger opens them. Badger itself would delete the
// tables that the manifest does not list, start empty if the manifest is missing, and crash on some damaged
// files. When prepareDir succeeds, everything in dir is durable.
func prepareDir(dir string, o Options, in *inspector) error {
	if err := checkFreeSpace(dir, o); err != nil {
		return err
	}
	if err := in.checkLogSurvived(); err != nil {
		return err
	}
	if err := errors.Join(removeEmptyLogs(dir), in.replaceUnsyncedTables()); err != nil {
		return err
	}
	if err := errors.Join(removeUnusedFiles(dir), in.repairLogs(), in.saveLogState()); err != nil {
		return err
	}
	manifest, err := checkManifest(dir)
	if err != nil {
		return err
	}
	if err := in.checkAtStartup(manifest, o.isVerified); err != nil {
		return err
	}
	if err := os.Remove(filepath.Join(dir, closedName)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return syncAllFiles(dir)
}

// filesWithSuffix returns the paths of the files in dir whose names end in suffix.
func filesWithSuffix(dir, suffix string) ([]string, error) {
	entries, err := os.ReadDir(dir)
	var paths []string
	for _, e := range entries {
		if strings.HasSuffix(e.Name(), suffix) {
			paths = append(paths, filepath.Join(dir, e.Name()))
		}
	}
	return paths, err
}

// checkFreeSpace returns an error if the disk has too little space to open the database. Opening flushes the
// existing write-ahead logs to tables, and creates a new log and a value log. These files are memory-mapped,
// so running out of space would raise a fatal signal.
func checkFreeSpace(dir string, o Options) error {
	need := uint64(o.maxTxn() + 4*valueLogSize)
	logs, err := filesWithSuffix(dir, logSuffix)
	if err != nil {
		return err
	}
	for _, path := range logs {
		var st unix.Stat_t
		if err := unix.Stat(path, &st); err != nil {
			return err
		}
		need += uint64(st.Blocks) * 512
	}
	free, _, err := datadir.DiskSpace(dir)
	if err != nil {
		return err
	}
	if free < need {
		return fmt.Errorf("%w: %d bytes are free, but opening the database needs %d", engine.ErrDiskFull, free, need)
	}
	return nil
}

// removeEmptyLogs removes zero-length write-ahead logs, which badger refuses to open (badger#2207). A process
// leaves one behind if it is killed between creating a log and sizing it, or between truncating a log and
// removing it.
func removeEmptyLogs(dir string) error {
	paths, err := filesWithSuffix(dir, logSuffix)
	if err != nil {
		return err
	}
	for _, path := range paths {
		st, err := os.Stat(path)
		if err == nil && st.Size() == 0 {
			err = os.Remove(path)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// syncAllFiles makes everything in dir durable. The previous process may not have synced its logs, and an operator
// may have just copied the directory. A power failure would then take the files that new writes depend on.
func syncAllFiles(dir string) error {
	var syncs errgroup.Group
	syncs.SetLimit(16) // concurrent syncs share the disk's cache flushes
	err := fs.WalkDir(os.DirFS(dir), ".", func(name string, e fs.DirEntry, err error) error {
		if err == nil && (e.IsDir() || e.Type().IsRegular()) {
			syncs.Go(func() error { return datadir.Sync(filepath.Join(dir, name)) })
		}
		return err
	})
	return errors.Join(err, syncs.Wait())
}

// flushLogs converts the write-ahead logs that a killed process has left in dir to tables. It opens badger separately for
// that, because an ordinary start would flush and delete the logs before a [logKeeper] could pin them.
func flushLogs(dir string, o Options) error {
	logs, err := logNumbers(dir)
	if err != nil || len(logs) == 0 {
		return err
	}
	// The killed process may have had larger memtables. Badger replays each log into one memtable, and exits the process
	// if that overflows.
	oversized, err := hasOversizedLog(dir, o.memTable())
	if err != nil {
		return err
	}
	if oversized {
		o.MemTableSize = maxMemTable
	}
	alarm := newAlarm()
	// With no room in level 0, the first flush waits until the database closes, and keeps its log. The other memtables must
	// fit into the queue behind it. Badger requires a compaction trigger below the limit, even without compactors.
	stalled := o.badgerOptions(dir, newLogger(o.Logger, alarm, newThrottle())).
		WithNumLevelZeroTablesStall(0).WithNumLevelZeroTables(-1).WithNumCompactors(0).WithNumMemtables(len(logs))
	db, keeper, err := openWithKeeper(stalled, o, alarm)
	if err != nil {
		return err
	}
	defer keeper.closeFiles()
	_ = removeRunningFile(dir) // if the file stays and this process is killed too, the next start only catches up needlessly
	return keeper.closeDatabase(db)
}

// hasOversizedLog reports whether dir has a write-ahead log that may be too large to replay into a memtable
// of the given size.
//
// Two file sizes are safe. A file of exactly 2*size was preallocated by badger for a memtable of this size. A
// file of at most size bytes is small enough in any case. Any other file may be too large: an earlier replay
// may have truncated it to its entries, and those need up to a third more space in a memtable.
func hasOversizedLog(dir string, size int64) (bool, error) {
	logs, err := filesWithSuffix(dir, logSuffix)
	if err != nil {
		return false, err
	}
	for _, path := range logs {
		st, err := os.Stat(path)
		if err != nil {
			return false, err
		}
		if st.Size() > size && st.Size() != 2*size {
			return true, nil
		}
	}
	return false, nil
}

// checkManifest reads the manifest in dir. It returns an error if the manifest is missing, has changed since
// a clean shutdown, or lists no tables although several exist.
func checkManifest(dir string) (badger.Manifest, error) {
	tables, err := filesWithSuffix(dir, tableSuffix)
	if err != nil {
		return badger.Manifest{}, err
	}
	logs, err := filesWithSuffix(dir, logSuffix)
	if err != nil {
		return badger.Manifest{}, err
	}
	manifest, err := readManifest(dir)
	if errors.Is(err, fs.ErrNotExist) && len(tables)+len(logs) == 0 {
		return badger.Manifest{}, nil
	}
	if err != nil {
		return badger.Manifest{}, err
	}
	if err := checkClosed(dir); err != nil {
		return badger.Manifest{}, err
	}
	// If the manifest lists no tables, one table file is harmless: a crash may have interrupted the very
	// first flush. Two mean that the manifest is damaged, because badger writes no second table before it has
	// listed the first.
	if len(manifest.Tables) == 0 && len(tables) > 1 {
		return badger.Manifest{}, fmt.Errorf("%w: %s lists none of the %d table files",
			datadir.ErrIncomplete, badger.ManifestFilename, len(tables))
	}
	return manifest, nil
}

func readManifest(dir string) (badger.Manifest, error) {
	f, err := os.Open(filepath.Join(dir, badger.ManifestFilename))
	if errors.Is(err, fs.ErrNotExist) {
		return badger.Manifest{}, fmt.Errorf("%w: %w", datadir.ErrIncomplete, err)
	}
	if err != nil {
		return badger.Manifest{}, err
	}
	var manifest badger.Manifest
	err = retryIfGrown(f, func() (err error) {
		manifest, _, err = badger.ReplayManifestFile(f, 0, badger.Options{})
		return err
	})
	if err := errors.Join(err, f.Close()); err != nil {
		return badger.Manifest{}, fmt.Errorf("%w: %s: %w", engine.ErrCorrupt, badger.ManifestFilename, err)
	}
	return manifest, nil
}

// retryIfGrown rewinds f and calls read. It retries if read failed and f has grown meanwhile. Badger's
// manifest parser notes the file's size first and rejects any longer entry as corrupt, even a valid one that
// a compaction has just appended.
func retryIfGrown(f *os.File, read func() error) error {
	for {
		before, err := f.Stat()
		if err != nil {
			return err
		}
		if _, err := f.Seek(0, io.SeekStart); err != nil {
			return err
		}
		readErr := read()
		if readErr == nil {
			return nil
		}
		if after, err := f.Stat(); err != nil || after.Size() == before.Size() {
			return errors.Join(readErr, err)
		}
	}
}

// writeClosed records the manifest's size and hash after a clean shutdown.
func writeClosed(dir string) error {
	text, err := describeManifest(dir)
	if err != nil {
		return err
	}
	return datadir.ReplaceFile(filepath.Join(dir, closedName), []byte(text))
}

// checkClosed returns an error if badger's manifest has changed since the last clean shutdown. It compares
// the manifest with the description that writeClosed saved. After a crash that description is missing, and
// checkClosed returns nil.
func checkClosed(dir string) error {
	want, err := os.ReadFile(filepath.Join(dir, closedName))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	got, err := describeManifest(dir)
	if err == nil && got != string(want) {
		err = fmt.Errorf("%w: %s was changed since the engine was closed: it is now %q and was %q",
			datadir.ErrIncomplete, badger.ManifestFilename, got, want)
	}
	return err
}

func describeManifest(dir string) (string, error) {
	text, err := os.ReadFile(filepath.Join(dir, badger.ManifestFilename))
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("%d bytes, xxhash64 %016x", len(text), xxhash.Sum64(text)), nil
}

// removeUnusedFiles removes the value logs, their discard statistics and the encryption key registry. These
// files hold no data here, and badger recreates them, but it would fail to open if one were damaged.
func removeUnusedFiles(dir string) error {
	paths, err := filesWithSuffix(dir, valueLogSuffix)
	if err != nil {
		return err
	}
	for _, name := range []string{"DISCARD", "KEYREGISTRY"} {
		found, err := filesWithSuffix(dir, name)
		if err != nil {
			return err
		}
		paths = append(paths, found...)
	}
	var errs []error
	for _, path := range paths {
		if filepath.Base(path) != checkStateName {
			errs = append(errs, os.Remove(path))
		}
	}
	return errors.Join(errs...)
}
