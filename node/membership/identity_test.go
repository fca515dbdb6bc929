package membership

import (
	"errors"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

var ours, theirs = ring.ClusterID{1}, ring.ClusterID{2}

// layoutOf returns a layout whose members have the given names and ids.
func layoutOf(t *testing.T, members map[string]kv.NodeID) *ring.Layout {
	t.Helper()
	ms := make([]ring.Member, 0, len(members))
	for name, id := range members {
		ms = append(ms, ring.Member{ID: id, Name: name, Address: name + ":1", Weight: 1})
	}
	l, err := ring.Compute(ours, 1, ms, 1, nil)
	if err != nil {
		t.Fatal(err)
	}
	return l
}

func alivePeer(name string, id kv.NodeID, cluster ring.ClusterID) Peer {
	return newPeer(name, name+":7946", metadata{id: id, cluster: cluster})
}

func deadPeer(name string, id kv.NodeID, cluster ring.ClusterID) Peer {
	p := alivePeer(name, id, cluster)
	p.State = Dead
	return p
}

func TestCheckNode(t *testing.T) {
	none := ring.ClusterID{}
	members := layoutOf(t, map[string]kv.NodeID{"n1": 1, "n2": 2, "n3": 3})
	former := layoutOf(t, map[string]kv.NodeID{"n1": 1, "n2": 2, "n7": 7})
	for _, c := range []struct {
		name    string
		bound   ring.ClusterID
		layout  *ring.Layout
		known   []Peer
		node    string
		id      kv.NodeID
		cluster ring.ClusterID
		want    string // expected refusal reason; empty if the node is admitted
	}{
		{name: "this node itself", bound: ours, layout: members, node: "n1", id: 1, cluster: ours},
		{name: "this node itself, before it was bound", bound: ours, node: "n1", id: 1},
		{name: "first node met", node: "n2", id: 2},
		{name: "member", bound: ours, layout: members, node: "n2", id: 2, cluster: ours},
		{name: "non-member", bound: ours, layout: members, node: "n9", id: 9, cluster: ours},
		{name: "newcomer", bound: ours, layout: members, node: "n9", id: 9},

		{name: "another cluster", bound: ours, layout: members, node: "n9", id: 9, cluster: theirs, want: "foreign_cluster"},
		{name: "a cluster, at an unbound node", node: "n9", id: 9, cluster: theirs},
		{
			name: "a second cluster, at an unbound node", known: []Peer{alivePeer("n2", 2, ours)},
			node: "n9", id: 9, cluster: theirs, want: "foreign_cluster",
		},
		{name: "a second cluster, after the first is dead", known: []Peer{deadPeer("n2", 2, ours)}, node: "n9", id: 9, cluster: theirs},

		{name: "own name", node: "n1", id: 9, want: "taken_name"},
		{name: "own id", node: "n9", id: 1, want: "taken_id"},
		{name: "name of a member", bound: ours, layout: members, node: "n2", id: 9, want: "taken_name"},
		{name: "id of a member", bound: ours, layout: members, node: "n9", id: 2, cluster: ours, want: "taken_id"},
		{name: "name of one member, id of another", bound: ours, layout: members, node: "n2", id: 3, cluster: ours, want: "taken_name"},
		{
			name: "member whose name another live node uses", bound: ours, layout: members, known: []Peer{alivePeer("n2", 9, none)},
			node: "n2", id: 2, cluster: ours,
		},
		{name: "name of a live node", known: []Peer{alivePeer("n2", 2, none)}, node: "n2", id: 9, want: "taken_name"},
		{name: "id of a live node", known: []Peer{alivePeer("n2", 2, none)}, node: "n9", id: 2, want: "taken_id"},
		{name: "name of a dead node", known: []Peer{deadPeer("n2", 2, none)}, node: "n2", id: 9},
		{name: "id of a dead node", known: []Peer{deadPeer("n2", 2, none)}, node: "n9", id: 2},

		{name: "removed node", bound: ours, node: "n7", id: 7, cluster: ours, want: "gone"},
		{name: "removed node that is still in the layout", bound: ours, layout: former, node: "n7", id: 7, cluster: ours, want: "gone"},
		{name: "name of a removed member", bound: ours, layout: former, node: "n7", id: 9, cluster: ours},
		{name: "name of a removed node that is still alive", known: []Peer{alivePeer("n7", 7, none)}, node: "n7", id: 9},

		{name: "no name", node: "", id: 9, want: "bad_metadata"},
		{name: "name with a newline", node: "n\n9", id: 9, want: "bad_metadata"},
		{name: "long name", node: strings.Repeat("n", 65), id: 9, want: "bad_metadata"},
	} {
		t.Run(c.name, func(t *testing.T) {
			self := identity{name: "n1", id: 1, cluster: c.bound, layout: c.layout, gone: func(id kv.NodeID) bool { return id == 7 }}
			r := self.checkNode(c.node, metadata{id: c.id, cluster: c.cluster, peerAddress: "h:1"}, newRoster(c.known))
			got := ""
			if r != nil {
				got = r.reason.String()
			}
			if got != c.want {
				t.Errorf("refusal reason %q, want %q: %v", got, c.want, r)
			}
		})
	}
}

func TestCheckNodeLimitsPeers(t *testing.T) {
	known := make([]Peer, maxPeers)
	for i := range known {
		known[i] = alivePeer(kv.NodeID(i).String(), kv.NodeID(100+i), ring.ClusterID{})
	}
	self := identity{name: "n1", id: 1}
	if r := self.checkNode("n2", metadata{id: 2, peerAddress: "h:1"}, newRoster(known)); r == nil || r.reason != TooMany {
		t.Errorf("one node over the limit: got %v, want TooMany", r)
	}
	if r := self.checkNode(known[7].Name, metadata{id: known[7].ID, peerAddress: "h:1"}, newRoster(known)); r != nil {
		t.Errorf("a known node: %v", r)
	}
}

func TestCheckAgainstState(t *testing.T) {
	members := layoutOf(t, map[string]kv.NodeID{"n1": 1, "n2": 2})
	me, other, third := binding{name: "n1", id: 1}, binding{name: "n1", id: 9}, binding{name: "n3", id: 3}
	copied := binding{name: "n8", id: 1}
	for _, c := range []struct {
		name    string
		bound   ring.ClusterID
		layout  *ring.Layout
		live    int // number of nodes that this node considers alive
		sender  binding
		cluster ring.ClusterID
		lists   []binding
		holder  kv.NodeID // id of the other node that keeps the contested name or id; 0 if this node may continue
	}{
		{name: "listed with its current start", live: 2, sender: third, lists: []binding{me, third}},
		{name: "listed with another start", live: 2, sender: third, lists: []binding{{name: "n1", id: 1, start: 7}, third}},
		{name: "not listed", live: 2, sender: third, lists: []binding{third}},
		{name: "a third node lists a rival", live: 9, sender: third, lists: []binding{other, third}, holder: 9},
		{
			name: "a third node lists a rival, but the layout has this node", bound: ours, layout: members, live: 9,
			sender: third, cluster: ours, lists: []binding{other, third},
		},
		{name: "a third node lists a removed rival", live: 9, sender: third, lists: []binding{{name: "n1", id: 7}, third}},
		{name: "a third node lists a copy", live: 9, sender: third, lists: []binding{copied, third}, holder: 1},
		{name: "the rival has a cluster", live: 9, sender: other, cluster: ours, lists: []binding{other}, holder: 9},
		{name: "this node has a cluster", bound: ours, live: 1, sender: other, lists: []binding{other, third}},
		{name: "the rival knows more nodes", live: 1, sender: other, lists: []binding{other, third}, holder: 9},
		{name: "this node knows more nodes", live: 2, sender: other, lists: []binding{other}},
		{name: "equal claims, smaller id", live: 1, sender: other, lists: []binding{other}},
		{name: "equal claims, larger id", live: 1, sender: binding{name: "n1", id: 0xa}, lists: []binding{{name: "n1", id: 0xa}}},
	} {
		t.Run(c.name, func(t *testing.T) {
			self := identity{name: "n1", id: 1, cluster: c.bound, layout: c.layout, gone: func(id kv.NodeID) bool { return id == 7 }}
			err := self.checkAgainstState(gossipState{sender: c.sender, cluster: c.cluster, live: c.lists}, c.live)
			var id *IdentityError
			errors.As(err, &id)
			switch {
			case c.holder == 0 && err != nil:
				t.Errorf("unexpected conflict: %v", err)
			case c.holder != 0 && (id == nil || id.HeldBy != c.holder || !id.Alive):
				t.Errorf("got %v, want a conflict with the live node %s", err, c.holder)
			}
		})
	}
}

// Two nodes that claim the same name agree on the winner, so exactly one continues.
func TestExactlyOneClaimWins(t *testing.T) {
	gen := rapid.Custom(func(t *rapid.T) claim {
		return claim{
			bound: rapid.Bool().Draw(t, "bound"),
			live:  rapid.IntRange(1, 3).Draw(t, "live"),
			id:    kv.NodeID(rapid.Uint64Range(1, 3).Draw(t, "id")),
			name:  rapid.SampledFrom([]string{"a", "b"}).Draw(t, "name"),
		}
	})
	rapid.Check(t, func(t *rapid.T) {
		a, b, c := gen.Draw(t, "a"), gen.Draw(t, "b"), gen.Draw(t, "c")
		if a != b && a.beats(b) == b.beats(a) {
			t.Fatalf("%+v and %+v: both win or neither does", a, b)
		}
		if a.beats(b) && b.beats(c) && !a.beats(c) {
			t.Fatalf("%+v, %+v, %+v: not an order", a, b, c)
		}
	})
}

func TestChooseFounders(t *testing.T) {
	self := identity{name: "n1", id: 1}
	boots := alivePeer("n4", 4, ring.ClusterID{})
	boots.bootstraps = true
	me, n2, n3 := alivePeer("n1", 1, ring.ClusterID{}), alivePeer("n2", 2, ring.ClusterID{}), alivePeer("n3", 3, ring.ClusterID{})
	mine := alivePeer("n1", 1, ours) // this node, after a bootstrap that crashed with only the cluster id stored
	mine.bootstraps = true
	for _, c := range []struct {
		name       string
		expect     int
		live       []Peer
		want       int    // expected number of founding members
		waitReason string // substring of the expected explanation of why bootstrap is waiting
	}{
		{name: "one of one", expect: 1, live: []Peer{me}, want: 1},
		{name: "too few", expect: 3, live: []Peer{me, n2}, waitReason: "expects 3 nodes, but only 2 are alive"},
		{name: "enough", expect: 3, live: []Peer{me, n2, n3}, want: 3},
		{name: "more than enough", expect: 2, live: []Peer{me, n2, n3}, want: 3},
		{name: "two names of one node", expect: 3, live: []Peer{me, n2, alivePeer("n5", 2, ring.ClusterID{})}, waitReason: "2 are alive"},
		{name: "another bootstrap", expect: 2, live: []Peer{me, n2, boots}, waitReason: "nodes n1 and n4 were both started with --bootstrap"},
		{
			name: "a cluster exists", expect: 2, live: []Peer{me, alivePeer("n2", 2, theirs)},
			waitReason: "already belongs to cluster " + theirs.String(),
		},
		{name: "resuming after a crash", expect: 2, live: []Peer{mine, n2}, want: 2},
		{
			name: "the layout was announced before the crash", expect: 2, live: []Peer{mine, alivePeer("n2", 2, ours)},
			waitReason: "waiting for its layout",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			members, waitReason := chooseFounders(self, c.expect, c.live)
			if len(members) != c.want || !strings.Contains(waitReason, c.waitReason) || (waitReason == "") != (c.want > 0) {
				t.Errorf("%d members, waits %q; want %d, %q", len(members), waitReason, c.want, c.waitReason)
			}
		})
	}
}
