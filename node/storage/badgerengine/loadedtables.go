package badgerengine

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/pb"
	"github.com/dgraph-io/badger/v4/table"
	"github.com/dgraph-io/badger/v4/y"
	"github.com/dgraph-io/ristretto/v2/z"
	"go.uber.org/zap"
)

// A loader builds its tables with badger's table package, and writes them itself. Badger's StreamWriter would do that too, but it
// copies each entry several times, holds up to sixteen tables in memory, and panics if it cannot write one. It is still the only
// public way to enter tables into the last level of a manifest, so [loadedTables.install] uses it for that.

const (
	loadedVersion = paddingVersion + 1
	// tableHeapDivisor limits a loaded table to a share of the heap limit. Each stream holds one and a half in memory.
	tableHeapDivisor = 32
	// entryOverhead is about what a table adds to a key and a value.
	entryOverhead = 24
	// placeholdersPerWrite limits the memory of the StreamWriter, which has buffers for each table of a call.
	placeholdersPerWrite = 16
)

// chooseLoadedTableSize returns the size that compactions would give the last level's tables in a store of the given size, unless
// those are too large for the heap.
func chooseLoadedTableSize(stored uint64, heap int64) uint64 {
	return max(min(lastLevelTableSize(stored, baseTableSize(stored, heap)), uint64(heap)/tableHeapDivisor), minTableSize)
}

// loadedTables holds the table files of a loader until they are installed. It is safe for concurrent use.
type loadedTables struct {
	dir       string
	options   table.Options
	tableSize atomic.Uint64
	bytes     atomic.Uint64 // including the tables that are being built

	mu     sync.Mutex
	paths  []string
	buffer []byte // for writing one table at a time
}

func newLoadedTables(dir string) *loadedTables {
	o := Options{}.badgerOptions(dir, nil)
	s := &loadedTables{dir: dir, options: table.Options{
		BlockSize: o.BlockSize, BloomFalsePositive: o.BloomFalsePositive, Compression: o.Compression, AllocPool: z.NewAllocatorPool(2),
	}}
	s.tableSize.Store(minTableSize)
	return s
}

// releaseBuffers must be called after the last table has been written. It may be called more than once.
func (s *loadedTables) releaseBuffers() {
	s.options.AllocPool.Release()
	s.options.AllocPool, s.buffer = nil, nil
}

// writeTable finishes a builder, and durably writes its table. Syncing each table keeps a backlog of unwritten pages from delaying
// the syncs of the engine that is in use.
func (s *loadedTables) writeTable(b *table.Builder) error {
	built := b.Done()
	file, err := os.CreateTemp(s.dir, "table")
	if err != nil {
		return err
	}
	s.mu.Lock()
	s.paths, s.buffer = append(s.paths, file.Name()), slices.Grow(s.buffer[:0], built.Size)[:built.Size]
	_, err = file.Write(s.buffer[:built.Copy(s.buffer)])
	s.mu.Unlock()
	return errors.Join(err, file.Sync(), file.Close())
}

// tableWriter cuts ascending entries into tables.
type tableWriter struct {
	set        *loadedTables
	builder    *table.Builder // nil between two tables
	size       uint64
	limit      uint64
	last       []byte // the previous key
	versioned  []byte
	versionTag []byte
}

func (w *tableWriter) add(key, value []byte) error {
	if bytes.Compare(key, w.last) <= 0 {
		return fmt.Errorf("key %x does not follow %x", key, w.last)
	}
	if w.builder == nil {
		o := w.set.options
		w.limit, w.versionTag = w.set.tableSize.Load(), y.KeyWithTs(nil, loadedVersion)
		o.TableSize = w.limit * 3 / 4 // the builder allocates twice as much, and leaves some of each block unused
		w.builder = table.NewTableBuilder(o)
	}
	w.versioned = append(append(w.versioned[:0], key...), w.versionTag...)
	w.last = w.versioned[:len(key)]
	w.builder.Add(w.versioned, y.ValueStruct{Value: value}, 0)
	size := uint64(len(key) + len(value) + entryOverhead)
	w.set.bytes.Add(size)
	if w.size += size; w.size < w.limit {
		return nil
	}
	return w.endTable()
}

func (w *tableWriter) endTable() error {
	if w.builder == nil {
		return nil
	}
	defer w.builder.Close()
	builder := w.builder
	w.builder, w.size = nil, 0
	return w.set.writeTable(builder)
}

// install makes the tables the last level of a new database in path. A manifest states only the number and the level of each
// table. So badger writes as many placeholders, and the tables then take their names.
func (s *loadedTables) install(path string, check func() error) error {
	if err := writePlaceholders(path, len(s.paths), check); err != nil {
		return err
	}
	placeholders, err := filesWithSuffix(path, tableSuffix)
	if err == nil && len(placeholders) != len(s.paths) {
		err = fmt.Errorf("badger has written %d tables instead of %d", len(placeholders), len(s.paths))
	}
	for i := 0; i < len(placeholders) && err == nil; i++ {
		err = os.Rename(s.paths[i], placeholders[i])
	}
	if err != nil {
		return err
	}
	// Every table was written without an error, so no key range is unverified.
	in := newInspector(path, zap.NewNop())
	tables, err := in.listTables()
	if err != nil {
		return err
	}
	in.state.unverified = nil
	in.state.replaceTables(tables, true, true)
	return errors.Join(in.state.saveAfter(0), os.Remove(s.dir))
}

// writePlaceholders creates a database whose last level has count tables with one entry each.
func writePlaceholders(path string, count int, check func() error) (err error) {
	o := Options{MemTableSize: minMemTable}.badgerOptions(path, nil).WithNumCompactors(0).WithBaseTableSize(1 << 10)
	o.TableSizeMultiplier = 1
	db, err := openBadger(o)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	w, entries := db.NewStreamWriter(), z.NewBuffer(4<<10, "placeholders")
	defer func() { err = errors.Join(err, entries.Release()) }()
	err = w.Prepare()
	for id := uint32(1); int(id) <= count && err == nil; id++ {
		badger.KVToBuffer(&pb.KV{StreamId: id, Key: []byte(strconv.Itoa(int(id))), Version: loadedVersion}, entries)
		badger.KVToBuffer(&pb.KV{StreamId: id, StreamDone: true}, entries)
		if id%placeholdersPerWrite == 0 || int(id) == count {
			err = errors.Join(check(), w.Write(entries))
			entries.Reset()
		}
	}
	if err != nil {
		w.Cancel()
		return err
	}
	return w.Flush()
}
