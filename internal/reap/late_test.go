package reap

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// writtenTimes returns a record that actor 1 has overwritten count times.
func writtenTimes(count int) (r kv.Record) {
	for range count {
		r, _ = r.Put(kv.Sibling{Kind: kv.KindValue, N: 3}, r.Clock, 1, func() vclock.Actor { return 1 }, time.Time{})
	}
	return r
}

func TestClassifyOld(t *testing.T) {
	beside, _ := writtenTimes(2).Put(kv.Sibling{Kind: kv.KindValue, N: 3}, nil, 1, func() vclock.Actor { return 2 }, time.Time{})
	gone := kv.Sibling{Kind: kv.KindTombstone, N: 3}
	deleted, _ := writtenTimes(2).Put(gone, writtenTimes(2).Clock, 1, func() vclock.Actor { return 2 }, time.Time{})
	value := kv.Key{Bucket: "b", Name: "k"}
	receipt := value.Receipt(kv.WriteID{1})
	for _, c := range []struct {
		name         string
		key          kv.Key
		old, present kv.Record
		then, now    uint64
		want         Verdict
	}{
		{"the same", value, writtenTimes(2), writtenTimes(2), 5, 5, Drop},
		{"replaced since", value, writtenTimes(2), writtenTimes(4), 5, 5, Drop},
		{"replaced since, and something was reaped", value, writtenTimes(2), writtenTimes(4), 5, 9, Drop},
		{"nobody else has it", value, writtenTimes(2), kv.Record{}, 5, 5, Restore},
		{"nobody else has it, perhaps because it was reaped", value, writtenTimes(2), kv.Record{}, 5, 6, Keep},
		{"newer than what others have", value, writtenTimes(3), writtenTimes(2), 5, 5, Restore},
		{"newer than what others have, perhaps reaped", value, writtenTimes(3), writtenTimes(2), 5, 6, Keep},
		{"one sibling of two is new", value, beside, writtenTimes(2), 5, 5, Restore},
		{"one sibling of two is new, perhaps reaped", value, beside, writtenTimes(2), 5, 6, Keep},
		{"no number is taken for a lower one", value, writtenTimes(2), kv.Record{}, 6, 5, Keep},
		{"nothing", value, kv.Record{}, kv.Record{}, 5, 6, Drop},
		{"a delete, and nothing is left to delete", value, deleted, kv.Record{}, 5, 6, Drop},
		{"a delete that nobody else has seen", value, deleted, writtenTimes(2), 5, 6, Keep},
		{"a delete that nobody else has seen, and nothing was reaped", value, deleted, writtenTimes(2), 5, 5, Restore},
		{"a receipt, and nothing was reaped", receipt, writtenTimes(2), kv.Record{}, 5, 5, Restore},
		{"a receipt that nobody else has, perhaps because it was reaped", receipt, writtenTimes(2), kv.Record{}, 5, 6, Drop},
	} {
		t.Run(c.name, func(t *testing.T) {
			if got := Judge(c.key, c.old, c.present, c.then, c.now); got != c.want {
				t.Errorf("verdict %d, want %d", got, c.want)
			}
		})
	}
}
