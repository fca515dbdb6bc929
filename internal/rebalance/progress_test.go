package rebalance

import (
	"reflect"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

// When another member takes over leading a topology change, the reported elapsed times must continue instead
// of restarting at zero.
func TestProgress(t *testing.T) {
	k := newState(t, "n1 n2 n3", "n4").afterRequest(t, newRequest(KindJoin, "n4"))
	pending := k.View.Ahead(k.Prospect)
	s := Situation{View: k.View, Prospect: k.Prospect, Statuses: make(map[kv.NodeID]Status)}
	for _, n := range k.All {
		if n.Name != "n2" {
			s.Statuses[n.ID] = Status{
				View: k.View.Digest(), PendingView: pending.Digest(), Registered: true, Synced: n.Name != "n4", Bytes: n.Status.Bytes,
			}
		}
	}
	s.Statuses[4] = Status{View: k.View.Digest(), PendingView: pending.Digest(), Registered: true, Behind: 192, Partitions: 768}
	_, blockers := s.Next()
	first := s.computeProgress(blockers, 3)
	if len(blockers) != 2 || first.Remaining != 192 || first.Bytes < gigabyte*18/100 || first.Bytes > gigabyte*19/100 || first.Age != 0 {
		t.Fatalf("waits for %v: %+v", blockers, first)
	}
	third := s.Statuses[3]
	third.Progress = first.agedBy(time.Hour)
	s.Statuses[3] = third
	now := s.computeProgress(blockers, 3)
	if now.Age != time.Hour || now.Stalled != time.Hour || now.Blockers[0].For != time.Hour || now.Blockers[0].Reason != ReasonUnreachable {
		t.Errorf("%+v", now)
	}
	fourth := s.Statuses[4]
	fourth.Behind--
	s.Statuses[4] = fourth
	if now = s.computeProgress(blockers, 3); now.Age != time.Hour || now.Stalled != 0 {
		t.Errorf("after progress was made: %+v", now)
	}
	fourth.Behind, fourth.Fetched = fourth.Behind+1, 1000
	s.Statuses[4] = fourth
	if now = s.computeProgress(blockers, 3); now.Stalled != 0 {
		t.Errorf("after a part of a partition was copied: %+v", now)
	}
	fourth.Transfer = Transfer{Copied: 9000, Left: 1000, RecordRate: 100, ByteRate: 5000}
	third.Transfer = Transfer{Left: 1000, RecordRate: 900}
	s.Statuses[3], s.Statuses[4] = third, fourth
	if now = s.computeProgress(blockers, 3); now.Estimate != (Estimate{2000, 1000, 5000, 10 * time.Second}) || now.Bytes > first.Bytes/2 {
		t.Errorf("with measured transfers: %+v", now)
	}
	third.Transfer.RecordRate = 0
	if e := estimateTime(map[kv.NodeID]Status{3: third, 4: fourth}); e.TimeLeft != 0 {
		t.Errorf("with a stalled member: %+v", e)
	}

	want := Status{
		View: 1, PendingView: 2, Start: 3, Synced: true, Free: 4, MaxN: 5, Progress: now, Fetched: 6, Transfer: fourth.Transfer, Records: 7,
	}
	got, err := DecodeStatus(want.Append(nil))
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("%v: read\n%+v, wrote\n%+v", err, got, want)
	}
}
