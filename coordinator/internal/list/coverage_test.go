package list

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

func TestOneGroupIsListedInWholePages(t *testing.T) {
	view := coordtest.View(t, coordtest.Layout(t, 1, nil, coordtest.Members(12)...))
	for name, whole := range map[string]bool{"jobs~one": true, "jobs~slot": false} {
		l := List{Bucket: name, Limit: 1000}
		l.N = 3
		if got := namesPerNode(quorum.NewPartitionPlan(view, 0, l.N), l); (got == l.Limit) != whole {
			t.Errorf("%s: each node is asked for %d of %d names", name, got, l.Limit)
		}
	}
}

// Whichever nodes fail, a listing calls other nodes until enough replicas of every partition have replied in
// every ring layout, or until that is impossible.
func TestCoverage(t *testing.T) {
	members := coordtest.Members(7)
	old := coordtest.Layout(t, 1, nil, members[:5]...)
	view := coordtest.View(t, old, coordtest.Layout(t, 2, old, members...))
	for seed := range trials.Of(200) {
		random := rand.New(rand.NewPCG(seed, 2))
		need := []quorum.Count{quorum.One, quorum.Quorum, quorum.All}[random.IntN(3)]
		planAt := func(p ring.Partition) quorum.Plan { return quorum.NewPartitionPlan(view, p, 3) }
		c := newCoverage(0, view.Partitions(), planAt, need, func(ids []kv.NodeID) {
			random.Shuffle(len(ids), func(i, j int) { ids[i], ids[j] = ids[j], ids[i] })
		})
		bad := map[kv.NodeID]bool{}
		for range random.IntN(3) {
			bad[kv.NodeID(1+random.IntN(7))] = true
		}
		state, asked := quorum.Pending, 0
		for state == quorum.Pending {
			ask := c.nextNodes()
			if len(ask) == 0 {
				t.Fatalf("seed %d: the coverage is pending, but calls no node", seed)
			}
			for _, id := range ask {
				var err error
				if asked++; bad[id] {
					err = quorum.ErrNoReply
				}
				c.recordReply(id, nil, err)
			}
			state, _ = c.progress()
		}
		possible := true
		for i := range view.Partitions() {
			for _, owners := range view.OwnersByLayout(ring.Partition(i), 3) {
				healthy := slices.DeleteFunc(slices.Clone(owners), func(id kv.NodeID) bool { return bad[id] })
				possible = possible && len(healthy) >= need.Of(3)
			}
		}
		if (state == quorum.Reached) != possible {
			t.Errorf("seed %d: the state is %v, but enough healthy replicas exist: %v", seed, state, possible)
		}
		if need == quorum.One && len(bad) == 0 && asked == 7 {
			t.Errorf("seed %d: all nodes were called although r=1", seed)
		}
	}
}
