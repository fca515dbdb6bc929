package syncer

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// A table is synced with the other nodes in round-robin order, and a node that has come back up goes first.
func TestSyncSchedule(t *testing.T) {
	now, down := time.Now(), map[kv.NodeID]bool{3: true}
	alive := func(id kv.NodeID) bool { return !down[id] }
	others := []ring.Member{{ID: 1}, {ID: 3}, {ID: 4}}
	r := Schedule{Last: 2}
	for _, c := range []struct {
		after time.Duration
		back  kv.NodeID
		next  kv.NodeID // node expected to be synced with next; 0 if no sync is due
	}{
		{0, 0, 3},
		{time.Second, 0, 0},
		{time.Second, 3, 3},
		{time.Second, 0, 0},
		{Interval, 0, 4},
		{Interval, 0, 1},
		{time.Second, 0, 0},
	} {
		now = now.Add(c.after)
		delete(down, c.back)
		if next, due := r.NextPeer(others, alive, now); due != (c.next != 0) || next.ID != c.next {
			t.Errorf("after %v: %v, %t, want %v", c.after, next.ID, due, c.next)
		}
	}
	if _, due := new(Schedule).NextPeer(nil, alive, now); due {
		t.Error("a sync is due although there is no other node")
	}
}
