package badgerengine

import (
	"sync/atomic"
	"testing"

	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/vclock"
)

// BenchmarkNewKeys inserts new keys until each Merkle leaf holds about 16. A quarter of a million keys in 64
// partitions have the same density as four million keys in 1,024 partitions.
func BenchmarkNewKeys(b *testing.B) {
	const keys, inFlight = 1 << 18, 256
	var actor atomic.Uint64
	mint := func() vclock.Actor { return vclock.Actor(actor.Add(1)) }
	for b.Loop() {
		s, cpu := benchStore(b), cpuTime(b)
		done := make(chan error, inFlight)
		for n := range uint64(keys) {
			if n >= inFlight {
				if err := <-done; err != nil {
					b.Fatal(err)
				}
			}
			at := benchSlot(n)
			at.Partition >>= 4
			u := storage.Update{Slot: at, Size: 100, Apply: overwriteWith(make([]byte, 100), mint), Done: func(err error) { done <- err }}
			if err := s.Submit(u); err != nil {
				b.Fatal(err)
			}
		}
		b.ReportMetric(float64((cpuTime(b)-cpu).Microseconds())/keys, "cpu-µs/key")
	}
}
