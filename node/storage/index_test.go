package storage_test

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/vclock"
)

// slotOf maps a key deterministically to one of three partitions.
func slotOf(k kv.Key) kv.Slot { return kv.Slot{Partition: uint16(k.Own().Hash() % 3), Key: k} }

// compareIndex checks that listing the key index gives the same result as scanning the records.
func compareIndex(tb testing.TB, s *storage.Store) {
	tb.Helper()
	want := map[string][]storage.ListEntry{}
	byKey := map[kv.Key]*storage.ListEntry{}
	for partition := range uint16(3) {
		err := s.ScanPartition(partition, func(k kv.Key, r kv.Record) error {
			l := byKey[k.Own()]
			if l == nil {
				l = &storage.ListEntry{Slot: slotOf(k.Own())}
				byKey[k.Own()] = l
			}
			digest := kv.Digest(k, kv.AppendRecord(nil, r))
			if k.Kind == 0 {
				l.Record, l.Digest = r, digest
				return nil
			}
			if n := len(l.Items); n == 0 || l.Items[n-1].Kind != k.Kind {
				l.Items = append(l.Items, storage.Collection{Kind: k.Kind})
			}
			c := &l.Items[len(l.Items)-1]
			c.Records, c.Sum = c.Records+1, c.Sum^digest
			if _, ok := r.LastShown(); ok {
				c.Shown++
			}
			return nil
		})
		if err != nil {
			tb.Fatal(err)
		}
	}
	for _, l := range byKey {
		want[l.Slot.Key.Bucket] = append(want[l.Slot.Key.Bucket], *l)
	}
	for _, bucket := range []string{"a", "b", "ab"} {
		slices.SortFunc(want[bucket], func(a, b storage.ListEntry) int { return cmp.Compare(a.Slot.Key.Name, b.Slot.Key.Name) })
		if got, want := formatEntries(listAll(tb, s, bucket, "", 3)), formatEntries(want[bucket]); got != want {
			tb.Fatalf("bucket %s: the index lists\n%s\nthe records give\n%s", bucket, got, want)
		}
		for _, l := range want[bucket] {
			compareScores(tb, s, l.Slot, false)
		}
	}
}

// putScore returns an update that gives a sorted set member a random score and timestamp.
func putScore(mint func() vclock.Actor, random *rand.Rand) apply {
	s := sibling(strconv.AppendInt(nil, int64(random.IntN(9)-4), 10))
	s.Stamp = kv.HLC(random.IntN(10))
	return func(old kv.Record, session uint64) (storage.Change, error) {
		next, _ := old.Put(s, old.Clock, session, mint, time.Time{})
		return storage.Change{Record: next}, nil
	}
}

// compareScores checks the score index of a sorted set against its members. Unless exactly is set, the index
// may also contain stale entries left by a crash.
func compareScores(tb testing.TB, s *storage.Store, own kv.Slot, exactly bool) {
	tb.Helper()
	every := kv.Scores{From: math.Inf(-1), To: math.Inf(1), Limit: 1000}
	for _, since := range []kv.HLC{0, 5} {
		var want []kv.Place
		err := s.ScanItems(own, kv.ItemZSet, "", func(name string, r kv.Record) error {
			if score, ok := r.Score(); ok && r.Shows(since) {
				want = append(want, kv.Place{Score: score, Name: name})
			}
			return nil
		})
		if err != nil {
			tb.Fatal(err)
		}
		every.Reverse = !every.Reverse
		slices.SortFunc(want, every.Order)
		got, more, err := s.Scores(own, every, since, false)
		if !exactly {
			got = slices.DeleteFunc(got, func(p kv.Place) bool { return !slices.Contains(want, p) })
		}
		if err != nil || more || !slices.Equal(got, want) {
			tb.Fatalf("%v: the index has %v, %v, the records %v", own.Key, got, err, want)
		}
	}
}

// listAll lists a whole bucket in pages of the given size.
func listAll(tb testing.TB, s *storage.Store, bucket, prefix string, size int) (all []storage.ListEntry) {
	tb.Helper()
	after := ""
	for {
		page, more, err := s.List(bucket, prefix, after, size)
		if err != nil {
			tb.Fatal(err)
		}
		if more != (len(page) == size) && (more || len(page) > size) {
			tb.Fatalf("a page of %d, more %v", len(page), more)
		}
		if all = append(all, page...); !more {
			return all
		}
		after = page[len(page)-1].Slot.Key.Name
	}
}

func formatEntries(keys []storage.ListEntry) string {
	var b strings.Builder
	for _, l := range keys {
		if l.Record.Absent() && l.Items == nil { // a crash lost the record but not its index entry; listing removes that stale entry
			continue
		}
		fmt.Fprintf(&b, "%d %q %016x", l.Slot.Partition, l.Slot.Key.Name, l.Digest)
		for _, c := range l.Items {
			fmt.Fprintf(&b, " %v: %d %016x shown %d", c.Kind, c.Records, c.Sum, c.Shown)
		}
		b.WriteByte('\n')
	}
	return b.String()
}

var indexNames = []string{"a", "a\x00", "a\x00b", "a\x01", "ab", "b", "\x00", "\xff", "\xff\xff", "ba"}

// touchKey submits one random change to a key or to its items.
func touchKey(l workload, results chan<- error) error {
	done := func(err error) { results <- err }
	k := kv.Key{Bucket: []string{"a", "b", "ab"}[l.random.IntN(3)], Name: indexNames[l.random.IntN(len(indexNames))]}
	item := func() kv.Slot {
		kind := kv.ItemKind(1 + l.random.IntN(4))
		return slotOf(k.Of(kind, strings.Repeat("i", 20)+strconv.Itoa(l.random.IntN(3))))
	}
	change := func(slot kv.Slot) apply {
		if slot.Key.Kind == kv.ItemZSet && l.random.IntN(4) > 0 {
			return putScore(l.mint, l.random)
		}
		return l.change()
	}
	switch l.random.IntN(8) {
	case 0:
		return l.s.RebuildLeaf(slotOf(k).Partition, k.Leaf(), done)
	case 1, 2, 3:
		slot := item()
		return l.s.Submit(storage.Update{Slot: slot, Apply: change(slot), Done: done})
	case 4:
		a, b := item(), item()
		changeA, changeB := change(a), change(b)
		return l.s.SubmitStep(storage.Step{Sync: l.random.IntN(4) == 0, Done: done, Run: func(tx *storage.Tx) error {
			return putBoth(tx, a, changeA, b, changeB)
		}})
	}
	return l.s.Submit(storage.Update{Slot: slotOf(k), Sync: l.random.IntN(8) == 0, Apply: l.change(), Done: done})
}

// The key index matches the records, whichever unsynced commits a crash loses.
func TestIndexSurvivesCrashes(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for seed := range trials.Of(100) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 11))
			disk, mint := memory.New(), minter()
			disk.SetMaxBatch(engine.MinMaxBatch + random.IntN(1<<20))
			for start := range uint64(6) {
				s, err := storage.Open(disk.Open(), treeOptions(seed*10+start, random))
				if err != nil {
					t.Fatal(err)
				}
				compareIndex(t, s)
				runIndex(t, workload{s: s, random: random, mint: mint}, disk)
				disk.Heal()
				switch random.IntN(4) {
				case 0:
					disk.Open()
				case 1:
				default:
					disk.Crash(memory.LoseSome(random.Uint64()))
				}
				if err := s.Close(); err != nil {
					t.Fatal(err)
				}
			}
			compareIndex(t, open(t, disk, options(seed)))
		})
	}
}

func runIndex(t *testing.T, l workload, disk *memory.Disk) {
	t.Helper()
	l.run(t, disk, func(results chan<- error) error { return touchKey(l, results) })
	if l.s.Stats().State == storage.StateOK {
		compareIndex(t, l.s)
	}
}

func TestScores(t *testing.T) {
	s, mint, random := open(t, memory.New(), options(1)), minter(), rand.New(rand.NewPCG(1, 2))
	own := slotOf(kv.Key{Bucket: "a", Name: "top"})
	for range 500 {
		slot, change := slotOf(own.Key.Of(kv.ItemZSet, strconv.Itoa(random.IntN(40)))), remove
		if random.IntN(4) > 0 {
			change = putScore(mint, random)
		}
		mustSubmit(t, s, slot, false, change)
		mustSubmit(t, s, slotOf(kv.Key{Bucket: "a", Name: "to", Kind: kv.ItemZSet, Item: "p"}), false, put(mint, []byte("1"), replaceAll))
	}
	compareScores(t, s, own, true)
	all, _, err := s.Scores(own, kv.Scores{From: math.Inf(-1), To: math.Inf(1), Limit: 100}, 0, false)
	if err != nil || len(all) < 10 {
		t.Fatal(all, err)
	}
	for range 300 { // check random pages of random ranges
		q := kv.Scores{
			From: float64(random.IntN(12) - 6), To: float64(random.IntN(12) - 6), Reverse: random.IntN(2) == 0, Limit: 1 + random.IntN(20),
		}
		if random.IntN(2) == 0 {
			q.After = &all[random.IntN(len(all))]
		}
		want := slices.DeleteFunc(slices.SortedFunc(slices.Values(all), q.Order), func(p kv.Place) bool { return !q.Holds(p) })
		if n, err := s.CountScores(own, q, 0, false); err != nil || n != uint64(len(want)) {
			t.Errorf("%+v after %v: counted %d, %v, want %d", q, q.After, n, err, len(want))
		}
		q.Skip = random.IntN(4)
		want = want[min(q.Skip, len(want)):]
		n := min(len(want), q.Limit)
		if got, more, err := s.Scores(own, q, 0, false); err != nil || !slices.Equal(got, want[:n]) || more != (n < len(want)) {
			t.Errorf("%+v after %v: %v, more %v, %v, want %v", q, q.After, got, more, err, want[:n])
		}
	}
}

func TestListByPrefix(t *testing.T) {
	s, mint := open(t, memory.New(), options(1)), minter()
	for _, name := range indexNames {
		for _, bucket := range []string{"a", "ab"} {
			mustSubmit(t, s, slotOf(kv.Key{Bucket: bucket, Name: name}), false, put(mint, []byte("x"), replaceAll))
		}
	}
	for _, prefix := range append([]string{"", "c"}, indexNames...) {
		for _, after := range append([]string{"", "Z", "a\x00a", "c"}, indexNames...) {
			want := slices.DeleteFunc(slices.Sorted(slices.Values(indexNames)), func(name string) bool {
				return !strings.HasPrefix(name, prefix) || name <= after
			})
			keys, more, err := s.List("a", prefix, after, 100)
			if err != nil || more {
				t.Fatal(more, err)
			}
			got := make([]string, 0, len(keys))
			for _, l := range keys {
				got = append(got, l.Slot.Key.Name)
			}
			if !slices.Equal(got, want) {
				t.Errorf("prefix %q after %q: %q, want %q", prefix, after, got, want)
			}
		}
	}
}

// awaitIndex waits until the key index is complete.
func awaitIndex(tb testing.TB, s *storage.Store) {
	tb.Helper()
	for {
		_, _, err := s.List("a", "", "", 1)
		if _, making := errors.AsType[*storage.IndexError](err); !making {
			if err != nil {
				tb.Fatal(err)
			}
			return
		}
		// an empty update waits for everything queued before it
		mustSubmit(tb, s, slotOf(kv.Key{Bucket: "b", Name: "a"}), false, noChange)
	}
}

// dropIndex makes a disk look as if a release without a key index had written it. It deletes the whole index
// if all is set, and otherwise half of the name entries.
func dropIndex(tb testing.TB, disk *memory.Disk, all bool) {
	tb.Helper()
	eng := disk.Open()
	var b engine.Batch
	removed := 0
	for _, prefix := range []string{"c", "b", "sindex"} {
		err := eng.Scan([]byte(prefix), []byte(prefix+"\xff"), func(key, _ []byte) error {
			if removed++; all || prefix == "b" && removed%2 == 0 {
				b.Delete(key)
			}
			return nil
		})
		if err != nil {
			tb.Fatal(err)
		}
	}
	if err := errors.Join(eng.Commit(&b, true), eng.Close()); err != nil {
		tb.Fatal(err)
	}
}

// A store without a key index builds one in the background, despite concurrent updates and crashes.
func TestMissingIndexIsBuilt(t *testing.T) {
	for seed := range trials.Of(4) {
		disk, mint, random := memory.New(), minter(), rand.New(rand.NewPCG(seed, 1))
		s := open(t, disk, options(seed))
		for i := range 6000 {
			mustSubmit(t, s, slotOf(kv.Key{Bucket: "a", Name: strconv.Itoa(i)}), false, put(mint, []byte("x"), replaceAll))
		}
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
		dropIndex(t, disk, true)
		for round := range 3 {
			s = open(t, disk, options(seed))
			// only the first iteration is certain to find the index still incomplete
			if _, _, err := s.List("a", "", "", 1); err == nil && round == 0 {
				t.Error("List succeeded without an index")
			}
			l, results := workload{s: s, random: random, mint: mint}, make(chan error, 1)
			for range 100 {
				if err := errors.Join(touchKey(l, results), <-results); err != nil {
					t.Fatal(err)
				}
			}
			disk.Crash(memory.LoseSome(random.Uint64()))
		}
		s = open(t, disk, options(seed))
		awaitIndex(t, s)
		compareIndex(t, s)
	}
}

// A reader that finds a damaged index entry triggers a rebuild of the index.
func TestDamagedIndexIsRebuilt(t *testing.T) {
	for _, damage := range []string{"b", "c", "sindex"} {
		for n := range 3 {
			disk, mint, random := memory.New(), minter(), rand.New(rand.NewPCG(uint64(n), 1))
			s := open(t, disk, options(1))
			l, results := workload{s: s, random: random, mint: mint}, make(chan error, 1)
			for range 200 {
				if err := errors.Join(touchKey(l, results), <-results); err != nil {
					t.Fatal(err)
				}
			}
			disk.Flip(damage, n, 33)
			for _, bucket := range []string{"a", "b", "ab"} {
				_, _, _ = s.List(bucket, "", "", 100)
			}
			awaitIndex(t, s)
			compareIndex(t, s)
			if err := s.Close(); err != nil {
				t.Fatal(err)
			}
			compareIndex(t, open(t, disk, options(1)))
		}
	}
}

// CheckIndex restores index entries that have silently disappeared.
func TestCheckIndex(t *testing.T) {
	disk, mint := memory.New(), minter()
	s := open(t, disk, options(1))
	k := kv.Key{Bucket: "a", Name: "a"}
	mustSubmit(t, s, slotOf(k), false, put(mint, []byte("x"), replaceAll))
	mustSubmit(t, s, slotOf(k.Of(kv.ItemSet, "i")), false, put(mint, []byte("x"), replaceAll))
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	for _, prefix := range []string{"b", "c"} {
		eng := disk.Open()
		var b engine.Batch
		_ = eng.Scan([]byte(prefix), []byte(prefix+"\xff"), func(key, _ []byte) error { b.Delete(key); return nil })
		if err := errors.Join(eng.Commit(&b, true), eng.Close()); err != nil {
			t.Fatal(err)
		}
		s = open(t, disk, options(1))
		if err := s.CheckIndex(slotOf(k).Partition, k.Leaf()); err != nil {
			t.Fatal(err)
		}
		compareIndex(t, s)
	}
}
