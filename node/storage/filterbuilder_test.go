package storage_test

import (
	"errors"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
)

func optionsWithFilters() storage.Options {
	o := options(2)
	o.RebuildFilters = true
	return o
}

// mixedSlot returns the i-th slot of a series that fills many small leaves, and one large leaf with a set.
func mixedSlot(i int) kv.Slot {
	at := spreadSlot(i)
	if at.Partition *= 3; i%2 == 0 {
		at = slot("set")
		at.Key = at.Key.Of(kv.ItemSet, strconv.Itoa(i))
	}
	return at
}

// expectUsefulFilters checks that the filters rule out receipts for nearly all of the keys.
func expectUsefulFilters(t *testing.T, s *storage.Store, n int, at func(int) kv.Slot) {
	t.Helper()
	matches := 0
	for i := range n {
		kinds, err := s.KindsOf(at(i), []kv.ItemKind{kv.ItemReceipt})
		if err != nil {
			t.Fatal(err)
		}
		matches += len(kinds)
	}
	if matches > n/20 {
		t.Errorf("%d of %d keys may have receipts, although none has", matches, n)
	}
}

func expectRecords(t *testing.T, s *storage.Store, n int, at func(int) kv.Slot) {
	t.Helper()
	for i := range n {
		if mustGet(t, s, at(i)).Absent() {
			t.Fatalf("%v is missing", at(i))
		}
	}
}

func TestFiltersAfterAStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, mint := open(t, filledDisk(t, 3000, mixedSlot), optionsWithFilters()), minter()
		for i := 3000; i < 3500; i++ { // these writes race with the scans
			mustSubmit(t, s, mixedSlot(i), false, put(mint, []byte("x"), replaceAll))
		}
		time.Sleep(time.Second)
		expectRecords(t, s, 3500, mixedSlot)
		expectUsefulFilters(t, s, 3500, mixedSlot)
		expectUsefulFilters(t, s, 20, func(i int) kv.Slot { return kv.Slot{Partition: uint16(i), Key: slot("new").Key} })
		if items, err := s.ItemsOf(slot("set"), kv.ItemSet); err != nil || items.Records != 1750 {
			t.Errorf("the set has %d records, want 1750; error: %v", items.Records, err)
		}
	})
}

// A new store needs no scan to rule out absent keys.
func TestFiltersOfNewStore(t *testing.T) {
	s := open(t, memory.New(), options(2))
	mustSubmit(t, s, slot("value"), false, put(minter(), []byte("x"), replaceAll))
	if kinds, err := s.KindsOf(slot("value"), []kv.ItemKind{kv.ItemSet, kv.ItemReceipt}); err != nil || len(kinds) > 0 {
		t.Errorf("the key may have the collections %v: %v", kinds, err)
	}
}

// verifiedEngine rules out losses, as an intact disk does. Otherwise each false positive of a write would rebuild its filter.
type verifiedEngine struct{ engine.Engine }

func (verifiedEngine) Check(_, _ []byte) error    { return nil }
func (verifiedEngine) Patrol(time.Duration) error { return nil }
func (verifiedEngine) Damage() engine.Damage      { return engine.Damage{} }
func (verifiedEngine) Lost() []engine.Range       { return nil }
func (verifiedEngine) IsUnverified([]byte) bool   { return false }

func (verifiedEngine) VerifyNext(func(engine.Range) ([]byte, error)) (bool, error) { return false, nil }

func TestFiltersAfterManyRemovals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, kept := range []int{2, 50} {
			s, err := storage.Open(verifiedEngine{memory.New().Open()}, optionsWithFilters())
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { wantError(t, "close", s.Close(), nil) })
			mint, slots := minter(), slotsInOneLeaf(500)
			synctest.Wait()
			for i, at := range slots {
				if mustSubmit(t, s, at, false, put(mint, []byte("x"), replaceAll)); i >= kept {
					mustSubmit(t, s, at, false, remove)
				}
			}
			time.Sleep(10 * time.Second)
			at := func(i int) kv.Slot { return slots[i] }
			expectRecords(t, s, kept, at)
			expectUsefulFilters(t, s, len(slots), at)
		}
	})
}

func TestRebuiltFiltersHideNoLoss(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		slots := slotsInOneLeaf(9)
		at := func(i int) kv.Slot { return slots[i] }
		for _, space := range []byte("rt") { // the disk loses the records, or else the trees
			disk := filledDisk(t, len(slots), at)
			eng := disk.Open()
			var b engine.Batch
			err := eng.Scan([]byte{space}, []byte{space + 1}, func(key, _ []byte) error { b.Delete(key); return nil })
			if err = errors.Join(err, eng.Commit(&b, true)); err != nil {
				t.Fatal(err)
			}
			s := open(t, disk, optionsWithFilters())
			time.Sleep(time.Minute)
			if space == 't' {
				expectRecords(t, s, len(slots), at)
			} else if !s.MayHold(slots[0]) {
				t.Error("a lost record passes for one that never existed")
			}
		}
	})
}

func TestFiltersKeepTheirBudget(t *testing.T) {
	const records, budget = 4000, 4000
	synctest.Test(t, func(t *testing.T) {
		o, mint := optionsWithFilters(), minter()
		o.HeapBytes = 8 * budget
		s := open(t, filledDisk(t, records/2, numberedSlot), o)
		synctest.Wait()
		for i := records / 2; i < records; i++ {
			mustSubmit(t, s, numberedSlot(i), false, put(mint, []byte("x"), replaceAll))
		}
		time.Sleep(time.Minute)
		if used := s.Stats().FilterBytes; used > budget || used < budget/2 {
			t.Errorf("the filters take %d bytes, want nearly %d", used, budget)
		}
		expectRecords(t, s, records, numberedSlot)
	})
}

// seekCounter counts the scans of an engine.
type seekCounter struct {
	engine.Engine

	scans atomic.Int64
}

func (e *seekCounter) Scan(from, to []byte, fn func(key, value []byte) error) error {
	e.scans.Add(1)
	return e.Engine.Scan(from, to, fn)
}

// Garbage collection asks about every kind of item for each key, in the commit goroutine. That must not take a scan each,
// and must find an item that is still in the batch, and so in no filter.
func TestHasItemsUsesFilters(t *testing.T) {
	e, o, queued := &seekCounter{Engine: memory.New().Open()}, options(1), make(chan struct{})
	o.BeforeRound = func() { <-queued }
	s, err := storage.Open(e, o)
	if err != nil {
		t.Fatal(err)
	}
	done := func(err error) { wantError(t, "step", err, nil) }
	item := numberedSlot(7)
	item.Key = item.Key.Of(kv.ItemSet, "a")
	done(s.Submit(storage.Update{Slot: item, Apply: put(minter(), []byte("x"), replaceAll), Done: done}))
	done(s.SubmitStep(storage.Step{Done: done, Run: func(tx *storage.Tx) error {
		e.scans.Store(0)
		for i := range 100 {
			if found, err := tx.HasItems(item.Partition, numberedSlot(i).Key, kv.ItemSet, ""); err != nil || found != (i == 7) {
				t.Errorf("key %d has items: %t, %v", i, found, err)
			}
		}
		if n := e.scans.Load(); n > 2 {
			t.Errorf("100 keys took %d scans", n)
		}
		return nil
	}}))
	close(queued)
	done(s.Close())
}
