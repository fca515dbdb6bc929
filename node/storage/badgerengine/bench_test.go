package badgerengine

import (
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/recordcache"
	"github.com/starling-kv/starling/vclock"
)

const benchKeys = 100_000

func benchStore(b *testing.B) *storage.Store {
	b.Helper()
	d := newDisk(b)
	e, err := d.openWith(Options{})
	if err != nil {
		b.Fatal(err)
	}
	random := rand.New(rand.NewPCG(1, 2))
	s, err := storage.Open(e, storage.Options{Random: random.Uint64, Now: time.Now, Free: d.live.dir.Free, LowWater: 1 << 30})
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() {
		if err := s.Close(); err != nil {
			b.Error(err)
		}
	})
	return s
}

func benchSlot(n uint64) kv.Slot {
	k := kv.Key{Bucket: "bench", Name: fmt.Sprintf("key-%012d", n)}
	return kv.Slot{Partition: uint16(k.Hash() >> 54), Key: k}
}

// overwriteWith returns an update function that replaces a key's current value, like a client write with an
// up-to-date context token.
func overwriteWith(value []byte, mint func() vclock.Actor) func(kv.Record, uint64) (storage.Change, error) {
	return func(old kv.Record, session uint64) (storage.Change, error) {
		s := kv.Sibling{Kind: kv.KindValue, N: 3, Length: uint64(len(value)), Inline: value}
		next, _ := old.Put(s, old.Clock, session, mint, time.Time{})
		return storage.Change{Record: next}, nil
	}
}

// BenchmarkUpdate measures 64 concurrent writers, each with one update in flight.
func BenchmarkUpdate(b *testing.B) {
	for _, size := range []int{100, 1024} {
		for _, sync := range []bool{false, true} {
			b.Run(fmt.Sprintf("%dB/sync=%v", size, sync), func(b *testing.B) {
				s := benchStore(b)
				before, cpu := s.Stats(), cpuTime(b)
				b.ResetTimer()
				submitUpdates(b, s, b.N, size, sync)
				b.StopTimer()
				n, after := float64(b.N), s.Stats()
				b.ReportMetric(n/b.Elapsed().Seconds(), "updates/s")
				b.ReportMetric(n/float64(after.Commits-before.Commits), "updates/commit")
				b.ReportMetric(float64((cpuTime(b)-cpu).Microseconds())/n, "cpu-µs/op")
				b.ReportMetric(0, "ns/op")
			})
		}
	}
}

// submitUpdates submits n updates of random keys and waits for them.
func submitUpdates(b *testing.B, s *storage.Store, n, size int, sync bool) {
	b.Helper()
	submitUpdatesFor(b, s, 0, n, size, sync)
}

// submitUpdatesFor is like submitUpdates, but writes hint records (records held for an unreachable node) for
// the node with the id target. A target of 0 writes this node's own records.
func submitUpdatesFor(b *testing.B, s *storage.Store, target kv.NodeID, n, size int, sync bool) {
	b.Helper()
	var actor atomic.Uint64
	mint := func() vclock.Actor { return vclock.Actor(actor.Add(1)) }
	runWorkers(n, func(random *rand.Rand, next func() bool) {
		done := make(chan error, 1)
		value := make([]byte, size)
		for next() {
			at := benchSlot(random.Uint64N(benchKeys))
			at.Target = target
			u := storage.Update{
				Slot: at, Sync: sync, Size: size,
				Apply: overwriteWith(value, mint), Done: func(err error) { done <- err },
			}
			err := s.Submit(u)
			if err == nil {
				err = <-done
			}
			if err != nil {
				b.Error(err)
				return
			}
		}
	})
}

// BenchmarkTrees measures the cost of maintaining Merkle trees. It alternates between two stores. The first
// updates the node's own records, which the trees cover. The second updates hinted handoff records, which the
// trees do not cover. It reports the throughput and CPU time of the first as a percentage of the second.
func BenchmarkTrees(b *testing.B) {
	const turn = 20_000
	for _, sync := range []bool{false, true} {
		b.Run(fmt.Sprintf("100B/sync=%v", sync), func(b *testing.B) {
			stores := [2]*storage.Store{benchStore(b), benchStore(b)}
			for target, s := range stores {
				submitUpdatesFor(b, s, kv.NodeID(target), benchKeys, 100, false)
			}
			var wall, cpu [2]time.Duration
			b.ResetTimer()
			for n := 0; n < b.N; n += turn {
				for target, s := range stores {
					start, used := time.Now(), cpuTime(b)
					submitUpdatesFor(b, s, kv.NodeID(target), turn, 100, sync)
					wall[target] += time.Since(start)
					cpu[target] += cpuTime(b) - used
				}
			}
			b.ReportMetric(100*float64(wall[1])/float64(wall[0]), "%-throughput")
			b.ReportMetric(100*float64(cpu[0])/float64(cpu[1]), "%-cpu")
			b.ReportMetric(0, "ns/op")
		})
	}
}

// BenchmarkMissed measures storing hints for distinct keys, in batches of 1,000.
func BenchmarkMissed(b *testing.B) {
	const batch = 1000
	s, n := benchStore(b), uint64(0)
	submitUpdates(b, s, benchKeys, 100, false)
	b.ReportAllocs()
	before := cpuTime(b)
	b.ResetTimer()
	for left := b.N; left > 0; left -= batch {
		add := make([]storage.Missed, min(left, batch))
		for i := range add {
			at := benchSlot(n)
			add[i] = storage.Missed{Target: 7, Partition: at.Partition, Key: at.Key, Since: time.UnixMilli(1)}
			n++
		}
		done := make(chan error, 1)
		if err := s.SubmitMissed(add, nil, func(_ []bool, err error) { done <- err }); err != nil {
			b.Fatal(err)
		}
		if err := <-done; err != nil {
			b.Fatal(err)
		}
	}
	b.StopTimer()
	b.ReportMetric(float64((cpuTime(b)-before).Nanoseconds())/float64(b.N), "cpu-ns/op")
}

// million is the number of 100-byte values in the store that the startup benchmarks open.
const million = 1_000_000

// newMillionKeyDisk returns the disk of a node that stored a million keys and then stopped without a final
// checkpoint, as if it had been killed.
func newMillionKeyDisk(b *testing.B) *disk {
	b.Helper()
	d := newDisk(b)
	s, _ := openStoreTimed(b, d, storage.Options{})
	var n, actor atomic.Uint64
	runWorkers(million, func(_ *rand.Rand, next func() bool) {
		done := make(chan error, 1)
		mint := func() vclock.Actor { return vclock.Actor(actor.Add(1)) }
		for next() {
			u := storage.Update{Slot: benchSlot(n.Add(1)), Apply: overwriteWith(make([]byte, 100), mint), Done: func(err error) { done <- err }}
			err := s.Submit(u)
			if err == nil {
				err = <-done
			}
			if err != nil {
				b.Error(err)
				return
			}
		}
	})
	abandonStore(b, d, s)
	return d
}

// BenchmarkStart measures opening the store of a killed node. It reports the time for badger and for the
// store separately.
func BenchmarkStart(b *testing.B) {
	d := newMillionKeyDisk(b)
	var engineTime, storeTime time.Duration
	for b.Loop() {
		start := time.Now()
		s, opened := openStoreTimed(b, d, storage.Options{})
		engineTime += opened.Sub(start)
		storeTime += time.Since(opened)
		if count := s.Trees(0)[0].Count; count < million/1024/2 || s.Stats().Rebuilt > 0 {
			b.Errorf("%d keys in a partition, %d leaves were rebuilt", count, s.Stats().Rebuilt)
		}
		abandonStore(b, d, s)
	}
	b.ReportMetric(float64(engineTime.Milliseconds())/float64(b.N), "engine-ms")
	b.ReportMetric(float64(storeTime.Milliseconds())/float64(b.N), "store-ms")
	b.ReportMetric(0, "ns/op")
}

// BenchmarkWarm measures warming up the record cache after a start, and the hit rate afterwards.
func BenchmarkWarm(b *testing.B) {
	const reads = 100_000
	d := newMillionKeyDisk(b)
	for _, size := range []int{224 << 20, 512 << 20} {
		b.Run(fmt.Sprintf("%dMiB", size>>20), func(b *testing.B) {
			var cpu, wall time.Duration
			var hits, warmed float64
			for b.Loop() {
				cache, err := recordcache.New(size)
				if err != nil {
					b.Fatal(err)
				}
				s, opened := openStoreTimed(b, d, storage.Options{Cache: cache, WarmBytes: size})
				before := cpuTime(b)
				n, last := awaitWarm(s)
				warmed += float64(n)
				wall += last.Sub(opened)
				cpu += cpuTime(b) - before
				runWorkers(reads, func(random *rand.Rand, next func() bool) {
					for next() {
						if _, err := s.Get(benchSlot(1 + random.Uint64N(million))); err != nil {
							b.Error(err)
						}
					}
				})
				hits += float64(s.Stats().CacheHits)
				abandonStore(b, d, s)
			}
			n := float64(b.N)
			b.ReportMetric(float64(cpu.Milliseconds())/n, "cpu-ms")
			b.ReportMetric(float64(wall.Milliseconds())/n, "wall-ms")
			b.ReportMetric(warmed/n, "warmed")
			b.ReportMetric(100*hits/reads/n, "%-hits")
			b.ReportMetric(0, "ns/op")
		})
	}
}

// awaitWarm waits until the cache has not grown for a second. It returns the number of records loaded, and
// when the last one was loaded.
func awaitWarm(s *storage.Store) (warmed uint64, last time.Time) {
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for last = time.Now(); time.Since(last) < time.Second; <-tick.C {
		if now := s.Stats().CacheWarm; now != warmed {
			warmed, last = now, time.Now()
		}
	}
	return warmed, last
}

// abandonStore simulates a kill by closing the engine first, so that the store cannot write a final
// checkpoint.
func abandonStore(b *testing.B, d *disk, s *storage.Store) {
	b.Helper()
	if err := d.live.Close(); err != nil {
		b.Fatal(err)
	}
	_ = s.Close() // fails because the engine is closed
}

// openStoreTimed opens a store, and also returns the time at which its engine finished opening.
func openStoreTimed(b *testing.B, d *disk, o storage.Options) (*storage.Store, time.Time) {
	b.Helper()
	e, err := d.openWith(Options{})
	if err != nil {
		b.Fatal(err)
	}
	opened := time.Now()
	o.Random, o.Now = rand.New(rand.NewPCG(1, 2)).Uint64, time.Now
	s, err := storage.Open(e, o)
	if err != nil {
		b.Fatal(err)
	}
	return s, opened
}

// runWorkers runs fn in 64 goroutines that share n operations. fn calls next before each operation, and next
// returns false once all n are taken.
func runWorkers(n int, fn func(random *rand.Rand, next func() bool)) {
	var left atomic.Int64
	left.Store(int64(n))
	var wg sync.WaitGroup
	for worker := range uint64(64) {
		wg.Go(func() {
			fn(rand.New(rand.NewPCG(worker, 0)), func() bool { return left.Add(-1) >= 0 })
		})
	}
	wg.Wait()
}

// cpuTime returns the CPU time that the process has used, including badger's background work. On a busy
// machine it is more reliable than elapsed time.
func cpuTime(b *testing.B) time.Duration {
	b.Helper()
	var u unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// BenchmarkGet measures 64 concurrent readers of keys that have been overwritten a few times.
func BenchmarkGet(b *testing.B) {
	for _, size := range []int{100, 1024} {
		b.Run(fmt.Sprintf("%dB", size), func(b *testing.B) {
			s := benchStore(b)
			submitUpdates(b, s, 3*benchKeys, size, false)
			b.ResetTimer()
			runWorkers(b.N, func(random *rand.Rand, next func() bool) {
				for next() {
					if _, err := s.Get(benchSlot(random.Uint64N(benchKeys))); err != nil {
						b.Error(err)
						return
					}
				}
			})
			b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "reads/s")
		})
	}
}

// BenchmarkNewKeys inserts new keys until each Merkle leaf holds about 16. It uses a quarter of a million
// keys in 64 partitions, which gives as many keys per leaf as four million keys in 1,024 partitions.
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

// BenchmarkHasItems asks whether a key has collection items, as tombstone garbage collection does for each
// deleted key. The keys that it asks about have none. The store also holds equally many keys with one item
// each.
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
