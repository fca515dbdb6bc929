package watch

import (
	"context"
	"errors"
	"testing"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// A tombstone still exists when a scan begins, and is gone when the scan reaches it.
func TestCollectionDuringAScan(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		before := c.cursor()
		c.write("deleted")
		c.scanned = func(_ kv.NodeID, req ScanRequest, r *ScanReply) error {
			if r.Changes = nil; req.Next < merkle.Leaves && req.WantHistory {
				r.History.Reaped = map[uint16]kv.Moment{0: r.Until}
			}
			return nil
		}
		var v client
		go v.watch(ctx, w, before, nil)
		if c.write(); v.resets != 1 {
			t.Errorf("the watcher got %d resets, want 1", v.resets)
		}
	})
}

// A connected watcher reaches a gap while a member is down. That member may have collected a delete that the log lacks.
func TestLogPassesAGapOnlyIfAReplicaVouches(t *testing.T) {
	for _, vouches := range []bool{true, false} {
		withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
			c.scanned = func(member kv.NodeID, _ ScanRequest, r *ScanReply) error {
				if member != 2 || !vouches {
					r.History.Gaps = map[uint16]kv.Moment{0: kv.Moment(c.gap.Load())}
				}
				return nil
			}
			var v client
			go v.watch(ctx, w, Cursor{}, nil)
			c.write("first")
			c.setDown(3)
			c.write("second")
			_, latest, _ := c.changesAfter(0)
			c.gap.Store(uint64(latest) + 1)
			c.write("third")
			if v.checkUpToDate(t, c); (v.resets == 0) != vouches {
				t.Errorf("the watcher got %d resets; a replica vouches for its cursor: %t", v.resets, vouches)
			}
		})
	}
}

// oneReplicaEach is a cluster in which member p+1 is the only replica of partition p.
type oneReplicaEach struct{ *cluster }

func (oneReplicaEach) Partitions() int { return 3 }

func (oneReplicaEach) PartitionRange(string) (first, end int) { return 0, 3 }

func (oneReplicaEach) Owners(_ string, p uint16) []kv.NodeID { return []kv.NodeID{kv.NodeID(p) + 1} }

// Each member has a gap in the partition of the next one. So each reply raises a doubt that only another member can settle.
func TestDoubtsAreFollowedUntilSettled(t *testing.T) {
	for down, want := range map[kv.NodeID]error{0: nil, 3: errUnavailable} {
		withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
			c.setDown(down)
			c.scanned = func(member kv.NodeID, _ ScanRequest, r *ScanReply) error {
				r.History.Gaps = map[uint16]kv.Moment{uint16(member): r.Until + 1}
				return nil
			}
			w.nodes = oneReplicaEach{c}
			s := &scan{Hub: w, bucket: "b", c: c.cursor(), isSilent: func(kv.NodeID) bool { return false }}
			if err := s.checkHistories(ctx, s.requestHistories(ctx, []kv.NodeID{1}), nil); !errors.Is(err, want) {
				t.Errorf("with member %d down, the result is %v, want %v", down, err, want)
			}
		})
	}
}

// emptyReader finds no record of any key.
type emptyReader struct{ Reader }

func (emptyReader) Get(context.Context, coordinator.Get) (coordinator.GetResult, error) {
	return coordinator.GetResult{}, nil
}

func TestCollectedItemsAreReportedAsDeleted(t *testing.T) {
	withHub(t, func(ctx context.Context, c *cluster, w *Hub) {
		w.reader = emptyReader{c}
		item := newReport("set", 5, 50)
		item.Key = item.Key.Of(kv.ItemSet, "milk")
		if e, err := w.readEvent(ctx, groupByKey([]kv.News{item}, "")[0]); e == nil || !e.Gone() {
			t.Errorf("the event is %+v (%v), want a delete", e, err)
		}
	})
}

// The log has node 2's report of a collected delete. But the cursor has no position for node 1, so that node is scanned. If it
// reported the delete first, the scan passes its report, and the log then drops node 2's as a duplicate.
func TestScanMustNotSkipACollectedDelete(t *testing.T) {
	cursor := Cursor{Delivered: singlePosition(2, 10)}
	isLogged := func(id kv.NodeID) bool { return id == 2 }
	for collectedUpTo, want := range map[kv.Moment]verdict{0: canResume, 20: mustReset} {
		histories := map[kv.NodeID]RemovalHistory{
			1: {Floor: 1, Reaped: map[uint16]kv.Moment{0: collectedUpTo}},
			2: {Floor: 1, Reaped: map[uint16]kv.Moment{0: 20}},
		}
		if got := cursor.checkPartition(0, []kv.NodeID{1, 2}, histories, isLogged); got != want {
			t.Errorf("node 1 has collected up to %d: verdict %d, want %d", collectedUpTo, got, want)
		}
	}
}
