package badgerengine

import (
	"math/rand/v2"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/vclock"
)

// BenchmarkHasItems looks up collection items of keys that have none, as tombstone garbage collection does
// for each deleted key. The store holds an equal number of keys that have one item.
func BenchmarkHasItems(b *testing.B) {
	s := benchStore(b)
	rec, _ := kv.Record{}.Put(kv.Sibling{Kind: kv.KindValue, N: 3}, nil, 1, func() vclock.Actor { return 7 }, time.Time{})
	done := make(chan error, 1)
	each := func(n, step int, do func(tx *storage.Tx, i uint64) error) {
		for first := 0; first < n; first += step {
			run := func(tx *storage.Tx) error {
				for i := range step {
					if err := do(tx, uint64(first+i)); err != nil {
						return err
					}
				}
				return nil
			}
			if err := s.SubmitStep(storage.Step{Run: run, Done: func(err error) { done <- err }}); err != nil {
				b.Fatal(err)
			}
			if err := <-done; err != nil {
				b.Fatal(err)
			}
		}
	}
	each(benchKeys, 100, func(tx *storage.Tx, i uint64) error {
		slot := benchSlot(i)
		if i%2 == 0 {
			slot.Key = slot.Key.Of(kv.ItemSet, strconv.FormatUint(i, 10))
		}
		tx.Put(slot, storage.Change{Record: rec})
		return nil
	})
	rnd := rand.New(rand.NewPCG(1, 1))
	b.ResetTimer()
	each(b.N, 256, func(tx *storage.Tx, _ uint64) error {
		slot := benchSlot(rnd.Uint64N(benchKeys) | 1)
		for kind := kv.ItemSet; kind <= kv.ItemReceipt; kind++ {
			if found, err := tx.HasItems(slot.Partition, slot.Key, kind, ""); found || err != nil {
				b.Error(found, err)
			}
		}
		return nil
	})
}
