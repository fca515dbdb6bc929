package memory

import (
	"bytes"
	"fmt"
	"sync/atomic"

	"github.com/google/btree"

	"github.com/starling-kv/starling/node/storage/engine"
)

// memEngine implements [engine.Engine] on a [Disk]. It stands for one process, and stops working when the
// disk crashes or is opened again.
type memEngine struct {
	disk        *Disk
	generation  int
	closed      atomic.Bool
	entriesRead atomic.Uint64
}

// EntriesRead implements [engine.ReadCounter].
func (e *memEngine) EntriesRead() uint64 { return e.entriesRead.Load() }

// countEntries wraps the callback of a scan.
func (e *memEngine) countEntries(fn func(key, value []byte) error) func(key, value []byte) error {
	return func(key, value []byte) error {
		e.entriesRead.Add(1)
		return fn(key, value)
	}
}

func (e *memEngine) Get(key []byte) ([]byte, error) {
	if e.closed.Load() {
		return nil, engine.ErrClosed
	}
	e.disk.mu.Lock()
	defer e.disk.mu.Unlock()
	if err := e.disk.checkAlive(e.generation); err != nil {
		return nil, err
	}
	e.entriesRead.Add(1)
	value, ok := e.disk.current.get(key)
	if !ok {
		return nil, engine.ErrNotFound
	}
	return bytes.Clone(value), nil
}

func (e *memEngine) Scan(from, to []byte, fn func(key, value []byte) error) error {
	t, err := e.freezeTable()
	if err != nil {
		return err
	}
	return t.scan(from, to, e.countEntries(fn))
}

func (e *memEngine) ScanBack(from, to []byte, fn func(key, value []byte) error) error {
	t, err := e.freezeTable()
	if err != nil {
		return err
	}
	return t.scanBack(from, to, e.countEntries(fn))
}

func (e *memEngine) freezeTable() (table, error) {
	if e.closed.Load() {
		return table{}, engine.ErrClosed
	}
	e.disk.mu.Lock()
	defer e.disk.mu.Unlock()
	return e.disk.current.freeze(), e.disk.checkAlive(e.generation)
}

func (e *memEngine) Snapshot() (engine.Snapshot, error) {
	t, err := e.freezeTable()
	if err != nil {
		return nil, err
	}
	return &snapshot{engine: e, table: t}, nil
}

// snapshot implements [engine.Snapshot] with a copy of the table.
type snapshot struct {
	engine   *memEngine
	table    table
	released atomic.Bool
}

func (s *snapshot) checkOpen() error {
	if s.released.Load() || s.engine.closed.Load() {
		return engine.ErrClosed
	}
	s.engine.disk.mu.Lock()
	defer s.engine.disk.mu.Unlock()
	return s.engine.disk.checkAlive(s.engine.generation)
}

func (s *snapshot) Get(key []byte) ([]byte, error) {
	if err := s.checkOpen(); err != nil {
		return nil, err
	}
	s.engine.entriesRead.Add(1)
	value, ok := s.table.get(key)
	if !ok {
		return nil, engine.ErrNotFound
	}
	return bytes.Clone(value), nil
}

func (s *snapshot) Scan(from, to []byte, fn func(key, value []byte) error) error {
	if err := s.checkOpen(); err != nil {
		return err
	}
	return s.table.scan(from, to, s.engine.countEntries(fn))
}

func (s *snapshot) Release() { s.released.Store(true) }

func (e *memEngine) Commit(b *engine.Batch, sync bool) error {
	if e.closed.Load() {
		return engine.ErrClosed
	}
	if b.Size() > e.MaxBatch() {
		return fmt.Errorf("%w: %d bytes, but the limit is %d", engine.ErrTooLarge, b.Size(), e.MaxBatch())
	}
	return e.disk.commitBatch(e.generation, b, sync)
}

func (e *memEngine) MaxBatch() int {
	e.disk.mu.Lock()
	defer e.disk.mu.Unlock()
	if e.disk.maxBatch > 0 {
		return e.disk.maxBatch
	}
	return maxBatch
}

// maxBatch is the default batch size limit. It is lower than the limit of a real node's engine, so a batch
// that fits here also fits there.
const maxBatch = 900 << 10

func (e *memEngine) Close() error {
	if e.closed.Swap(true) {
		return nil
	}
	e.disk.mu.Lock()
	defer e.disk.mu.Unlock()
	if e.disk.checkAlive(e.generation) != nil {
		return nil
	}
	return e.disk.trySync()
}

// table is an ordered map of byte strings. The bytes of keys and values are never modified, so clones can share them.
type table struct {
	entries *btree.BTreeG[entry]
	bytes   int
	frozen  *btree.BTreeG[entry] // a clone that all readers share until the next change, or nil
}

type entry struct{ key, value []byte }

func newTable() table {
	const degree = 8
	return table{entries: btree.NewG(degree, func(a, b entry) bool { return bytes.Compare(a.key, b.key) < 0 })}
}

func (t *table) get(key []byte) ([]byte, bool) {
	e, ok := t.entries.Get(entry{key: key})
	return e.value, ok
}

// findNth returns the n-th entry, counted from 0, whose key begins with prefix.
func (t *table) findNth(prefix string, n int) (found entry, ok bool) {
	t.entries.AscendGreaterOrEqual(entry{key: []byte(prefix)}, func(e entry) bool {
		found = e
		n--
		return n >= 0
	})
	return found, n < 0 && bytes.HasPrefix(found.key, []byte(prefix))
}

func (t *table) scan(from, to []byte, fn func(key, value []byte) error) (err error) {
	t.entries.AscendGreaterOrEqual(entry{key: from}, func(e entry) bool {
		if to != nil && bytes.Compare(e.key, to) >= 0 {
			return false
		}
		err = fn(bytes.Clone(e.key), bytes.Clone(e.value))
		return err == nil
	})
	return err
}

func (t *table) scanBack(from, to []byte, fn func(key, value []byte) error) (err error) {
	visit := func(e entry) bool {
		if bytes.Compare(e.key, from) < 0 {
			return false
		}
		err = fn(bytes.Clone(e.key), bytes.Clone(e.value))
		return err == nil
	}
	if to == nil {
		t.entries.Descend(visit)
	} else {
		t.entries.DescendLessOrEqual(entry{key: to}, func(e entry) bool { return bytes.Equal(e.key, to) || visit(e) })
	}
	return err
}

func (t *table) applyOps(ops []engine.Op) {
	t.frozen = nil
	for _, op := range ops {
		var old entry
		if op.Delete {
			old, _ = t.entries.Delete(entry{key: op.Key})
		} else {
			old, _ = t.entries.ReplaceOrInsert(entry{op.Key, op.Value})
			t.bytes += len(op.Key) + len(op.Value)
		}
		t.bytes -= len(old.key) + len(old.value)
	}
}

// clone takes constant time, because the tree copies a node only when it is changed.
func (t *table) clone() table { return table{entries: t.entries.Clone(), bytes: t.bytes} }

// freeze returns a read-only copy of the table.
func (t *table) freeze() table {
	if t.frozen == nil {
		t.frozen = t.entries.Clone()
	}
	return table{entries: t.frozen, bytes: t.bytes}
}
