package kv

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// A later put keeps a merge from restoring an expiry, so here the pins themselves must spare one.
func TestRenewalsThatReplaceEachOtherBesideLaterPut(t *testing.T) {
	now, actor := time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC), vclock.Actor(0)
	mint := func() vclock.Actor { actor++; return actor }
	renew := func(r Record, id WriteID) Record {
		now, r.Mine = now.Add(time.Second), Mine{}
		r, _ = r.Expire(now.Add(time.Hour).UnixMilli(), Author{Stamp: Instant(now.UnixMilli()), Mint: mint, ExpiryID: NameExpiry(id)})
		return r.WithPin(id, now)
	}
	a, b := NewWriteID(now, func() uint64 { return 1 }), NewWriteID(now, func() uint64 { return 2 })
	firstA, firstB := renew(Record{}, a), renew(Record{}, b)
	retryA, retryB := renew(firstB, a), renew(firstA, b)
	value := ValueOf([]byte("v"))
	value.Stamp = Instant(now.Add(time.Second).UnixMilli())
	put, _ := Record{}.Put(value, nil, 0, mint, time.Time{})
	if got := retryA.Merge(put).Merge(retryB).End(); got != retryA.End() {
		t.Errorf("the key expires at %d, want %d", got, retryA.End())
	}
}
