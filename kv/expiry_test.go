package kv

import (
	"reflect"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/vclock"
)

// Readers and writers get the same results whether or not the puts after an expiry have confirmed it.
func TestUnconfirmedExpiryActsLikeConfirmed(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		by := Author{N: 3, Stamp: Instant(1), Mint: func() vclock.Actor { return 1 }, Siblings: rapid.Bool().Draw(t, "siblings")}
		unconfirmed, _, _ := Record{}.Add(Number{Whole: 1}, by)
		unconfirmed, _ = unconfirmed.Expire(10, by)
		confirmed := unconfirmed.Conclude(Instant(10))
		for _, expires := range rapid.SliceOfN(rapid.SampledFrom([]int64{0, 9, 11, 20, 30}), 1, 3).Draw(t, "expiries") {
			s := ValueOf([]byte("7"))
			s.Expires, by.Stamp = expires, max(by.Stamp+1, Instant(12))
			unconfirmed, _ = by.putSibling(unconfirmed, s)
			confirmed, _ = by.putSibling(confirmed, s)
		}
		for _, now := range []int64{15, 20, 25, 30} {
			by.Stamp = Instant(now)
			observe := func(r Record) []any {
				values, _ := r.Visible(time.UnixMilli(now))
				latest, _ := r.Latest(r.Over(by.Stamp))
				return []any{values, latest, r.Over(by.Stamp), AppendRecord(nil, by.Lives(Item{}, r))}
			}
			if got, want := observe(unconfirmed), observe(confirmed); !reflect.DeepEqual(got, want) {
				t.Fatalf("at %d: got %+v, want %+v", now, got, want)
			}
		}
	})
}

func TestLateExpiryKeepsNewerOne(t *testing.T) {
	r, _ := Record{}.Expire(9000, Author{N: 3, Stamp: Instant(2000), Mint: fixedActor(1)})
	r, _ = r.Expire(5000, Author{N: 3, Stamp: Instant(3000), Mint: fixedActor(1), First: time.UnixMilli(1000)})
	if got := r.End(); got != 9000 {
		t.Errorf("the key expires at %d, want 9000", got)
	}
}

// A put that cannot confirm that an expiry has passed leaves it in the record.
func TestValueAfterPassedExpiryKeepsItsTTL(t *testing.T) {
	r, _ := Record{}.Expire(2000, Author{N: 3, Stamp: Instant(1000), Mint: fixedActor(1)})
	s := ValueOf([]byte("v"))
	s.Stamp, s.Expires = Instant(3000), 5000
	r, _ = r.Put(s, nil, 0, fixedActor(1), time.Time{})
	if got := r.End(); got != 5000 {
		t.Errorf("the key expires at %d, want 5000", got)
	}
}
