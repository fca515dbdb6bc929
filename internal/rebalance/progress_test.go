package rebalance

import (
	"reflect"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

// A rebalancer that becomes the leader continues the durations that the previous leader reported.
func TestProgress(t *testing.T) {
	k := known(t, "n1 n2 n3", "n4").obeyed(t, order(OrderJoin, "n4"))
	ahead := k.View.Ahead(k.Prospect)
	s := Situation{View: k.View, Prospect: k.Prospect, Said: make(map[kv.NodeID]Status)}
	for _, n := range k.All {
		if n.Name != "n2" {
			s.Said[n.ID] = Status{View: k.View.Digest(), Ahead: ahead.Digest(), Settled: true, Synced: n.Name != "n4", Bytes: n.Status.Bytes}
		}
	}
	s.Said[4] = Status{View: k.View.Digest(), Ahead: ahead.Digest(), Settled: true, Behind: 192, Partitions: 768}
	_, waits := s.Next()
	first := s.progress(waits, 3)
	if len(waits) != 2 || first.Left != 192 || first.Bytes < gigabyte*18/100 || first.Bytes > gigabyte*19/100 || first.Age != 0 {
		t.Fatalf("waits for %v: %+v", waits, first)
	}
	third := s.Said[3]
	third.Progress = first.after(time.Hour)
	s.Said[3] = third
	now := s.progress(waits, 3)
	if now.Age != time.Hour || now.Still != time.Hour || now.Waits[0].For != time.Hour || now.Waits[0].Reason != Silent {
		t.Errorf("%+v", now)
	}
	fourth := s.Said[4]
	fourth.Behind--
	s.Said[4] = fourth
	if now = s.progress(waits, 3); now.Age != time.Hour || now.Still != 0 {
		t.Errorf("once it came nearer to its end: %+v", now)
	}

	want := Status{View: 1, Ahead: 2, Start: 3, Synced: true, Free: 4, Widest: 5, Progress: now}
	got, err := DecodeStatus(want.Append(nil))
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("%v: read\n%+v, wrote\n%+v", err, got, want)
	}
}
