package quarantine

import (
	"testing"
	"time"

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
