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

// spreadSlot returns the i-th slot of a series that spans five partitions.
func spreadSlot(i int) kv.Slot {
	at := slot(strconv.Itoa(i))
	at.Partition = uint16(i % 5)
	return at
}

// numberedSlot returns the i-th slot of a series within one partition.
func numberedSlot(i int) kv.Slot { return slot(strconv.Itoa(i)) }

// filledDisk returns a disk that holds the given number of records.
func filledDisk(t *testing.T, records int, at func(int) kv.Slot) *memory.Disk {
	t.Helper()
	disk, mint := memory.New(), minter()
	s := open(t, disk, options(1))
	for i := range records {
		mustSubmit(t, s, at(i), false, put(mint, []byte(strconv.Itoa(i)), replaceAll))
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	return disk
}

func optionsWithWarming(room int) storage.Options {
	o := optionsWithCache(newLossyCache(0))
	o.WarmBytes = room
	return o
}

// After warming, reads are served from the cache. A damaged record is counted only once, when it is read.
func TestWarmCache(t *testing.T) {
	const records = 2000
	synctest.Test(t, func(t *testing.T) {
		disk := filledDisk(t, records, spreadSlot)
		if !disk.Flip("r", 700, 200) {
			t.Fatal("nothing to damage")
		}
		s := open(t, disk, optionsWithWarming(1<<20))
		time.Sleep(time.Minute)
		if st := s.Stats(); st.CacheWarm != records-1 || st.Corrupt != 0 {
			t.Errorf("cached %d of %d records and counted %d as corrupt; want all but one, and 0", st.CacheWarm, records, st.Corrupt)
		}
		damaged := 0
		for i := range records {
			if _, err := s.Get(spreadSlot(i)); errors.Is(err, storage.ErrCorrupt) {
				damaged++
			}
		}
		if st := s.Stats(); damaged != 1 || st.Corrupt != 1 || st.CacheMiss != 1 {
			t.Errorf("%d damaged records, %d counted, %d cache misses; want one each", damaged, st.Corrupt, st.CacheMiss)
		}
	})
}

func TestWarmCacheIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := open(t, filledDisk(t, 2000, spreadSlot), optionsWithWarming(50_000))
		time.Sleep(time.Minute)
		if n := s.Stats().CacheWarm; n < 100 || n > 1000 {
			t.Errorf("cached %d records in 50,000 bytes, want 100 to 1000", n)
		}
	})
}

// racingEngine commits writes after a scan has read its records, but before the scan passes them to its
// callback.
type racingEngine struct {
	engine.Engine

	store atomic.Pointer[storage.Store] // store that Scan passes to write; if nil, Scan injects no writes
	write func(*storage.Store)
}

func (e *racingEngine) Scan(from, to []byte, fn func(key, value []byte) error) error {
	type entry struct{ key, value []byte }
	var found []entry
	err := e.Engine.Scan(from, to, func(key, value []byte) error {
		found = append(found, entry{key, value})
		return nil
	})
	if s := e.store.Load(); s != nil && from[0] == 'r' && len(found) > 0 {
		e.write(s)
	}
	for _, x := range found {
		if err := fn(x.key, x.value); err != nil {
			return err
		}
	}
	return err
}

func TestWarmCacheIsNeverStale(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk, mint := filledDisk(t, 10, numberedSlot), minter()
		e := &racingEngine{Engine: disk.Open(), write: func(s *storage.Store) {
			mustSubmit(t, s, numberedSlot(4), false, remove)
			mustSubmit(t, s, numberedSlot(5), false, put(mint, []byte("new"), replaceAll))
		}}
		s, err := storage.Open(e, optionsWithWarming(1<<20))
		if err != nil {
			t.Fatal(err)
		}
		// Cache warming starts after a delay, so its first scan will already see the store.
		e.store.Store(s)
		time.Sleep(time.Minute)
		if n := s.Stats().CacheWarm; n < 5 {
			t.Errorf("only %d records were cached", n)
		}
		if r := mustGet(t, s, numberedSlot(4)); !r.Absent() {
			t.Errorf("the removed key still holds %v", r)
		}
		if r := mustGet(t, s, numberedSlot(5)); len(r.Live) != 1 || string(r.Live[0].Value.Inline) != "new" {
			t.Errorf("the overwritten key holds %v, want the new value", r)
		}
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
}
