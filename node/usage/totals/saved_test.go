package totals

import (
	"encoding/hex"
	"fmt"
	"reflect"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

func TestRestartNeedsNoCount(t *testing.T) {
	f, hash := newFixture(t, 1, defaultLimits), kv.Key{Bucket: "a", Name: "hash"}
	f.setQuota("a", 1, bucket.LWW)
	f.settle()
	f.fillBucket(100, 10, time.Second)
	f.putValue(hash.Of(kv.ItemHash, "field"), 10, 0)
	for range 3 {
		f.now = f.now.Add(20 * time.Second)
		f.restart(true)
		if f.compareWithScan("after a restart"); f.tracker.recordsRead != 0 {
			t.Errorf("read %d records", f.tracker.recordsRead)
		}
	}
	f.expireKey(hash, f.now.Add(time.Second).UnixMilli())
	f.now = f.now.Add(time.Minute)
	f.compareWithScan("after the collection has expired")
}

// After a crash, the saved totals apply at once and follow the writes. The count then adds the write that they have missed.
func TestCrashKeepsQuota(t *testing.T) {
	f := newFixture(t, 1, slowCountLimits())
	f.setQuota("a", 1, bucket.LWW)
	f.settle()
	f.fillBucket(10, 99, 0)
	f.runWorker()
	f.putValue(kv.Key{Bucket: "a", Name: "x"}, 9, 0)
	for crashes := range uint64(3) {
		f.restart(false)
		f.putValue(kv.Key{Bucket: "a", Name: fmt.Sprint("y", crashes)}, 498, 0)
		if got, want := f.measure(allPartitions)["a"], 1500+500*crashes; got.Bytes != want || got.Exact {
			t.Errorf("got %+v, want %d bytes", got, want)
		}
		f.runWorker()
	}
	f.compareWithScan("after the count")
}

// Neither a run of a release without totals nor expiries during a long stop make a bucket seem larger than it is.
func TestOutdatedTotalsAreDropped(t *testing.T) {
	l := slowCountLimits()
	l.scheduled = 20
	for name, emptyBucket := range map[string]func(*fixture){
		"rollback": func(f *fixture) {
			f.restart(true)
			for i := range 50 {
				f.putValue(kv.Key{Bucket: "a", Name: strconv.Itoa(i)}, 0, time.Second)
			}
			f.now = f.now.Add(time.Second)
			f.restart(false)
		},
		"expiries": func(f *fixture) {
			f.tracker.Close()
			f.now = f.now.Add(time.Hour)
			f.restart(false)
		},
	} {
		f := newFixture(t, 1, l)
		f.fillBucket(50, 99, time.Minute)
		f.setQuota("a", 1, bucket.LWW)
		f.settle()
		if emptyBucket(f); f.measure(allPartitions)["a"].Bytes != 0 {
			t.Errorf("%s: %+v", name, f.measure(allPartitions))
		}
	}
}

func TestCompactLedgerIsLowerBound(t *testing.T) {
	exact := newLedger(0)
	for at := range int64(1000) {
		exact.addChange(uint16(at%testPartitions), 0, amount{bytes: 1})
		exact.addChange(uint16(at%testPartitions), at+1, amount{bytes: -1})
	}
	saved, err := decodeSavedTotals(savedTotals{ledger: compactLedger(exact, 40)}.encode())
	if err != nil || saved.ledger.scheduled > 40 || !saved.ledger.isInexact {
		t.Fatalf("%+v, %v", saved.ledger, err)
	}
	for now := range int64(500) {
		saved.ledger.advanceTo(now)
		if u, _ := saved.ledger.sumPartitions(allPartitions); int64(u.Bytes) > 1000-now || int64(u.Bytes) < 1000-2*now {
			t.Fatalf("after %d seconds: %+v", now, u)
		}
	}
}

func TestSavedFormat(t *testing.T) {
	want := savedTotals{starts: 7, digest: 9, isLWW: true, ledger: newLedger(10)}
	want.ledger.addChange(3, 10, amount{keys: 1, bytes: 20, expiring: 1, expiries: 15})
	want.ledger.addChange(3, 15, amount{keys: -1, bytes: -20, expiring: -1, expiries: -15})
	const never = "feffffffffffffffff01"
	stored, _ := hex.DecodeString("01" + "07" + "0000000000000009" + "010000" + "14" + never + never + "0003000228021e" + "00030a0127011d")
	if got, err := decodeSavedTotals(stored); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, %v", got, err)
	}
	stored[0]++
	if _, err := decodeSavedTotals(stored); err == nil {
		t.Error("a later format was accepted")
	}
}

// While a first count runs, a bucket's size is close to the true one and includes new writes. A few large values among the
// sampled keys are not multiplied.
func TestSampleIsLowerBound(t *testing.T) {
	trials.SkipUnlessSlow(t)
	l := slowCountLimits()
	l.pageKeys, l.sampleKeys = 500, 1000
	f := newFixture(t, 1, l)
	const keys = 20_000
	var small, large uint64
	for i := range keys {
		key, size := kv.Key{Bucket: "a", Name: fmt.Sprintf("%05d", i)}, 95
		if key.Leaf() == 0 && i%2 == 0 {
			size, large = 20_000, large+20_005
		} else {
			small += 100
		}
		if i >= keys/2 {
			key, size = key.Of(kv.ItemHash, "f"), size-1
		}
		f.putValue(key, size, 0)
	}
	f.setQuota("a", 1, bucket.LWW)
	f.measure(nil)
	got := f.measure(allPartitions)["a"]
	if got.Exact || got.Bytes < small*3/4 || got.Bytes > small+large {
		t.Errorf("got %+v, with %d bytes in small values and %d in large ones", got, small, large)
	}
	f.putValue(kv.Key{Bucket: "a", Name: "z"}, 99_999, 0)
	if after := f.measure(allPartitions)["a"]; after.Bytes != got.Bytes+100_000 {
		t.Errorf("%+v grew to %+v", got, after)
	}
	f.tracker.limits.countTime = time.Hour
	f.compareWithScan("after the count")
}

// A count of a rebuilt node's records can take hours, and a full bucket must keep its quota meanwhile.
func TestBulkLoadIsSampled(t *testing.T) {
	trials.SkipUnlessSlow(t)
	l := slowCountLimits()
	l.pageKeys, l.sampleKeys = 500, 1000
	f := newFixture(t, 1, l)
	f.setQuota("a", 1, bucket.LWW)
	f.settle()
	const keys = 20_000
	load, err := f.store.BeginBulkLoad(keys)
	f.check(err)
	for i := range keys {
		at, by, w := locateKey(kv.Key{Bucket: "a", Name: fmt.Sprintf("%05d", i)}), f.nextAuthor(), load.NewWriter()
		value := kv.ValueOf(make([]byte, 95))
		value.N, value.Stamp = by.N, by.Stamp
		r, _ := kv.Record{}.Put(value, nil, by.Session, by.Mint, time.Time{})
		f.check(w.AddPage(at.Partition, []storage.BulkRecord{{Key: at.Key, Change: storage.Change{Record: r}}}))
	}
	f.check(load.Finish(func() error { return nil }))
	f.measure(nil)
	if got := f.measure(allPartitions)["a"]; got.Exact || got.Bytes < 100*keys/2 {
		t.Errorf("got %+v for %d bytes", got, 100*keys)
	}
}
