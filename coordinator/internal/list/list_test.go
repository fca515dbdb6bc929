package list

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// bucketOf is a bucket of three nodes: each name has a newest state, and nodes that hold
// another one, or nothing.
type bucketOf struct {
	newest map[string]uint64
	lists  [3]map[string]uint64
}

func drawBucket(random *rand.Rand) bucketOf {
	b := bucketOf{newest: map[string]uint64{}}
	for i := range b.lists {
		b.lists[i] = map[string]uint64{}
	}
	for range random.IntN(12) {
		name, state := string(rune('a'+random.IntN(12))), 1+random.Uint64N(5)
		b.newest[name] = state
		behind := random.IntN(6) // one node at most
		for i := range b.lists {
			switch {
			case i != behind:
				b.lists[i][name] = state
			case random.IntN(2) == 0:
				b.lists[i][name] = 99
			default:
				delete(b.lists[i], name)
			}
		}
	}
	return b
}

func (b bucketOf) list(i int, after string, limit int) NodeList {
	a := NodeList{From: kv.NodeID(i)}
	for name, state := range b.lists[i] {
		if name > after {
			a.Names = append(a.Names, message.NameState{Name: name, Digest: state})
		}
	}
	slices.SortFunc(a.Names, func(a, b message.NameState) int { return cmp.Compare(a.Name, b.Name) })
	if a.More = len(a.Names) > limit; a.More {
		a.Names = a.Names[:limit]
	}
	return a
}

// Pages of any two of three nodes, of which one may lack any write, make the whole
// bucket: what is agreed is the newest, and all else is known to be in doubt.
func TestMergeLists(t *testing.T) {
	for seed := range trials.Of(5000) {
		random := rand.New(rand.NewPCG(seed, 1))
		b, after, got := drawBucket(random), "", map[string]bool{}
		for more := true; more; {
			i := random.IntN(3)
			j := (i + 1 + random.IntN(2)) % 3
			lists := []NodeList{b.list(i, after, 1+random.IntN(4)), b.list(j, after, 1+random.IntN(4))}
			var names []MergedName
			names, more = Merge(lists, func(kv.NodeID, string) bool { return true })
			if more && len(names) == 0 {
				t.Fatalf("seed %d: an empty page behind %q, of %+v", seed, after, lists)
			}
			for _, m := range names {
				if m.Name <= after || m.Agreed && m.Digest != b.newest[m.Name] {
					t.Fatalf("seed %d: behind %q: %+v of %+v", seed, after, m, lists)
				}
				after, got[m.Name] = m.Name, true
			}
		}
		for name := range b.newest {
			if !got[name] {
				t.Fatalf("seed %d: %s is missing in %v", seed, name, got)
			}
		}
	}
}

// Whoever fails, the coverage asks others until enough owners of every partition have
// answered in every layout, or cannot.
func TestCoverage(t *testing.T) {
	members := coordtest.Members(7)
	old := coordtest.Layout(t, 1, nil, members[:5]...)
	view := coordtest.View(t, old, coordtest.Layout(t, 2, old, members...))
	for seed := range trials.Of(200) {
		random := rand.New(rand.NewPCG(seed, 2))
		need := []quorum.Count{quorum.One, quorum.Quorum, quorum.All}[random.IntN(3)]
		planAt := func(p ring.Partition) quorum.Plan { return quorum.NewPartitionPlan(view, p, 3) }
		c := newCoverage(view.Partitions(), planAt, need, func(ids []kv.NodeID) {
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
				t.Fatalf("seed %d: nobody is asked", seed)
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
				well := slices.DeleteFunc(slices.Clone(owners), func(id kv.NodeID) bool { return bad[id] })
				possible = possible && len(well) >= need.Of(3)
			}
		}
		if (state == quorum.Reached) != possible {
			t.Errorf("seed %d: %v, possible %v", seed, state, possible)
		}
		if need == quorum.One && len(bad) == 0 && asked == 7 {
			t.Errorf("seed %d: all nodes were asked for one answer", seed)
		}
	}
}
