// Package badgerengine is a storage engine on badger: an LSM tree on a local
// file system. It gives badger the durability, the limits and the manners that
// the engine contract asks for; the package storage seals what is stored, so
// that damage which badger does not see is noticed there.
package badgerengine

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"runtime/debug"

	"github.com/dgraph-io/badger/v4"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/datadir"
	storageengine "github.com/starling-kv/starling/node/storage/engine"
)

const kind = "badger"

// Open opens the engine in a data directory. The error is
// [storage.ErrDiskFull] if there is too little space to open, and
// [storage.ErrCorrupt] or [datadir.ErrIncomplete] if the files cannot be right.
func Open(dir *datadir.Dir, o Options) (storageengine.Engine, error) {
	path, err := dir.EnginePath(kind, badger.ManifestFilename)
	if err != nil {
		return nil, datadir.Advise(dir.Path(), err)
	}
	e, err := open(path, o)
	if err != nil {
		return nil, fmt.Errorf("open badger in %s: %w", path, datadir.Advise(dir.Path(), err))
	}
	if err := dir.EngineOpened(kind); err != nil {
		return nil, errors.Join(err, e.Close())
	}
	return e, nil
}

func open(path string, o Options) (*engine, error) {
	if err := os.MkdirAll(path, 0o700); err != nil {
		return nil, err
	}
	if o.Logger == nil {
		o.Logger = zap.NewNop()
	}
	var err error
	if o.stored, err = measure(path, o.Logger); err != nil {
		return nil, err
	}
	if _, o.disk, err = datadir.DiskSpace(path); err != nil {
		return nil, err
	}
	in := newInspector(path, o.Logger)
	if err := prepare(path, o, in); err != nil {
		return nil, err
	}
	if err := flushOutgrown(path, o); err != nil {
		return nil, err
	}
	alarm, pace := newAlarm(), newPace()
	logger := newLogger(o.Logger, alarm, pace)
	db, err := openBadger(o.badger(path, logger))
	if err != nil {
		return nil, err
	}
	pace.db.Store(db)
	logs, err := openLogs(path, o.memTable()+o.maxTxn())
	if err != nil {
		return nil, errors.Join(err, db.Close())
	}
	version := db.MaxVersion()
	e := &engine{
		path: path, db: db, alarm: alarm, pace: pace, shortages: logger.shortages,
		shift:    startShift(db, pace, alarm.flushing, restAfter),
		maxBatch: int(o.maxTxn()) - 1, readers: newReaders(version), inspector: in, version: version, logs: logs,
		compacting: o.Compacting,
	}
	e.trace()
	return e, nil
}

// openBadger turns a panic of badger, and the signal that a memory-mapped file
// raises on a full or failing disk, into an error.
func openBadger(o badger.Options) (db *badger.DB, err error) {
	defer guard(&err)()
	return badger.OpenManaged(o)
}

// guard is for functions that call into badger: the function it returns is
// deferred and turns a panic into [storage.ErrCorrupt]. Badger trusts the
// lengths in its files and slices beyond the bounds if a bit of them flipped;
// and a memory-mapped page that cannot be read raises a signal, which would
// end the process.
func guard(err *error) func() {
	before := debug.SetPanicOnFault(true)
	return func() {
		debug.SetPanicOnFault(before)
		if r := recover(); r != nil {
			*err = fmt.Errorf("%w: badger gave up: %v", storageengine.ErrCorrupt, r)
		}
	}
}

// engine implements [storageengine.Engine].
type engine struct {
	path      string
	db        *badger.DB
	alarm     *alarm
	pace      *pace
	shortages *shortages
	shift     *shift
	maxBatch  int
	readers   *readers
	inspector *inspector

	compacting func() (ended func())

	// Of the committing goroutine, and of Close after it:
	version uint64 // of the last commit, done or not
	logs    *logs
	failed  bool // a commit or sync failed
	// unlooked is how many bytes were committed since it was last looked whether there
	// are open files for more: a fraction of a memtable.
	unlooked int
}

var _ storageengine.Sized = (*engine)(nil)

// Size implements [storageengine.Sized]. What is still in memory is left out.
func (e *engine) Size() (bytes uint64) {
	for _, l := range e.db.Levels() {
		bytes += uint64(l.Size)
	}
	return bytes
}

// Tables implements [storageengine.Sized].
func (e *engine) Tables() (count int) {
	for _, l := range e.db.Levels() {
		count += l.NumTables
	}
	return count
}

func (e *engine) Get(key []byte) ([]byte, error) {
	version, ok := e.readers.enter()
	if !ok {
		return nil, storageengine.ErrClosed
	}
	defer e.readers.leave(version)
	return e.getAt(version, key)
}

// getAt reads a key at a version that the caller has entered.
func (e *engine) getAt(version uint64, key []byte) ([]byte, error) {
	value, err := get(e.db, version, key)
	if errors.Is(err, badger.ErrKeyNotFound) {
		return nil, storageengine.ErrNotFound
	}
	if err != nil {
		return nil, e.explain(err)
	}
	return value, nil
}

// explain names the cause of a failed read. A badger whose background work
// failed may panic in reads too; then it is not what is stored that is damaged.
func (e *engine) explain(err error) error {
	if cause := e.alarm.err(); cause != nil {
		return fmt.Errorf("%w: badger: %w", storage.ErrFailed, cause)
	}
	return fmt.Errorf("badger: %w", err)
}

func get(db *badger.DB, version uint64, key []byte) (value []byte, err error) {
	defer guard(&err)()
	txn := db.NewTransactionAt(version, false)
	defer txn.Discard()
	item, err := txn.Get(key)
	if err != nil {
		return nil, err
	}
	return item.ValueCopy(nil)
}

// Commit shows b to reads once it is done, with sync once it is durable. After
// an error b may turn up when the database is opened again.
func (e *engine) Commit(b *storageengine.Batch, sync bool) error {
	version, ok := e.readers.enter()
	if !ok {
		return storageengine.ErrClosed
	}
	defer e.readers.leave(version)
	if b.Size() > e.maxBatch {
		return fmt.Errorf("%w: %d bytes, at most %d", storageengine.ErrTooLarge, b.Size(), e.maxBatch)
	}
	e.version++
	if err := e.commit(b, sync); err != nil {
		e.failed = true
		return fmt.Errorf("badger: %w", err)
	}
	e.db.SetDiscardTs(e.readers.show(e.version))
	return nil
}

func (e *engine) commit(b *storageengine.Batch, sync bool) error {
	if err := e.alarm.err(); err != nil {
		return err
	}
	// A shortage is best met here: where badger makes its next log, reads wait too.
	if e.unlooked += b.Size(); e.unlooked > e.maxBatch {
		e.shortages.wait()
		e.unlooked = 0
	}
	if err := e.write(b); err != nil {
		return fmt.Errorf("commit: %w", err)
	}
	if e.alarm.full.Swap(false) {
		if err := e.shortages.outlast(e.logs.follow); err != nil {
			return fmt.Errorf("commit: %w", err)
		}
	}
	if !sync {
		e.logs.wrote(b.Size())
		return nil
	}
	if err := e.logs.sync(); err != nil {
		return fmt.Errorf("sync: %w", err)
	}
	return nil
}

// BeginSync implements [storageengine.Syncer].
func (e *engine) BeginSync() func() error {
	sync := e.logs.begin()
	return func() error {
		if err := sync(); err != nil {
			return fmt.Errorf("badger: sync: %w", err)
		}
		return nil
	}
}

// write hands b to the operating system as one transaction.
func (e *engine) write(b *storageengine.Batch) (err error) {
	defer guard(&err)()
	txn := e.db.NewTransactionAt(e.version-1, true)
	defer txn.Discard()
	for _, op := range b.Ops() {
		if err := set(txn, op); err != nil {
			return err
		}
	}
	done := make(chan error, 1)
	if err := txn.CommitAt(e.version, func(err error) { done <- err }); err != nil {
		return err
	}
	select {
	case err := <-done:
		return err
	case <-e.alarm.raised: // it may never be done
		return e.alarm.cause
	}
}

func set(txn *badger.Txn, op storageengine.Op) error {
	if op.Delete {
		return txn.Delete(op.Key)
	}
	return txn.Set(op.Key, op.Value)
}

func (e *engine) MaxBatch() int { return e.maxBatch }

// Close leaves badger as it is if the disk failed: it would try to flush its
// memtable for ever. What it holds in memory is gone with the process, which is
// to be restarted anyway, and what was synced is in the logs.
func (e *engine) Close() error {
	if !e.readers.close() {
		return nil
	}
	e.untrace()
	close(e.pace.ended)
	close(e.shift.ending)
	err := errors.Join(e.alarm.err(), e.logs.sync(), e.logs.close())
	if err != nil || e.failed {
		return fmt.Errorf("badger is left open, its disk failed: %w", cmp.Or(err, storage.ErrFailed))
	}
	select {
	case <-e.shift.ended:
	case <-e.alarm.raised: // it may wait for a compaction for ever
	}
	err = closeBadger(e.db, e.alarm)
	if err == nil {
		err = writeClosed(e.path)
	}
	if err != nil {
		return fmt.Errorf("close badger: %w", err)
	}
	return nil
}

// closeBadger gives up once badger's background work fails: badger would try to
// flush its memtable for ever, until the process ends.
func closeBadger(db *badger.DB, a *alarm) error {
	done := make(chan error, 1)
	go func() {
		var err error
		defer func() { done <- err }()
		defer guard(&err)()
		err = db.Close()
	}()
	select {
	case err := <-done:
		return err
	case <-a.raised:
		return fmt.Errorf("%w: badger: %w", storage.ErrFailed, a.cause)
	}
}
