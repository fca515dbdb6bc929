package recovery

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
)

// TestCatchup lets node 1 catch up on a partition by fetching it from replicas 2 to 5, one at a time. After
// each fetch, the test checks the replication factors at which node 1 counts as in sync.
func TestCatchup(t *testing.T) {
	owners := upTo(5)
	heard := map[kv.NodeID]uint64{}
	starts := func(id kv.NodeID) uint64 { return heard[id] }
	c := catchup{epoch: 1}
	counts := func(want ...int) {
		t.Helper()
		var got []int
		for n := 1; n <= 5; n++ {
			if c.pendingSources(1, owners[:n], starts) == nil {
				got = append(got, n)
			}
		}
		if !slices.Equal(got, want) {
			t.Fatalf("in sync for n in %v, want %v", got, want)
		}
	}
	merge := func(id kv.NodeID, at uint64) { c = c.withSource(id, at).markFinal(1, [][]kv.NodeID{owners}, starts) }

	counts(1) // with n=1, node 1 is the only replica, so it is in sync without fetching anything
	merge(3, 1)
	counts(1)
	heard[3] = 2 // node 3 restarts before node 1 has caught up, so node 1 must fetch from it again
	merge(2, 1)
	counts(1, 2)
	merge(3, 1)
	counts(1, 2) // node 1 is still behind for n=3, because it fetched node 3's data from before the restart
	merge(3, 2)
	counts(1, 2, 3)
	heard[2], heard[3] = 5, 5 // these restarts do not matter, because the partition is already in sync
	counts(1, 2, 3)
	merge(5, 0)
	counts(1, 2, 3)
	merge(4, 0)
	counts(1, 2, 3, 4, 5)
	if !c.complete || c.pendingSources(1, []kv.NodeID{1, 8, 9}, starts) != nil {
		t.Error("new owners are pending although the partition was merged from all earlier owners")
	}
}

// TestCatchupNeedsAllLayouts checks catch-up while two ring layouts are active. The node has caught up for
// good only when it has fetched the partition from the first n replicas of both layouts.
func TestCatchupNeedsAllLayouts(t *testing.T) {
	none := func(kv.NodeID) uint64 { return 0 }
	layouts := [][]kv.NodeID{{1, 2, 3}, {4, 1, 2}}
	c := catchup{epoch: 1}.withSource(2, 1).markFinal(1, layouts, none)
	if slices.ContainsFunc(c.merged, func(s source) bool { return s.final }) {
		t.Errorf("final without an owner of the other layout: %+v", c)
	}
	c = c.withSource(4, 1).markFinal(1, layouts, none)
	if want := []source{{2, 1, true}, {4, 1, true}}; !slices.Equal(c.merged, want) || c.complete {
		t.Errorf("%+v, want %v final", c, want)
	}
	if c = c.withSource(3, 1).markFinal(1, layouts, none); !c.complete {
		t.Errorf("%+v, want complete", c)
	}
}

// TestCatchupIsLatched checks that a node that has caught up after a data loss stays caught up. While the
// node is catching up, it must fetch again from any replica that restarts. Afterwards, such restarts must
// have no effect. The test compares catchup with a simple model of that rule.
func TestCatchupIsLatched(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		owners := rapid.Permutation(upTo(rapid.IntRange(1, 5).Draw(t, "owners"))).Draw(t, "order")
		heard, good, final := map[kv.NodeID]uint64{}, map[kv.NodeID]bool{1: true}, map[kv.NodeID]bool{}
		starts := func(id kv.NodeID) uint64 { return heard[id] }
		bad := func(id kv.NodeID) bool { return !good[id] && !final[id] }
		c := catchup{epoch: 1}
		for range rapid.IntRange(0, 20).Draw(t, "steps") {
			switch id := rapid.SampledFrom(owners).Draw(t, "node"); {
			case id == 1:
			case rapid.Bool().Draw(t, "starts again"):
				heard[id]++
				good[id] = false
			default:
				late := min(heard[id], rapid.Uint64Range(0, 1).Draw(t, "late"))
				good[id] = good[id] || late == 0
				c = c.mergeWith(c.withSource(id, heard[id]-late).markFinal(1, [][]kv.NodeID{owners}, starts))
			}
			for n := range owners {
				all := !slices.ContainsFunc(owners[:n+1], bad)
				for _, id := range owners[:n+1] {
					final[id] = final[id] || all
				}
				if got := c.pendingSources(1, owners[:n+1], starts) == nil; got != all {
					t.Fatalf("in sync for n = %d: %v, want %v: %+v", n+1, got, all, c)
				}
			}
		}
	})
}

func TestCatchupMergeWith(t *testing.T) {
	old, whole := catchup{epoch: 1}.withSource(2, 1), catchup{epoch: 2, complete: true}
	for _, c := range []struct {
		name       string
		a, b, want catchup
	}{
		{"the later epoch wins", old, catchup{epoch: 2}.withSource(3, 1), catchup{epoch: 2}.withSource(3, 1)},
		{"complete stays complete", whole, catchup{epoch: 2}.withSource(3, 1), whole},
		{"sources", old, catchup{epoch: 1}.withSource(3, 4), catchup{epoch: 1}.withSource(2, 1).withSource(3, 4)},
		{"the later starts", old, catchup{epoch: 1}.withSource(2, 7), catchup{epoch: 1}.withSource(2, 7)},
		{"final", old, catchup{epoch: 1, merged: []source{{2, 1, true}}}, catchup{epoch: 1, merged: []source{{2, 1, true}}}},
	} {
		for _, got := range []catchup{c.a.mergeWith(c.b), c.b.mergeWith(c.a)} {
			if got.epoch != c.want.epoch || got.complete != c.want.complete || !slices.Equal(got.merged, c.want.merged) {
				t.Errorf("%s: %+v, want %+v", c.name, got, c.want)
			}
		}
	}
}
