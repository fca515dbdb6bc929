package badgerengine

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/table"
	"github.com/dgraph-io/badger/v4/y"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/internal/bitflip"
)

// flushedName is the file that holds a table id and its checksum. The tables in level 0 up to that id have durable directory
// entries, and those above it still have their logs. Because of its suffix, removeUnusedFiles deletes it in earlier releases
// too, so it cannot become outdated after a rollback.
const flushedName = "FLUSHED.DISCARD"

const tableIDBytes = 8

// A logKeeper keeps each write-ahead log until the directory entry of its table is durable.
//
// To flush a memtable, badger creates and syncs a table, adds it to the manifest, syncs the manifest, and deletes the log (db.go,
// flushMemtable). Unlike a compaction, it does not sync the directory. A power failure could thus take both the table and the log.
//
// Badger deletes a log only when nothing refers to its memtable. So the keeper holds a pin, which is an open iterator, on every
// memtable. A pin covers all memtables that were not yet flushed when it was made. Replacing the old pins by a new one therefore
// frees exactly the flushed memtables, and the keeper syncs the directory in between.
//
// Nothing can run between the table's creation and the manifest's sync. If the power fails before the keeper's sync, the manifest
// may name a missing table. [replaceUnsyncedTables] repairs that at the next start.
//
// A logKeeper is safe for concurrent use.
type logKeeper struct {
	dir     string
	alarm   *alarm
	syncDir func(*os.File) error
	// These stay open, so that a sync needs neither a new file descriptor nor free space.
	dirFile, flushedFile *os.File

	pinning sync.Mutex // never held during a sync, because commits need it
	pins    []*badger.Iterator

	syncing sync.Mutex
	flushed uint64 // the id in flushedFile
	syncErr error  // the first failure; a later sync could succeed although the kernel has dropped the data
}

// newLogKeeper must be called before badger opens dir, while all tables are durable.
func newLogKeeper(dir string, o Options, a *alarm) (*logKeeper, error) {
	k := &logKeeper{dir: dir, alarm: a, syncDir: o.syncDir}
	if k.syncDir == nil {
		k.syncDir = (*os.File).Sync
	}
	var err error
	if k.flushed, err = findNewestFlush(dir); err != nil && !errors.Is(err, fs.ErrNotExist) { // a new database has no manifest
		return nil, err
	}
	path := filepath.Join(dir, flushedName)
	if err := datadir.ReplaceFile(path, encodeTableID(k.flushed)); err != nil {
		return nil, err
	}
	if k.flushedFile, err = os.OpenFile(path, os.O_WRONLY, 0); err != nil {
		return nil, err
	}
	if k.dirFile, err = os.Open(dir); err != nil {
		return nil, errors.Join(err, k.flushedFile.Close())
	}
	return k, nil
}

// openWithKeeper opens badger, and pins its memtables.
func openWithKeeper(options badger.Options, o Options, a *alarm) (*badger.DB, *logKeeper, error) {
	k, err := newLogKeeper(options.Dir, o, a)
	if err != nil {
		return nil, nil, err
	}
	db, err := openBadger(options)
	if err == nil {
		_, err = k.pinLogs(db)
	}
	if err != nil {
		k.closeFiles()
		return nil, nil, err
	}
	return db, k, nil
}

// findNewestFlush returns the highest table id in level 0, or 0 if that level is empty.
func findNewestFlush(dir string) (newest uint64, err error) {
	manifest, err := readManifest(dir)
	for id, t := range manifest.Tables {
		if t.Level == 0 {
			newest = max(newest, id)
		}
	}
	return newest, err
}

func encodeTableID(id uint64) []byte {
	text := binary.BigEndian.AppendUint64(nil, id)
	return bitflip.AppendChecksum(text, text)
}

// newPin returns an iterator that refers to the memtables that are not yet flushed, and to no table.
func newPin(db *badger.DB) *badger.Iterator {
	return db.NewTransactionAt(0, false).NewIterator(badger.IteratorOptions{SinceTs: math.MaxUint64})
}

// pinLogs keeps the logs of the current memtables. It must be called for each new memtable before that can be flushed.
// It returns the number of earlier pins.
func (k *logKeeper) pinLogs(db *badger.DB) (earlier int, err error) {
	defer recoverFaults(&err)() // badger has no memtable after a failed rotation
	k.pinning.Lock()
	defer k.pinning.Unlock()
	k.pins = append(k.pins, newPin(db))
	return len(k.pins) - 1, nil
}

// releaseFlushedLogs lets badger delete the logs of the memtables that it has flushed. Calls must not overlap.
func (k *logKeeper) releaseFlushedLogs(db *badger.DB) error {
	earlier, err := k.pinLogs(db)
	if err != nil {
		return err
	}
	return k.releasePins(earlier)
}

// releasePins makes the flushed tables durable, and then closes the given number of pins, oldest first.
func (k *logKeeper) releasePins(count int) error {
	if err := k.syncTables(); err != nil {
		return err
	}
	k.pinning.Lock()
	released := k.pins[:count]
	k.pins = append([]*badger.Iterator(nil), k.pins[count:]...)
	k.pinning.Unlock()
	for _, pin := range released {
		closeIterator(pin)
	}
	return nil
}

// syncTables makes the directory entries of all tables in the manifest durable. A failed sync stops all writes.
func (k *logKeeper) syncTables() error {
	k.syncing.Lock()
	defer k.syncing.Unlock()
	if k.syncErr != nil {
		return k.syncErr
	}
	// A table that has left level 0 needs no sync, because its compaction has synced the directory.
	newest, err := findNewestFlush(k.dir)
	if err != nil || newest <= k.flushed {
		return err
	}
	if err = k.syncDir(k.dirFile); err == nil {
		_, err = k.flushedFile.WriteAt(encodeTableID(newest), 0)
	}
	if err == nil {
		err = k.flushedFile.Sync()
	}
	if err != nil {
		k.syncErr = fmt.Errorf("sync the directory after a flush: %w", err)
		k.alarm.raise(k.syncErr)
		return k.syncErr
	}
	k.flushed = newest
	return nil
}

// closeDatabase closes db, which flushes all memtables, and then deletes their logs. After an error, the logs remain.
func (k *logKeeper) closeDatabase(db *badger.DB) error {
	earlier, err := k.pinLogs(db)
	if err != nil {
		return err
	}
	if err := closeBadger(db, k.alarm); err != nil {
		return err
	}
	return k.releasePins(earlier + 1)
}

// closeFiles does not close the pins, whose logs may be the only durable copy of their data.
func (k *logKeeper) closeFiles() {
	_, _ = k.dirFile.Close(), k.flushedFile.Close() // every write has been synced, or its failure reported
}

// maxReleaseSteps limits the number of steps between two attempts to release a log.
const maxReleaseSteps = int(time.Second / flushStepInterval)

// releaseLogs frees the logs of flushed memtables after each rotation, until the engine closes or fails.
func (e *badgerEngine) releaseLogs() {
	for {
		select {
		case <-e.flushes.rotated:
			if err := e.releaseOlderLogs(); err != nil {
				e.alarm.raise(err)
			}
		case <-e.throttle.closing:
			return
		case <-e.alarm.raised:
			return
		}
	}
}

// releaseOlderLogs returns once only the newest log is left, or the engine is closing or has failed. Badger does not report the
// end of a flush. So the function tries whenever level 0 has changed, and then at growing intervals.
func (e *badgerEngine) releaseOlderLogs() error {
	level0Tables, step, due := -1, 0, 0
	for ; e.pause(flushStepInterval) == nil; step++ {
		if tables := e.db.Levels()[0].NumTables; tables != level0Tables {
			level0Tables, step, due = tables, 0, 0
		}
		if step < due {
			continue
		}
		due += min(due+1, maxReleaseSteps)
		err := e.keeper.releaseFlushedLogs(e.db)
		// A shortage of file descriptors ends by itself, and the presence checks report a missing manifest.
		if err != nil && !isShortage(err) && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		if logs, err := logNumbers(e.path); err == nil && len(logs) <= 1 {
			break
		}
	}
	return nil
}

// replaceUnsyncedTables repairs a manifest that names flushed tables whose directory entries a power failure has taken. Their logs
// still exist, and are about to be replayed. Badger has no API to remove a table from the manifest, so each is replaced by a table
// that holds only padding. Any other missing table remains an error, which the later checks report.
func (in *inspector) replaceUnsyncedTables() error {
	text, _ := os.ReadFile(filepath.Join(in.dir, flushedName))
	logs, _ := logNumbers(in.dir)
	if len(text) != tableIDBytes+bitflip.ChecksumBytes || !bitflip.IsIntact(text) || len(logs) == 0 {
		return nil
	}
	manifest, _ := readManifest(in.dir)
	for id, t := range manifest.Tables {
		if t.Level != 0 || id <= binary.BigEndian.Uint64(text) {
			continue
		}
		path := table.NewFilename(id, in.dir)
		if _, err := os.Lstat(path); !errors.Is(err, fs.ErrNotExist) {
			continue
		}
		in.log.Info("a crash interrupted a flush: recovering the table's data from the write-ahead log", zap.String("table", path))
		if err := writePaddingTable(path); err != nil {
			return err
		}
	}
	return nil
}

func writePaddingTable(path string) error {
	o := badger.DefaultOptions("")
	builder := table.NewTableBuilder(table.Options{
		TableSize: uint64(o.BlockSize), BlockSize: o.BlockSize, BloomFalsePositive: o.BloomFalsePositive,
	})
	defer builder.Close()
	builder.Add(y.KeyWithTs([]byte(paddingKey), paddingVersion), y.ValueStruct{Meta: metaDelete}, 0)
	return datadir.ReplaceFile(path, builder.Finish())
}
