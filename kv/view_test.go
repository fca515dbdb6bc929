package kv

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// A paused replica can apply a second attempt at a write after clients have seen the first one expire.
func TestAttemptsExpireTogether(t *testing.T) {
	const ttl, first, late = 1000, 10_000, 15_000 // in milliseconds
	write := func(actor vclock.Actor, id WriteID, at int64) Version {
		return Version{
			Dot:   vclock.Dot{Actor: actor, Counter: 1},
			Value: Sibling{Kind: KindValue, WriteID: id, Stamp: Instant(at), Expires: at + ttl},
		}
	}
	for _, tc := range []struct {
		name            string
		firstID, lateID WriteID
		want            int
	}{
		{"two attempts at one write", WriteID{1}, WriteID{1}, 0},
		{"two writes", WriteID{1}, WriteID{2}, 1},
		{"two writes without IDs", WriteID{}, WriteID{}, 1},
	} {
		for _, lww := range []bool{false, true} {
			var r Record
			r.Live = []Version{write(1, tc.firstID, first), write(2, tc.lateID, late)}
			if values := r.View(lww, time.UnixMilli(late+1)).Values(); len(values) != tc.want {
				t.Errorf("%s, lww=%v: %d values are visible, want %d", tc.name, lww, len(values), tc.want)
			}
			if r.Live[1].Value.Expires != late+ttl {
				t.Errorf("%s, lww=%v: the read has changed the record", tc.name, lww)
			}
		}
	}
}

func TestViewOfPlainValueDoesNotAllocate(t *testing.T) {
	var r Record
	r.Live = []Version{{Dot: vclock.Dot{Actor: 1, Counter: 1}, Value: ValueOf([]byte("v"))}}
	for _, lww := range []bool{false, true} {
		allocs := testing.AllocsPerRun(10, func() {
			v := r.View(lww, time.UnixMilli(1))
			if _, _, ok := v.Single(); !ok || len(v.Values()) != 1 || v.Count() != 1 || v.Deleted() || v.Expiry() != 0 {
				t.Errorf("lww=%v: the view is not that of one plain value", lww)
			}
		})
		if allocs != 0 {
			t.Errorf("lww=%v: %v allocations, want 0", lww, allocs)
		}
	}
}
