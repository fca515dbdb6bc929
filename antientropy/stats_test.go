package antientropy

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/diagnostics/repairlog"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// sumRepairs returns how many keys the nodes count as repaired, and how many their logs show for the given reason.
func (c *cluster) sumRepairs(reason string) (counted, logged uint64) {
	for _, n := range c.nodes {
		counted += n.x.Stats().KeysRepaired
		repairs, _ := n.x.RepairLog.Entries()
		for _, e := range repairs {
			if e.Reason == reason && e.Hashes > uint64(e.Partitions) {
				logged += e.Sent + e.Received
			}
		}
	}
	return counted, logged
}

// A repaired key counts once, whether it was pulled in bulk, pulled by name or pushed.
func TestRepairedKeysAreCounted(t *testing.T) {
	for name, tc := range map[string]struct{ shared, repairer int }{
		"empty partitions": {0, 1}, "empty leaves": {20, 1}, "stale keys": {150, 1}, "pushed": {20, 0},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, 1, 2, 4, func(c *cluster) {
				c.load(tc.shared, 2)
				c.wait(5 * time.Second)
				for i := range 100 {
					c.nodes[0].write(keyAt(50+i), 2, nil)
				}
				var last Progress
				if err := c.nodes[tc.repairer].x.Repair(c.t.Context(), Selection{}, func(p Progress) { last = p }); err != nil {
					c.t.Fatal(err)
				}
				c.wait(time.Minute)
				if counted, logged := c.sumRepairs(repairlog.Manual); counted != 100 || logged != 100 || last.Differ != 100 || last.Repaired != 100 {
					t.Errorf("of 100 keys, %d were counted and %d logged, and the progress is %+v", counted, logged, last)
				}
				if _, idle := c.nodes[0].x.RepairLog.Entries(); len(idle) != 1 || idle[0].Hashes != 4 {
					t.Errorf("got the idle exchanges %+v, want one with a hash for each partition", idle)
				}
			})
		})
	}
}

func TestCatchUpIsCounted(t *testing.T) {
	withCluster(t, 1, 3, 16, func(c *cluster) {
		c.load(200, 3)
		c.wait(5 * time.Second)
		c.nodes[0].wipeDisk()
		c.wait(10 * time.Second)
		if counted, logged := c.sumRepairs(repairlog.CatchUp); counted != 200 || logged != 200 {
			t.Errorf("of 200 keys, %d were counted and %d logged", counted, logged)
		}
	})
}

func TestWriteThatOvertakesABulkPullIsNotCounted(t *testing.T) {
	withCluster(t, 1, 2, 4, func(c *cluster) {
		c.wait(5 * time.Second)
		r := c.nodes[0].write(keyAt(0), 2, nil)
		c.hook("stream", func() { c.nodes[1].merge(keyAt(0), r) })
		err := c.nodes[1].x.Repair(c.t.Context(), Selection{}, func(Progress) {})
		if s := c.nodes[1].x.Stats(); err != nil || s.StreamedRecords != 1 || s.KeysDiffer != 0 {
			t.Errorf("got %+v and the error %v", s, err)
		}
	})
}

func TestRebalancingIsCountedOnlyIfItRestoresReplicas(t *testing.T) {
	for reason, tc := range map[string]struct {
		gone []kv.NodeID
		want uint64
	}{repairlog.Rebalancing: {nil, 0}, repairlog.CatchUp: {[]kv.NodeID{2}, 50}} {
		withCluster(t, 1, 3, 4, func(c *cluster) {
			before := viewOf(c.t, layoutOf(c.t, 1, nil, 4, 2))
			for i := range 50 {
				c.nodes[1].merge(keyAt(i), c.nodes[0].write(keyAt(i), 3, nil))
			}
			for _, n := range c.nodes {
				n.setView(before.Ahead(ring.Prospect{Proposed: nextLayout(c.t, before, 3), Gone: tc.gone}))
			}
			c.wait(10 * time.Second)
			if counted, logged := c.sumRepairs(reason); counted != tc.want || logged != 50 {
				t.Errorf("%s: of 50 keys, %d were counted and %d logged", reason, counted, logged)
			}
		})
	}
}
