package read

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// A paused replica can apply a second attempt at a write after clients have seen the first one expire.
func TestAttemptsExpireTogether(t *testing.T) {
	const ttl, first, late = 1000, 10_000, 15_000 // in milliseconds
	write := func(actor vclock.Actor, id kv.WriteID, at int64) kv.Version {
		return kv.Version{
			Dot:   vclock.Dot{Actor: actor, Counter: 1},
			Value: kv.Sibling{Kind: kv.KindValue, WriteID: id, Stamp: kv.Instant(at), Expires: at + ttl},
		}
	}
	for _, tc := range []struct {
		name            string
		firstID, lateID kv.WriteID
		want            int
	}{
		{"two attempts at one write", kv.WriteID{1}, kv.WriteID{1}, 0},
		{"two writes", kv.WriteID{1}, kv.WriteID{2}, 1},
		{"two writes without IDs", kv.WriteID{}, kv.WriteID{}, 1},
	} {
		for _, policy := range []bucket.Policy{bucket.Siblings, bucket.LWW} {
			var r kv.Record
			r.Live = []kv.Version{write(1, tc.firstID, first), write(2, tc.lateID, late)}
			if values, _ := Visible(policy, r, time.UnixMilli(late+1)); len(values) != tc.want {
				t.Errorf("%s, %v: %d values are visible, want %d", tc.name, policy, len(values), tc.want)
			}
			if r.Live[1].Value.Expires != late+ttl {
				t.Errorf("%s, %v: the read has changed the record", tc.name, policy)
			}
		}
	}
}
