package storage_test

import (
	"errors"
	"slices"
	"strconv"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
)

// suspicions records the calls of [storage.Options.OnSuspect].
type suspicions struct {
	leaves []uint8
	lost   int
}

func (s *suspicions) note(_ uint16, leaf uint8, lost bool) {
	s.leaves = append(s.leaves, leaf)
	if lost {
		s.lost++
	}
}

// slotsInOneLeaf returns n slots whose keys belong to the same Merkle leaf.
func slotsInOneLeaf(n int) []kv.Slot {
	slots := []kv.Slot{slot("0")}
	for i := 1; len(slots) < n; i++ {
		if at := slot(strconv.Itoa(i)); at.Key.Leaf() == slots[0].Key.Leaf() {
			slots = append(slots, at)
		}
	}
	return slots
}

// loseRecord makes a record disappear from the disk without causing a read error.
func loseRecord(t *testing.T, disk *memory.Disk, at kv.Slot, among []kv.Slot) {
	t.Helper()
	sorted := slices.SortedFunc(slices.Values(among), compareNames)
	if !disk.Misplace("r", slices.Index(sorted, at), 8*9) {
		t.Fatal("no such record")
	}
}

func compareNames(a, b kv.Slot) int { return slices.Compare([]byte(a.Key.Name), []byte(b.Key.Name)) }

// If the disk has lost a key's record, the store must report the loss before it applies a write to that key,
// because the new record will lack the lost versions. The test covers several Merkle leaf sizes, with and
// without a restart.
func TestWriteOfALostKey(t *testing.T) {
	for _, n := range []int{1, 2, 8, 9, 40} {
		for _, restarts := range []bool{false, true} {
			var found suspicions
			disk, o, slots := memory.New(), options(1), slotsInOneLeaf(n)
			o.OnSuspect = found.note
			s, mint := open(t, disk, o), minter()
			for _, at := range slots {
				mustSubmit(t, s, at, true, put(mint, []byte("x"), replaceAll))
			}
			if restarts {
				if err := s.Close(); err != nil {
					t.Fatal(err)
				}
				s = open(t, disk, o)
			}
			if found.leaves != nil {
				t.Fatalf("%d records, before any was lost: suspected %v", n, found.leaves)
			}
			at := slots[n/2]
			loseRecord(t, disk, at, slots)
			if !s.MayHold(at) {
				t.Errorf("%d records: MayHold is false for the lost key", n)
			}
			mustSubmit(t, s, at, true, func(old kv.Record, session uint64) (storage.Change, error) {
				if found.lost != 1 {
					t.Errorf("%d records, restarts %v: the write was applied before the loss was reported", n, restarts)
				}
				return put(mint, []byte("y"), replaceAll)(old, session)
			})
			noted := false
			err := s.ScanDamagedLeaves(func(_ uint16, leaf uint8) { noted = leaf == at.Key.Leaf() })
			if err != nil || !noted || found.lost != 1 {
				t.Errorf("%d records, restarts %v: reported %+v, marked as damaged %v, %v", n, restarts, found, noted, err)
			}
			checkTrees(t, s, 3)
		}
	}
}

// When a write finds no record, the store checks whether the disk has lost it, which takes a scan. Bloom
// filters of the stored keys must avoid that scan for nearly all new keys.
func TestFiltersExcludeNewKeys(t *testing.T) {
	s, mint := open(t, memory.New(), options(1)), minter()
	missed := 0
	for i := range 4000 {
		at := slot(strconv.Itoa(i))
		if s.MayHold(at) {
			missed++
		}
		mustSubmit(t, s, at, false, put(mint, []byte("x"), replaceAll))
		if !s.MayHold(at) {
			t.Fatal("MayHold is false for an existing record")
		}
	}
	t.Logf("%d false positives among 4000 new keys", missed)
	if missed > 400 {
		t.Errorf("%d false positives among 4000 new keys, want at most 400", missed)
	}
}

// If a write finds no record but the Bloom filter matches its key, the disk may have lost the record.
// Checking that takes a scan of the key's Merkle leaf. If the leaf is large, the write must call OnSuspect
// instead of scanning.
func TestLargeLeafIsReportedAsSuspect(t *testing.T) {
	var found suspicions
	disk, o, slots := memory.New(), options(1), slotsInOneLeaf(1100)
	s, mint := open(t, disk, o), minter()
	for _, at := range slots[:1050] {
		mustSubmit(t, s, at, false, put(mint, []byte("x"), replaceAll))
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	o.OnSuspect = found.note
	s = open(t, disk, o)
	mustSubmit(t, s, slots[1050], false, put(mint, []byte("x"), replaceAll))
	if len(found.leaves) != 1 || found.lost != 0 {
		t.Fatalf("after a restart: got %+v, want one suspected leaf and no loss", found)
	}
	if err := s.CheckLeaf(3, slots[0].Key.Leaf()); err != nil {
		t.Fatal(err)
	}
	for _, at := range slots[1051:] {
		mustSubmit(t, s, at, false, put(mint, []byte("x"), replaceAll))
	}
	if len(found.leaves) > 2 {
		t.Errorf("the leaf is still reported after CheckLeaf: %+v", found)
	}
}

// RebuildLeaf recomputes a Merkle leaf from the records that are still readable. Repeated calls for the same
// damaged record must recompute the leaf only once.
func TestLeafIsRebuiltOnce(t *testing.T) {
	disk, slots := memory.New(), slotsInOneLeaf(40)
	s, mint := open(t, disk, options(1)), minter()
	for _, at := range slots[:2] {
		mustSubmit(t, s, at, true, put(mint, []byte("x"), replaceAll))
	}
	if !disk.Flip("r", 0, 99) {
		t.Fatal("no record to damage")
	}
	for range 3 {
		done := make(chan error, 1)
		err := s.RebuildLeaf(3, slots[0].Key.Leaf(), func(err error) { done <- err })
		if err = errors.Join(err, <-done); err != nil {
			t.Fatal(err)
		}
	}
	if got := s.Stats().Rebuilt; got != 1 {
		t.Errorf("the leaf was rebuilt %d times, want 1", got)
	}
}

// If the disk loses the saved Merkle trees, the records that the trees covered must remain readable.
func TestLostPagesHideNothing(t *testing.T) {
	disk, slots := memory.New(), slotsInOneLeaf(3)
	s, mint := open(t, disk, options(1)), minter()
	mustSubmit(t, s, slots[0], true, put(mint, []byte("x"), replaceAll))
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	eng := disk.Open()
	var b engine.Batch
	err := eng.Scan([]byte("t"), []byte("u"), func(key, _ []byte) error { b.Delete(key); return nil })
	if err = errors.Join(err, eng.Commit(&b, true)); err != nil || b.Len() == 0 {
		t.Fatal(b.Len(), err)
	}
	s = open(t, disk, options(2))
	if !s.LeafEmpty(3, slots[0].Key.Leaf()) {
		t.Fatal("the trees still contain the record")
	}
	for _, at := range slots[1:] {
		mustSubmit(t, s, at, true, put(mint, []byte("x"), replaceAll))
		if mustGet(t, s, slots[0]).Absent() {
			t.Error("an existing record was not found")
		}
	}
}

// A store whose disk has lost the count of how often it was opened must not be mistaken for a new, empty
// store.
func TestLostStartCount(t *testing.T) {
	disk, at := memory.New(), slot("ann")
	s := open(t, disk, options(1))
	mustSubmit(t, s, at, true, put(minter(), []byte("milk"), replaceAll))
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	eng := disk.Open()
	var b engine.Batch
	b.Delete([]byte("sstarts"))
	if err := errors.Join(eng.Commit(&b, true), eng.Close()); err != nil {
		t.Fatal(err)
	}
	s = open(t, disk, options(1))
	if r, err := s.Get(at); err != nil || r.Absent() || !s.MayHold(at) {
		t.Errorf("%+v, %v, may hold %v", r, err, s.MayHold(at))
	}
}
