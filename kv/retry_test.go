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
