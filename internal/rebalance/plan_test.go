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
func newState(t *testing.T, members, newcomers string) Known {
	t.Helper()
	k := Known{N: 3}
	var first []ring.Member
	for i, name := range strings.Fields(members + " " + newcomers) {
		n := Node{
			Member: ring.Member{ID: idOf(name), Name: name, Address: name + ":8901", Weight: 1},
			Status: &Status{Free: 80 * gigabyte},
		}
		if i < len(strings.Fields(members)) {
			n.Status.Bytes = gigabyte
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
func (k Known) nodeNamed(name string) *Node {
	return &k.All[slices.IndexFunc(k.All, func(n Node) bool { return n.Name == name })]
}

// afterRequest returns the state after all nodes have received the plan for o.
func (k Known) afterRequest(t *testing.T, o Order) Known {
	t.Helper()
	p, err := o.Plan(k)
	if err != nil {
		t.Fatalf("%v %v: %v", o.Kind, o.Nodes, err)
	}
	// Merge the proposal before the view, as real nodes do when they handle a SyncMessage.
	k.Prospect = k.Prospect.Merge(p.Prospect)
	if k.View, err = k.View.Merge(p.View); err != nil {
		t.Fatal(err)
	}
	k.Prospect = k.Prospect.Under(k.View)
	return k
}

// afterAdoption returns the state after the proposal has become an active layout.
func (k Known) afterAdoption(t *testing.T) Known {
	t.Helper()
	var err error
	if k.View, err = k.View.With(k.Prospect.Proposed); err != nil {
		t.Fatal(err)
	}
	k.Prospect = k.Prospect.Under(k.View)
	return k
}

func newRequest(kind Kind, names ...string) Order { return Order{Kind: kind, Nodes: names} }

// memberNames returns the names of the members of the newest layout in the pending view.
func (k Known) memberNames() string {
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
	p, err := newRequest(OrderJoin, "n4", "n5").Plan(newState(t, "n1 n2 n3", "n4 n5"))
	if err != nil {
		t.Fatal(err)
	}
	if p.Title != "layout 2: 3 members become 5" || p.Layout != 2 || p.Replicas != 3072 || len(p.Warnings) > 0 {
		t.Errorf("%+v", p)
	}
	if p.Moved < 1228 || p.Moved > 1232 || p.Bytes < 11*gigabyte/10 || p.Bytes > 13*gigabyte/10 || p.Seconds < 60 || p.Seconds > 100 {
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

// TestChangeRequests checks the resulting members and gone nodes after sequences of change requests.
func TestChangeRequests(t *testing.T) {
	two := uint32(2)
	for _, c := range []struct {
		name   string
		orders []Order // the kind "adopt" stands for the rebalancer's Adopt step
		down   string
		left   string // expected members of the pending view
		gone   []kv.NodeID
		active int
	}{
		{"a join", []Order{newRequest(OrderJoin, "n5")}, "", "n1 n2 n3 n4 n5", nil, 1},
		{"a join cancelled", []Order{newRequest(OrderJoin, "n5"), newRequest(OrderCancel)}, "", "n1 n2 n3 n4", []kv.NodeID{5}, 1},
		{"cancelled in force", []Order{newRequest(OrderJoin, "n5"), newRequest("adopt"), newRequest(OrderCancel)}, "", "n1 n2 n3 n4", nil, 3},
		{
			"cancelled in force, the newcomer dead",
			[]Order{newRequest(OrderJoin, "n5"), newRequest("adopt"), newRequest(OrderCancel)},
			"n5", "n1 n2 n3 n4",
			[]kv.NodeID{5},
			3,
		},
		{"one leaves", []Order{newRequest(OrderLeave, "n1")}, "", "n2 n3 n4", nil, 1},
		{"one stays", []Order{newRequest(OrderLeave, "n1"), newRequest(OrderCancel)}, "", "n1 n2 n3 n4", nil, 1},
		{"one is removed", []Order{newRequest(OrderRemove, "n4")}, "n4", "n1 n2 n3", []kv.NodeID{4}, 1},
		{"a newcomer is removed", []Order{newRequest(OrderJoin, "n5"), newRequest(OrderRemove, "n5")}, "", "n1 n2 n3 n4", []kv.NodeID{5}, 1},
		{"one of two newcomers", []Order{newRequest(OrderJoin, "n5", "n6"), newRequest(OrderRemove, "n5")}, "", "n1 n2 n3 n4 n6", []kv.NodeID{5}, 1},
		{"a member during a join", []Order{newRequest(OrderJoin, "n5"), newRequest(OrderRemove, "n2")}, "n2", "n1 n3 n4 n5", []kv.NodeID{2}, 1},
		{
			"and the join is cancelled",
			[]Order{newRequest(OrderJoin, "n5"), newRequest(OrderRemove, "n2"), newRequest(OrderCancel)},
			"n2", "n1 n3 n4",
			[]kv.NodeID{2, 5},
			1,
		},
		{"who leaves dies", []Order{newRequest(OrderLeave, "n2"), newRequest(OrderRemove, "n2")}, "", "n1 n3 n4", []kv.NodeID{2}, 1},
		{
			"who leaves dies late",
			[]Order{newRequest(OrderLeave, "n2"), newRequest("adopt"), newRequest(OrderRemove, "n2")},
			"", "n1 n3 n4",
			[]kv.NodeID{2},
			2,
		},
		{
			"a newcomer dies late",
			[]Order{newRequest(OrderJoin, "n5"), newRequest("adopt"), newRequest(OrderRemove, "n5")},
			"", "n1 n2 n3 n4",
			[]kv.NodeID{5},
			2,
		},
		{"one for another", []Order{newRequest(OrderReplace, "n2", "n5")}, "", "n1 n3 n4 n5", nil, 1},
		{"one for a lost one", []Order{newRequest(OrderReplace, "n2", "n5")}, "n2", "n1 n3 n4 n5", []kv.NodeID{2}, 1},
		{"a weight", []Order{{Kind: OrderSet, Nodes: []string{"n2"}, Weight: &two}}, "", "n1 n2 n3 n4", nil, 1},
		{"paused and resumed", []Order{newRequest(OrderLeave, "n1"), newRequest(OrderPause), newRequest(OrderResume)}, "", "n2 n3 n4", nil, 1},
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
	k.nodeNamed("n6").Weight = 7 // ignored: a replacement inherits the old weight
	k.nodeNamed("n6").Address = k.nodeNamed("n2").Address
	p, err := newRequest(OrderReplace, "n2", "n6").Plan(k)
	if err != nil {
		t.Fatal(err)
	}
	if share := k.View.Newest().Replicas(3)[2]; p.Moved != share {
		t.Errorf("%d replicas move, want %d", p.Moved, share)
	}
	if p.Title != "layout 2: n6 takes the place of n2" || !slices.Equal(p.Lost, []string{"n2"}) {
		t.Errorf("%+v", p)
	}
}

// A node that restarts after losing its disk has the same name but a new ID, and replaces the old member.
func TestReplaceByTheSameName(t *testing.T) {
	k := newState(t, "n1 n2 n3", "n8 n9")
	k.nodeNamed("n2").Status = nil
	k.nodeNamed("n8").Name, k.Prospect.Gone = "n2", []kv.NodeID{8} // an earlier n2, which was removed
	k.nodeNamed("n9").Name = "n2"
	p, err := newRequest(OrderReplace, "n2").Plan(k)
	if err != nil {
		t.Fatal(err)
	}
	if m, _ := p.Prospect.Proposed.MemberByName("n2"); m.ID != 9 || p.Title != "layout 2: a new n2 takes the place of the former one" {
		t.Errorf("%s: %v", p.Title, m)
	}
	if got := Difference(k.View.Newest(), p.Prospect.Proposed, p.Prospect.IsGone); got != "n2 is replaced by a new node of its name" {
		t.Error(got)
	}
}

// A new layout uses the nodes' current addresses, and contains each address only once.
func TestAddressesFollowGossip(t *testing.T) {
	k := newState(t, "n1 n2 n3", "n4")
	k.nodeNamed("n4").Address = "n3:8901" // n4 now runs on the machine of n3
	k.nodeNamed("n3").Status = nil
	k.nodeNamed("n1").Address = "new:8901"
	k = k.afterRequest(t, newRequest(OrderJoin, "n4"))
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
		order  Order
		change func(k *Known)
		want   string
	}{
		{"no such node", newRequest(OrderJoin, "n9"), nil, "there are n1, n2, n3, n4"},
		{"a member joins", newRequest(OrderJoin, "n2"), nil, "n2 is a member already"},
		{
			"a member's name joins", newRequest(OrderJoin, "n2"),
			func(k *Known) { k.nodeNamed("n4").Name = "n2" }, "starling cluster replace n2",
		},
		{"a stranger leaves", newRequest(OrderLeave, "n4"), nil, "starling cluster join n4"},
		{"twice", newRequest(OrderLeave, "n1", "n1"), nil, "named twice"},
		{"nobody", newRequest(OrderJoin), nil, "name one node or more"},
		{"half a replacement", newRequest(OrderReplace, "n1"), nil, "no new node of the name n1"},
		{"several replacements", newRequest(OrderReplace, "n1", "n2", "n4"), nil, "name two nodes"},
		{"a node to cancel", newRequest(OrderCancel, "n1"), nil, "name no node"},
		{"an unknown order", newRequest("dance"), nil, `"dance"`},
		{"nobody is left", newRequest(OrderLeave, "n1", "n2", "n3"), nil, "no node would be left"},
		{"nobody owns", Order{Kind: OrderSet, Nodes: []string{"n1", "n2", "n3"}, Weight: &none}, nil, "at least one node a weight"},
		{"nothing to set", newRequest(OrderSet, "n1"), nil, "say what to set"},
		{"set already", Order{Kind: OrderSet, Nodes: []string{"n1"}, Zone: new(string)}, nil, "nothing to change"},
		{"nothing to cancel", newRequest(OrderCancel), nil, "layout 1 is in force"},
		{"nothing to pause", newRequest(OrderPause), nil, "no change is under way"},
		{"the dead leave", newRequest(OrderLeave, "n3"), func(k *Known) { k.nodeNamed("n3").Status = nil }, "starling cluster remove n3"},
		{"a silent newcomer", newRequest(OrderJoin, "n4"), func(k *Known) { k.nodeNamed("n4").Status = nil }, "n4 does not answer: start it"},
		{"a small disk", newRequest(OrderJoin, "n4"), func(k *Known) { k.nodeNamed("n4").Status.Free = gigabyte / 2 }, "n4 has room for 500 MB more"},
		{
			"not reached", newRequest(OrderJoin, "n4"),
			func(k *Known) { k.nodeNamed("n4").Unreached = []string{"n1 does not reach n4"} }, "n1 does not reach n4",
		},
		{"a minority", newRequest(OrderJoin, "n4"), func(k *Known) { k.nodeNamed("n1").Status, k.nodeNamed("n2").Status = nil, nil }, "1 of 3 members answer"},
		{"who is gone", newRequest(OrderJoin, "n4"), func(k *Known) { k.Prospect.Gone = []kv.NodeID{4} }, "start it again, as a new node"},
		{"a second change", newRequest(OrderJoin, "n4"), func(k *Known) { *k = k.afterRequest(t, newRequest(OrderLeave, "n1")) }, "starling cluster cancel"},
		{
			"paused twice", newRequest(OrderPause),
			func(k *Known) {
				*k = k.afterRequest(t, newRequest(OrderLeave, "n1")).afterRequest(t, newRequest(OrderPause))
			}, "paused already",
		},
		{"resumed in vain", newRequest(OrderResume), func(k *Known) { *k = k.afterRequest(t, newRequest(OrderLeave, "n1")) }, "is not paused"},
		{"paused in force", newRequest(OrderPause), func(k *Known) { *k = k.afterRequest(t, newRequest(OrderLeave, "n1")).afterAdoption(t) }, "in force already"},
		{"the removed return", newRequest(OrderCancel), func(k *Known) { *k = k.afterRequest(t, newRequest(OrderRemove, "n1")) }, "n1 counts as lost for good"},
		{"a cluster that is none", newRequest(OrderJoin, "n4"), func(k *Known) { k.View = ring.View{} }, "--bootstrap"},
		{"a zone of no node", Order{Kind: OrderSet, Nodes: []string{"n7"}, Zone: &zone}, nil, "there is no node n7"},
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

func TestWarnings(t *testing.T) {
	inZones := func(zones ...string) func(*Known) {
		return func(k *Known) {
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
		order  Order
		change func(k *Known)
		want   string
	}{
		{
			"a member is down", newRequest(OrderJoin, "n5"),
			func(k *Known) { k.nodeNamed("n2").Status = nil }, "n2 does not answer: the change waits until it does",
		},
		{"too few for some keys", newRequest(OrderLeave, "n1"), func(k *Known) { k.Widest = 4 }, "keys with 4 replicas, and 3 nodes will be left"},
		{"a live one is removed", newRequest(OrderRemove, "n1"), nil, "starling cluster leave n1"},
		{
			"nobody else has it",
			Order{Kind: OrderRemove, Nodes: []string{"n1", "n2", "n3"}, Minority: true},
			func(k *Known) {
				k.nodeNamed("n1").Status, k.nodeNamed("n2").Status, k.nodeNamed("n3").Status = nil, nil, nil
			}, "lost for good",
		},
		{
			"a quorum is lost",
			Order{Kind: OrderRemove, Nodes: []string{"n1", "n2"}, Minority: true},
			func(k *Known) { k.nodeNamed("n1").Status, k.nodeNamed("n2").Status = nil, nil }, "512 of 1,024 partitions lose a majority",
		},
		{"too few zones", newRequest(OrderLeave, "n4"), inZones("a", "a", "b", "c"), "the cluster has 2 zones for 3 replicas"},
		{"more than even", newRequest(OrderJoin, "n5"), nil, ""},
		{"a leaving one is removed", newRequest(OrderRemove, "n1"), func(k *Known) { *k = k.afterRequest(t, newRequest(OrderLeave, "n1")) }, "n1 is alive"},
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
		p, err := newRequest(OrderJoin, strings.Fields(names)...).Plan(k)
		if warned := strings.Contains(strings.Join(p.Warnings, " "), "cannot be dealt evenly"); err != nil || warned != want {
			t.Errorf("%s join: %v, %q", names, err, p.Warnings)
		}
	}
}

func TestBasisFollowsTheCluster(t *testing.T) {
	k := newState(t, "n1 n2 n3", "n4 n5")
	basis := func(o Order) string {
		p, err := o.Plan(k)
		if err != nil {
			t.Fatal(err)
		}
		return p.Basis
	}
	first := basis(newRequest(OrderJoin, "n4"))
	k.nodeNamed("n1").Status.Bytes *= 2
	if basis(newRequest(OrderJoin, "n4")) != first {
		t.Error("more data make the plan another one")
	}
	if basis(newRequest(OrderJoin, "n5")) == first {
		t.Error("another newcomer makes no difference")
	}
	k = k.afterRequest(t, newRequest(OrderLeave, "n1")).afterAdoption(t)
	var err error
	if k.View, err = k.View.Retire(k.View.Active()[1].Hash()); err != nil {
		t.Fatal(err)
	}
	if basis(newRequest(OrderJoin, "n4")) == first {
		t.Error("a change meanwhile makes no difference")
	}
}

// Canceling a replacement must not put the lost node back into a layout, because the leaving member would
// reject that layout.
func TestCancelOfAReplacement(t *testing.T) {
	k := newState(t, "n1 n2 n3 n4", "n5")
	k.nodeNamed("n4").Status = nil
	k = k.afterRequest(t, newRequest(OrderReplace, "n4", "n5")).afterAdoption(t).afterRequest(t, newRequest(OrderCancel))
	if got := k.memberNames(); got != "n1 n2 n3" {
		t.Errorf("members %s", got)
	}
	for _, l := range k.View.Active()[:len(k.View.Active())-1] { // skip the layout from before the replacement
		if _, named := l.Member(idOf("n4")); named {
			t.Errorf("layout %d names a node that is gone", l.Version())
		}
	}
}
