package replica

import (
	"errors"
	"testing"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/rebalance/cleanup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// GiveUp removes records from the store and from the Merkle trees, except for records that have changed.
func TestGiveUp(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	records := make([]cleanup.Record, 3)
	for i, k := range r.fill(3, 10) {
		old, err := r.store.Get(r.slot(k))
		if err != nil {
			t.Fatal(err)
		}
		records[i] = cleanup.Record{Partition: r.partition(), Key: k, NMax: 3, Digest: kv.Digest(k, kv.AppendRecord(nil, old))}
	}
	newer, _ := withValue(kv.Record{}, 9, "newer", 3)
	if err := r.put(message.StoreRequest{Key: records[1].Key}, newer); err != nil {
		t.Fatal(err)
	}
	view := r.view
	if n, err := r.GiveUp(t.Context(), view.Digest()+1, records); n != 0 || !errors.Is(err, errViewChanged) {
		t.Errorf("removed %d records under a different view, error %v", n, err)
	}
	if n, err := r.GiveUp(t.Context(), view.Digest(), records); n != 2 || err != nil {
		t.Errorf("removed %d records, want 2, error %v", n, err)
	}
	for i, rec := range records {
		if got, err := r.store.Get(r.slot(rec.Key)); err != nil || got.Absent() != (i != 1) {
			t.Errorf("record %d: %v, %v", i, got, err)
		}
	}
	if n := r.store.CountBelow(r.partition(), 4); n != 1 || r.store.CountBelow(r.partition(), 3) != 0 {
		t.Errorf("the trees have %d records", n)
	}
}
