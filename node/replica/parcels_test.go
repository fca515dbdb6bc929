package replica

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/vclock"
)

// fill stores count records in the partition of the test key, each with n=3 and one value of size bytes. It
// returns their keys in the store's scan order.
func (r *testReplica) fill(count, size int) []kv.Key {
	r.tb.Helper()
	keys := make([]kv.Key, 0, count)
	for i := 0; len(keys) < count; i++ {
		k := kv.Key{Bucket: "b", Name: fmt.Sprintf("k%d", i)}
		if r.slot(k).Partition != r.partition() {
			continue
		}
		rec, _ := withValue(kv.Record{}, vclock.Actor(i+1), string(bytes.Repeat([]byte{'v'}, size)), 3)
		if err := r.put(message.StoreRequest{Key: k}, rec); err != nil {
			r.tb.Fatal(err)
		}
		keys = append(keys, k)
	}
	slices.SortFunc(keys, byLeaf)
	return keys
}

func byLeaf(a, b kv.Key) int {
	if d := int(a.Leaf()) - int(b.Leaf()); d != 0 {
		return d
	}
	return compareStored(a, b)
}

// compareStored orders the keys of one leaf in the store's scan order.
func compareStored(a, b kv.Key) int {
	return cmp.Or(cmp.Compare(len(a.Bucket), len(b.Bucket)), strings.Compare(a.Bucket, b.Bucket), strings.Compare(a.Name, b.Name))
}

func allLeaves() []uint8 {
	leaves := make([]uint8, 256)
	for i := range leaves {
		leaves[i] = uint8(i)
	}
	return leaves
}

func keysOf(parcels []kv.Parcel) []kv.Key {
	keys := make([]kv.Key, 0, len(parcels))
	for _, p := range parcels {
		keys = append(keys, p.Key)
	}
	return keys
}

func TestParcels(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	own, _ := withValue(kv.Record{}, 1, "own", 3)
	hint, _ := withValue(kv.Record{}, 2, "for 2", 3)
	former, _ := withValue(kv.Record{}, 3, "for 9, which was an owner", 3)
	err := storage.Wait(t.Context(), func(done func(error)) error {
		return r.store.Submit(storage.Update{
			Slot: slotOf(r.view, key, 9), Done: done,
			Apply: func(kv.Record, uint64) (storage.Change, error) { return storage.Change{Record: former}, nil },
		})
	})
	if err := errors.Join(err, r.put(message.StoreRequest{}, own), r.put(message.StoreRequest{Target: 2}, hint)); err != nil {
		t.Fatal(err)
	}
	r.raiseTo(4)
	absent := kv.Key{Bucket: "b", Name: "absent"}
	for fallback, want := range map[bool]kv.Record{false: own, true: own.Merge(hint).Merge(former)} {
		got, taken, err := r.Parcels(r.view.Digest(), []kv.Key{absent, key}, fallback)
		if err != nil || taken != 2 || !slices.Equal(keysOf(got), []kv.Key{absent, key}) {
			t.Fatalf("%v, %d, %v", got, taken, err)
		}
		if len(got[0].Record) != 0 || got[0].Reap != 0 || got[1].Reap != 4 || !bytes.Equal(got[1].Record, kv.AppendRecord(nil, want)) {
			t.Errorf("stand-in %v: %v", fallback, got)
		}
	}
	// An unregistered replica still serves records, but only under its own view.
	r.fake.set(func() { r.fake.unregistered = true })
	if _, _, err := r.Parcels(r.view.Digest(), []kv.Key{key}, false); err != nil {
		t.Error(err)
	}
	_, _, byKey := r.Parcels(1, []kv.Key{key}, false)
	page, _, _, byLeaf := r.LeafParcels(1, 2, 0, []uint8{0}, kv.Key{})
	if len(page) > 0 {
		t.Errorf("told of %v", page)
	}
	for _, err := range []error{byKey, byLeaf} {
		if stale, ok := errors.AsType[*message.StaleViewError](err); !ok || stale.View.Digest() != r.view.Digest() {
			t.Error(err)
		}
	}
}

func TestPagesOfKeys(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	keys := r.fill(700, 4000) // 2.8 MB in total
	var sizes []int
	for left := keys; len(left) > 0; {
		got, taken, err := r.Parcels(r.view.Digest(), left, false)
		if err != nil || !slices.Equal(keysOf(got), left[:taken]) {
			t.Fatal(taken, err)
		}
		sizes = append(sizes, taken)
		left = left[taken:]
	}
	if len(sizes) != 3 || sizes[0] < 250 || sizes[0] > 263 {
		t.Errorf("pages of %v", sizes)
	}
}

func TestPagesOfLeaves(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	keys := r.fill(700, 4000)
	r.raiseTo(9)
	var got []kv.Key
	var after kv.Key
	pages := 0
	for leaves, more := allLeaves(), true; more; pages++ {
		var page []kv.Parcel
		var err error
		page, more, _, err = r.LeafParcels(r.view.Digest(), 2, r.partition(), leaves, after)
		if err != nil || page[0].Reap != 9 {
			t.Fatal(err)
		}
		got = append(got, keysOf(page)...)
		after = got[len(got)-1]
		leaves = leaves[slices.Index(leaves, after.Leaf()):]
	}
	if pages != 3 || !slices.Equal(got, keys) {
		t.Errorf("%d keys on %d pages, want %d on 3, in order", len(got), pages, len(keys))
	}
	only := keys[100].Leaf()
	page, more, damaged, err := r.LeafParcels(r.view.Digest(), 2, r.partition(), []uint8{only}, kv.Key{})
	if err != nil || more || damaged || slices.ContainsFunc(page, func(p kv.Parcel) bool { return p.Key.Leaf() != only }) || len(page) == 0 {
		t.Errorf("%d records of one leaf, more %v, damaged %v, %v", len(page), more, damaged, err)
	}
}

// When one scan covers several leaves, only the requested leaves are returned, and only the leaves with
// damaged records become suspect.
func TestScanOfSeveralLeaves(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	keys := r.fill(60, 100)
	some := []uint8{keys[0].Leaf(), keys[2].Leaf(), keys[3].Leaf(), keys[9].Leaf()}
	page, more, damaged, err := r.LeafParcels(r.view.Digest(), 2, r.partition(), slices.Compact(some), kv.Key{})
	want := slices.DeleteFunc(slices.Clone(keys), func(k kv.Key) bool { return !slices.Contains(some, k.Leaf()) })
	if err != nil || more || damaged || !slices.Equal(keysOf(page), want) {
		t.Errorf("%v, more %v, damaged %v, %v; want %v", keysOf(page), more, damaged, err, want)
	}
	r.corruptRecord(keys[4], false)
	page, _, damaged, err = r.LeafParcels(r.view.Digest(), 2, r.partition(), allLeaves(), kv.Key{})
	if err != nil || !damaged || len(page) != len(keys)-1 {
		t.Errorf("%d records of %d, damaged %v, %v", len(page), len(keys), damaged, err)
	}
	for leaf := range 256 {
		if r.fake.Doubted(r.partition(), uint8(leaf)) != (uint8(leaf) == keys[4].Leaf()) {
			t.Errorf("leaf %d is doubted, or the one of %v is not", leaf, keys[4])
		}
	}
}

// LeafParcels returns only the records that the requesting node owns.
func TestLeavesForAnOwner(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	owners := r.view.Active()[0].Owners(0)
	first := r.keyOwned(0)
	rec, _ := withValue(kv.Record{}, 1, "v", 1)
	if err := r.put(message.StoreRequest{Key: first}, rec); err != nil || len(owners) != 3 {
		t.Fatal(owners, err)
	}
	for _, id := range r.view.Active()[0].Owners(r.view.Active()[0].Partition(first.Hash())) {
		got, _, _, err := r.LeafParcels(r.view.Digest(), id, r.slot(first).Partition, allLeaves(), kv.Key{})
		if err != nil || (len(got) == 1) != (id == self) {
			t.Errorf("node %v gets %v, %v", id, got, err)
		}
	}
}

// corruptRecord simulates a bad disk. It deletes the stored record of a key if hidden is set, and otherwise
// flips one of its bits.
func (r *testReplica) corruptRecord(key kv.Key, hidden bool) {
	r.tb.Helper()
	var batch engine.Batch
	err := r.engine.Scan([]byte{'r'}, []byte{'s'}, func(k, v []byte) error {
		switch {
		case !bytes.HasSuffix(k, []byte("b"+key.Name)):
		case hidden:
			batch.Delete(bytes.Clone(k))
		default:
			v = bytes.Clone(v)
			v[len(v)/2] ^= 4
			batch.Set(bytes.Clone(k), v)
		}
		return nil
	})
	if err == nil && batch.Len() == 1 {
		err = r.engine.Commit(&batch, true)
	}
	if err != nil || batch.Len() != 1 {
		r.tb.Fatal(batch.Len(), err)
	}
}

// A damaged record is never reported as absent, either to a read or to a pull, and its leaf becomes suspect.
func TestDamagedRecords(t *testing.T) {
	for _, hidden := range []bool{false, true} {
		t.Run(fmt.Sprintf("hidden %v", hidden), func(t *testing.T) {
			r := newTestReplica(t, storage.Options{})
			rec, _ := withValue(kv.Record{}, 1, "v", 3)
			if err := r.put(message.StoreRequest{}, rec); err != nil {
				t.Fatal(err)
			}
			r.corruptRecord(key, hidden)
			got, err := r.Fetch(message.FetchRequest{Fence: r.fence(), Key: key})
			if got.Standing || hidden == errors.Is(err, storage.ErrCorrupt) {
				t.Errorf("fetched %+v, %v", got, err)
			}
			if !r.fake.Doubted(r.partition(), key.Leaf()) {
				t.Error("the leaf is not doubted")
			}
			if hidden {
				return
			}
			parcels, taken, err := r.Parcels(r.view.Digest(), []kv.Key{key}, false)
			if len(parcels) != 0 || taken != 1 || err != nil {
				t.Errorf("told of %v, %d, %v", parcels, taken, err)
			}
			parcels, _, damaged, err := r.LeafParcels(r.view.Digest(), 2, r.partition(), []uint8{key.Leaf()}, kv.Key{})
			if len(parcels) != 0 || !damaged || err != nil {
				t.Errorf("told of %v, damaged %v, %v", parcels, damaged, err)
			}
		})
	}
}

// keyInSameLeaf returns a different key in the same partition and Merkle tree leaf.
func (r *testReplica) keyInSameLeaf(key kv.Key) kv.Key {
	other := kv.Key{Bucket: "b"}
	for i := 0; other.Name == "" || r.slot(other).Partition != r.slot(key).Partition || other.Leaf() != key.Leaf(); i++ {
		other.Name = strconv.Itoa(i)
	}
	return other
}

// A missing key in a damaged leaf counts as absent while the store knows that the key never existed. A
// restart loses that knowledge.
func TestAbsentKeyInDamagedLeaf(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	if err := r.put(message.StoreRequest{}, rec); err != nil {
		t.Fatal(err)
	}
	r.corruptRecord(key, true)
	for _, known := range []bool{true, false} {
		got, err := r.Fetch(message.FetchRequest{Fence: r.fence(), Key: r.keyInSameLeaf(key)})
		if err != nil || got.Standing != known || r.fake.Doubted(r.partition(), key.Leaf()) == known {
			t.Errorf("known to be absent %v: %+v, %v", known, got, err)
		}
		r.open(storage.Options{})
	}
}
