package ring

import (
	"errors"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

func ids(list ...kv.NodeID) []kv.NodeID { return list }

// prospectAfterRemoval returns the state of one side of a network partition after its members (by) have
// removed other nodes (gone). If few is true, those members were not a majority.
func prospectAfterRemoval(by, gone []kv.NodeID, few bool) Prospect {
	p := Prospect{Gone: gone}
	for _, id := range gone {
		if few {
			p.Few = append(p.Few, Removal{ID: id, By: by})
		}
	}
	return p
}

func TestYields(t *testing.T) {
	for _, c := range []struct {
		name string
		own  Prospect
		by   []kv.NodeID
		want bool
	}{
		{"removed by a majority", Prospect{}, nil, true},
		{"removed by a majority that a minority removed", prospectAfterRemoval(ids(4, 5), ids(1, 2, 3), true), nil, true},
		{"own side removed no node", Prospect{}, ids(4, 5), true},
		{"own side removed an unrelated node", prospectAfterRemoval(ids(1, 2, 3), ids(9), false), ids(4, 5), true},
		{"a majority removed the removers", prospectAfterRemoval(ids(1, 2, 3), ids(4, 5), false), ids(4, 5), false},
		{"a majority removed one of the removers", prospectAfterRemoval(ids(1, 2, 3), ids(4), false), ids(4, 5), false},
		{"the larger of two small sides", prospectAfterRemoval(ids(3, 4), ids(1, 5), true), ids(1), false},
		{"the smaller of two small sides", prospectAfterRemoval(ids(1), ids(3, 4), true), ids(3, 4), true},
		{"equal sides, with the smallest id", prospectAfterRemoval(ids(1, 4), ids(2, 3), true), ids(2, 3), false},
		{"equal sides, without the smallest id", prospectAfterRemoval(ids(2, 3), ids(1, 4), true), ids(1, 4), true},
	} {
		if got := c.own.Yields(8, c.by); got != c.want {
			t.Errorf("%s: yields %t", c.name, got)
		}
	}
}

// If the two sides of a network partition remove each other's nodes, at most one side may give up and leave
// the cluster. That must hold whichever nodes were removed, and whichever nodes meet first.
func TestSidesNeverBothYield(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for range 100_000 {
		members := 2 + rng.IntN(6)
		sides := [2][]kv.NodeID{}
		for id := range members {
			side := rng.IntN(2)
			sides[side] = append(sides[side], kv.NodeID(1+id))
		}
		if len(sides[0])*len(sides[1]) == 0 {
			continue
		}
		var knows [2]Prospect
		for i, own := range sides {
			for _, id := range sides[1-i] {
				by := slices.Clone(own)[rng.IntN(len(own)):] // only some of the members in own take part in this removal
				if rng.IntN(3) > 0 {
					knows[i] = knows[i].Merge(prospectAfterRemoval(by, ids(id), 2*len(by) <= members))
				}
			}
		}
		a, b := sides[0][rng.IntN(len(sides[0]))], sides[1][rng.IntN(len(sides[1]))]
		if !knows[0].IsGone(b) || !knows[1].IsGone(a) {
			continue
		}
		if knows[0].Yields(b, knows[1].RemovedBy(a)) && knows[1].Yields(a, knows[0].RemovedBy(b)) {
			t.Fatalf("%v and %v both yield: %+v, %+v", a, b, knows[0], knows[1])
		}
	}
}

func TestRemovalsMergeAndRoundTrip(t *testing.T) {
	a, b := prospectAfterRemoval(ids(4), ids(1, 2), true), prospectAfterRemoval(ids(4, 5), ids(2, 3), true)
	both := a.Merge(b)
	if !both.Equal(b.Merge(a)) || !both.Equal(both.Merge(a)) {
		t.Error("the merge is not commutative and idempotent")
	}
	if got := both.RemovedBy(2); !slices.Equal(got, ids(4, 5)) {
		t.Errorf("2 was removed by %v", got)
	}
	again, err := DecodeProspect(both.Append(nil))
	if err != nil || !again.Equal(both) || again.Digest() != both.Digest() {
		t.Fatalf("came back as %+v, %v", again, err)
	}
	if left := both.Merge(Prospect{Gone: ids(9)}).Repented(2); !left.Equal(Prospect{Gone: ids(2, 9)}) {
		t.Errorf("Repented returned %+v", left)
	}
	for name, bad := range map[string]Prospect{
		"not gone":      {Few: a.Few},
		"no supporters": {Gone: ids(1), Few: []Removal{{ID: 1}}},
		"out of order":  {Gone: ids(1, 2), Few: []Removal{a.Few[1], a.Few[0]}},
	} {
		if _, err := DecodeProspect(bad.Append(nil)); !errors.Is(err, wire.ErrBadValue) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// A network partition separates {1,2,3}, which removed node 4, from {4,5}, which removed the other three.
// Foreign must tell node 1 not to merge the view of {4,5}.
func TestForeign(t *testing.T) {
	v := viewWith(t, layoutOf(t, 1, 2, 3, 4, 5))
	next, err := v.Succeed(membersOf(4, 5))
	if err != nil {
		t.Fatal(err)
	}
	theirs := viewWith(t, next)
	if !(Prospect{Gone: ids(4)}).Foreign(v, theirs, 1) {
		t.Error("the view must be foreign to node 1, whose side removed one of its members")
	}
	if (Prospect{}).Foreign(v, theirs, 1) || (Prospect{Gone: ids(9)}).Foreign(v, theirs, 1) {
		t.Error("the view must not be foreign to node 1 if its side removed none of its members")
	}
	if (Prospect{Gone: ids(1, 2, 3)}).Foreign(v, theirs, 5) || (Prospect{Gone: ids(4)}).Foreign(v, theirs, 9) {
		t.Error("the view must not be foreign to node 5, which it contains, or to node 9, which is not a member")
	}
}

// A node must accept a ring layout from a peer that has merely missed a removal, and not mistake the peer for
// the other half of a split cluster.
//
// Node 5 is joining nodes 1 to 4 when nodes 1, 2 and 5 remove node 3. Node 4 misses that, and cancels the
// join with a layout that contains node 3 and omits node 5. Node 5 must accept that layout.
func TestLayoutFromUninformedNodeIsNotForeign(t *testing.T) {
	old := layoutOf(t, 1, 2, 3, 4)
	v := viewWith(t, old)
	joined, err := v.Succeed(membersOf(1, 2, 3, 4, 5))
	if err != nil {
		t.Fatal(err)
	}
	v = viewWith(t, old, joined)
	if (Prospect{Gone: ids(3)}).Foreign(v, viewWith(t, v.Restore(old)), 5) {
		t.Error("the view that cancels the join of node 5 is foreign to that node")
	}
}
