package replica

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/vclock"
)

// openQuarantineStore returns a QuarantineStore on an in-memory disk.
func openQuarantineStore(t *testing.T) (QuarantineStore, *memory.Disk) {
	t.Helper()
	disk, random := memory.New(), rand.New(rand.NewPCG(1, 2))
	store, err := storage.Open(disk.Open(), storage.Options{Random: random.Uint64, Now: time.Now})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := store.Close(); err != nil {
			t.Error(err)
		}
	})
	return QuarantineStore{&Replica{store: store}}, disk
}

func (q QuarantineStore) put(t *testing.T, slot kv.Slot, value []byte) {
	t.Helper()
	err := storage.Wait(t.Context(), func(done func(error)) error {
		apply := func(old kv.Record, session uint64) (storage.Change, error) {
			v := kv.Sibling{Kind: kv.KindValue, N: 1, Length: uint64(len(value)), Checksum: kv.Checksum(value), Inline: value}
			next, _ := old.Put(v, old.Clock, session, func() vclock.Actor { return 7 }, time.Time{})
			return storage.Change{Record: next}, nil
		}
		return q.store.Submit(storage.Update{Slot: slot, Sync: true, Done: done, Apply: apply})
	})
	if err != nil {
		t.Fatal(err)
	}
}

func quarantineSlot(slot kv.Slot) kv.Slot {
	return kv.Slot{Target: kv.Quarantine, Partition: slot.Partition, Key: slot.Key}
}

// Each move into quarantine fits into one engine transaction, however large the records and keys are.
func TestQuarantineLargestRecords(t *testing.T) {
	s, _ := openQuarantineStore(t)
	value := bytes.Repeat([]byte("x"), kv.InlineLimit)
	slots := make([]kv.Slot, 256)
	for i := range slots {
		slots[i] = kv.Slot{Partition: 3, Key: kv.Key{Bucket: "b", Name: fmt.Sprintf("%03d%s", i, strings.Repeat("k", 700))}}
		s.put(t, slots[i], value)
	}
	if err := s.MoveToQuarantine(t.Context(), slots); err != nil {
		t.Fatal(err)
	}
	for _, slot := range slots {
		own, err1 := s.store.Get(slot)
		quarantined, err2 := s.store.Get(quarantineSlot(slot))
		if err := errors.Join(err1, err2); err != nil || !own.Absent() || len(quarantined.Live) != 1 ||
			!bytes.Equal(quarantined.Live[0].Value.Inline, value) {
			t.Fatalf("%.5s: %v, still there: %t, in quarantine: %d values", slot.Key.Name, err, !own.Absent(), len(quarantined.Live))
		}
	}
}

// A damaged record in quarantine must not cause the loss of the same key's record outside quarantine.
func TestQuarantineOverDamagedRecord(t *testing.T) {
	s, disk := openQuarantineStore(t)
	slot := kv.Slot{Partition: 3, Key: kv.Key{Bucket: "b", Name: "k"}}
	s.put(t, slot, []byte("the first time"))
	if err := s.MoveToQuarantine(t.Context(), []kv.Slot{slot}); err != nil {
		t.Fatal(err)
	}
	s.put(t, slot, []byte("the second time"))
	if !disk.Flip("h", 0, 200) {
		t.Fatal("nothing is in quarantine")
	}
	if _, err := s.store.Get(quarantineSlot(slot)); !errors.Is(err, storage.ErrCorrupt) {
		t.Fatalf("the damage was not detected: %v", err)
	}
	if err := s.MoveToQuarantine(t.Context(), []kv.Slot{slot}); err != nil {
		t.Fatal(err)
	}
	quarantined, err := s.store.Get(quarantineSlot(slot))
	if err != nil || len(quarantined.Live) != 1 || string(quarantined.Live[0].Value.Inline) != "the second time" {
		t.Errorf("in quarantine: %v, %v", quarantined.Live, err)
	}
}
