package replica

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/memory"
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

// compareStored orders the keys of one Merkle tree leaf as the store scans them.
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
			t.Errorf("fallback %v: %v", fallback, got)
		}
	}
	// A replica that is still starting serves records too. It still refuses nodes with a different ring
	// layout.
	r.fake.set(func() { r.fake.unregistered = true })
	if _, _, err := r.Parcels(r.view.Digest(), []kv.Key{key}, false); err != nil {
		t.Error(err)
	}
	_, _, byKey := r.Parcels(1, []kv.Key{key}, false)
	page, _, _, byLeaf := r.LeafParcels(1, 2, 0, []uint8{0}, kv.Key{})
	if len(page) > 0 {
		t.Errorf("returned %v under a different view", page)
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

// When one scan covers several Merkle tree leaves, it returns only the requested leaves, and marks only those
// with damaged records for repair.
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
		if r.fake.IsSuspect(r.partition(), uint8(leaf)) != (uint8(leaf) == keys[4].Leaf()) {
			t.Errorf("leaf %d has the wrong state: only the leaf of %v should be suspect", leaf, keys[4])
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
		before := r.store.Stats().EntriesRead
		got, _, _, err := r.LeafParcels(r.view.Digest(), id, r.slot(first).Partition, allLeaves(), kv.Key{})
		if err != nil || (len(got) == 1) != (id == self) {
			t.Errorf("node %v gets %v, %v", id, got, err)
		}
		if read := r.store.Stats().EntriesRead - before; read != uint64(len(got)) {
			t.Errorf("%d entries were read to send %d records to node %v", read, len(got), id)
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

// A damaged record is never reported as absent, either to a read or to a repair request, and its Merkle tree
// leaf is marked for repair.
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
			if got.InSync || hidden == errors.Is(err, storage.ErrCorrupt) {
				t.Errorf("fetched %+v, %v", got, err)
			}
			if !r.fake.IsSuspect(r.partition(), key.Leaf()) {
				t.Error("the leaf is not marked suspect")
			}
			if hidden {
				return
			}
			parcels, taken, err := r.Parcels(r.view.Digest(), []kv.Key{key}, false)
			if len(parcels) != 0 || taken != 1 || err != nil {
				t.Errorf("returned %v, %d, %v", parcels, taken, err)
			}
			parcels, _, damaged, err := r.LeafParcels(r.view.Digest(), 2, r.partition(), []uint8{key.Leaf()}, kv.Key{})
			if len(parcels) != 0 || !damaged || err != nil {
				t.Errorf("returned %v, damaged %v, %v", parcels, damaged, err)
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

// If a key in a damaged Merkle tree leaf has no record, the record may have been lost. A "not found" reply
// may then count toward a quorum only if the store knows that the key never existed. The store keeps that
// knowledge in memory, so a restart clears it.
func TestAbsentKeyInDamagedLeaf(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	if err := r.put(message.StoreRequest{}, rec); err != nil {
		t.Fatal(err)
	}
	r.corruptRecord(key, true)
	for _, known := range []bool{true, false} {
		got, err := r.Fetch(message.FetchRequest{Fence: r.fence(), Key: r.keyInSameLeaf(key)})
		if err != nil || got.InSync != known || r.fake.IsSuspect(r.partition(), key.Leaf()) == known {
			t.Errorf("known to be absent %v: %+v, %v", known, got, err)
		}
		r.open(storage.Options{})
	}
}

// mergeRecords merges records of the test key as if they came from a node that has the given large values.
func (r *testReplica) mergeRecords(blobs []kv.Blob, records ...kv.Record) []error {
	parcels := make([]kv.Parcel, len(records))
	for i, rec := range records {
		parcels[i] = kv.Parcel{Key: key, Record: kv.AppendRecord(nil, rec)}
	}
	return r.MergeParcels(r.tb.Context(), r.view.Digest(), parcels, valuesOf(blobs))
}

var errGone = errors.New("the value is gone")

func valuesOf(blobs []kv.Blob) ValueFetcher {
	return func(_ context.Context, _ kv.Key, v kv.Version) ([]byte, error) {
		i := slices.IndexFunc(blobs, func(b kv.Blob) bool { return b.Dot == v.Dot })
		if i < 0 {
			return nil, errGone
		}
		return blobs[i].Data, nil
	}
}

func TestMergeParcels(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	a, _ := withValue(kv.Record{}, 1, "a", 3)
	b, _ := withValue(kv.Record{}, 2, "b", 3)
	if err := errors.Join(r.mergeRecords(nil, a, b, a)...); err != nil {
		t.Fatal(err)
	}
	if got := inlineValues(r.fetch(false)); !slices.Equal(got, []string{"a", "b"}) {
		t.Errorf("holds %q", got)
	}
	errs := r.MergeParcels(t.Context(), r.view.Digest(), []kv.Parcel{{Key: key, Record: []byte{9}}, {Key: key}}, nil)
	if errs[0] == nil || errs[1] != nil {
		t.Errorf("merge of an invalid and an empty record: got %v, want an error and nil", errs)
	}
	stale := r.MergeParcels(t.Context(), 1, []kv.Parcel{{Key: key}}, nil)
	if _, ok := errors.AsType[*message.StaleViewError](stale[0]); !ok {
		t.Errorf("under another view: %v", stale)
	}
}

// Merged records survive a crash only after Sync.
func TestSync(t *testing.T) {
	a, _ := withValue(kv.Record{}, 1, "a", 3)
	for _, synced := range []bool{false, true} {
		r := newTestReplica(t, storage.Options{})
		if err := errors.Join(r.mergeRecords(nil, a)...); err != nil {
			t.Fatal(err)
		}
		if synced {
			if err := r.Sync(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		r.disk.Crash(memory.LoseAll)
		r.open(storage.Options{})
		if kept := !r.fetch(false).Absent(); kept != synced {
			t.Errorf("synced %v, kept %v", synced, kept)
		}
	}
}

// A node merges only the records of keys that it owns or already holds. It checks the ring layout again at
// commit time.
func TestMergeOfUnownedKey(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	r.view = viewOf(t, 4, 1)
	k := r.keyOwned(3)
	narrow, _ := withValue(kv.Record{}, 1, "v", 3)
	wide, _ := withValue(kv.Record{}, 2, "w", 4)
	take := func(rec kv.Record) error {
		return r.MergeParcels(t.Context(), r.view.Digest(), []kv.Parcel{{Key: k, Record: kv.AppendRecord(nil, rec)}}, nil)[0]
	}
	if err := take(narrow); !errors.Is(err, message.ErrNotOwner) {
		t.Errorf("not owned: %v", err)
	}
	for _, rec := range []kv.Record{wide, narrow} {
		if err := take(rec); err != nil {
			t.Errorf("owned or held: %v", err)
		}
	}
	old, next := r.view, viewOf(t, 4, 2)
	r.viewReads, r.onViewRead = 0, func(nth int) {
		if nth >= 2 {
			r.view = next
		}
	}
	errs := r.MergeParcels(t.Context(), old.Digest(), []kv.Parcel{{Key: k, Record: kv.AppendRecord(nil, narrow)}}, nil)
	if _, ok := errors.AsType[*message.StaleViewError](errs[0]); !ok {
		t.Errorf("the view changed before the commit: got %v, want StaleViewError", errs)
	}
}

// A merge fetches only the large values that are missing. A record whose value cannot be fetched is rejected
// without affecting the other records.
func TestMergeFetchesValues(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	big := string(bytes.Repeat([]byte("big"), kv.InlineLimit))
	a, blobA := withValue(kv.Record{}, 1, big+"a", 3)
	b, blobB := withValue(a, 2, big+"b", 3)
	c, _ := withValue(kv.Record{}, 3, big+"c", 3)
	small, _ := withValue(kv.Record{}, 4, "small", 3)
	errs := r.mergeRecords([]kv.Blob{blobA}, a, c, small)
	if errs[0] != nil || !errors.Is(errs[1], errGone) || errs[2] != nil {
		t.Fatal(errs)
	}
	// omit the large value of record a, which is already stored
	if err := errors.Join(r.mergeRecords([]kv.Blob{blobB}, b)...); err != nil {
		t.Fatal(err)
	}
	other, _ := withValue(kv.Record{}, 5, big+"d", 3)
	if err := r.mergeRecords([]kv.Blob{{Dot: other.Live[0].Dot, Data: []byte("other")}}, other)[0]; !errors.Is(err, storage.ErrBadBlob) {
		t.Errorf("merge with a wrong value: got %v, want ErrBadBlob", err)
	}
	held := r.fetch(false)
	for _, blob := range []kv.Blob{blobA, blobB} {
		i := slices.IndexFunc(held.Live, func(v kv.Version) bool { return v.Dot == blob.Dot })
		if got, err := r.ValueOf(key, 0, held.Live[i]); err != nil || !bytes.Equal(got, blob.Data) {
			t.Errorf("%d bytes, %v", len(got), err)
		}
	}
	if len(held.Live) != 3 {
		t.Errorf("%d siblings", len(held.Live))
	}
}

// A merge fetches a limited number of values concurrently.
// Large values count toward the size of a page, and are fetched in bounded groups.
func TestLargeValuesTravelInBatches(t *testing.T) {
	for size, perPage := range map[int]int{24 << 10: 43, 2 << 20: minPageRecords} {
		synctest.Test(t, func(t *testing.T) {
			source, r := newTestReplica(t, storage.Options{}), newTestReplica(t, storage.Options{})
			keys, blobs := make([]kv.Key, 2*perPage), make([]kv.Blob, 0, 2*perPage)
			for i := 0; len(blobs) < len(keys); i++ {
				if k := (kv.Key{Bucket: "b", Name: fmt.Sprint("k", i)}); r.slot(k).Partition == r.partition() {
					rec, blob := withValue(kv.Record{}, vclock.Actor(i+1), strings.Repeat("v", size), 3)
					keys[len(blobs)], blobs = k, append(blobs, blob)
					if err := source.put(message.StoreRequest{Key: k, Blobs: []kv.Blob{blob}}, rec); err != nil {
						t.Fatal(err)
					}
				}
			}
			page, more, _, err := source.LeafParcels(r.view.Digest(), self, r.partition(), allLeaves(), kv.Key{})
			first, _, _ := source.Parcels(r.view.Digest(), keys, false)
			second, _, _ := source.Parcels(r.view.Digest(), keys[len(first):], false)
			if err != nil || !more || len(page) != perPage || len(first) != perPage {
				t.Fatalf("pages of %d and %d values of %d bytes: %v", len(page), len(first), size, err)
			}
			began := time.Now()
			fetch := func(ctx context.Context, k kv.Key, v kv.Version) ([]byte, error) {
				time.Sleep(time.Second)
				return valuesOf(blobs)(ctx, k, v)
			}
			errs := r.MergeParcels(t.Context(), r.view.Digest(), append(first, second...), fetch)
			trips := 2 * ((perPage + maxValueFetches - 1) / maxValueFetches)
			if err := errors.Join(errs...); err != nil || time.Since(began) != time.Duration(trips)*time.Second {
				t.Errorf("fetching two pages of values of %d bytes took %v, want %d s: %v", size, time.Since(began), trips, err)
			}
		})
	}
}

// Repairing a damaged record takes two merges. The first fails, and marks the record's Merkle tree leaf as
// suspected of data loss. The second replaces the record. While the leaf is marked, reads of the key do not
// count toward a quorum.
func TestDamagedRecordIsReplaced(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	if err := r.put(message.StoreRequest{}, rec); err != nil {
		t.Fatal(err)
	}
	r.corruptRecord(key, false)
	if err := r.mergeRecords(nil, rec)[0]; !errors.Is(err, storage.ErrCorrupt) {
		t.Errorf("first merge into a damaged record: got %v, want ErrCorrupt", err)
	}
	if err := r.mergeRecords(nil, rec)[0]; err != nil {
		t.Fatal(err)
	}
	got, err := r.Fetch(message.FetchRequest{Fence: r.fence(), Key: key})
	if err != nil || !slices.Equal(inlineValues(got.Record), []string{"v"}) || got.InSync {
		t.Errorf("%+v, %v", got, err)
	}
	if err := r.store.CheckLeaf(r.partition(), key.Leaf()); err != nil {
		t.Error(err)
	}
}

// If the store's queue is full, MergeParcels waits for one of its own queued merges to finish. It fails if it
// has none in the queue.
func TestMergeIntoABusyStore(t *testing.T) {
	records := make([]kv.Record, 40)
	for i := range records {
		records[i], _ = withValue(kv.Record{}, vclock.Actor(i+1), "v", 3)
	}
	r := newTestReplica(t, storage.Options{QueueLen: 4})
	if err := errors.Join(r.mergeRecords(nil, records...)...); err != nil {
		t.Fatal(err)
	}
	release := r.blockStore()
	for range 4 {
		if err := r.reapNumbers.submitRaise(1, 1, func(error) {}); err != nil {
			t.Fatal(err)
		}
	}
	err := r.mergeRecords(nil, records[0])[0]
	if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeOverloaded || e.RetryAfter == 0 {
		t.Errorf("%v", err)
	}
	release()
}

// A merge returns when its context is done, even if the store is blocked.
func TestMergeEndsInTime(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	release := r.blockStore()
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	errs := r.MergeParcels(ctx, r.view.Digest(), []kv.Parcel{{Key: key, Record: kv.AppendRecord(nil, rec)}}, nil)
	if err := errors.Join(errs[0], r.Sync(ctx)); !errors.Is(errs[0], errMergePending) || !errors.Is(err, context.DeadlineExceeded) {
		t.Error(err)
	}
	release()
}

func TestUnsynced(t *testing.T) {
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	keep := func(old slotState) (kv.Record, []kv.Blob, error) { return old.Record, nil, nil }
	for _, tt := range []struct {
		sync   bool
		choice message.Durability
		noted  bool
	}{
		{true, message.DurabilityDefault, false},
		{true, message.DurabilityAsync, true},
		{false, message.DurabilityDefault, true},
		{false, message.DurabilitySync, false},
	} {
		r := newTestReplica(t, storage.Options{})
		r.sync = tt.sync
		assign := func() error {
			done := make(chan error, 1)
			req := message.AssignRequest{
				Slots: []kv.Slot{r.slot(key)}, Fence: r.view.Digest(), Durability: tt.choice,
				Decide: decideOne(r.slot(key), keep), Done: func(err error) { done <- err },
			}
			if err := r.Assign(req); err != nil {
				return err
			}
			return <-done
		}
		for _, refusal := range []error{nil, errors.New("input/output error")} {
			r.fake.set(func() { r.fake.unsynced, r.fake.unsyncedErr = 0, refusal })
			for name, err := range map[string]error{"store": r.put(message.StoreRequest{Durability: tt.choice}, rec), "assign": assign()} {
				if refused := err != nil; refused != (tt.noted && refusal != nil) || refused && !errors.Is(err, refusal) {
					t.Errorf("default sync %v, durability %v: %s: %v", tt.sync, tt.choice, name, err)
				}
			}
			if noted := r.fake.unsynced == 2; noted != tt.noted {
				t.Errorf("default sync %v, durability %v: noted %d times", tt.sync, tt.choice, r.fake.unsynced)
			}
		}
	}
}

// Step must change records and advance the tombstone garbage collection round in one atomic write.
// Afterwards, the replica must reject records from an earlier round.
func TestStep(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	rec, _ := withValue(kv.Record{}, 1, "v", 3)
	if err := r.put(message.StoreRequest{}, rec); err != nil {
		t.Fatal(err)
	}
	err := r.Step(t.Context(), true, func(tx reap.Tx) error {
		got, err := tx.Get(r.slot(key))
		number, numberErr := tx.ReapNumber(r.partition())
		if err != nil || numberErr != nil || got.Absent() || number != 0 {
			t.Errorf("%v, %d, %v, %v", got, number, err, numberErr)
		}
		tx.Put(r.slot(key), kv.Record{})
		tx.Raise(r.partition(), 5)
		number, err = tx.ReapNumber(r.partition())
		if number != 5 || err != nil {
			t.Errorf("raised to %d, %v", number, err)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if !r.fetch(false).Absent() || r.ReapNumber(r.partition()) != 5 {
		t.Errorf("holds %v, number %d", r.fetch(false), r.ReapNumber(r.partition()))
	}
	if err := r.put(message.StoreRequest{Reap: 4}, rec); staleNumber(err) != 5 {
		t.Error(err)
	}
	refusal := errors.New("no")
	err = r.Step(t.Context(), true, func(tx reap.Tx) error {
		tx.Raise(r.partition(), 6)
		return refusal
	})
	if n, settled := r.reapNumbers.getKnown(r.partition()); !errors.Is(err, refusal) || n != 5 || !settled {
		t.Errorf("%v, number %d, settled %v", err, n, settled)
	}
}

// The replica holds the merge of all records that it received, regardless of their order and of duplicates.
func TestMergeParcelsIsTheMerge(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		r := newTestReplica(t, storage.Options{})
		var want kv.Record
		var sent []kv.Record //nolint:prealloc // the number is drawn
		for i := range rapid.IntRange(1, 8).Draw(rt, "writes") {
			base := kv.Record{}
			if len(sent) > 0 && rapid.Bool().Draw(rt, "on top") {
				base = rapid.SampledFrom(sent).Draw(rt, "of")
			}
			rec, _ := withValue(base, vclock.Actor(i+1), "v", 3)
			sent = append(sent, rec)
		}
		order := rapid.SliceOfN(rapid.SampledFrom(sent), 1, 20).Draw(rt, "order")
		for _, rec := range order {
			want = want.Merge(rec)
		}
		if err := errors.Join(r.mergeRecords(nil, order...)...); err != nil {
			rt.Fatal(err)
		}
		if got := r.fetch(false); !bytes.Equal(kv.AppendRecord(nil, got), kv.AppendRecord(nil, want)) {
			rt.Fatalf("holds\n%+v\nwant\n%+v", got, want)
		}
	})
}
