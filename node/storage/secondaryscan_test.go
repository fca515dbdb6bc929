package storage_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/node/storage/memory"
)

// churnedEngine reports that each query has passed deleted entries, which makes the store build live indexes.
type churnedEngine struct {
	engine.Engine
	engine.Replaceable

	deleted                int
	queries, builds        atomic.Int64 // the scans of entries on disk
	afterScan, afterCommit atomic.Pointer[func()]
}

func newChurnedEngine(deleted int) *churnedEngine {
	e := memory.New().Open()
	replaceable, _ := e.(engine.Replaceable)
	return &churnedEngine{Engine: e, Replaceable: replaceable, deleted: deleted}
}

func runOnce(hook *atomic.Pointer[func()]) {
	if fn := hook.Swap(nil); fn != nil {
		(*fn)()
	}
}

func (e *churnedEngine) ScanCounting(from, to []byte, back bool, fn func(key, value []byte) error) (int, error) {
	if e.queries.Add(1); back {
		return e.deleted, e.ScanBack(from, to, fn)
	}
	return e.deleted, e.Engine.Scan(from, to, fn)
}

func (e *churnedEngine) Scan(from, to []byte, fn func(key, value []byte) error) error {
	if len(from) > 0 {
		if prefix, ok := keys.CutEntriesPrefix(from); ok && len(prefix) == len(from) {
			e.builds.Add(1)
			defer runOnce(&e.afterScan)
		}
	}
	return e.Engine.Scan(from, to, fn)
}

func (e *churnedEngine) Commit(b *engine.Batch, sync bool) error {
	defer runOnce(&e.afterCommit)
	return e.Engine.Commit(b, sync)
}

// putNumber stores a document that has the value n in bulkIndex.
func putNumber(t *testing.T, s *storage.Store, name string, n int) {
	t.Helper()
	if err := submit(s, slot(name), false, put(minter(), fmt.Appendf(nil, `{"n": "%d"}`, n), replaceAll)); err != nil {
		t.Error(err)
	}
}

// listNumbers returns the entries of bulkIndex as name=value.
func listNumbers(t *testing.T, s *storage.Store) (found []string) {
	t.Helper()
	entries, _, err := s.ScanEntries(index.Range{ID: bulkIndex.ID}, 1<<20)
	if err != nil {
		t.Error(err)
	}
	for _, e := range entries {
		found = append(found, e.Slot.Key.Name+"="+string(e.Value))
	}
	return found
}

// Two stores get the same writes, and drop and rebuild their index. Only one of them has live indexes.
func TestLiveEntriesEqualStoredEntries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var isWanted atomic.Bool
		d, churned, random := tagsIndex, newChurnedEngine(1<<20), rand.New(rand.NewPCG(1, 2))
		d.Bucket, d.PerGroup = "bucket~tag", true
		stores := make([]*storage.Store, 0, 2)
		for _, e := range []engine.Engine{churned, memory.New().Open()} {
			o := options(1)
			o.Indexes = func() ([]index.Definition, bool) {
				return slices.DeleteFunc([]index.Definition{d}, func(index.Definition) bool { return !isWanted.Load() }), true
			}
			s, err := storage.Open(e, o)
			if err != nil {
				t.Fatal(err)
			}
			defer s.Close()
			stores = append(stores, s)
		}
		groups, mint := []string{"a", "ab"}, minter()
		drawBound := func() string {
			v := index.Value(strconv.Itoa(random.IntN(3)))
			return oneOf(random, "", "", index.Below(v), index.Above(v), index.Position(v, fmt.Sprintf("{a}%d", random.IntN(200))))
		}
		for step := range 3000 {
			if step%600 == 0 {
				isWanted.Store(!isWanted.Load())
				stores[0].SyncIndexes()
				stores[1].SyncIndexes()
				time.Sleep(time.Second)
			}
			name, seed := fmt.Sprintf("{%s}%d", oneOf(random, groups...), random.IntN(200)), random.Uint64()
			for _, s := range stores {
				at := kv.Slot{Partition: 3, Key: kv.Key{Bucket: d.Bucket, Name: name}}
				mustSubmit(t, s, at, false, drawChange(rand.New(rand.NewPCG(seed, 0)), mint))
			}
			r, limit := index.Range{ID: d.ID, Group: oneOf(random, groups...), After: drawBound(), Before: drawBound()}, oneOf(random, 1, 128, 999)
			r.Prefix, r.Reverse = oneOf(random, "", "", "{a}19"), random.IntN(2) == 0
			got, more, err := stores[0].ScanEntries(r, limit)
			want, wantMore, wantErr := stores[1].ScanEntries(r, limit)
			if !slices.Equal(got, want) || more != wantMore || (err == nil) != isWanted.Load() || (wantErr == nil) != isWanted.Load() {
				t.Fatalf("step %d, %+v: got %d entries (%t, %v), want %d (%t, %v)", step, r, len(got), more, err, len(want), wantMore, wantErr)
			}
		}
		if n := churned.queries.Load(); n != int64(len(groups)) {
			t.Errorf("%d queries have read the disk, want one for each group", n)
		}
	})
}

// Each writer must find its own last write, while the live index is built and maintained.
func TestLiveEntriesUnderConcurrentWrites(t *testing.T) {
	s := openOn(t, newChurnedEngine(1<<20), options(1))
	var writers sync.WaitGroup
	for w := range 8 {
		writers.Go(func() {
			for n := range 100 {
				putNumber(t, s, strconv.Itoa(w), n)
				if found, want := listNumbers(t, s), fmt.Sprintf("%d=%d", w, n); !slices.Contains(found, want) || len(found) > 8 {
					t.Errorf("got %q, want %s among at most 8", found, want)
					return
				}
			}
		})
	}
	writers.Wait()
}

// A value changes after the build of a live index has read it, and before that build ends.
func TestLiveEntriesRaceWithWrite(t *testing.T) {
	e := newChurnedEngine(1 << 20)
	s := openOn(t, e, options(1))
	putNumber(t, s, "k", 1)
	e.afterScan.Store(new(func() { putNumber(t, s, "k", 2) }))
	listNumbers(t, s)
	if got := listNumbers(t, s); !slices.Equal(got, []string{"k=2"}) || e.queries.Load() != 1 {
		t.Errorf("got %q after %d scans on disk", got, e.queries.Load())
	}
}

// A query begins when the engine already shows a write, but the commit has not ended. Another reader may have seen the record by then.
func TestLiveEntriesAwaitCommit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e, o := newChurnedEngine(1<<20), options(1)
		o.Indexes = func() ([]index.Definition, bool) { return []index.Definition{bulkIndex}, true }
		s, err := storage.Open(e, o)
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()
		time.Sleep(time.Second)
		listNumbers(t, s)
		found := make(chan []string, 1)
		e.afterCommit.Store(new(func() {
			go func() { found <- listNumbers(t, s) }()
			synctest.Wait()
		}))
		putNumber(t, s, "k", 1)
		if got := <-found; !slices.Equal(got, []string{"k=1"}) || e.queries.Load() != 1 {
			t.Errorf("got %q after %d scans on disk", got, e.queries.Load())
		}
	})
}

func TestBulkLoadRenewsLiveEntries(t *testing.T) {
	const loaded = 200
	r := newBulkRig(t, newChurnedEngine(1<<20), options(1))
	listNumbers(t, r.store)
	l, err := r.load(loaded)
	if err != nil {
		t.Fatal(err)
	}
	r.finishUnderWrites(l, loaded, 1)
	for range 2 {
		if got, want := listNumbers(t, r.store), listNumbers(t, r.model); !slices.Equal(got, want) {
			t.Fatalf("got %d entries, want %d", len(got), len(want))
		}
	}
}

// A few deleted entries must not make every query read a large index.
func TestLiveEntriesAreLimited(t *testing.T) {
	const deleted, entries = 128, 16*128 + 1
	e := newChurnedEngine(deleted)
	s := openOn(t, e, options(1))
	for i := range entries {
		putNumber(t, s, strconv.Itoa(i), i)
	}
	if got := listNumbers(t, s); len(got) != entries || e.builds.Load() != 0 {
		t.Errorf("a long scan has found %d entries, and begun %d builds", len(got), e.builds.Load())
	}
	for range 3 {
		if found, _, err := s.ScanEntries(index.Range{ID: bulkIndex.ID}, 1); len(found) != 1 {
			t.Errorf("got %v, %v", found, err)
		}
	}
	if e.builds.Load() != 1 || e.queries.Load() != 4 {
		t.Errorf("%d builds and %d scans on disk, want 1 and 4", e.builds.Load(), e.queries.Load())
	}
}

// Each change of an indexed value leaves a deleted key in badger. Only the first query may have to pass them.
func TestQueriesSkipDeletedEntries(t *testing.T) {
	const changes = 300
	s := openOn(t, openBadgerIn(t, t.TempDir()), options(1))
	for n := range changes {
		putNumber(t, s, "k", n)
	}
	for _, isFirst := range []bool{true, false} {
		before := s.Stats().EntriesRead
		got := listNumbers(t, s)
		if n := s.Stats().EntriesRead - before; !slices.Equal(got, []string{"k=299"}) || (n >= changes) != isFirst {
			t.Errorf("got %q from %d entries; first query: %t", got, n, isFirst)
		}
	}
}
