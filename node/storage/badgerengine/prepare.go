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
	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/node/storage/datadir"
	storageengine "github.com/starling-kv/starling/node/storage/engine"
)

const (
	tableSuffix    = ".sst"
	valueLogSuffix = ".vlog"
	// closedName is the file that says how the manifest was when the engine was
	// closed in good order. It is gone while an engine is open.
	closedName = "CLOSED"
	// damagedName is the file that says how the logs ended, if it was not in good order,
	// from before badger cuts them until the store has made up for it.
	damagedName = "DAMAGED"
)

// prepare judges and tidies what is in dir before badger sees it, which would
// delete the tables that the manifest does not name, start empty without a
// manifest, and die of some damaged files instead of refusing them. Everything
// in dir is durable afterwards.
func prepare(dir string, o Options, in *inspector) error {
	if err := enoughSpace(dir, o); err != nil {
		return err
	}
	if err := errors.Join(removeEmptyLogs(dir), renewIdle(dir), in.mendLogs(), in.keepEnd()); err != nil {
		return err
	}
	manifest, err := checkManifest(dir)
	if err != nil {
		return err
	}
	if err := in.start(manifest); err != nil {
		return err
	}
	if err := os.Remove(filepath.Join(dir, closedName)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return syncLogs(dir)
}

// glob returns the paths of the files in dir whose names end in suffix.
func glob(dir, suffix string) ([]string, error) {
	entries, err := os.ReadDir(dir)
	var paths []string
	for _, e := range entries {
		if strings.HasSuffix(e.Name(), suffix) {
			paths = append(paths, filepath.Join(dir, e.Name()))
		}
	}
	return paths, err
}

// enoughSpace refuses to open on a disk so full that opening would end in the
// signal that a memory-mapped file raises when it cannot grow: the logs found
// are flushed to tables, and a new log and value log are made.
func enoughSpace(dir string, o Options) error {
	need := uint64(o.maxTxn() + 4*valueLog)
	logs, err := glob(dir, logSuffix)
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
		return fmt.Errorf("%w: %d bytes are free and opening needs %d", storageengine.ErrDiskFull, free, need)
	}
	return nil
}

// removeEmptyLogs removes the logs of no length that a killed process leaves
// between creating and sizing them, or between emptying and removing them, and
// that badger refuses to open (badger#2207).
func removeEmptyLogs(dir string) error {
	paths, err := glob(dir, logSuffix)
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

// syncLogs makes durable what an earlier process wrote and did not sync.
func syncLogs(dir string) error {
	paths, err := glob(dir, logSuffix)
	if err != nil {
		return err
	}
	for _, path := range paths {
		f, err := os.OpenFile(path, os.O_RDWR, 0)
		if err != nil {
			return err
		}
		if err := errors.Join(f.Sync(), f.Close()); err != nil {
			return err
		}
	}
	return datadir.SyncDir(dir)
}

// flushOutgrown makes tables of the logs in dir if a memtable of today may not
// hold one of them: they are of a process that was killed and had larger ones.
// Badger replays each log into a memtable, and ends the process when that is full.
func flushOutgrown(dir string, o Options) error {
	outgrown, err := hasOutgrown(dir, o.memTable())
	if err != nil || !outgrown {
		return err
	}
	o.MemTableSize = maxMemTable
	alarm, pace := newAlarm(), newPace()
	close(pace.ended) // nobody is served yet: compactions need not rest
	db, err := openBadger(o.badger(dir, newLogger(o.Logger, alarm, pace)))
	if err != nil {
		return err
	}
	return closeBadger(db, alarm)
}

// hasOutgrown reports whether a log in dir may hold more than a memtable of size
// does. A log has twice the length of its memtable from the start; one that was
// replayed is cut to what it holds, which takes up to a third more room there.
func hasOutgrown(dir string, size int64) (bool, error) {
	logs, err := glob(dir, logSuffix)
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

// checkManifest refuses a manifest that is gone, that was cut or changed since
// the engine was closed, or that names none of the tables although there are some.
func checkManifest(dir string) (badger.Manifest, error) {
	tables, err := glob(dir, tableSuffix)
	if err != nil {
		return badger.Manifest{}, err
	}
	logs, err := glob(dir, logSuffix)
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
	// A crash can leave the one table of a flush that was not recorded yet. The
	// tables of a compaction come only after some are recorded.
	if len(manifest.Tables) == 0 && len(tables) > 1 {
		return badger.Manifest{}, fmt.Errorf("%w: %s names none of %d tables",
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
		return badger.Manifest{}, fmt.Errorf("%w: %s: %w", storageengine.ErrCorrupt, badger.ManifestFilename, err)
	}
	return manifest, nil
}

// retryIfGrown calls read with f at its start, and again if read failed while f grew.
// Badger's manifest parser notes the file's size first and rejects any longer entry as
// corrupt, including a valid one that a compaction has appended since.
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

// writeClosed records how the manifest is after a close in good order.
func writeClosed(dir string) error {
	text, err := describeManifest(dir)
	if err != nil {
		return err
	}
	return datadir.ReplaceFile(filepath.Join(dir, closedName), []byte(text))
}

// checkClosed compares the manifest with the record of the last close. There is
// none if the engine was not closed in good order.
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
