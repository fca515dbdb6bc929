package badgerengine

import (
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/vclock"
)

// scanKinds are the three implementations of a scan.
var scanKinds = []string{"ascending", "descending", "tables"}

// listPairs scans a range, and returns each key joined with its value, in ascending order.
func listPairs(t *testing.T, e *badgerEngine, kind, from, to string) (pairs []string, deleted int) {
	t.Helper()
	e.readAhead.isOff.Store(kind == "tables")
	deleted, err := e.ScanCounting([]byte(from), []byte(to), kind == "descending", func(key, value []byte) error {
		pairs = append(pairs, string(key)+string(value))
		return nil
	})
	if must(t, err); kind == "descending" {
		slices.Reverse(pairs)
	}
	return pairs, deleted
}

// Keys that are prefixes of each other collect hundreds of versions in memtables and tables.
func TestScansOfManyVersionsMatchAMap(t *testing.T) {
	names := []string{"\x00", "a", "a\x00", "a\x00\x00", "a\x01", "a\xff", "a\xff\xff\xff", "b", "b\x00", "c"}
	random, dir, model := rand.New(rand.NewPCG(1, 2)), t.TempDir(), map[string]string{}
	changeKeys := func() (b engine.Batch) {
		for i, name := range names {
			if n := random.IntN(3 + i*i); n == 0 {
				b.Delete([]byte(name))
				delete(model, name)
			} else if n < 3 {
				model[name] = fmt.Sprintf("%0*d", random.IntN(300), random.Int())
				b.Set([]byte(name), []byte(model[name]))
			}
		}
		return b
	}
	for range 3 {
		e, err := openEngine(dir, Options{MemTableSize: minMemTable})
		must(t, err)
		for i := range 700 {
			must(t, e.Commit(new(changeKeys()), false))
			from, to, kind := names[random.IntN(5)], names[3+random.IntN(7)], scanKinds[i%3]
			var want []string
			for _, name := range slices.Sorted(maps.Keys(model)) {
				if from <= name && name < to {
					want = append(want, name+model[name])
				}
			}
			if got, _ := listPairs(t, e, kind, from, to); !slices.Equal(got, want) {
				t.Fatalf("%s scan of [%q, %q): got %q, want %q", kind, from, to, got, want)
			}
		}
		must(t, e.Close())
	}
}

// A scan must step through neither all old versions of its keys, nor the deleted keys beside its range.
func TestScansSkipHistory(t *testing.T) {
	const updates = 2000
	dir := t.TempDir()
	e, err := openEngine(dir, Options{MemTableSize: minMemTable})
	must(t, err)
	var value string
	for i := range updates {
		var b engine.Batch
		value = fmt.Sprintf("%0100d", i)
		for _, name := range []string{"b", "d", "e"} {
			b.Set([]byte(name), []byte(value))
		}
		for _, name := range []string{"a" + strconv.Itoa(i), "c", "f" + strconv.Itoa(i)} {
			b.Delete([]byte(name))
		}
		must(t, e.Commit(&b, false))
	}
	checkScans := func(where string, limit uint64) {
		for _, kind := range scanKinds {
			before := e.EntriesRead()
			got, deleted := listPairs(t, e, kind, "b", "e")
			if n := e.EntriesRead() - before; n < 3 || n > limit || deleted != 1 || !slices.Equal(got, []string{"b" + value, "d" + value}) {
				t.Errorf("%s scan in %s: passed %d entries and %d deleted keys, and got %q", kind, where, n, deleted, got)
			}
		}
		must(t, e.Close())
	}
	checkScans("a memtable", 5*maxVersionSteps)
	e, err = openEngine(dir, Options{MemTableSize: minMemTable})
	must(t, err)
	checkScans("a table", updates/2)
}

// Each change of a score leaves a deleted key in the score index. Only the first read may have to pass them.
func TestScoresSkipHistory(t *testing.T) {
	const updates = 300
	d := newDisk(t)
	d.Open(t)
	s, err := storage.Open(d.lastEngine(t), testOptions())
	must(t, err)
	defer closeStore(t, s)
	own := testSlot(1)
	for score := range updates {
		u := storage.Update{Slot: kv.Slot{Partition: own.Partition, Key: own.Key.Of(kv.ItemZSet, "ann")}}
		u.Apply = func(old kv.Record, session uint64) (storage.Change, error) {
			text := []byte(strconv.Itoa(score))
			value := kv.Sibling{Kind: kv.KindValue, N: 1, Length: uint64(len(text)), Inline: text}
			next, _ := old.Put(value, old.Clock, session, func() vclock.Actor { return 1 }, time.Time{})
			return storage.Change{Record: next}, nil
		}
		must(t, storage.Wait(t.Context(), func(done func(error)) error { u.Done = done; return s.Submit(u) }))
	}
	for _, isFirst := range []bool{true, false} {
		before := s.Stats().EntriesRead
		got, _, err := s.Scores(own, kv.Scores{From: math.Inf(-1), To: math.Inf(1), Limit: 10}, 0, false)
		if n := s.Stats().EntriesRead - before; err != nil || len(got) != 1 || got[0].Score != updates-1 || (n >= updates) != isFirst {
			t.Errorf("got %v (%v) from %d entries; first read: %v", got, err, n, isFirst)
		}
	}
}
