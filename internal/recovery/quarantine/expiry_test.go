package quarantine

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// A value is restored with the key's expiry only if it was written before that time.
func TestValueAfterExpiryKeepsItsTTL(t *testing.T) {
	by := kv.Author{Stamp: kv.Instant(1), Mint: func() vclock.Actor { return 1 }}
	r, _ := kv.Record{}.Expire(10, by)
	values := []struct{ written, expires, want int64 }{{5, 0, 10}, {11, 0, 0}, {12, 20, 20}}
	for _, v := range values {
		r, _ = r.Put(kv.Sibling{Kind: kv.KindValue, Stamp: kv.Instant(v.written), Expires: v.expires}, nil, 0, by.Mint, time.Time{})
	}
	for i, v := range values {
		if got := applyKeyExpiry(r).Live[i+1].Value.Expires; got != v.want {
			t.Errorf("%+v: the value expires at %d", v, got)
		}
	}
}

// Data is restored with the expiry that lies ahead of it. A key has a second one if a replica has missed the first.
func TestRestoreKeepsNextExpiry(t *testing.T) {
	start := time.UnixMilli(1 << 40)
	now, end := start.Add(3*time.Minute), start.Add(time.Hour).UnixMilli()
	expire := func(at, end time.Duration, reach kv.Reach) kv.Record {
		by := authorAt(kv.Instant(start.Add(at).UnixMilli()))
		by.Reach = reach
		r, _ := kv.Record{}.Expire(start.Add(end).UnixMilli(), by)
		return r
	}
	key, written := kv.Key{Bucket: "b", Name: "k"}, kv.Instant(now.UnixMilli())-1
	counter, _, _ := kv.Record{}.Add(kv.Number{Whole: 5}, authorAt(written))
	twice := expire(0, time.Minute, kv.ReachMajority).Merge(expire(2*time.Minute, time.Hour, kv.ReachMinority))
	lasting := field(written-1, "7")
	lasting.Live[0].Value.Expires = end + 1000
	for name, own := range map[string]kv.Record{
		"one expiry":                    expire(0, time.Hour, kv.ReachMajority),
		"two expiries":                  twice,
		"two expiries and a longer TTL": twice.Merge(lasting),
	} {
		restore := func(key kv.Key, old kv.Record) *fakeRequests {
			asked := &fakeRequests{errs: []error{nil, nil}, looked: coordinator.QueryResult{Items: make([]coordinator.Entry, 1)}}
			w := Writer{Requests: asked, Now: func() time.Time { return now }, KeyRecord: own}
			readValue := func(v kv.Version) ([]byte, error) { return v.Value.Inline, nil }
			if _, err := w.Write(t.Context(), key, old, kv.NewWriteID(now, rand.Uint64), readValue); err != nil {
				t.Fatal(err)
			}
			return asked
		}
		if ttl := restore(key, own.Merge(field(written, "v"))).ttl; now.Add(ttl).UnixMilli() != end {
			t.Errorf("%s: the value has the TTL %v", name, ttl)
		}
		if ops := restore(key, own.Merge(counter)).edits[0].Ops; ops[0].Ends != end {
			t.Errorf("%s: the counter expires at %d, want %d", name, ops[0].Ends, end)
		}
		if ops := restore(key.Of(kv.ItemHash, "f"), field(written, "v")).edits[0].Ops; len(ops) != 2 || ops[1].Ends != end {
			t.Errorf("%s: the hash is restored by %+v, want an expiry at %d", name, ops, end)
		}
	}
}

// The collections of a key expire with its counter, so a restore must not give them the counter's old expiry.
func TestRestoredCounterKeepsExpiryOfLiveCollections(t *testing.T) {
	old, _, _ := kv.Record{}.Add(kv.Number{Whole: 5}, authorAt(5))
	old, _ = old.Expire(1<<41, authorAt(6))
	for _, current := range []int64{0, 1 << 42} {
		asked := &fakeRequests{errs: []error{nil}, looked: coordinator.QueryResult{Kinds: []kv.ItemKind{kv.ItemHash}, Expiry: current}}
		w := Writer{Requests: asked, Now: time.Now}
		if _, err := w.Write(t.Context(), kv.Key{Bucket: "b", Name: "k"}, old, kv.NewWriteID(time.Now(), rand.Uint64), nil); err != nil {
			t.Fatal(err)
		}
		if got := asked.edits[0].Ops[0].Ends; got != current {
			t.Errorf("the key expires at %d, want %d", got, current)
		}
	}
}
