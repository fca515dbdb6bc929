package badgerengine

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/blobfile"
	"github.com/starling-kv/starling/node/storage/internal/dictionary"
	"github.com/starling-kv/starling/node/storage/internal/extsort"
	"github.com/starling-kv/starling/node/storage/keys"
)

const (
	// loadingFolder holds the temporary files of a loader, inside the new engine's folder.
	loadingFolder = "loading"
	// Each stream sorts its entries in this share of the heap limit, within the bounds.
	runHeapDivisor           = 64
	minRunBytes, maxRunBytes = 1 << 20, 64 << 20
	// blobGroupBytes is how many bytes of large values share a sync.
	blobGroupBytes = 1 << 20
)

// loader implements [engine.Loader]. It builds a second database in the data directory's spare folder.
type loader struct {
	owner    *replaceable
	old      *instance
	erasures uint64
	path     string
	tables   *loadedTables
	sorter   *extsort.Sorter

	blobsMu     sync.Mutex
	blobs       *blobfile.Dir
	unsupported bool // the file system cannot hold blob files

	compresses   bool
	dictionaryMu sync.Mutex
	trainer      dictionary.Trainer
	dictionaries []*dictionary.Dictionary
	inUse        atomic.Pointer[dictionary.Dictionary] // nil while compression does not pay

	next               *badgerEngine // set by Finish
	adopted, undecided bool
}

// NewLoader implements [engine.Replaceable].
func (r *replaceable) NewLoader() (engine.Loader, error) {
	l := &loader{owner: r, old: r.current.Load(), erasures: r.erasures.Load(), path: r.dir.SparePath()}
	loading := filepath.Join(l.path, loadingFolder)
	// MkdirAll would recreate a data directory that was removed or unmounted.
	err := errors.Join(os.RemoveAll(l.path), os.Mkdir(l.path, 0o700), os.Mkdir(loading, 0o700))
	if err == nil {
		l.blobs, err = blobfile.Open(filepath.Join(l.path, blobsFolder), l.old.inspector.log)
	}
	if err != nil {
		return nil, err
	}
	l.tables = newLoadedTables(loading)
	l.sorter = &extsort.Sorter{Dir: loading, RunBytes: int(min(max(heapLimit()/runHeapDivisor, minRunBytes), maxRunBytes))}
	l.old.writing.Lock()
	defer l.old.writing.Unlock()
	l.compresses = l.old.compressor.enabled
	return l, nil
}

func (l *loader) NewStream() engine.Stream {
	return &stream{loader: l, sorted: tableWriter{set: l.tables}, unsorted: l.sorter.NewBuffer()}
}

func (l *loader) Usage() (stored, temporary uint64) {
	return l.tables.bytes.Load() + l.blobs.Size(), l.sorter.Bytes()
}

func (l *loader) Expect(bytes uint64) error {
	stored, temporary := l.Usage()
	inTables := float64(stored+temporary-l.blobs.Size()) / float64(max(stored+temporary, 1))
	l.tables.tableSize.Store(chooseLoadedTableSize(uint64(inTables*float64(bytes)), heapLimit()))
	return l.checkErasures()
}

func (l *loader) checkErasures() error {
	if l.owner.erasures.Load() != l.erasures {
		return engine.ErrErased
	}
	return nil
}

func (l *loader) Finish(check func() error) (engine.Engine, error) {
	if err := errors.Join(l.blobs.Close(), l.saveDictionaries()); err != nil {
		return nil, err
	}
	if err := l.writeUnsorted(check); err != nil {
		return nil, err
	}
	l.tables.releaseBuffers()
	if err := l.tables.install(l.path, check); err != nil {
		return nil, err
	}
	options := l.owner.options
	options.isVerified = true
	next, err := openEngine(l.path, options)
	if err != nil {
		return nil, err
	}
	if l.next = next; l.compresses {
		next.EnableCompression()
	}
	return next, errors.Join(next.loadDictionaries(l.owner.dir), next.startPresenceChecks(l.owner.dir), datadir.Sync(l.owner.dir.Path()))
}

// writeUnsorted writes the entries of the temporary files to tables. No table spans two key spaces, because the sorted entries may
// lie in between, and the tables of a level must not overlap.
func (l *loader) writeUnsorted(check func() error) error {
	w := tableWriter{set: l.tables}
	err := l.sorter.Merge(check, func(key, value []byte) error {
		if !keys.IsSealed(key, value) {
			return fmt.Errorf("%w: a temporary file has changed", engine.ErrCorrupt)
		}
		if len(w.last) > 0 && w.last[0] != key[0] {
			if err := w.endTable(); err != nil {
				return err
			}
		}
		return w.add(key, value)
	})
	return errors.Join(err, w.endTable())
}

func (l *loader) Adopt() error {
	if err := errors.Join(l.checkErasures(), l.next.CheckPresence()); err != nil {
		return err
	}
	if err := l.owner.dir.SwitchEngine(); err != nil {
		l.undecided = errors.Is(err, engine.ErrUndecided)
		return err
	}
	l.adopted = true
	l.owner.current.Store(&instance{badgerEngine: l.next, earlier: l.owner.Damage()})
	if l.checkErasures() != nil { // the request has just reached the old engine
		l.next.StartCompaction(true)
	}
	return nil
}

func (l *loader) Close() error {
	l.tables.releaseBuffers()
	_ = l.blobs.Close() // Finish reports this error if the files are needed
	unused, path := l.next, l.path
	if l.adopted {
		l.old.syncs.Wait()
		unused, path = l.old.badgerEngine, l.old.path
	}
	var err error
	if unused != nil {
		err = unused.Close()
	}
	if l.undecided {
		return err
	}
	return errors.Join(err, os.RemoveAll(path))
}

// compress returns the value to store for op. It trains dictionaries as [badgerEngine.compressBatch] does.
func (l *loader) compress(op engine.Op, buffer *[]byte) []byte {
	if !op.Compressible || !l.compresses {
		return op.Value
	}
	l.dictionaryMu.Lock()
	if l.trainer.Observe(op.Value) {
		l.chooseDictionary()
	}
	l.dictionaryMu.Unlock()
	if d := l.inUse.Load(); d != nil {
		return compressValue(d, op, buffer)
	}
	return op.Value
}

// chooseDictionary runs a trial, and acts on its result. It leaves half of the dictionaries to later writes.
func (l *loader) chooseDictionary() {
	var newest *dictionary.Dictionary
	if n := len(l.dictionaries); n > 0 {
		newest = l.dictionaries[n-1]
	}
	switch decision := l.trainer.RunTrial(newest); {
	case decision.Better != nil && len(l.dictionaries) < maxDictionaries/2:
		newest = dictionary.New(uint64(len(l.dictionaries)+1), decision.Better)
		l.dictionaries = append(l.dictionaries, newest)
	case !decision.Pays:
		newest = nil
	}
	l.inUse.Store(newest)
}

// saveDictionaries writes both copies of each dictionary.
func (l *loader) saveDictionaries() (err error) {
	if len(l.dictionaries) == 0 {
		return nil
	}
	entries := l.sorter.NewBuffer()
	for _, d := range l.dictionaries {
		envelope := sealDictionary(d)
		err = errors.Join(err, datadir.ReplaceFile(dictionaryPath(l.path, d.ID), envelope), entries.Add(dictionaryKey(d.ID), envelope))
	}
	return errors.Join(err, entries.Flush(), l.owner.dir.MarkCompressed(true))
}

// moveToBlobs is like [badgerEngine.replaceWithPointers].
func (l *loader) moveToBlobs(ops []engine.Op) error {
	l.blobsMu.Lock()
	defer l.blobsMu.Unlock()
	if len(ops) == 0 || l.unsupported || !l.old.blobs.enabled.Load() {
		return nil
	}
	err := l.blobs.Prepare()
	if l.unsupported = errors.Is(err, errors.ErrUnsupported); l.unsupported {
		l.old.inspector.log.Debug("storing large values in tables", zap.Error(err))
		return nil
	}
	if err != nil {
		return err
	}
	return appendBlobs(l.blobs, ops)
}

// stream implements [engine.Stream].
type stream struct {
	loader     *loader
	sorted     tableWriter
	unsorted   *extsort.Buffer
	large      engine.Batch // values that are waiting for a blob file
	compressed []byte
}

func (s *stream) AddSorted(op engine.Op) error {
	return s.sorted.add(op.Key, s.loader.compress(op, &s.compressed))
}

func (s *stream) Add(op engine.Op) error {
	if !op.Large {
		return s.unsorted.Add(op.Key, s.loader.compress(op, &s.compressed))
	}
	if s.large.Add(op); s.large.Size() < blobGroupBytes {
		return nil
	}
	return s.flushLarge()
}

func (s *stream) flushLarge() error {
	defer s.large.Reset()
	ops := s.large.Ops()
	err := s.loader.moveToBlobs(ops)
	for i := 0; i < len(ops) && err == nil; i++ {
		err = s.unsorted.Add(ops[i].Key, ops[i].Value)
	}
	return err
}

func (s *stream) Close() error {
	return errors.Join(s.flushLarge(), s.unsorted.Flush(), s.sorted.endTable())
}
