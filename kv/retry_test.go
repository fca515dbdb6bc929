package kv

import (
	"testing"
	"time"
)

func TestRetryMarkerLastsAsLongAsIDs(t *testing.T) {
	var r Record
	for n := 1; n <= MaxIDs+3; n++ {
		r, _ = r.Put(value("v", idOf(n)), r.Clock, session, fixedActor(1), time.Time{})
	}
	r = r.Merge(r.WithLeaderlessRetry(idOf(2))).Reaped(Reaping{Fold: true})
	forwarded := NewForwardingID(idOf(1).Issued(), func() uint64 { return 1 })
	for id, want := range map[WriteID]bool{idOf(1): true, idOf(2): true, idOf(3): false, idOf(4): false, forwarded: false} {
		if got := r.MayHaveForgottenRetry(id, id.Issued()); got != want {
			t.Errorf("MayHaveForgottenRetry(%v) = %v", id, got)
		}
	}
	if inToken := r.Clock.WithoutRetired(nil); len(inToken) != 1 {
		t.Errorf("a token would have the entries %v", inToken)
	}
	if folded := r.Reaped(Reaping{Fold: true, Forget: time.UnixMilli(1000)}); len(folded.Clock) != 1 {
		t.Errorf("without ids, the clock is %v", folded.Clock)
	}
}

// TestCycleOfThreeWritesLeavesValue merges writes that have replaced each other one at a time, so that no merge sees the whole cycle.
func TestCycleOfThreeWritesLeavesValue(t *testing.T) {
	overwrite := func(r Record, n int) Record {
		r, _ = r.Put(value("v", idOf(n)), r.Clock, session, fixedActor(2), time.Time{})
		return r
	}
	isolated, _ := Record{}.Put(value("v", idOf(1)), nil, session, fixedActor(1), time.Time{})
	isolated = overwrite(isolated, 2)
	var other Record
	for _, n := range []int{2, 3, 1} {
		other = overwrite(other, n)
		isolated = isolated.Merge(other)
	}
	for _, r := range []Record{isolated, other.Merge(isolated), isolated.Merge(other)} {
		if len(r.Live) != 1 || r.Live[0].Value.WriteID != idOf(1) {
			t.Errorf("the record holds %v, want the last write", r.Live)
		}
	}
}
