package replica

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/vclock"
)

// Reading a damaged large value schedules a check, and storing another node's copy restores the value.
func TestLostValue(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	big := bytes.Repeat([]byte("big"), kv.InlineLimit)
	rec, blob := withValue(kv.Record{}, 1, string(big), 3)
	if err := r.put(message.StoreRequest{Blobs: []kv.Blob{blob}}, rec); err != nil {
		t.Fatal(err)
	}
	req := message.ValueRequest{Fence: r.fence(), Key: key, Dot: blob.Dot, Length: uint64(len(big)), Checksum: kv.Checksum(big)}
	other := req
	other.Dot.Counter++
	if _, err := r.Value(other); !errors.Is(err, storage.ErrNotFound) || len(r.suspects) > 0 {
		t.Errorf("a value that it never had: %v, suspects %v", err, r.suspects)
	}
	r.disk.Flip("v", 0, 777)
	if _, err := r.Value(req); !errors.Is(err, storage.ErrCorrupt) {
		t.Errorf("a damaged value: %v", err)
	}
	if want := [2]int{int(r.partition()), int(key.Leaf())}; len(r.suspects) != 1 || r.suspects[0] != want {
		t.Errorf("suspects %v, want %v", r.suspects, want)
	}
	if r.fake.Doubted(r.partition(), key.Leaf()) {
		t.Error("records are doubted for a value")
	}
	if err := r.RepairValue(t.Context(), key, rec.Live[0], big[1:]); err == nil {
		t.Error("another value was taken")
	}
	if err := r.RepairValue(t.Context(), key, rec.Live[0], big); err != nil {
		t.Fatal(err)
	}
	if got, err := r.Value(req); err != nil || !bytes.Equal(got, big) {
		t.Errorf("%d bytes, %v", len(got), err)
	}

	// Repairing a value that has since been replaced has no effect.
	next, _ := rec.Put(kv.Sibling{Kind: kv.KindTombstone, N: 3}, rec.Clock, 1, func() vclock.Actor { return 3 }, time.Time{})
	if err := r.put(message.StoreRequest{}, next); err != nil {
		t.Fatal(err)
	}
	if err := r.RepairValue(t.Context(), key, rec.Live[0], big); err != nil {
		t.Error(err)
	}
	if got := r.fetch(false); len(got.Live) != 1 || got.Live[0].Value.Kind != kv.KindTombstone {
		t.Errorf("the old value came back: %v", got)
	}
	if _, err := r.Value(req); !errors.Is(err, storage.ErrNotFound) || len(r.suspects) != 1 {
		t.Errorf("a value that was replaced: %v, suspects %v", err, r.suspects)
	}
}
