package badgerengine

import (
	"bytes"
	"errors"
	"io"
	"slices"
	"sort"
	"sync"
	"sync/atomic"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/y"

	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/fileio"
	"github.com/starling-kv/starling/node/storage/keys"
)

// This file reads single keys. Badger's own Get verifies nothing, so a damaged block can hide a key from it. It also
// waits for the disk in page faults, which stop a Go processor. So the engine asks badger only for the latest commits,
// and searches the tables of the [catalog] itself.

// versionStep is the difference between the versions of consecutive commits. An iterator's option SinceTs hides the
// entries up to and including a version, but skips only the tables below it. An unused version separates the two exactly.
const versionStep = 2

// recentWrites tells for most keys that badger's memtables need not be searched. It is safe for concurrent use.
type recentWrites struct {
	opened uint64                 // the database's version when it was opened
	byHash [1 << 16]atomic.Uint64 // version of the latest commit since then of any key with this hash
}

func (r *recentWrites) versionOf(hash uint32) *atomic.Uint64 {
	return &r.byHash[hash%uint32(len(r.byHash))]
}

// noteBatch must be called before b is committed.
func (r *recentWrites) noteBatch(b *engine.Batch, version uint64) {
	for _, op := range b.Ops() {
		r.versionOf(y.Hash(op.Key)).Store(version)
	}
}

// A lookup is the search for the newest entry of a key up to a version.
type lookup struct {
	key       []byte
	version   uint64
	wait      bool // whether the search may wait for the disk
	readAhead bool // whether to load the neighbors of a block that is not in memory

	// These fields describe the newest entry that has been found.
	foundVersion uint64
	exists       bool
	value        []byte
}

var _ engine.NonBlocking = (*badgerEngine)(nil)

// GetNow implements [engine.NonBlocking].
func (e *badgerEngine) GetNow(key []byte) ([]byte, error) {
	version, ok := e.readers.beginRead()
	if !ok {
		return nil, engine.ErrClosed
	}
	defer e.readers.endRead(version)
	value, err := e.searchKey(lookup{key: key, version: version})
	if _, isBlob := parsePointer(key, value); isBlob || !isAnswer(err) {
		return nil, engine.ErrWouldBlock
	}
	if err != nil {
		return nil, err
	}
	return e.followPointer(key, value, nil)
}

// isAnswer reports whether a search that returned err has determined the state of its key.
func isAnswer(err error) bool { return err == nil || errors.Is(err, engine.ErrNotFound) }

// getStored returns the bytes that badger stores under key. If it returns [engine.ErrNotFound] although the key may have
// been lost, IsUnverified is true for the key.
func (e *badgerEngine) getStored(version uint64, key []byte) ([]byte, error) {
	l := lookup{key: key, version: version, wait: true}
	value, err := e.searchKey(l)
	if errors.Is(err, io.EOF) {
		// A compaction has just deleted a table. Only a missing key needs to wait until the new tables are in the catalog.
		if value, err := getValue(e.db, version, key); err == nil {
			return value, nil
		}
	}
	const retries = 3
	for i := 0; i < retries && !isAnswer(err) && e.prepareRetry(key, err); i++ {
		value, err = e.searchKey(l)
	}
	if isAnswer(err) {
		return value, err
	}
	// Badger needs no file descriptor, and may find an intact entry in a block that cannot be repaired.
	if value, err = getValue(e.db, version, key); errors.Is(err, engine.ErrNotFound) && !e.IsUnverified(key) {
		e.inspector.state.addUnverified(engine.Range{From: bytes.Clone(key), To: keys.Successor(key)})
	}
	return value, err
}

// prepareRetry tries to remove the cause of a failed search, and reports whether it could.
func (e *badgerEngine) prepareRetry(key []byte, cause error) bool {
	if errors.Is(cause, errNoCatalog) || e.catalog.refresh() != nil {
		return false
	}
	return !errors.Is(cause, engine.ErrCorrupt) || e.Check(key, keys.Successor(key)) == nil
}

var errNoCatalog = errors.New("the list of tables is outdated")

// searchKey makes one attempt to read a key.
func (e *badgerEngine) searchKey(l lookup) (value []byte, err error) {
	defer recoverFaults(&err)()
	e.entriesRead.Add(1)
	l.readAhead = !e.readAhead.isOff.Load()
	hash := y.Hash(l.key)
	tables, err := e.searchRecent(&l, hash)
	if err == nil && l.foundVersion == 0 {
		err = l.searchTables(tables, hash)
	}
	if err == nil && !l.exists {
		err = engine.ErrNotFound
	}
	return l.value, err
}

// searchRecent searches the commits that are newer than the tables that it returns.
func (e *badgerEngine) searchRecent(l *lookup, hash uint32) (*tableSet, error) {
	for {
		tables := e.catalog.current.Load()
		if tables == nil {
			return nil, errNoCatalog
		}
		if max(e.recent.opened, e.recent.versionOf(hash).Load()) <= tables.version {
			return tables, nil
		}
		// If the catalog has changed, a compaction may have dropped a delete whose key is still in the old tables.
		if err := l.searchIterator(e.iterateAfter(tables, l.version, l.key)); err != nil || e.catalog.current.Load() == tables {
			return tables, err
		}
	}
}

// iterateAfter returns an iterator over all entries up to a version that are newer than the tables.
func (e *badgerEngine) iterateAfter(tables *tableSet, version uint64, prefix []byte) *badger.Iterator {
	since := tables.version
	if since >= e.recent.opened { // the previous process may have left no version unused
		since++
	}
	return e.db.NewTransactionAt(version, false).NewIterator(badger.IteratorOptions{Prefix: prefix, SinceTs: since, AllVersions: true})
}

// searchIterator closes the iterator.
func (l *lookup) searchIterator(it *badger.Iterator) (err error) {
	defer it.Close()
	if it.Seek(l.key); it.Valid() && bytes.Equal(it.Item().Key(), l.key) {
		l.foundVersion, l.exists = it.Item().Version(), !it.Item().IsDeletedOrExpired()
		l.value, err = it.Item().ValueCopy(nil)
	}
	return err
}

func (l *lookup) searchTables(set *tableSet, hash uint32) error {
	for level, tables := range &set.levels {
		if level > 0 {
			i := findTable(tables, l.key)
			tables = tables[i:min(i+1, len(tables))]
		}
		for _, t := range tables {
			if t.index.maxVersion <= l.foundVersion || (len(t.index.filter) > 0 && !t.index.filter.MayContain(hash)) {
				continue
			}
			if err := l.searchTable(t); err != nil {
				return err
			}
		}
	}
	return nil
}

// findTable returns the position of the first of the sorted tables that does not end before key.
func findTable(tables []*openTable, key []byte) int {
	return sort.Search(len(tables), func(i int) bool { return bytes.Compare(tables[i].keys.last, key) >= 0 })
}

var blockBuffers = sync.Pool{New: func() any { return new([]byte) }}

func (l *lookup) searchTable(t *openTable) error {
	buffer, _ := blockBuffers.Get().(*[]byte)
	defer blockBuffers.Put(buffer)
	for first, end := t.index.findBlocks(l.key); first < end; {
		// The versions of one key can fill many blocks, but the newest is in these.
		offsets := t.index.offsets[first : min(end, first+t.index.stride+1)+1]
		start, length := offsets[0], int(offsets[len(offsets)-1]-offsets[0])
		*buffer = slices.Grow((*buffer)[:0], length)[:length]
		if err := l.readBlocks(t.file, *buffer, int64(start)); err != nil {
			return err
		}
		for ; len(offsets) > 1; first, offsets = first+1, offsets[1:] {
			if block, err := parseBlock((*buffer)[offsets[0]-start : offsets[1]-start]); err != nil || l.searchBlock(block) {
				return err
			}
		}
	}
	return nil
}

func (l *lookup) readBlocks(file *fileio.Reader, buffer []byte, offset int64) error {
	if l.readAhead && l.wait {
		if file.Read(buffer, offset, false) == nil {
			return nil
		}
		file.Prefetch(offset-offset%maxWindowBytes, maxWindowBytes)
	}
	return file.Read(buffer, offset, l.wait)
}

// searchBlock returns false if the search must continue in the next block.
func (l *lookup) searchBlock(block tableBlock) (finished bool) {
	scratch := make([]byte, 0, 128)
	i := sort.Search(block.len(), func(i int) bool {
		key, _ := block.splitEntry(i, scratch)
		order := bytes.Compare(userKey(key), l.key)
		return order > 0 || (order == 0 && y.ParseTs(key) <= l.version)
	})
	if i == block.len() {
		return false
	}
	if found := block.entryAt(i, scratch); bytes.Equal(found.key, l.key) && found.version > l.foundVersion {
		l.foundVersion, l.exists, l.value = found.version, found.exists, bytes.Clone(found.value)
	}
	return true
}
