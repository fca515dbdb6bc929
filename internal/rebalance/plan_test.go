package rebalance

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// idOf derives a node ID from a name, for example 3 from "n3".
func idOf(name string) kv.NodeID {
	var id kv.NodeID
	for _, c := range name[1:] {
		id = id*10 + kv.NodeID(c-'0')
	}
	return id
}

const gigabyte = 1_000_000_000

// newState returns a cluster with the given members, which hold 1 GB each, and the given non-members.
func newState(t *testing.T, members, newcomers string) ClusterState {
	t.Helper()
	k := ClusterState{N: 3}
	var first []ring.Member
	for i, name := range strings.Fields(members + " " + newcomers) {
		n := Node{
			Member: ring.Member{ID: idOf(name), Name: name, Address: name + ":8901", Weight: 1},
			Status: &Status{Free: 80 * gigabyte},
		}
		if i < len(strings.Fields(members)) {
			n.Status.Bytes, n.Status.Records = gigabyte, 5_000_000
			first = append(first, n.Member)
		}
		k.All = append(k.All, n)
	}
	l, err := ring.Compute(ring.ClusterID{1}, 1, first, 1024, nil)
	if err != nil {
		t.Fatal(err)
	}
	if k.View, err = k.View.With(l); err != nil {
		t.Fatal(err)
	}
	return k
}

// nodeNamed returns a pointer to the named node, so that a test can modify it.
func (k ClusterState) nodeNamed(name string) *Node {
	return &k.All[slices.IndexFunc(k.All, func(n Node) bool { return n.Name == name })]
}

// afterRequest returns the state after all nodes have received the plan for o.
func (k ClusterState) afterRequest(t *testing.T, o ChangeRequest) ClusterState {
	t.Helper()
	p, err := o.Plan(k)
	if err != nil {
		t.Fatalf("%v %v: %v", o.Kind, o.Nodes, err)
	}
	// Use the same order as a real node that receives the plan: first the proposed ring layout, then the
	// active ones.
	k.Prospect = k.Prospect.Merge(p.Prospect)
	if k.View, err = k.View.Merge(p.View); err != nil {
		t.Fatal(err)
	}
	k.Prospect = k.Prospect.Under(k.View)
	return k
}

// afterAdoption returns the cluster's state after the proposed ring layout has become active.
func (k ClusterState) afterAdoption(t *testing.T) ClusterState {
	t.Helper()
	var err error
	if k.View, err = k.View.With(k.Prospect.Proposed); err != nil {
		t.Fatal(err)
	}
	k.Prospect = k.Prospect.Under(k.View)
	return k
}

func newRequest(kind Kind, names ...string) ChangeRequest {
	return ChangeRequest{Kind: kind, Nodes: names}
}

// memberNames returns the names of the members of the newest ring layout, whether it is active or only
// proposed.
func (k ClusterState) memberNames() string {
	var names []string
	l := k.View.Ahead(k.Prospect).Newest()
	for _, m := range l.Members() {
		if !k.Prospect.IsGone(m.ID) {
			names = append(names, m.Name)
		}
	}
	return strings.Join(names, " ")
}

func TestJoinPlan(t *testing.T) {
	p, err := newRequest(KindJoin, "n4", "n5").Plan(newState(t, "n1 n2 n3", "n4 n5"))
	if err != nil {
		t.Fatal(err)
	}
	if p.Title != "layout 2: 3 members become 5" || p.Layout != 2 || p.Replicas != 3072 || len(p.Warnings) > 0 {
		t.Errorf("%+v", p)
	}
	if p.Moved < 1228 || p.Moved > 1232 || p.Bytes < 11*gigabyte/10 || p.Bytes > 13*gigabyte/10 || p.Seconds < 6 || p.Seconds > 20 {
		t.Errorf("moves %d replicas, %d bytes in %v s", p.Moved, p.Bytes, p.Seconds)
	}
	first, last := p.Shares[0], p.Shares[4]
	if first.Replicas != 1024 || first.NextReplicas > 616 || first.Bytes != gigabyte || first.NextBytes > 61*gigabyte/100 {
		t.Errorf("%+v", first)
	}
	if last.Name != "n5" || last.Replicas != 0 || last.NextReplicas < 612 || last.NextBytes < 59*gigabyte/100 || last.Free != 80*gigabyte {
		t.Errorf("%+v", last)
	}
}

// TestChangeRequests checks which nodes are members and which are permanently removed after sequences of
// topology change requests.
func TestChangeRequests(t *testing.T) {
	two := uint32(2)
	for _, c := range []struct {
		name   string
		orders []ChangeRequest // requests in order; the pseudo-kind "adopt" activates the proposed layout
		down   string
		left   string // names of the members that should remain
		gone   []kv.NodeID
		active int
	}{
		{"join", []ChangeRequest{newRequest(KindJoin, "n5")}, "", "n1 n2 n3 n4 n5", nil, 1},
		{"join canceled", []ChangeRequest{newRequest(KindJoin, "n5"), newRequest(KindCancel)}, "", "n1 n2 n3 n4", []kv.NodeID{5}, 1},
		{
			"join canceled after adoption",
			[]ChangeRequest{newRequest(KindJoin, "n5"), newRequest("adopt"), newRequest(KindCancel)},
			"", "n1 n2 n3 n4", nil, 3,
		},
		{
			"join canceled after adoption, new node down",
			[]ChangeRequest{newRequest(KindJoin, "n5"), newRequest("adopt"), newRequest(KindCancel)},
			"n5", "n1 n2 n3 n4",
			[]kv.NodeID{5},
			3,
		},
		{"leave", []ChangeRequest{newRequest(KindLeave, "n1")}, "", "n2 n3 n4", nil, 1},
		{"leave canceled", []ChangeRequest{newRequest(KindLeave, "n1"), newRequest(KindCancel)}, "", "n1 n2 n3 n4", nil, 1},
		{"remove", []ChangeRequest{newRequest(KindRemove, "n4")}, "n4", "n1 n2 n3", []kv.NodeID{4}, 1},
		{
			"a newcomer is removed",
			[]ChangeRequest{newRequest(KindJoin, "n5"), newRequest(KindRemove, "n5")},
			"", "n1 n2 n3 n4",
			[]kv.NodeID{5},
			1,
		},
		{
			"one of two new nodes is removed",
			[]ChangeRequest{newRequest(KindJoin, "n5", "n6"), newRequest(KindRemove, "n5")},
			"", "n1 n2 n3 n4 n6",
			[]kv.NodeID{5},
			1,
		},
		{
			"a member is removed during a join",
			[]ChangeRequest{newRequest(KindJoin, "n5"), newRequest(KindRemove, "n2")},
			"n2", "n1 n3 n4 n5",
			[]kv.NodeID{2},
			1,
		},
		{
			"a member is removed, then the join is canceled",
			[]ChangeRequest{newRequest(KindJoin, "n5"), newRequest(KindRemove, "n2"), newRequest(KindCancel)},
			"n2", "n1 n3 n4",
			[]kv.NodeID{2, 5},
			1,
		},
		{
			"a leaving member is removed",
			[]ChangeRequest{newRequest(KindLeave, "n2"), newRequest(KindRemove, "n2")},
			"", "n1 n3 n4",
			[]kv.NodeID{2},
			1,
		},
		{
			"a leaving member is removed after adoption",
			[]ChangeRequest{newRequest(KindLeave, "n2"), newRequest("adopt"), newRequest(KindRemove, "n2")},
			"", "n1 n3 n4",
			[]kv.NodeID{2},
			2,
		},
		{
			"a new node is removed after adoption",
			[]ChangeRequest{newRequest(KindJoin, "n5"), newRequest("adopt"), newRequest(KindRemove, "n5")},
			"", "n1 n2 n3 n4",
			[]kv.NodeID{5},
			2,
		},
		{
			"the only member that would stay is removed",
			[]ChangeRequest{newRequest(KindLeave, "n1", "n2", "n3"), newRequest(KindRemove, "n4")},
			"n4", "n1 n2 n3",
			[]kv.NodeID{4},
			1,
		},
		{
			"all but a node whose join was canceled are removed",
			[]ChangeRequest{
				newRequest(KindJoin, "n5"), newRequest("adopt"), newRequest(KindCancel),
				{Kind: KindRemove, Nodes: []string{"n1", "n2", "n3", "n4"}, Minority: true},
			},
			"n4", "n5",
			[]kv.NodeID{1, 2, 3, 4},
			3,
		},
		{"replace a live member", []ChangeRequest{newRequest(KindReplace, "n2", "n5")}, "", "n1 n3 n4 n5", nil, 1},
		{"replace a lost member", []ChangeRequest{newRequest(KindReplace, "n2", "n5")}, "n2", "n1 n3 n4 n5", []kv.NodeID{2}, 1},
		{"set a weight", []ChangeRequest{{Kind: KindSet, Nodes: []string{"n2"}, Weight: &two}}, "", "n1 n2 n3 n4", nil, 1},
		{
			"paused and resumed",
			[]ChangeRequest{newRequest(KindLeave, "n1"), newRequest(KindPause), newRequest(KindResume)},
			"", "n2 n3 n4", nil, 1,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			k := newState(t, "n1 n2 n3 n4", "n5 n6")
			for i, o := range c.orders {
				if c.down != "" && i == len(c.orders)-1 {
					k.nodeNamed(c.down).Status = nil
				}
				if o.Kind == "adopt" {
					k = k.afterAdoption(t)
					continue
				}
				k = k.afterRequest(t, o)
			}
			if got := k.memberNames(); got != c.left || !slices.Equal(k.Prospect.Gone, c.gone) || len(k.View.Active()) != c.active {
				t.Errorf("members %s, gone %v, %d active layouts; want %s, %v, %d",
					got, k.Prospect.Gone, len(k.View.Active()), c.left, c.gone, c.active)
			}
		})
	}
}

func TestReplaceMovesOnlyThatShare(t *testing.T) {
	k := newState(t, "n1 n2 n3 n4 n5", "n6")
	k.nodeNamed("n2").Status = nil
	k.nodeNamed("n6").Weight = 7 // must have no effect: a replacement inherits the old node's weight
	k.nodeNamed("n6").Address = k.nodeNamed("n2").Address
	p, err := newRequest(KindReplace, "n2", "n6").Plan(k)
	if err != nil {
		t.Fatal(err)
	}
	if share := k.View.Newest().Replicas(3)[2]; p.Moved != share {
		t.Errorf("%d replicas move, want %d", p.Moved, share)
	}
	if p.Title != "layout 2: n6 replaces n2" || !slices.Equal(p.Lost, []string{"n2"}) {
		t.Errorf("%+v", p)
	}
}

// A node that restarts after losing its disk has the same name but a new ID, and replaces the old member.
func TestReplaceByTheSameName(t *testing.T) {
	k := newState(t, "n1 n2 n3", "n8 n9")
	k.nodeNamed("n2").Status = nil
	// Node 8 is a decoy: it is also named n2, but has been removed. The plan must choose node 9.
	k.nodeNamed("n8").Name, k.Prospect.Gone = "n2", []kv.NodeID{8}
	k.nodeNamed("n9").Name = "n2"
	p, err := newRequest(KindReplace, "n2").Plan(k)
	if err != nil {
		t.Fatal(err)
	}
	if m, _ := p.Prospect.Proposed.MemberByName("n2"); m.ID != 9 || p.Title != "layout 2: a new n2 replaces the old one" {
		t.Errorf("%s: %v", p.Title, m)
	}
	if got := DescribeChange(k.View.Newest(), p.Prospect.Proposed, p.Prospect.IsGone); got != "n2 is replaced by a new node of its name" {
		t.Error(got)
	}
}

// A new layout uses the nodes' current addresses, and contains each address only once.
func TestAddressesFollowGossip(t *testing.T) {
	k := newState(t, "n1 n2 n3", "n4")
	k.nodeNamed("n4").Address = "n3:8901" // n4 now runs on the machine of n3
	k.nodeNamed("n3").Status = nil
	k.nodeNamed("n1").Address = "new:8901"
	k = k.afterRequest(t, newRequest(KindJoin, "n4"))
	for name, want := range map[string]string{"n1": "new:8901", "n2": "n2:8901", "n4": "n3:8901"} {
		if m, _ := k.Prospect.Proposed.MemberByName(name); m.Address != want {
			t.Errorf("%s at %s, want %s", name, m.Address, want)
		}
	}
}

func TestRefusals(t *testing.T) {
	zone := "z1"
	none := uint32(0)
	for _, c := range []struct {
		name   string
		order  ChangeRequest
		change func(k *ClusterState)
		want   string
	}{
		{"no such node", newRequest(KindJoin, "n9"), nil, "the known nodes are n1, n2, n3, n4"},
		{"a member joins", newRequest(KindJoin, "n2"), nil, "n2 is already a member"},
		{
			"a node with a member's name joins", newRequest(KindJoin, "n2"),
			func(k *ClusterState) { k.nodeNamed("n4").Name = "n2" }, "starling cluster replace n2",
		},
		{"a non-member leaves", newRequest(KindLeave, "n4"), nil, "starling cluster join n4"},
		{"duplicate name", newRequest(KindLeave, "n1", "n1"), nil, "named twice"},
		{"no names", newRequest(KindJoin), nil, "specify at least one node"},
		{"replace without a new node", newRequest(KindReplace, "n1"), nil, "no new node named n1"},
		{"replace with three names", newRequest(KindReplace, "n1", "n2", "n4"), nil, "specify two nodes"},
		{"cancel with a name", newRequest(KindCancel, "n1"), nil, "do not specify a node"},
		{"unknown kind", newRequest("dance"), nil, `"dance"`},
		{"all members leave", newRequest(KindLeave, "n1", "n2", "n3"), nil, "no node would be left"},
		{
			"all weights are zero",
			ChangeRequest{Kind: KindSet, Nodes: []string{"n1", "n2", "n3"}, Weight: &none},
			nil, "at least one node a weight",
		},
		{"nothing to set", newRequest(KindSet, "n1"), nil, "specify a weight"},
		{"setting is unchanged", ChangeRequest{Kind: KindSet, Nodes: []string{"n1"}, Zone: new(string)}, nil, "nothing to change"},
		{"nothing to cancel", newRequest(KindCancel), nil, "layout 1 is active"},
		{"nothing to pause", newRequest(KindPause), nil, "no change is in progress"},
		{
			"an unreachable member leaves", newRequest(KindLeave, "n3"), func(k *ClusterState) { k.nodeNamed("n3").Status = nil },
			"starling cluster remove n3",
		},
		{
			"the new node does not respond", newRequest(KindJoin, "n4"), func(k *ClusterState) { k.nodeNamed("n4").Status = nil },
			"n4 does not respond: start it",
		},
		{
			"the new node's disk is too small", newRequest(KindJoin, "n4"),
			func(k *ClusterState) { k.nodeNamed("n4").Status.Free = gigabyte / 2 }, "n4 has only 500 MB free",
		},
		{
			"a member cannot reach the new node", newRequest(KindJoin, "n4"),
			func(k *ClusterState) { k.nodeNamed("n4").Unreachable = []string{"n1 does not reach n4"} }, "n1 does not reach n4",
		},
		{
			"only a minority responds", newRequest(KindJoin, "n4"),
			func(k *ClusterState) { k.nodeNamed("n1").Status, k.nodeNamed("n2").Status = nil, nil }, "1 of 3 members respond",
		},
		{
			"a gone node joins", newRequest(KindJoin, "n4"), func(k *ClusterState) { k.Prospect.Gone = []kv.NodeID{4} },
			"restart it, which makes it a new node",
		},
		{
			"a second change", newRequest(KindJoin, "n4"),
			func(k *ClusterState) { *k = k.afterRequest(t, newRequest(KindLeave, "n1")) }, "starling cluster cancel",
		},
		{
			"paused twice", newRequest(KindPause),
			func(k *ClusterState) {
				*k = k.afterRequest(t, newRequest(KindLeave, "n1")).afterRequest(t, newRequest(KindPause))
			}, "already paused",
		},
		{
			"resume without a pause", newRequest(KindResume),
			func(k *ClusterState) { *k = k.afterRequest(t, newRequest(KindLeave, "n1")) }, "is not paused",
		},
		{
			"pause after adoption", newRequest(KindPause),
			func(k *ClusterState) { *k = k.afterRequest(t, newRequest(KindLeave, "n1")).afterAdoption(t) }, "already active",
		},
		{
			"cancel a removal", newRequest(KindCancel),
			func(k *ClusterState) { *k = k.afterRequest(t, newRequest(KindRemove, "n1")) }, "removal of n1 is permanent",
		},
		{"no cluster", newRequest(KindJoin, "n4"), func(k *ClusterState) { k.View = ring.View{} }, "--bootstrap"},
		{"set the zone of an unknown node", ChangeRequest{Kind: KindSet, Nodes: []string{"n7"}, Zone: &zone}, nil, "there is no node n7"},
	} {
		t.Run(c.name, func(t *testing.T) {
			k := newState(t, "n1 n2 n3", "n4")
			if c.change != nil {
				c.change(&k)
			}
			_, err := c.order.Plan(k)
			if refusal := (*RefusedError)(nil); !errors.As(err, &refusal) || !strings.Contains(err.Error(), c.want) {
				t.Errorf("%v, want %q", err, c.want)
			}
		})
	}
}

func TestLossOfAMajorityNeedsMinority(t *testing.T) {
	removeN4 := func(k *ClusterState) { *k = k.afterRequest(t, newRequest(KindRemove, "n4")) }
	for _, c := range []struct {
		name      string
		order     ChangeRequest
		change    func(*ClusterState)
		isRefused bool
	}{
		{"one node", newRequest(KindRemove, "n5"), func(*ClusterState) {}, false},
		{"two nodes", newRequest(KindRemove, "n4", "n5"), func(*ClusterState) {}, true},
		{"one after the other", newRequest(KindRemove, "n5"), removeN4, true},
		{"two nodes with n=5", newRequest(KindRemove, "n4", "n5"), func(k *ClusterState) { k.N = 5 }, false},
		{"a bucket with n=3", newRequest(KindRemove, "n4", "n5"), func(k *ClusterState) { k.N, k.BucketNs = 5, []int{3} }, true},
		{"a replacement", newRequest(KindReplace, "n5", "n6"), func(*ClusterState) {}, false},
		{"a replacement with n=1", newRequest(KindReplace, "n5", "n6"), func(k *ClusterState) { k.BucketNs = []int{1} }, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			k := newState(t, "n1 n2 n3 n4 n5", "n6")
			k.nodeNamed("n4").Status, k.nodeNamed("n5").Status = nil, nil
			c.change(&k)
			if _, err := c.order.Plan(k); (err != nil) != c.isRefused || (err != nil && !strings.Contains(err.Error(), "add --minority")) {
				t.Errorf("got %v, want a refusal: %t", err, c.isRefused)
			}
			c.order.Minority = true
			if _, err := c.order.Plan(k); err != nil {
				t.Errorf("with Minority: %v", err)
			}
		})
	}
}

func TestWarnings(t *testing.T) {
	inZones := func(zones ...string) func(*ClusterState) {
		return func(k *ClusterState) {
			members := slices.Clone(k.View.Newest().Members())
			for i := range members {
				members[i].Zone = zones[i]
			}
			l, err := ring.Compute(ring.ClusterID{1}, 1, members, 1024, nil)
			if err != nil {
				t.Fatal(err)
			}
			if k.View, err = (ring.View{}).With(l); err != nil {
				t.Fatal(err)
			}
		}
	}
	for _, c := range []struct {
		name   string
		order  ChangeRequest
		change func(k *ClusterState)
		want   string
	}{
		{
			"a member is down", newRequest(KindJoin, "n5"),
			func(k *ClusterState) { k.nodeNamed("n2").Status = nil }, "n2 does not respond: its partitions stay in place",
		},
		{
			"too few nodes for some keys", newRequest(KindLeave, "n1"), func(k *ClusterState) { k.MaxN = 4 },
			"keys with 4 replicas, and 3 nodes will be left",
		},
		{"a live member is removed", newRequest(KindRemove, "n1"), nil, "starling cluster leave n1"},
		{
			"all replicas are removed",
			ChangeRequest{Kind: KindRemove, Nodes: []string{"n1", "n2", "n3"}, Minority: true},
			func(k *ClusterState) {
				k.nodeNamed("n1").Status, k.nodeNamed("n2").Status, k.nodeNamed("n3").Status = nil, nil, nil
			}, "lost permanently",
		},
		{
			"a quorum is lost",
			ChangeRequest{Kind: KindRemove, Nodes: []string{"n1", "n2"}, Minority: true},
			func(k *ClusterState) { k.nodeNamed("n1").Status, k.nodeNamed("n2").Status = nil, nil }, "512 of 1,024 partitions lose a majority",
		},
		{"too few zones", newRequest(KindLeave, "n4"), inZones("a", "a", "b", "c"), "the cluster has 2 zones for 3 replicas"},
		{"plain join", newRequest(KindJoin, "n5"), nil, ""},
		{
			"a leaving member is removed", newRequest(KindRemove, "n1"),
			func(k *ClusterState) { *k = k.afterRequest(t, newRequest(KindLeave, "n1")) }, "n1 is alive",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			k := newState(t, "n1 n2 n3 n4", "n5")
			if c.change != nil {
				c.change(&k)
			}
			p, err := c.order.Plan(k)
			if err != nil || !strings.Contains(strings.Join(p.Warnings, "\n"), c.want) {
				t.Errorf("%v, %q, want %q", err, p.Warnings, c.want)
			}
		})
	}
}

// With 1,024 partitions, the plan warns about uneven distribution above 300 nodes.
func TestManyNodes(t *testing.T) {
	var members strings.Builder
	for i := range 299 {
		fmt.Fprintf(&members, "n%d ", i+1)
	}
	k := newState(t, members.String(), "n300 n301")
	for names, want := range map[string]bool{"n300": false, "n300 n301": true} {
		p, err := newRequest(KindJoin, strings.Fields(names)...).Plan(k)
		if warned := strings.Contains(strings.Join(p.Warnings, " "), "cannot be distributed evenly"); err != nil || warned != want {
			t.Errorf("%s join: %v, %q", names, err, p.Warnings)
		}
	}
}

func TestBasisFollowsTheCluster(t *testing.T) {
	k := newState(t, "n1 n2 n3", "n4 n5")
	basis := func(o ChangeRequest) string {
		p, err := o.Plan(k)
		if err != nil {
			t.Fatal(err)
		}
		return p.Basis
	}
	first := basis(newRequest(KindJoin, "n4"))
	k.nodeNamed("n1").Status.Bytes *= 2
	if basis(newRequest(KindJoin, "n4")) != first {
		t.Error("a change in data size changed the plan's basis")
	}
	if basis(newRequest(KindJoin, "n5")) == first {
		t.Error("a different new node did not change the plan's basis")
	}
	k = k.afterRequest(t, newRequest(KindLeave, "n1")).afterAdoption(t)
	var err error
	if k.View, err = k.View.Retire(k.View.Active()[1].Hash()); err != nil {
		t.Fatal(err)
	}
	if basis(newRequest(KindJoin, "n4")) == first {
		t.Error("a new layout did not change the plan's basis")
	}
}

// Canceling the replacement of a lost node must not put that node back into a ring layout. The replacement
// node, which is now leaving, would reject such a layout.
func TestCancelOfAReplacement(t *testing.T) {
	k := newState(t, "n1 n2 n3 n4", "n5")
	k.nodeNamed("n4").Status = nil
	k = k.afterRequest(t, newRequest(KindReplace, "n4", "n5")).afterAdoption(t).afterRequest(t, newRequest(KindCancel))
	if got := k.memberNames(); got != "n1 n2 n3" {
		t.Errorf("members %s", got)
	}
	// skip the last layout, which predates the replacement and still names n4
	for _, l := range k.View.Active()[:len(k.View.Active())-1] {
		if _, named := l.Member(idOf("n4")); named {
			t.Errorf("layout %d names a node that is gone", l.Version())
		}
	}
}

// The side of n4 and n5 has proposed a layout without the others, which have removed n5.
func TestRequestsDuringProposalOfRemovedSide(t *testing.T) {
	k := newState(t, "n1 n2 n3 n4 n5", "").afterRequest(t, newRequest(KindLeave, "n1", "n2", "n3"))
	k.Prospect.Gone = []kv.NodeID{idOf("n5")}
	if _, err := newRequest(KindCancel).Plan(k); err == nil || CanCancel(k.View, k.Prospect) {
		t.Error("a cancel can withdraw the proposal, after which the nodes would accept the other side's layouts")
	}
	after := k.afterRequest(t, ChangeRequest{Kind: KindRemove, Nodes: []string{"n3"}, Minority: true})
	if got, want := DescribeChange(k.View.Newest(), after.Prospect.Proposed, after.Prospect.IsGone), "n3 and n5 are removed"; got != want {
		t.Errorf("the change is %q, want %q", got, want)
	}
}
