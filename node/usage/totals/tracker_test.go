package totals

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/vclock"
)

const testPartitions = 4

var allPartitions = slices.Repeat([]bool{true}, testPartitions)

// fixture is a store with a tracker, and a clock that only the test advances.
type fixture struct {
	t       *testing.T
	random  *rand.Rand
	disk    *memory.Disk
	engine  engine.Engine
	store   *storage.Store
	tracker *Tracker
	table   bucket.Table
	now     time.Time
	stamp   kv.HLC
}

func newFixture(t *testing.T, seed uint64, l limits) *fixture {
	t.Helper()
	f := &fixture{t: t, random: rand.New(rand.NewPCG(seed, 0)), disk: memory.New(), now: time.Unix(1_800_000_000, 0)}
	f.openStore(l)
	t.Cleanup(func() { _ = f.store.Close() })
	f.check(f.store.RaiseSchema(kv.SchemaItems))
	return f
}

// openStore starts a store and its tracker, as a node does.
func (f *fixture) openStore(l limits) {
	var err error
	f.engine = f.disk.Open()
	f.store, err = storage.Open(f.engine, storage.Options{
		Random: rand.Uint64, Now: time.Now,
		OnCommit: func(partition uint16, key kv.Key, old, next *kv.Record) {
			f.tracker.NoteCommit(partition, key, old, next)
		},
	})
	f.check(err)
	f.tracker = NewTracker(f.store, func() time.Time { return f.now }, func() bucket.Table { return f.table }, nil)
	f.tracker.limits = l
	f.check(f.tracker.Load())
}

// restart reopens the store. Unless isClean is set, the tracker gets no chance to save its totals, as in a crash.
func (f *fixture) restart(isClean bool) {
	if isClean {
		f.tracker.Close()
	}
	f.check(f.store.Close())
	f.openStore(f.tracker.limits)
}

// runWorker runs one step of the worker, which saves any changed totals.
func (f *fixture) runWorker() {
	f.tracker.nextSave = time.Time{}
	f.check(f.tracker.stepAndCall(f.t.Context(), f.tracker.saveChanges))
}

func (f *fixture) check(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) setQuota(name string, quota uint64, policy bucket.Policy) {
	change := bucket.Change{Policy: policy, DefaultN: 3, KeepPolicy: policy != bucket.LWW}
	change.Quota = quota
	var err error
	f.table, err = f.table.Put(name, change, 1, f.now)
	f.check(err)
}

func locateKey(key kv.Key) kv.Slot {
	return kv.Slot{Partition: uint16(key.Own().Hash() % testPartitions), Key: key}
}

func (f *fixture) nextAuthor() kv.Author {
	f.stamp = f.stamp.Next(f.now)
	return kv.Author{N: 3, Stamp: f.stamp, Session: 1, Mint: func() vclock.Actor { return vclock.Actor(f.random.Uint64() | 1) }}
}

func (f *fixture) update(key kv.Key, apply func(kv.Record) storage.Change) {
	f.check(storage.Wait(f.t.Context(), func(done func(error)) error {
		return f.store.Submit(storage.Update{
			Slot: locateKey(key), Done: done, Repair: true,
			Apply: func(old kv.Record, _ uint64) (storage.Change, error) { return apply(old), nil },
		})
	}))
}

// putSibling stores s with the given data. It keeps the older values as siblings unless replaces is set.
func (f *fixture) putSibling(key kv.Key, s kv.Sibling, data []byte, replaces bool) {
	by := f.nextAuthor()
	s.N, s.Stamp = by.N, by.Stamp
	f.update(key, func(r kv.Record) storage.Change {
		var seen vclock.Clock
		if replaces {
			seen = r.Clock
		}
		if key.Kind == 0 {
			r = r.Conclude(by.Stamp)
		}
		r, dot := r.Put(s, seen, by.Session, by.Mint, time.Time{})
		return storage.Change{Record: r, Blobs: []kv.Blob{{Dot: dot, Data: data}}}
	})
}

func (f *fixture) putValue(key kv.Key, size int, ttl time.Duration) {
	data := make([]byte, size)
	value := kv.ValueOf(data)
	if ttl != 0 {
		value.Expires = f.now.Add(ttl).UnixMilli()
	}
	f.putSibling(key, value, data, true)
}

func (f *fixture) expireKey(key kv.Key, end int64) {
	by := f.nextAuthor()
	f.update(key, func(r kv.Record) storage.Change {
		r, _ = r.Expire(end, by)
		return storage.Change{Record: r}
	})
}

func (f *fixture) measure(assigned []bool) map[string]schema.Usage {
	buckets, partitions, err := f.tracker.Measure(f.t.Context(), assigned)
	f.check(err)
	for name, u := range buckets {
		for _, p := range partitions[name] {
			u.Bytes -= p.Bytes
		}
		if u.Bytes != 0 {
			f.t.Fatalf("%v do not add up to %+v", partitions[name], buckets[name])
		}
	}
	return buckets
}

// settle runs steps until no count is running or due.
func (f *fixture) settle() {
	for calm, steps := 0, 0; calm < 2; steps++ {
		f.measure(nil)
		if calm++; len(f.tracker.counting) > 0 {
			calm = 0
		}
		if steps > 10_000 {
			f.t.Fatal("the counts do not end")
		}
	}
}

// scanPartition computes a bucket's usage from all its records, without phases or summaries.
func (f *fixture) scanPartition(name string, partition uint16) schema.Usage {
	e, _ := f.table.Get(name)
	records := make(map[kv.Key]map[kv.Key]kv.Record)
	f.check(f.store.ScanPartition(partition, func(key kv.Key, r kv.Record) error {
		if key.Bucket == name {
			if records[key.Own()] == nil {
				records[key.Own()] = make(map[kv.Key]kv.Record)
			}
			records[key.Own()][key] = r
		}
		return nil
	}))
	total, now := schema.Usage{Exact: true}, f.now.Truncate(time.Second)
	for own, all := range records {
		bytes, isVisible := measureRecords(own, all, e.Policy() == bucket.LWW, now)
		if !isVisible {
			continue
		}
		total.Keys, total.Bytes = total.Keys+1, total.Bytes+uint64(len(own.Name)+bytes)
		if left := all[own].End() - now.UnixMilli(); left > 0 {
			total.Expiring, total.TotalTTL = total.Expiring+1, total.TotalTTL+uint64(left)
		}
	}
	total.TotalTTL /= 1000
	return total
}

func measureRecords(own kv.Key, all map[kv.Key]kv.Record, lww bool, now time.Time) (bytes int, isVisible bool) {
	view := all[own].View(lww, now)
	if isVisible = view.Count() > 0; isVisible {
		values, _ := all[own].Visible(now)
		for _, v := range values {
			bytes += int(v.Value.Length) + len(v.Value.ContentType)
			for _, m := range v.Value.Meta {
				bytes += len(m.Name + m.Value)
			}
		}
	}
	for key, r := range all {
		if key.Kind != 0 && r.Shows(view.Cutoff) {
			bytes, isVisible = bytes+len(key.Item)+int(r.Bytes()), true
		}
	}
	return bytes, isVisible
}

func (f *fixture) compareWithScan(when string) {
	f.t.Helper()
	f.settle()
	for p := range uint16(testPartitions) {
		assigned := make([]bool, testPartitions)
		assigned[p] = true
		got := f.measure(assigned)
		for name, e := range f.table.All() {
			if want := f.scanPartition(name, p); e.Quota != 0 && got[name] != want {
				f.t.Fatalf("%s, bucket %s, partition %d: got %+v, want %+v", when, name, p, got[name], want)
			}
		}
	}
}

func (f *fixture) writeRandomly(name string) {
	pick := f.random.IntN
	own := kv.Key{Bucket: name, Name: fmt.Sprint("k", pick(12))}
	key, ttl := own, f.now.UnixMilli()+int64(pick(20_000))
	if own.Name < "k5" && pick(3) > 0 {
		key = own.Of([]kv.ItemKind{kv.ItemHash, kv.ItemSet}[pick(2)], fmt.Sprint("i", pick(5)))
	}
	by := f.nextAuthor()
	switch n := pick(12); {
	case n < 6:
		data := make([]byte, []int{0, 10, 300, 6000}[pick(4)])
		value := kv.ValueOf(data)
		if key == own && pick(2) == 0 {
			value.Expires = ttl
		}
		if key == own && pick(3) == 0 {
			value.ContentType, value.Meta = "a/b", []kv.Meta{{Name: "n", Value: strings.Repeat("m", pick(50))}}
		}
		f.putSibling(key, value, data, pick(3) > 0)
	case n < 8:
		f.putSibling(key, kv.Sibling{Kind: kv.KindTombstone}, nil, pick(4) > 0)
	case n < 9: // garbage collection, or the cleanup after a rebalancing
		f.update(key, func(kv.Record) storage.Change { return storage.Change{} })
	case n < 10:
		f.update(key, func(r kv.Record) storage.Change {
			r, _, err := r.Add(kv.Number{}, by)
			return storage.Change{Record: r, Unchanged: err != nil}
		})
	default:
		f.expireKey(own, []int64{0, ttl, ttl, f.now.UnixMilli()}[pick(4)])
	}
}

// The totals equal a full scan after random writes, expiries, changes of quotas and restarts, also in the middle of counts and
// when each limit is exceeded.
func TestTotalsMatchScan(t *testing.T) {
	for seed := range uint64(40) {
		l := defaultLimits
		l.pageKeys, l.countTime, l.minCachedItems = 2, 0, 3
		switch seed % 4 {
		case 1:
			l.logBytes = 2000
		case 2:
			l.scheduled, l.savedChanges = 16, 6
		case 3:
			l.cachedSizes, l.sampleKeys = 2, 4
		}
		f := newFixture(t, seed, l)
		f.setQuota("a", 1, bucket.LWW)
		for i := range 800 {
			switch n := f.random.IntN(200); {
			case n < 150:
				f.writeRandomly([]string{"a", "b"}[n%2])
			case n < 165:
				f.now = f.now.Add(time.Duration(f.random.IntN(3000)) * time.Millisecond)
			case n < 187:
				f.runWorker()
			case n < 189:
				f.setQuota("b", uint64(f.random.IntN(4)), []bucket.Policy{bucket.Siblings, bucket.LWW}[min(i/400, n%2)])
			case n < 193:
				f.restart(n%2 == 0)
			default:
				f.compareWithScan(fmt.Sprintf("seed %d, step %d", seed, i))
			}
		}
	}
}

// Each change counts once if the worker's steps and counts overlap with commits.
func TestTotalsDuringWrites(t *testing.T) {
	l := defaultLimits
	l.pageKeys, l.countTime, l.minCachedItems = 1, 0, 3
	f := newFixture(t, 1, l)
	f.setQuota("a", 1, bucket.LWW)
	for round := range 10 {
		f.restart(false)
		var steps sync.WaitGroup
		steps.Go(func() {
			for range 200 {
				if _, _, err := f.tracker.Measure(t.Context(), nil); err != nil {
					t.Error(err)
				}
			}
		})
		for range 200 {
			f.writeRandomly("a")
		}
		steps.Wait()
		f.compareWithScan(fmt.Sprint("round ", round))
	}
}

// After the first count, neither time nor writes nor a change of a large collection's expiry make the tracker scan again.
func TestUnchangedDataIsNotScanned(t *testing.T) {
	f := newFixture(t, 1, defaultLimits)
	hash := kv.Key{Bucket: "a", Name: "hash"}
	for i := range 200 {
		f.putValue(kv.Key{Bucket: "a", Name: strconv.Itoa(i)}, 10, time.Duration(i)*time.Second)
		f.putValue(hash.Of(kv.ItemHash, strconv.Itoa(i)), 10, 0)
	}
	f.setQuota("a", 1, bucket.LWW)
	f.compareWithScan("after the count")
	read := f.tracker.recordsRead
	for i := range 10 {
		f.putValue(kv.Key{Bucket: "a", Name: "new"}, i, 0)
		f.putValue(hash.Of(kv.ItemHash, "new"), i, 0)
		f.expireKey(hash, f.now.Add(time.Minute).UnixMilli())
		f.now = f.now.Add(10 * time.Second)
		f.compareWithScan("after writes")
	}
	f.now = f.now.Add(time.Hour)
	if got := f.measure(allPartitions)["a"]; got.Keys != 2 || f.tracker.recordsRead != read {
		t.Errorf("got %+v after reading %d more records", got, f.tracker.recordsRead-read)
	}
}

// Under last write wins, a value that has expired hides its older sibling.
func TestPolicyChangeStartsNewCount(t *testing.T) {
	f, key := newFixture(t, 1, defaultLimits), kv.Key{Bucket: "a", Name: "k"}
	f.setQuota("a", 1, bucket.Siblings)
	f.putValue(key, 100, 0)
	expiring := kv.ValueOf(nil)
	expiring.Expires = f.now.Add(time.Second).UnixMilli()
	f.putSibling(key, expiring, nil, false)
	f.now = f.now.Add(time.Minute)
	f.compareWithScan("with siblings")
	f.setQuota("a", 1, bucket.LWW)
	f.compareWithScan("with last write wins")
}

func TestCountYieldsLowerBound(t *testing.T) {
	f := newFixture(t, 1, slowCountLimits())
	f.fillBucket(10, 9, 0)
	f.setQuota("a", 1, bucket.LWW)
	if got := f.measure(allPartitions)["a"]; got != (schema.Usage{Keys: 2, Bytes: 20}) {
		t.Errorf("while counting: %+v", got)
	}
	f.compareWithScan("after the count")
}

// slowCountLimits returns limits with which a count reads two keys in each step.
func slowCountLimits() limits {
	l := defaultLimits
	l.pageKeys, l.countTime, l.sampleTime = 2, 0, time.Hour
	return l
}

// fillBucket stores n keys in the bucket "a". Key i expires after i+1 times ttl.
func (f *fixture) fillBucket(n, size int, ttl time.Duration) {
	for i := range n {
		f.putValue(kv.Key{Bucket: "a", Name: strconv.Itoa(i)}, size, time.Duration(i+1)*ttl)
	}
}

// A full log keeps its size, and the changes that it has missed count before the bucket has been counted again.
func TestFullLogKeepsQuota(t *testing.T) {
	l := defaultLimits
	l.logBytes = 1
	f := newFixture(t, 1, l)
	f.setQuota("a", 1, bucket.LWW)
	f.settle()
	for i := range 10 {
		f.putValue(kv.Key{Bucket: "a", Name: strconv.Itoa(i)}, 99, 0)
	}
	logged := len(f.tracker.log.changes)
	if got := f.measure(allPartitions)["a"]; got.Bytes != 1000 || got.Exact || logged != 1 {
		t.Errorf("got %+v from %d logged changes", got, logged)
	}
}

func TestScheduleIsBounded(t *testing.T) {
	l := defaultLimits
	l.scheduled = 20
	f := newFixture(t, 1, l)
	f.setQuota("a", 1, bucket.LWW)
	for i := range 100 {
		f.putValue(kv.Key{Bucket: "a", Name: strconv.Itoa(i)}, 10, time.Duration(i+1)*time.Minute)
	}
	for range 101 {
		f.compareWithScan(f.now.String())
		if n := (*f.tracker.accounts.Load())["a"].complete.scheduled; n > l.scheduled {
			t.Fatalf("%d scheduled changes", n)
		}
		f.now = f.now.Add(time.Minute)
	}
}

// The repair of a damaged record reports no old record, so the totals would keep the bytes that the disk has lost.
func TestDamageStartsNewCount(t *testing.T) {
	f, key := newFixture(t, 1, defaultLimits), kv.Key{Bucket: "a", Name: "k"}
	f.setQuota("a", 1, bucket.LWW)
	f.putValue(key, 1000, 0)
	f.settle()
	var damage engine.Batch
	damage.Set(keys.SlotAddress(locateKey(key)).Bytes(), []byte("not a valid envelope"))
	f.check(f.engine.Commit(&damage, true))
	f.putValue(key, 10, 0)
	f.compareWithScan("after the repair")
}

func TestNoteCommitDoesNotAllocate(t *testing.T) {
	f := newFixture(t, 1, defaultLimits)
	f.setQuota("limited", 1, bucket.Siblings)
	f.settle()
	for _, name := range []string{"free", "limited"} {
		key := kv.Key{Bucket: name, Name: "k"}
		f.putValue(key, 10, 0)
		record, err := f.store.Get(locateKey(key))
		f.check(err)
		if n := testing.AllocsPerRun(1000, func() { f.tracker.NoteCommit(0, key, &record, &record) }); n != 0 {
			t.Errorf("%s: %v allocations per write", name, n)
		}
	}
}
