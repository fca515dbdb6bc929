package storage_test

import (
	"errors"
	"slices"
	"strconv"
	"sync"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/memory"
)

func TestTreesCoverOnlyLocalRecords(t *testing.T) {
	disk := memory.New()
	s, mint := open(t, disk, options(1)), minter()
	for i := range 100 {
		mustSubmit(t, s, slot(strconv.Itoa(i)), false, put(mint, []byte("x"), replaceAll))
		mustSubmit(t, s, hint(7, strconv.Itoa(i)), false, put(mint, []byte("x"), replaceAll))
		mustSubmit(t, s, hint(kv.Quarantine, strconv.Itoa(i)), false, put(mint, []byte("x"), replaceAll))
	}
	for i := range 10 {
		mustSubmit(t, s, slot(strconv.Itoa(i)), false, remove)
	}
	checkTrees(t, s, 3)
	roots := s.Trees(3)
	if len(roots) != 1 || roots[0].NMax != 1 || roots[0].Count != 90 {
		t.Fatalf("trees %+v, want one of n 1 with 90 records", roots)
	}
	tree := s.TreeOf(3, 1)
	if tree.Root() != roots[0].Root || tree.Count() != 90 {
		t.Errorf("tree with root %x of %d records", tree.Root(), tree.Count())
	}
	if got := s.Trees(4); got != nil {
		t.Errorf("trees %+v of an empty partition", got)
	}
}

func TestScanLeafFollowsTheTree(t *testing.T) {
	s, mint := open(t, memory.New(), options(1)), minter()
	for i := range 1000 {
		mustSubmit(t, s, slot(strconv.Itoa(i)), false, put(mint, []byte("x"), replaceAll))
	}
	want := s.TreeOf(3, 1)
	for leaf := range merkle.Leaves {
		var got merkle.Leaf
		err := s.ScanLeaf(3, uint8(leaf), func(k kv.Key, r kv.Record, digest uint64) error {
			if k.Leaf() != uint8(leaf) || digest != kv.Digest(k, kv.AppendRecord(nil, r)) {
				t.Errorf("leaf %d holds %v with digest %x", leaf, k, digest)
			}
			got = got.Apply(merkle.Delta{Sum: digest, Count: 1})
			return nil
		})
		if err != nil || got != want[leaf] {
			t.Fatalf("the records of leaf %d give %+v, %v, the tree has %+v", leaf, got, err, want[leaf])
		}
		if empty := s.LeafEmpty(3, uint8(leaf)); empty != (got.Count == 0) || !s.LeafEmpty(4, uint8(leaf)) {
			t.Errorf("leaf %d is empty: %v, it has %d records", leaf, empty, got.Count)
		}
	}
}

// ScanLeaves must be able to resume a partition's scan after any key, and to scan any range of Merkle leaves.
func TestScanLeaves(t *testing.T) {
	s, mint := open(t, memory.New(), options(1)), minter()
	for i := range 300 {
		for _, partition := range []uint16{2, 3, 4} {
			at := slot(strconv.Itoa(i))
			at.Partition = partition
			mustSubmit(t, s, at, false, put(mint, []byte("x"), replaceAll))
		}
	}
	var want []kv.Key
	if err := s.ScanPartition(3, func(k kv.Key, _ kv.Record) error { want = append(want, k); return nil }); err != nil {
		t.Fatal(err)
	}
	scan := func(first, last uint8, after kv.Key, limit int) (got []kv.Key) {
		t.Helper()
		err := s.ScanLeaves(3, first, last, after, func(k kv.Key, r kv.Record, digest uint64) error {
			if digest != kv.Digest(k, kv.AppendRecord(nil, r)) {
				t.Errorf("%v has digest %x", k, digest)
			}
			if len(got) == limit {
				return errEnough
			}
			got = append(got, k)
			return nil
		})
		if err != nil && !errors.Is(err, errEnough) {
			t.Fatal(err)
		}
		return got
	}
	var got []kv.Key
	for after, more := (kv.Key{}), true; more; {
		part := scan(0, 255, after, 7)
		if more = len(part) > 0; more {
			got, after = append(got, part...), part[len(part)-1]
		}
	}
	outlines := 0
	err := s.ScanOutlines(3, 0, 255, func(k kv.Key, r kv.Record, digest uint64) error {
		if complete := mustGet(t, s, kv.Slot{Partition: 3, Key: k}); r.NMax != complete.NMax || !slices.Equal(r.Clock, complete.Clock) ||
			digest != kv.Digest(k, kv.AppendRecord(nil, complete)) {
			t.Errorf("wrong outline of %v: %v with digest %x", k, r, digest)
		}
		outlines++
		return nil
	})
	if err != nil || outlines != len(want) {
		t.Errorf("%d outlines of %d records: %v", outlines, len(want), err)
	}
	if !slices.Equal(got, want) {
		t.Errorf("the resumed scans returned %d records, a single scan %d", len(got), len(want))
	}
	some := slices.DeleteFunc(slices.Clone(want), func(k kv.Key) bool { return k.Leaf() < 10 || k.Leaf() > 20 })
	if got := scan(10, 20, kv.Key{}, 1000); len(some) == 0 || !slices.Equal(got, some) {
		t.Errorf("leaves 10 to 20 hold %v, want %v", got, some)
	}
	wantError(t, "scan after an invalid key", s.ScanLeaves(3, 0, 255, kv.Key{Name: "x"}, nil), storage.ErrBadKey)
}

// A scan reports the damage that it has skipped, even if the callback stops it early.
func TestStoppedScanReportsDamage(t *testing.T) {
	disk, mint := memory.New(), minter()
	s := open(t, disk, options(1))
	for i := range 100 {
		mustSubmit(t, s, slot(strconv.Itoa(i)), true, put(mint, []byte("x"), replaceAll))
	}
	disk.Flip("r", 3, 99)
	seen := 0
	err := s.ScanLeaves(3, 0, 255, kv.Key{}, func(kv.Key, kv.Record, uint64) error {
		if seen++; seen == 50 {
			return errEnough
		}
		return nil
	})
	wantError(t, "scan", err, storage.ErrCorrupt)
	wantError(t, "scan", err, errEnough)
}

var errEnough = errors.New("enough")

// CheckLeaf must succeed on a large Merkle leaf during writes. Afterwards the leaf's Bloom filter must
// contain all its keys, including the new ones, and exclude most other keys.
func TestCheckLargeLeafDuringWrites(t *testing.T) {
	disk := memory.New()
	s := open(t, disk, options(1))
	own, mint := slot("ann"), minter()
	item := func(kind kv.ItemKind, i int) kv.Slot {
		at := own
		at.Key = own.Key.Of(kind, strconv.Itoa(i))
		return at
	}
	for i := range 3000 {
		mustSubmit(t, s, item(kv.ItemSet, i), false, put(mint, []byte("v"), replaceAll))
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	s = open(t, disk, options(2))
	if !s.MayHold(item(kv.ItemSet, 5000)) {
		t.Error("MayHold ruled out a key after a restart, before the leaf was checked")
	}
	stop, checked := make(chan struct{}), make(chan error, 8)
	var writers sync.WaitGroup
	written := 0
	writers.Go(func() {
		for ; ; written++ {
			select {
			case <-stop:
				return
			default:
				if err := submit(s, item(kv.ItemHash, written), false, put(mint, []byte("v"), replaceAll)); err != nil {
					t.Error(err)
				}
			}
		}
	})
	for range cap(checked) {
		go func() { checked <- s.CheckLeaf(own.Partition, own.Key.Leaf()) }()
	}
	for range cap(checked) {
		if err := <-checked; err != nil {
			t.Error(err)
		}
	}
	close(stop)
	writers.Wait()
	for i := range written {
		if !s.MayHold(item(kv.ItemHash, i)) {
			t.Fatalf("MayHold is false for item %d of the %d written during the check", i, written)
		}
	}
	wrong := 0
	for i := 5000; i < 6000; i++ {
		if s.MayHold(item(kv.ItemSet, i)) {
			wrong++
		}
	}
	if wrong > 100 {
		t.Errorf("MayHold is true for %d of 1000 items that never existed", wrong)
	}
}
