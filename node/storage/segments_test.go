package storage_test

import (
	"strconv"
	"sync/atomic"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/merkle/segment"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
)

// overtakenEngine runs a function once, after the next scan or snapshot has taken its view of the data.
type overtakenEngine struct {
	engine.Engine

	overtake atomic.Pointer[func()]
}

func (e *overtakenEngine) runOnce() {
	if fn := e.overtake.Swap(nil); fn != nil {
		(*fn)()
	}
}

func (e *overtakenEngine) Scan(from, to []byte, fn func(key, value []byte) error) error {
	defer e.runOnce()
	return e.Engine.Scan(from, to, fn)
}

func (e *overtakenEngine) Snapshot() (engine.Snapshot, error) {
	defer e.runOnce()
	return e.Engine.Snapshot()
}

func fieldOfLargeHash(i int) kv.Slot {
	at := slot("large")
	at.Key = at.Key.Of(kv.ItemHash, strconv.Itoa(i))
	return at
}

// openBusyLeaf returns a store with one large leaf, whose next reader a write overtakes.
func openBusyLeaf(t *testing.T) (*storage.Store, segment.LeafID) {
	t.Helper()
	e, o := &overtakenEngine{Engine: memory.New().Open()}, options(1)
	o.Segments = segment.Limits{LargeLeaf: 10, Records: 4}
	s, err := storage.Open(e, o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	write := put(minter(), []byte("v"), replaceAll)
	for i := range 100 {
		mustSubmit(t, s, fieldOfLargeHash(i), false, write)
	}
	overtake := func() { mustSubmit(t, s, fieldOfLargeHash(99), false, write) }
	e.overtake.Store(&overtake)
	return s, segment.LeafID{Partition: slot("large").Partition, Leaf: slot("large").Key.Leaf()}
}

func TestSegmentsMatchScans(t *testing.T) {
	s, id := openBusyLeaf(t)
	split := func() []segment.Piece {
		work := 1 << 20
		pieces, err := s.Segments().Split(id, segment.Span{}, 0, &work)
		wantError(t, "split", err, nil)
		return pieces
	}
	split()
	for i := range 30 {
		mustSubmit(t, s, fieldOfLargeHash(i), false, remove)
		mustSubmit(t, s, fieldOfLargeHash(200+i), false, put(minter(), nil, replaceAll))
	}
	var span segment.Span
	for _, p := range split() {
		span = segment.Span{From: span.To, To: p.To}
		var want merkle.Leaf
		err := s.ScanSpan(id, span, func(key kv.Key, _ kv.Record, digest uint64) error {
			if want = want.Apply(merkle.Delta{Sum: digest, Count: 1}); !span.Contains(storage.PositionOf(key)) {
				t.Errorf("%v is outside %q", key, span)
			}
			return nil
		})
		if err != nil || p.Sum != want {
			t.Errorf("%q has the sum %v, want %v: %v", span, p.Sum, want, err)
		}
	}
}

func TestWriteDuringCheckDoesNotReindexLargeLeaf(t *testing.T) {
	s, id := openBusyLeaf(t)
	before := s.Stats().Commits
	if err := s.CheckIndex(id.Partition, id.Leaf); err != nil || s.Stats().Commits != before+1 {
		t.Errorf("%d commits, want only that of the write: %v", s.Stats().Commits-before, err)
	}
}
