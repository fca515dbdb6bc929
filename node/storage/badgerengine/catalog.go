package badgerengine

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/dgraph-io/badger/v4/table"

	"github.com/starling-kv/starling/internal/base/fdlimit"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/fileio"
)

// The catalog follows badger's manifest, and keeps the tables ready for lookups. It also tells the [checkState] which
// tables the compactions have replaced. It is safe for concurrent use.
//
// The catalog may lag behind badger, but it must be refreshed before each compaction. A lookup relies on that to find
// all later versions in badger, and the checkState to see the output of one compaction before the next rewrites it.
type catalog struct {
	inspector *inspector
	current   atomic.Pointer[tableSet] // nil while lookups must not use the catalog

	mu      sync.Mutex
	loaded  *tableSet // nil once the catalog is closed
	budget  int       // bytes of memory for all indexes
	detail  indexDetail
	built   *atomic.Uint64 // number of tables that compactions have built; nil until badger is open
	arrived uint64         // how many of those have appeared in the manifest
}

// A tableSet is an immutable list of the tables at one point in time.
type tableSet struct {
	version uint64 // the tables reflect all commits up to this version, and no later ones
	byID    map[uint64]*openTable
	levels  [numLevels + 1][]*openTable // level 0 has the newest table first, and the others are sorted by key
}

type openTable struct {
	tableInfo
	index *blockIndex
	file  *fileio.Reader
}

// An indexDetail says how much of the indexes stays in memory. With less, a lookup reads more.
type indexDetail struct {
	stride        int  // see [blockIndex]
	noLastFilters bool // the tables of the last level have no Bloom filters
}

// maxStride limits a lookup to reading about 64 KiB of a table.
const maxStride = 16

func newCatalog(in *inspector) *catalog {
	budget := uint64(heapLimit())
	if pageCache := estimatePageCache(); pageCache > 0 {
		budget = min(budget, pageCache)
	}
	return &catalog{inspector: in, loaded: new(tableSet), budget: int(budget / 4), detail: indexDetail{stride: 1}}
}

// countOutputs must be called just before badger opens the database. built counts the tables that its compactions build.
func (c *catalog) countOutputs(built *atomic.Uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.built, c.arrived = built, 0
}

// refresh brings the catalog up to date. After an error, it is unchanged.
func (c *catalog) refresh() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	old := c.loaded
	if old == nil {
		return engine.ErrClosed
	}
	list, err := c.inspector.listTables()
	if isNewDatabase := c.built == nil && errors.Is(err, fs.ErrNotExist); err != nil && !isNewDatabase {
		return err
	}
	isNew := func(t tableInfo) bool { return old.byID[t.id] == nil }
	if old.byID != nil && len(list) == len(old.byID) && !slices.ContainsFunc(list, isNew) {
		c.current.Store(old)
		return nil
	}
	tables, err := c.openTables(list)
	if err != nil {
		closeTablesExcept(tables, old.byID)
		return err
	}
	for _, t := range list {
		if t.level > 0 && isNew(t) {
			c.arrived++
		}
	}
	c.inspector.state.replaceTables(list, c.built != nil, c.built != nil && c.built.Load() == c.arrived)
	c.loaded = newTableSet(tables, old.version)
	c.current.Store(c.loaded)
	closeTablesExcept(old.byID, tables)
	return nil
}

// prepareForCompaction refreshes the catalog, and durably records its tables.
func (c *catalog) prepareForCompaction() error {
	if err := c.refresh(); errors.Is(err, engine.ErrClosed) {
		return nil
	} else if err != nil {
		c.current.Store(nil)
		c.inspector.state.addUnverified(engine.Range{})
	}
	return c.inspector.state.saveOrRemove()
}

// refreshAndSave ignores errors. Patrol reports them, and the next start only repeats some checks.
func (c *catalog) refreshAndSave() {
	if c.refresh() == nil {
		_ = c.inspector.state.saveAfter(0)
	}
}

// openTables opens those of the listed tables that are new, and shrinks all indexes whenever they exceed the budget.
// After an error, it returns the tables that it has handled.
func (c *catalog) openTables(list []tableInfo) (map[uint64]*openTable, error) {
	// Badger has a descriptor for each table too, and clients need most of the others.
	limit, _ := fdlimit.Get()
	keepOpen := uint64(len(list)) <= limit/8
	tables, memory := make(map[uint64]*openTable, len(list)), 0
	for _, info := range list {
		t := c.loaded.byID[info.id]
		if t == nil {
			var err error
			if t, err = c.openTable(info, keepOpen); err != nil {
				return tables, fmt.Errorf("table %d: %w", info.id, err)
			}
		}
		tables[t.id] = t.withDetail(c.detail)
		memory += tables[t.id].index.memoryBytes()
		for memory > c.budget && !c.detail.noLastFilters {
			memory = c.shrinkIndexes(tables)
		}
	}
	return tables, nil
}

func (c *catalog) openTable(info tableInfo, keepOpen bool) (*openTable, error) {
	if info.keys.last == nil {
		return nil, fmt.Errorf("%w: its key range is unknown", engine.ErrCorrupt)
	}
	path := table.NewFilename(info.id, c.inspector.dir)
	index, err := readBlockIndex(path)
	if err != nil {
		return nil, err
	}
	file, err := fileio.NewReader(path, keepOpen)
	return &openTable{info, index, file}, err
}

// shrinkIndexes lowers the detail by one step, and returns the memory that the indexes then take.
func (c *catalog) shrinkIndexes(tables map[uint64]*openTable) (memory int) {
	c.detail = indexDetail{stride: min(2*c.detail.stride, maxStride), noLastFilters: c.detail.stride == maxStride}
	for id, t := range tables {
		tables[id] = t.withDetail(c.detail)
		memory += tables[id].index.memoryBytes()
	}
	if c.detail.noLastFilters {
		background.TableIndexes.ReportProblem(c.inspector.log, "reads and writes are slower")
		c.inspector.log.Warn("the indexes of the stored data do not fit into memory, so reads and writes are slower: raise memory-limit")
	}
	return memory
}

func (t *openTable) withDetail(d indexDetail) *openTable {
	dropFilter := d.noLastFilters && t.level == numLevels && t.index.filter != nil
	if t.index.stride == d.stride && !dropFilter {
		return t
	}
	index := t.index.withStride(d.stride)
	if dropFilter {
		index.filter = nil
	}
	return &openTable{t.tableInfo, index, t.file}
}

// newTableSet sorts tables into their levels. version is that of the previous set, since a compaction may have dropped
// the latest commit's entries.
func newTableSet(tables map[uint64]*openTable, version uint64) *tableSet {
	s := &tableSet{version: version, byID: tables}
	for _, t := range tables {
		s.version = max(s.version, t.index.maxVersion)
		s.levels[t.level] = append(s.levels[t.level], t)
	}
	slices.SortFunc(s.levels[0], func(a, b *openTable) int { return cmp.Compare(b.id, a.id) })
	for _, level := range s.levels[1:] {
		slices.SortFunc(level, func(a, b *openTable) int { return bytes.Compare(a.keys.last, b.keys.last) })
	}
	return s
}

// scrubTable verifies and repairs a whole table. Only a damaged table passes through the page cache.
func (c *catalog) scrubTable(id uint64) error {
	path := table.NewFilename(id, c.inspector.dir)
	if set := c.current.Load(); set != nil && set.byID[id] != nil && set.byID[id].index.verifyFile(path) == nil {
		return nil
	}
	fileio.Evict(path, 0, math.MaxUint32) // intact pages in memory would hide the damage on disk
	return c.inspector.checkTable(id, engine.Range{})
}

func (c *catalog) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	closeTablesExcept(c.loaded.byID, nil)
	c.loaded = nil
	c.current.Store(nil)
}

func closeTablesExcept(tables, keep map[uint64]*openTable) {
	for id, t := range tables {
		if keep[id] == nil {
			t.file.Close()
		}
	}
}
