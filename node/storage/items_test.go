package storage_test

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
)

// After any change, SmallCollection returns the stored items, both from a scan and from the cache.
func TestSmallCollection(t *testing.T) {
	o := options(1)
	o.Cache = &memory.Cache{}
	s := open(t, memory.New(), o)
	own, mint := slot("ann"), minter()
	kept := 0
	for range 300 {
		item := own
		item.Key = own.Key.Of(kv.ItemSet, fmt.Sprintf("item %02d", rand.IntN(12)))
		do := put(mint, []byte("v"), replaceAll)
		if rand.IntN(3) == 0 {
			do = remove
		}
		mustSubmit(t, s, item, false, do)
		if _, ok := s.SmallCollection(own, kv.ItemSet, false); ok {
			kept++
		}
		for _, scan := range []bool{true, false} { // the second call reads from the cache
			got, ok := s.SmallCollection(own, kv.ItemSet, scan)
			var want []storage.Item
			err := s.ScanItems(own, kv.ItemSet, "", func(name string, r kv.Record) error {
				want = append(want, storage.Item{Name: name, Record: r})
				return nil
			})
			if err != nil || !ok || len(got) != len(want) {
				t.Fatalf("scan %v: %d items (%v), want %d, %v", scan, len(got), ok, len(want), err)
			}
			for i := range want {
				if got[i].Name != want[i].Name || got[i].Record.Hash() != want[i].Record.Hash() {
					t.Fatalf("scan %v: item %d is %+v, want %+v", scan, i, got[i], want[i])
				}
			}
		}
	}
	// kept counts the results returned without a scan right after a write. A write invalidates the cache, so
	// this should happen only rarely, when the collection is empty.
	if kept > 60 {
		t.Errorf("a stale cached collection was returned: %d results without a scan", kept)
	}
}

func TestLargeCollectionIsNotCached(t *testing.T) {
	s := open(t, memory.New(), options(1))
	own, mint := slot("ann"), minter()
	for i := range 65 {
		item := own
		item.Key = own.Key.Of(kv.ItemSet, strconv.Itoa(i))
		mustSubmit(t, s, item, false, put(mint, []byte("v"), replaceAll))
	}
	if got, ok := s.SmallCollection(own, kv.ItemSet, true); ok {
		t.Errorf("SmallCollection returned %d items of a large collection", len(got))
	}
}

// itemModel is a model of which records exist.
type itemModel struct {
	t      *testing.T
	seed   uint64
	rnd    *rand.Rand
	exists map[kv.Slot]bool
}

func oneOf[T any](rnd *rand.Rand, list ...T) T { return list[rnd.IntN(len(list))] }

func (s *itemModel) pick() kv.Slot {
	at := slot(oneOf(s.rnd, "a", "ab"))
	at.Target = oneOf[kv.NodeID](s.rnd, 0, 0, 7, kv.Quarantine)
	if kind := kv.ItemKind(s.rnd.IntN(3)); kind != 0 {
		at.Key = at.Key.Of(kind, oneOf(s.rnd, "i", "ij", "j"))
	}
	return at
}

// step makes random changes, and compares the result of HasItems with the model.
func (s *itemModel) step(tx *storage.Tx) error {
	for range s.rnd.IntN(4) {
		at, c := s.pick(), storage.Change{}
		if s.exists[at] = s.rnd.IntN(2) == 0; s.exists[at] {
			c.Record = mustRecord("v")
		}
		tx.Put(at, c)
	}
	key, prefix, want := s.pick().Key, oneOf(s.rnd, "", "i", "ij"), false
	for at, is := range s.exists {
		want = want || is && at.Key.Own() == key.Own() && at.Key.Kind == kv.ItemSet && strings.HasPrefix(at.Key.Item, prefix)
	}
	if got, err := tx.HasItems(3, key, kv.ItemSet, prefix); err != nil || got != want {
		s.t.Errorf("seed %d: %v has members that begin with %q: %v, %v; model: %v", s.seed, key, prefix, got, err, s.exists)
	}
	s.checkItemsBefore(tx, key, prefix, prefix+oneOf(s.rnd, "a", "i", "j", "z"))
	return nil
}

func (s *itemModel) checkItemsBefore(tx *storage.Tx, key kv.Key, prefix, end string) {
	want, isOwn := false, func(at kv.Slot) bool { return at.Target == 0 && s.exists[at] }
	for at, is := range s.exists {
		want = want || (isOwn(at) && is && at.Key.Own() == key.Own() && at.Key.Kind == kv.ItemSet && at.Key.Item >= prefix && at.Key.Item < end)
	}
	if got, err := tx.FindItem(3, key.Of(kv.ItemSet, prefix), end, isOwn); err != nil || got != want {
		s.t.Errorf("seed %d: %v has members from %q to %q: %v, %v; model: %v", s.seed, key, prefix, end, got, err, s.exists)
	}
}

// HasItems must see collection items from earlier commits, from earlier transactions in the same uncommitted
// batch, and from its own transaction.
func TestHasItems(t *testing.T) {
	for seed := range trials.Of(200) {
		s := open(t, memory.New(), options(1))
		known := &itemModel{t: t, seed: seed, rnd: rand.New(rand.NewPCG(seed, 1)), exists: make(map[kv.Slot]bool)}
		done := make(chan error, 8)
		for range cap(done) {
			if err := s.SubmitStep(storage.Step{Run: known.step, Done: func(err error) { done <- err }}); err != nil {
				t.Fatal(err)
			}
		}
		for range cap(done) {
			if err := <-done; err != nil {
				t.Error(err)
			}
		}
	}
}

// scanCounter counts the entries that scans visit, and can run a function in the middle of the next scan.
type scanCounter struct {
	engine.Engine

	visited atomic.Int64
	during  atomic.Pointer[func()]
}

func (e *scanCounter) Scan(from, to []byte, fn func(key, value []byte) error) error {
	return e.Engine.Scan(from, to, func(key, value []byte) error {
		if during := e.during.Swap(nil); during != nil {
			(*during)()
		}
		e.visited.Add(1)
		return fn(key, value)
	})
}

// The in-memory index of a collection must match the records, despite writes during and after its
// construction. Reads that use it must not scan the engine.
func TestLiveIndex(t *testing.T) {
	eng := &scanCounter{Engine: memory.New().Open()}
	s, err := storage.Open(eng, options(1))
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	own, mint, random := slotOf(kv.Key{Bucket: "a", Name: "top"}), minter(), rand.New(rand.NewPCG(1, 2))
	tombstone := func(old kv.Record, session uint64) (storage.Change, error) {
		next, _ := old.Put(kv.Sibling{Kind: kv.KindTombstone, N: 3}, old.Clock, session, mint, time.Time{})
		return storage.Change{Record: next}, nil
	}
	change := func(n, percentRemoved int) {
		var all sync.WaitGroup
		defer all.Wait()
		for range n {
			fn := putScore(mint, random)
			if random.IntN(100) < percentRemoved {
				fn = []apply{tombstone, tombstone, remove}[random.IntN(3)]
			}
			at := slotOf(own.Key.Of(kv.ItemZSet, strconv.Itoa(random.IntN(3000))))
			all.Add(1)
			for s.Submit(storage.Update{Slot: at, Apply: fn, Done: func(error) { all.Done() }}) != nil {
				mustSubmit(t, s, own, false, noChange) // the queue is full, so wait for it to drain
			}
		}
	}
	change(2000, 50)
	for _, since := range []kv.HLC{0, 3} {
		eng.during.Store(new(func() { change(500, 50) }))
		for _, percentRemoved := range []int{0, 100, 30} {
			if _, ok := s.LiveItems(own, kv.ItemZSet, "", 1, since); !ok {
				t.Fatal("no index was built")
			}
			compareLiveIndex(t, s, eng, own, since, random)
			change(4000, percentRemoved)
			change(600, 100)
		}
	}
}

func compareLiveIndex(t *testing.T, s *storage.Store, eng *scanCounter, own kv.Slot, since kv.HLC, random *rand.Rand) {
	t.Helper()
	var names []string
	var places []kv.Place
	err := s.ScanItems(own, kv.ItemZSet, "", func(name string, r kv.Record) error {
		if score, ok := r.Score(); ok && r.Shows(since) {
			names, places = append(names, name), append(places, kv.Place{Score: score, Name: name})
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	visited := eng.visited.Load()
	for range 30 {
		at := random.IntN(len(names))
		if got, _ := s.LiveItems(own, kv.ItemZSet, names[at], 700, since); !slices.Equal(got, names[at:min(at+700, len(names))]) {
			t.Fatalf("the items from %q on: %v", names[at], got)
		}
		q := kv.Scores{From: float64(random.IntN(8) - 5), To: []float64{2, math.Inf(1)}[random.IntN(2)], Reverse: random.IntN(2) == 0}
		if random.IntN(2) == 0 {
			q.After = &places[at]
		}
		want := slices.DeleteFunc(slices.SortedFunc(slices.Values(places), q.Order), func(p kv.Place) bool { return !q.Holds(p) })
		if n, err := s.CountScores(own, q, since, true); err != nil || n != uint64(len(want)) {
			t.Fatalf("%+v after %v: counted %d, %v, want %d", q, q.After, n, err, len(want))
		}
		q.Skip, q.Limit = random.IntN(len(want)+2), 1+random.IntN(600)
		want = want[min(q.Skip, len(want)):]
		n := min(len(want), q.Limit)
		if got, more, err := s.Scores(own, q, since, true); err != nil || !slices.Equal(got, want[:n]) || more != (n < len(want)) {
			t.Fatalf("%+v after %v: %v, more %v, %v, want %v", q, q.After, got, more, err, want[:n])
		}
	}
	if n := eng.visited.Load() - visited; n > 0 {
		t.Errorf("the reads scanned %d entries", n)
	}
}

func TestAnyItem(t *testing.T) {
	s, mint := open(t, memory.New(), options(1)), minter()
	own := slotOf(kv.Key{Bucket: "a", Name: "cart"})
	if name, err := s.AnyItem(own, kv.ItemSet, 7); err != nil || name != "" {
		t.Errorf("AnyItem of an empty collection = %q, %v", name, err)
	}
	for i := range 5 {
		mustSubmit(t, s, slotOf(own.Key.Of(kv.ItemSet, strconv.Itoa(i))), false, put(mint, []byte("x"), replaceAll))
	}
	for i := range uint32(10) {
		if name, err := s.AnyItem(own, kv.ItemSet, i); err != nil || name != strconv.Itoa(int(i)%5) {
			t.Errorf("%d: %q, %v", i, name, err)
		}
	}
}
