package storage_test

import (
	"errors"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/node/storage/recordcache"
)

// slowEngine takes a millisecond for each lookup, as if the data were not in memory.
type slowEngine struct{ engine.Engine }

func (e slowEngine) Get(key []byte) ([]byte, error) {
	time.Sleep(time.Millisecond)
	return e.Engine.Get(key)
}

func (slowEngine) GetNow([]byte) ([]byte, error) { return nil, engine.ErrWouldBlock }

func TestReadWithoutWaiting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk, at := memory.New(), slot("ann")
		s := open(t, disk, options(1))
		mustSubmit(t, s, at, false, put(minter(), []byte("milk"), replaceAll))
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
		s = openSlowStore(t, disk, 0)
		_, _, recordErr := s.GetIfChangedNow(at, 0)
		_, itemsErr := s.ItemsOfNow(at, kv.ItemSet)
		if !errors.Is(recordErr, storage.ErrWouldBlock) || !errors.Is(itemsErr, storage.ErrWouldBlock) {
			t.Errorf("reads of cold data returned %v and %v", recordErr, itemsErr)
		}
		mustGet(t, s, at)
		if r, _, err := s.GetIfChangedNow(at, 0); err != nil || r.Absent() {
			t.Errorf("a read of a cached record returned %+v, %v", r, err)
		}
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
	})
}

// While lookups are slow, the old records of a batch are read concurrently, and each update still sees the
// effect of the earlier ones.
func TestOldRecordsAreReadConcurrently(t *testing.T) {
	const records = 640
	took := map[int]time.Duration{}
	for _, prefetchers := range []int{0, 16} {
		synctest.Test(t, func(t *testing.T) {
			disk, mint := memory.New(), minter()
			s := open(t, disk, options(1))
			for i := range records {
				mustSubmit(t, s, slot(strconv.Itoa(i)), false, put(mint, []byte("old"), replaceAll))
			}
			if err := s.Close(); err != nil {
				t.Fatal(err)
			}
			s = openSlowStore(t, disk, prefetchers)
			begun := time.Now()
			var updates sync.WaitGroup
			for i := range 2 * records {
				updates.Add(1)
				submitSibling(t, s, slot(strconv.Itoa(i/2)), put(mint, []byte("new"), replaceNone), updates.Done)
			}
			updates.Wait()
			took[prefetchers] = time.Since(begun)
			for i := range records {
				if r := mustGet(t, s, slot(strconv.Itoa(i))); len(r.Live) != 3 {
					t.Fatalf("record %d has %d siblings, want 3", i, len(r.Live))
				}
			}
			if err := s.Close(); err != nil {
				t.Fatal(err)
			}
		})
	}
	if took[0] < records*time.Millisecond || took[16] > took[0]/4 {
		t.Errorf("the updates took %v without prefetching, and %v with it", took[0], took[16])
	}
}

// An update whose record is in memory does not wait for the disk read of a later update.
func TestCommitsContinueDuringDiskReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk, mint := memory.New(), minter()
		if err := open(t, disk, options(1)).Close(); err != nil {
			t.Fatal(err)
		}
		s := openSlowStore(t, disk, 1)
		mustSubmit(t, s, slot("cached"), false, put(mint, []byte("old"), replaceAll))
		var took []time.Duration
		begun := time.Now()
		for _, name := range []string{"cached", "cold", "cached"} {
			submitSibling(t, s, slot(name), put(mint, []byte("new"), replaceAll), func() { took = append(took, time.Since(begun)) })
		}
		if err := s.Close(); err != nil || len(took) != 3 || took[0] != 0 || took[1] == 0 {
			t.Errorf("the updates finished after %v, %v; want only the first immediately, since they keep their order", took, err)
		}
	})
}

func openSlowStore(t *testing.T, disk *memory.Disk, prefetchers int) *storage.Store {
	t.Helper()
	cache, err := recordcache.New(16 << 20)
	if err != nil {
		t.Fatal(err)
	}
	o := options(2)
	o.Cache, o.Prefetchers, o.BatchLen = cache, prefetchers, 64
	s, err := storage.Open(slowEngine{disk.Open()}, o)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// submitSibling submits an update of the record in the given slot. It sets Step.Reads, so that the store can
// prefetch the record. It calls done when the update has finished.
func submitSibling(t *testing.T, s *storage.Store, at kv.Slot, fn apply, done func()) {
	t.Helper()
	run := func(tx *storage.Tx) error {
		old, err := tx.Get(at)
		if err != nil {
			return err
		}
		change, err := fn(old, tx.Session())
		tx.Put(at, change)
		return err
	}
	err := s.SubmitStep(storage.Step{Reads: &at, Run: run, Done: func(err error) {
		if err != nil {
			t.Error(err)
		}
		done()
	}})
	if err != nil {
		t.Fatal(err)
	}
}
