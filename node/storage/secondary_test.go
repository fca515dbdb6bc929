package storage_test

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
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
	"github.com/starling-kv/starling/vclock"
)

var tagsIndex = index.Definition{ID: 7, Bucket: "bucket", Name: "tags", Pointer: "/tags", Type: index.String}

// optionsWithIndex returns options with which the store has tagsIndex while isWanted is true.
func optionsWithIndex(seed uint64, isWanted *atomic.Bool) storage.Options {
	o := options(seed)
	o.Indexes = func() ([]index.Definition, bool) {
		if isWanted.Load() {
			return []index.Definition{tagsIndex}, true
		}
		return nil, true
	}
	return o
}

// drawChange writes a small or large document, adds a sibling, or removes the record. Some documents exceed the limits.
func drawChange(random *rand.Rand, mint func() vclock.Actor) apply {
	tags := fmt.Sprintf(`["%d", "%d"]`, random.IntN(3), random.IntN(3))
	if random.IntN(10) == 0 {
		tags = strconv.Quote(strings.Repeat("x", index.MaxValueBytes+1))
	}
	document := fmt.Appendf(nil, `{"padding": "%*s", "tags": %s}`, oneOf(random, 1, 1, kv.InlineLimit), "", tags)
	change := oneOf[apply](random, put(mint, document, replaceAll), put(mint, document, replaceAll), put(mint, document, replaceNone), remove)
	return func(old kv.Record, session uint64) (storage.Change, error) {
		c, err := change(old, session)
		if len(document) <= kv.InlineLimit { // with a blob, the store also writes the entries that have not changed
			c.Blobs = nil
		}
		return c, err
	}
}

// compareEntries checks that tagsIndex has an entry for every stored value. With isExact, it must have no others.
func compareEntries(t *testing.T, s *storage.Store, isExact bool) {
	t.Helper()
	want, skipped := make(map[string]bool), uint64(0)
	err := s.ScanPartition(slot("").Partition, func(key kv.Key, r kv.Record) error {
		documents, err := values(s, slot(key.Name), r)
		isSkipped := false
		for _, document := range documents {
			found, tooLarge := tagsIndex.Extract([]byte(document))
			isSkipped = isSkipped || tooLarge != nil
			for _, v := range found {
				want[index.Position(v, key.Name)] = true
			}
		}
		if isSkipped {
			skipped++
		}
		return err
	})
	entries, _, scanErr := s.ScanEntries(index.Range{ID: tagsIndex.ID}, 1<<20)
	counts, countErr := s.CountSkipped(tagsIndex.ID)
	if err := errors.Join(err, scanErr, countErr); err != nil {
		t.Fatal(err)
	}
	if got := counts[slot("").Partition]; got < skipped || (isExact && (got != skipped || len(entries) != len(want))) {
		t.Errorf("%d entries and %d skipped keys, want %d and %d", len(entries), got, len(want), skipped)
	}
	for _, e := range entries {
		delete(want, e.Position())
	}
	if len(want) > 0 {
		t.Fatalf("missing entries: %q", slices.Sorted(maps.Keys(want)))
	}
}

func countKeysOf(t *testing.T, s *storage.Store, disk *memory.Disk, spaces ...keys.Space) (n int) {
	t.Helper()
	mustSubmit(t, s, slot("any"), true, noChange) // a clone has only what is synced
	e := disk.Clone().Open()
	for _, space := range spaces {
		from, to := space.Range()
		if err := e.Scan(from, to, func(_, _ []byte) error { n++; return nil }); err != nil {
			t.Fatal(err)
		}
	}
	return n
}

// The index stays exact while writes race with its build. After all records are removed, or the index is dropped, nothing remains.
func TestSecondaryIndexFollowsWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const names = 1200
		var isWanted atomic.Bool
		disk, random, mint := memory.New(), rand.New(rand.NewPCG(1, 2)), minter()
		s := open(t, disk, optionsWithIndex(1, &isWanted))
		write := func(n int) {
			for range n {
				mustSubmit(t, s, slot(strconv.Itoa(random.IntN(names))), false, drawChange(random, mint))
			}
		}
		setWanted := func(wanted bool) {
			isWanted.Store(wanted)
			s.SyncIndexes()
			for range 10 { // these writes wake up together with the steps of the build
				time.Sleep(time.Millisecond)
				write(40)
			}
			time.Sleep(time.Second)
		}
		write(3 * names)
		if _, _, err := s.ScanEntries(index.Range{ID: tagsIndex.ID}, 1); !errors.As(err, new(*storage.SecondaryError)) {
			t.Fatalf("before the build: %v", err)
		}
		setWanted(true)
		compareEntries(t, s, true)
		if setWanted(false); countKeysOf(t, s, disk, keys.SpaceSecondary, keys.SpaceBuild) > 0 {
			t.Error("a dropped index has left data")
		}
		setWanted(true)
		for i := range names {
			mustSubmit(t, s, slot(strconv.Itoa(i)), false, remove)
		}
		if n := countKeysOf(t, s, disk, keys.SpaceSecondary); n > 0 {
			t.Errorf("%d entries and summaries remain without records", n)
		}
	})
}

// A crash may lose any of the unsynced commits of writes, builds and removals. No entry may be missing afterwards.
func TestSecondaryIndexSurvivesCrashes(t *testing.T) {
	for seed := range uint64(40) {
		synctest.Test(t, func(t *testing.T) {
			var isWanted atomic.Bool
			disk, random, mint := memory.New(), rand.New(rand.NewPCG(seed, 2)), minter()
			for start := range uint64(4) {
				isWanted.Store(start > 0 || seed%2 == 0)
				s := open(t, disk, optionsWithIndex(10*seed+start, &isWanted))
				if isWanted.Load() && random.IntN(3) > 0 {
					time.Sleep(time.Second)
					compareEntries(t, s, false)
				}
				for range 30 {
					mustSubmit(t, s, slot(strconv.Itoa(random.IntN(5))), random.IntN(20) == 0, drawChange(random, mint))
					if time.Sleep(200 * time.Microsecond); random.IntN(60) == 0 {
						isWanted.Store(false)
						s.SyncIndexes()
					}
				}
				disk.Crash(memory.LoseSome(seed + start))
				_ = s.Close() // the disk is gone
			}
		})
	}
}

// A build continues from its mark after a kill, and starts again if the marks are lost.
func TestSecondaryBuildResumes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var isWanted atomic.Bool
		var steps atomic.Int64
		var written sync.WaitGroup
		disk, mint, o := memory.New(), minter(), optionsWithIndex(1, &isWanted)
		o.OnSecondaryStep, o.QueueLen = func(error) { steps.Add(1) }, 1<<15
		s, document := open(t, disk, o), []byte(`{"tags": "x"}`)
		for i := range 20_000 {
			written.Add(1)
			update := storage.Update{Slot: slot(strconv.Itoa(i)), Apply: put(mint, document, replaceAll), Done: func(error) { written.Done() }}
			if err := s.Submit(update); err != nil {
				t.Fatal(err)
			}
		}
		written.Wait()
		isWanted.Store(true)
		for s.SyncIndexes(); steps.Load() < 18; {
			time.Sleep(100 * time.Microsecond)
		}
		_, err := s.FindSecondary(tagsIndex.ID)
		if building, ok := errors.AsType[*storage.SecondaryError](err); !ok || building.Progress < 0.8 || building.Progress > 0.9 {
			t.Fatalf("after 17 of 20 steps: %v", err)
		}
		for _, wantSteps := range []int64{4, 21} {
			disk.Crash(func(int, int) bool { return false })
			_ = s.Close() // the disk is gone
			if wantSteps > 4 {
				removeBuildMark(t, disk)
			}
			steps.Store(0)
			s = open(t, disk, o)
			time.Sleep(time.Second)
			if compareEntries(t, s, true); steps.Load() != wantSteps {
				t.Errorf("the build took %d steps, want %d", steps.Load(), wantSteps)
			}
		}
	})
}

func removeBuildMark(t *testing.T, disk *memory.Disk) {
	t.Helper()
	var b engine.Batch
	b.Delete(keys.BuildAddress(tagsIndex.ID).Bytes())
	if e := disk.Open(); errors.Join(e.Commit(&b, true), e.Close()) != nil {
		t.Fatal("cannot remove the mark")
	}
}

// A repair must store a record even if its entries fill several transactions.
func TestSecondaryEntriesExceedTransaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var isWanted atomic.Bool
		isWanted.Store(true)
		disk, mint, at := memory.New(), minter(), slot(strings.Repeat("k", kv.MaxKeyBytes))
		disk.SetMaxBatch(engine.MinMaxBatch)
		s := open(t, disk, optionsWithIndex(1, &isWanted))
		time.Sleep(time.Second)
		mustSubmit(t, s, at, false, func(r kv.Record, session uint64) (storage.Change, error) {
			for i := range 400 {
				r, _ = r.Put(sibling(fmt.Appendf(nil, `{"tags": "%d"}`, i)), nil, session, mint, time.Time{})
			}
			return storage.Change{Record: r}, nil
		})
		compareEntries(t, s, true)
		mustSubmit(t, s, at, false, remove)
		compareEntries(t, s, true)
	})
}

// hookedEngine calls onGet after each read of a key.
type hookedEngine struct {
	engine.Engine

	onGet func(key []byte)
}

func (e hookedEngine) Get(key []byte) ([]byte, error) {
	defer e.onGet(key)
	return e.Engine.Get(key)
}

// A record is replaced after a step of the build has read it, and before that step commits.
func TestSecondaryBuildRacesWithWrite(t *testing.T) {
	for _, padding := range []int{0, kv.InlineLimit} {
		synctest.Test(t, func(t *testing.T) {
			var isWanted, isArmed atomic.Bool
			var s *storage.Store
			mint, at := minter(), slot("k")
			write := func(tag string) {
				mustSubmit(t, s, at, false, put(mint, fmt.Appendf(nil, `{"tags": %q, "padding": "%*s"}`, tag, padding, ""), replaceAll))
			}
			s, err := storage.Open(hookedEngine{memory.New().Open(), func(key []byte) {
				if keys.Space(key[0]) == keys.SpaceRecord && isArmed.Swap(false) {
					write("new")
				}
			}}, optionsWithIndex(1, &isWanted))
			if err != nil {
				t.Fatal(err)
			}
			defer s.Close()
			write("old")
			isArmed.Store(true)
			isWanted.Store(true)
			s.SyncIndexes()
			time.Sleep(time.Second)
			compareEntries(t, s, true)
		})
	}
}
