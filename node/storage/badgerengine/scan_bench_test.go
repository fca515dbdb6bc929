package badgerengine

import (
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/vclock"
)

// BenchmarkScanOutlines scans a set of b.N items, as anti-entropy does. The reported time is per item.
func BenchmarkScanOutlines(b *testing.B) {
	s := benchStore(b)
	item := kv.Sibling{Kind: kv.KindValue, N: 3, WriteID: kv.WriteID{1}}
	rec, _ := kv.Record{}.Put(item, nil, 1, func() vclock.Actor { return 7 }, time.Time{})
	slot := benchSlot(1)
	done := make(chan error, 1)
	const step = 100
	for first := 0; first < b.N; first += step {
		run := func(tx *storage.Tx) error {
			for i := range step {
				at := slot
				at.Key = at.Key.Of(kv.ItemSet, "an item of twenty "+strconv.Itoa(first+i))
				tx.Put(at, storage.Change{Record: rec})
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
	b.ReportAllocs()
	b.ResetTimer()
	read := 0
	err := s.ScanOutlines(slot.Partition, slot.Key.Leaf(), slot.Key.Leaf(), func(kv.Key, kv.Record, uint64) error {
		read++
		return nil
	})
	if err != nil || read < b.N {
		b.Fatal(read, err)
	}
}
