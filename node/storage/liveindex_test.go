package storage_test

import (
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
)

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

// A live index agrees with the records through changes during and after its construction, and spares reads all scans.
func TestLiveIndex(t *testing.T) {
	eng := &scanCounter{Engine: memory.New().Open()}
	s, err := storage.Open(eng, options(1))
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	own, mint, random := place(kv.Key{Bucket: "a", Name: "top"}), minter(), rand.New(rand.NewPCG(1, 2))
	tombstone := func(old kv.Record, session uint64) (storage.Change, error) { //nolint:unparam // it is an apply
		next, _ := old.Put(kv.Sibling{Kind: kv.KindTombstone, N: 3}, old.Clock, session, mint, time.Time{})
		return storage.Change{Record: next}, nil
	}
	change := func(n, percentRemoved int) {
		var all sync.WaitGroup
		defer all.Wait()
		for range n {
			fn := score(mint, random)
			if random.IntN(100) < percentRemoved {
				fn = []apply{tombstone, tombstone, remove}[random.IntN(3)]
			}
			at := place(own.Key.Of(kv.ItemZSet, strconv.Itoa(random.IntN(3000))))
			all.Add(1)
			for s.Submit(storage.Update{Slot: at, Apply: fn, Done: func(error) { all.Done() }}) != nil {
				mustSubmit(t, s, own, false, same) // the queue is full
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
