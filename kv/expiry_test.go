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
