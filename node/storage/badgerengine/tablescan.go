package badgerengine

import (
	"bytes"
	"cmp"
	"slices"
	"sort"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/table"

	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/fileio"
	"github.com/starling-kv/starling/node/storage/keys"
)

// This file scans a store that does not fit into memory. There, badger's iterator would take several page faults in a row
// to find its start in each table, and another for each block. Like a lookup, this scan reads the catalog's tables itself.

// A scan's first read of a table covers minWindowBytes, and each later one twice as much, up to maxWindowBytes. A scan
// that stops early then wastes at most about as much as it has used.
const minWindowBytes, maxWindowBytes = 8 << 10, 128 << 10

// scanCatalog is scanAt for ascending keys. If it cannot read a table, it returns false, and r is the rest of the range.
func (e *badgerEngine) scanCatalog(version uint64, r *scanRange, fn func(key, value []byte) error) (finished bool, err error) {
	for tables := e.catalog.current.Load(); tables != nil; {
		if finished, err := e.scanTableSet(tables, version, r, fn); finished {
			return true, err
		}
		failed := tables
		_ = e.catalog.refresh() // a compaction has probably deleted the table
		if tables = e.catalog.current.Load(); tables == failed {
			break
		}
	}
	return false, nil
}

func (e *badgerEngine) scanTableSet(tables *tableSet, version uint64, r *scanRange, fn func(key, value []byte) error) (bool, error) {
	m := merger{version: version, keys: engine.Range{From: r.from, To: r.to}}
	defer e.addScanCost(r, &m.cost)
	defer m.close()
	if m.open(e, tables) != nil {
		return false, nil
	}
	for {
		key, value, readErr := m.next()
		if readErr != nil && m.last != nil {
			r.from = keys.Successor(m.last)
		}
		if key == nil {
			return readErr == nil, nil
		}
		value, err := e.followPointer(key, value, nil)
		if err == nil {
			err = fn(key, value)
		}
		if err != nil {
			return true, err
		}
	}
}

// A cursor holds the current entry of a sorted source. Its bytes are valid until the next call of advance.
type cursor struct {
	entry
	advance func(*entry) (found bool, err error)
	skipTo  func(key []byte) // lets advance omit entries below key, which must be above the current one
}

func compareCursors(a, b *cursor) int {
	return cmp.Or(bytes.Compare(a.key, b.key), cmp.Compare(b.version, a.version))
}

// A merger merges the tables and the later commits into the keys that exist at one version.
type merger struct {
	version uint64
	keys    engine.Range
	recent  *badger.Iterator
	cursors []*cursor // sorted; a new cursor has no key, and so comes first
	last    []byte    // the last key that was returned or found to be deleted
	cost    scanCost
}

func (m *merger) open(e *badgerEngine, set *tableSet) (err error) {
	defer recoverFaults(&err)()
	m.recent = e.iterateAfter(set, m.version, m.keys.From[:sharedPrefixLen(m.keys.From, m.keys.To)])
	if e.catalog.current.Load() != set { // see searchRecent
		return errNoCatalog
	}
	m.recent.Seek(m.keys.From)
	m.cursors = append(m.cursors, &cursor{advance: m.advanceRecent, skipTo: m.recent.Seek})
	for i := range set.levels[0] {
		m.addRun(set.levels[0][i : i+1])
	}
	for _, tables := range set.levels[1:] {
		m.addRun(tables)
	}
	return nil
}

func sharedPrefixLen(a, b []byte) (n int) {
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return n
}

// addRun adds a cursor for sorted, disjoint tables. It starts their first read, so that all runs wait for the disk together.
func (m *merger) addRun(tables []*openTable) {
	run := &tableRun{keys: m.keys, later: tables[findTable(tables, m.keys.From):], window: minWindowBytes}
	if found, err := run.readWindow(false); found || err != nil {
		m.cursors = append(m.cursors, &cursor{advance: run.advance, skipTo: run.skipTo})
	}
}

func (m *merger) advanceRecent(to *entry) (found bool, err error) {
	if !m.recent.Valid() {
		return false, nil
	}
	item := m.recent.Item()
	to.key, to.version, to.exists = item.KeyCopy(to.key), item.Version(), !item.IsDeletedOrExpired()
	to.value, err = item.ValueCopy(to.value)
	m.recent.Next()
	return true, err
}

// next returns copies of the next key and its stored value. The key is nil at the end of the range, and after an error.
func (m *merger) next() (key, value []byte, err error) {
	defer recoverFaults(&err)()
	for passed := 0; len(m.cursors) > 0 && err == nil; {
		c := m.cursors[0]
		switch {
		case c.key == nil || bytes.Compare(c.key, m.keys.From) < 0:
		case !m.keys.Contains(c.key):
			return nil, nil, nil
		case c.version <= m.version && !bytes.Equal(c.key, m.last):
			if m.last = append(m.last[:0], c.key...); c.exists {
				return bytes.Clone(c.key), bytes.Clone(c.value), nil
			}
			m.cost.deleted++
			passed = 0
		case c.version <= m.version: // an old version of the last key
			if passed++; passed%maxVersionSteps == 0 {
				c.skipTo(keys.Successor(m.last))
			}
		}
		m.cost.entries++
		err = m.advanceFirst()
	}
	return nil, nil, err
}

func (m *merger) advanceFirst() error {
	c := m.cursors[0]
	if found, err := c.advance(&c.entry); !found || err != nil {
		m.cursors = m.cursors[1:]
		return err
	}
	for i := 1; i < len(m.cursors) && compareCursors(m.cursors[i], c) < 0; i++ {
		m.cursors[i-1], m.cursors[i] = m.cursors[i], c
	}
	return nil
}

func (m *merger) close() {
	if m.recent != nil {
		closeIterator(m.recent)
	}
}

// A tableRun reads the entries of those blocks of sorted, disjoint tables that overlap a key range.
type tableRun struct {
	keys   engine.Range
	table  *openTable
	later  []*openTable
	window int // bytes for the next read

	// These are parts of the table's block offsets, each with the end of its last block.
	unread, buffered []uint32

	buffer      []byte
	bufferStart uint32
	block       tableBlock
	nextEntry   int
}

func (r *tableRun) advance(to *entry) (found bool, err error) {
	for r.nextEntry == r.block.len() {
		if len(r.buffered) < 2 {
			if found, err := r.readWindow(true); !found {
				return false, err
			}
		}
		if r.block, err = parseBlock(r.buffer[r.buffered[0]-r.bufferStart : r.buffered[1]-r.bufferStart]); err != nil {
			return false, err
		}
		r.buffered, r.nextEntry = r.buffered[1:], 0
	}
	*to = r.block.entryAt(r.nextEntry, to.key)
	r.nextEntry++
	return true, nil
}

// skipTo skips the blocks of the current table that hold only keys below the given one.
func (r *tableRun) skipTo(key []byte) {
	rest := r.table.index.offsetsIn(engine.Range{From: key, To: r.keys.To})
	if rest[0] < r.buffered[0] { // the key may be in the current block
		return
	}
	r.nextEntry = r.block.len()
	if at, isBuffered := slices.BinarySearch(r.buffered, rest[0]); isBuffered {
		r.buffered = r.buffered[at:]
	} else {
		r.unread, r.buffered, r.window = rest, nil, minWindowBytes
	}
}

// readWindow reads the next blocks into the buffer, and reports whether there were any. It can be repeated after an error.
func (r *tableRun) readWindow(wait bool) (found bool, err error) {
	for len(r.unread) < 2 {
		if len(r.later) == 0 || !r.later[0].keys.overlaps(r.keys.From, r.keys.To) {
			return false, nil
		}
		r.table, r.later = r.later[0], r.later[1:]
		r.unread = r.table.index.offsetsIn(r.keys)
	}
	start := r.unread[0]
	blocks := 1 + sort.Search(len(r.unread)-2, func(i int) bool { return int(r.unread[i+2]-start) > r.window })
	end, length := r.unread[blocks], int(r.unread[blocks]-start)
	r.buffer = slices.Grow(r.buffer[:0], length)[:length]
	if r.window == maxWindowBytes { // keep the disk busy while this window is processed
		r.table.file.Prefetch(int64(start), int64(min(r.unread[len(r.unread)-1], end+2*maxWindowBytes)-start))
	}
	if err := r.table.file.Read(r.buffer, int64(start), wait); err != nil {
		return false, err
	}
	r.bufferStart, r.buffered, r.unread = start, r.unread[:blocks+1], r.unread[blocks:]
	r.window = min(2*r.window, maxWindowBytes)
	return true, nil
}

var _ engine.Evicter = (*badgerEngine)(nil)

// Evict implements [engine.Evicter]. It spares a store that fits into memory, and level 0, whose blocks each span many leaves.
func (e *badgerEngine) Evict(from, to []byte) {
	set := e.catalog.current.Load()
	if set == nil || !e.readAhead.isOff.Load() {
		return
	}
	for _, tables := range set.levels[1:] {
		for i := findTable(tables, from); i < len(tables) && tables[i].keys.overlaps(from, to); i++ {
			// The last block stays, because the next leaf begins in it.
			if offsets := tables[i].index.offsetsIn(engine.Range{From: from, To: to}); len(offsets) > 2 {
				fileio.Evict(table.NewFilename(tables[i].id, e.path), int64(offsets[0]), int64(offsets[len(offsets)-2]))
			}
		}
	}
}
