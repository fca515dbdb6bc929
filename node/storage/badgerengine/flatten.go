package badgerengine

import (
	"bytes"
	"errors"
	"io/fs"
	"os"

	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
)

// This file has the two operations that a full compaction needs and badger lacks: running a single compaction,
// and flushing the memtable.

// compactTopLevel runs one compaction of the first level that has tables. It does nothing if a background
// compactor takes these tables first. It leaves the compactors running.
func (s *compactorSwitch) compactTopLevel() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stopped = false
	return flattenOnce(s.db)
}

// Padding fills the memtable, which is the only way to make badger flush it without blocking reads.
const (
	// paddingKey is in none of the store's key spaces.
	paddingKey = "q"
	// paddingVersion is the version of all padding, so that a table keeps only one copy of it. It is the lowest
	// version, so padding uses up no commit version, and any compaction may drop it.
	paddingVersion = 1
	paddingBytes   = 64 << 10
)

// flushMemtable slowly fills the current memtable with padding, and waits until it has become a table.
func (r *reclaimer) flushMemtable() error {
	r.writing.Lock()
	log := r.wal.number
	r.writing.Unlock()
	padding := bytes.Repeat([]byte{0xff}, paddingBytes) // zeros would look like an unwritten part of the log
	for full := false; !full; {
		var err error
		if full, err = r.writePadding(log, padding); err != nil {
			return err
		}
		if err := r.pause(r.choosePaddingPause()); err != nil {
			return err
		}
	}
	for {
		if _, err := os.Stat(r.wal.logPath(log)); errors.Is(err, fs.ErrNotExist) { // badger deletes the log after the flush
			return nil
		}
		if err := r.pauseBriefly(); err != nil {
			return err
		}
	}
}

// writePadding writes an expired entry, which no read sees, not even one by an older release. It writes nothing
// and returns true if the write-ahead log with the given number is full already.
func (e *badgerEngine) writePadding(log int, padding []byte) (full bool, err error) {
	err = e.writeExpired([]byte(paddingKey), padding, func() bool {
		full = e.wal.number != log
		return !full
	})
	return full, err
}

// writeExpired writes an expired entry with the lowest version, which hides no other version of the key. It does so
// only if isWanted, which it calls while no commit is running, returns true.
func (e *badgerEngine) writeExpired(key, value []byte, isWanted func() bool) error {
	version, ok := e.readers.beginRead()
	if !ok {
		return engine.ErrClosed
	}
	defer e.readers.endRead(version)
	e.writing.Lock()
	defer e.writing.Unlock()
	if e.failed.Load() || e.alarm.err() != nil {
		return storage.ErrFailed
	}
	// Until the first commit after a start, badger does not know that it may drop old versions.
	e.db.SetDiscardTs(e.readers.oldestVersion())
	if !isWanted() {
		return nil
	}
	var b engine.Batch
	b.Add(engine.Op{Key: key, Value: value, Delete: true})
	err := e.commitBatch(&b, paddingVersion, false)
	if err != nil {
		e.alarm.raise(err) // stop all writes, as after any other failed commit
	}
	return err
}
