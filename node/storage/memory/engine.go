package memory

import (
	"bytes"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/starling-kv/starling/node/storage/engine"
)

// memEngine implements [engine.Engine] on a [Disk]. It stands for one process, and stops working when the
// disk crashes or is opened again.
type memEngine struct {
	disk       *Disk
	generation int
	closed     atomic.Bool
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
	value, ok := e.disk.current.get(key)
	if !ok {
		return nil, engine.ErrNotFound
	}
	return bytes.Clone(value), nil
}

func (e *memEngine) Scan(from, to []byte, fn func(key, value []byte) error) error {
	entries, err := e.copyEntries(from, to)
	if err != nil {
		return err
	}
	return visitEntries(entries, fn)
}

func (e *memEngine) ScanBack(from, to []byte, fn func(key, value []byte) error) error {
	entries, err := e.copyEntries(from, to)
	if err != nil {
		return err
	}
	slices.Reverse(entries)
	return visitEntries(entries, fn)
}

func visitEntries(entries []entry, fn func(key, value []byte) error) error {
	for _, x := range entries {
		if err := fn(bytes.Clone(x.key), bytes.Clone(x.value)); err != nil {
			return err
		}
	}
	return nil
}

func (e *memEngine) copyEntries(from, to []byte) ([]entry, error) {
	if e.closed.Load() {
		return nil, engine.ErrClosed
	}
	e.disk.mu.Lock()
	defer e.disk.mu.Unlock()
	if err := e.disk.checkAlive(e.generation); err != nil {
		return nil, err
	}
	return e.disk.current.copyRange(from, to), nil
}

func (e *memEngine) Snapshot() (engine.Snapshot, error) {
	entries, err := e.copyEntries(nil, nil)
	if err != nil {
		return nil, err
	}
	return &snapshot{engine: e, table: table{entries: entries}}, nil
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
	return visitEntries(s.table.copyRange(from, to), fn)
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

// table is an ordered map of byte strings, kept as a sorted slice. The bytes of keys and values are never
// modified, so a shallow copy of the entries is a snapshot.
type table struct {
	entries []entry
	bytes   int
}

type entry struct{ key, value []byte }

func (t *table) findKey(key []byte) (int, bool) {
	return slices.BinarySearchFunc(t.entries, key, func(e entry, key []byte) int { return bytes.Compare(e.key, key) })
}

func (t *table) get(key []byte) ([]byte, bool) {
	i, ok := t.findKey(key)
	if !ok {
		return nil, false
	}
	return t.entries[i].value, true
}

func (t *table) copyRange(from, to []byte) []entry {
	i, _ := t.findKey(from)
	j := len(t.entries)
	if to != nil {
		j, _ = t.findKey(to)
	}
	return slices.Clone(t.entries[i:max(i, j)])
}

func (t *table) applyOps(ops []engine.Op) {
	for _, op := range ops {
		i, ok := t.findKey(op.Key)
		if ok {
			t.bytes -= len(t.entries[i].key) + len(t.entries[i].value)
		}
		switch {
		case op.Delete && ok:
			t.entries = slices.Delete(t.entries, i, i+1)
		case op.Delete:
		case ok:
			t.entries[i].value = op.Value
			t.bytes += len(op.Key) + len(op.Value)
		default:
			t.entries = slices.Insert(t.entries, i, entry{op.Key, op.Value})
			t.bytes += len(op.Key) + len(op.Value)
		}
	}
}

func (t *table) clone() table { return table{entries: slices.Clone(t.entries), bytes: t.bytes} }
