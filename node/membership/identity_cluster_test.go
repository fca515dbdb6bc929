package membership_test

import (
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/membership/membershiptest"
	"github.com/starling-kv/starling/ring"
)

// addImpostor creates a node with an empty disk that uses the given name, which belongs to another node.
func (w *world) addImpostor(i int, name string, seeds ...int) *node {
	n := w.addNode(i, seeds...)
	n.cfg.Name = name
	return n
}

func requireFatal(w *world, n *node, name string, holder kv.NodeID) {
	w.t.Helper()
	w.waitFor(10*time.Second, "the node stops", func() bool { return n.hasLogged("must stop") })
	id := fatalOf(n)
	if id == nil || id.Name != name || id.HeldBy != holder || !strings.Contains(id.Error(), "choose another name") {
		w.t.Fatalf("fatal error %v, want one that says that %s belongs to %s", id, name, holder)
	}
	requireUnready(w.t, n, id.Error())
	if _, bound := n.disk.Cluster(); bound {
		w.t.Error("the refused node is bound to the cluster")
	}
}

// requireUntouched fails the test unless the nodes know the same ring layouts and have never stopped
// considering each other alive.
func requireUntouched(t *testing.T, nodes ...*node) {
	t.Helper()
	if !allAgree(nodes...) || !allAlive(nodes...) {
		t.Error("the members disagree or do not see each other")
	}
	for _, n := range nodes {
		if n.hasLogged("node is down") {
			t.Errorf("%s reported a node as down", n.cfg.Name)
		}
	}
}

func TestNameOfALiveMember(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := w.startCluster(3)
		// In the first iteration, the node with the duplicate name joins through an uninvolved member. In the
		// second, it joins through the name's rightful holder.
		for i, seed := range []int{1, 2} {
			n := w.addImpostor(20+i, "n2", seed).start()
			requireFatal(w, n, "n2", 0xa2)
			n.Close()
		}
		w.sleep(time.Minute)
		requireUntouched(t, nodes...)
		if nodes[0].Stats().Refused[membership.TakenName] == 0 || !nodes[0].hasLogged("name n2 belongs to node") {
			t.Error("n1 did not count and log a refusal of the impostor")
		}
	})
}

func TestNameOfADeadMember(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := w.startCluster(3)
		nodes[1].kill()
		w.sleep(5 * time.Minute)
		n := w.addImpostor(20, "n2", 1).start()
		requireFatal(w, n, "n2", 0xa2)
		n.Close()
		nodes[1].start()
		w.waitFor(10*time.Second, "the name's rightful holder is back", func() bool { return allAlive(nodes...) })
	})
}

// A member returns at its old address with an empty disk, and the others contact it while it is still starting. They must
// learn of the attempt before the node exits, because starling doctor tells the operator about it.
func TestMemberReturnsEmptyWhileItIsContacted(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := w.startCluster(3)
		nodes[2].Close()
		empty := w.addNode(3)
		empty.cfg.ID, empty.startsSlowly = 0xb3, true
		requireFatal(w, empty.start(), "n3", 0xa3)
		empty.Close()
		w.sleep(time.Second)
		if names := append(nodes[0].NameConflicts(time.Minute), nodes[1].NameConflicts(time.Minute)...); !slices.Contains(names, "n3") {
			t.Errorf("the members report conflicts over the names %q, want n3", names)
		}
	})
}

// Memberlist announces a shutdown by name. A removed node that is started by mistake must therefore exit silently,
// or the members would consider the name's new holder down, and the name free.
func TestRemovedNodeSparesTheHolderOfItsName(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := append(w.startCluster(3), w.addNode(9, 1).start())
		w.waitFor(5*time.Second, "the name's holder has joined", func() bool { return allAlive(nodes...) })
		removed := w.addImpostor(20, "n9", 2)
		removed.cfg.IsGone = func(id kv.NodeID) bool { return id == removed.cfg.ID }
		requireFatal(w, removed.start(), "n9", 0xa9)
		removed.Close()
		w.sleep(time.Minute)
		requireUntouched(t, nodes...)
	})
}

// Two nodes with the same name join through different members. Neither is in the ring layout, so the first to
// join must keep the name.
func TestNameOfALiveNonMember(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := w.startCluster(3)
		spare := w.addNode(9, 1).start()
		w.waitFor(5*time.Second, "the non-member has joined", func() bool { return allAlive(append(nodes, spare)...) })
		n := w.addImpostor(20, "n9", 2).start()
		requireFatal(w, n, "n9", 0xa9)
		n.Close()
		w.sleep(time.Minute)
		requireUntouched(t, append(nodes, spare)...)
	})
}

func TestTwoNewcomersOfOneName(t *testing.T) {
	inWorld(t, func(w *world) {
		hub := w.addNode(1).start()
		a, b := w.addImpostor(20, "n9", 1).start(), w.addImpostor(21, "n9", 1).start()
		w.waitFor(15*time.Second, "one of them stops", func() bool { return a.hasLogged("must stop") != b.hasLogged("must stop") })
		w.sleep(time.Minute)
		if a.hasLogged("must stop") && b.hasLogged("must stop") {
			t.Error("both nodes have stopped")
		}
		winner := a
		if a.hasLogged("must stop") {
			winner = b
		}
		if peerOf(hub, winner).ID != winner.cfg.ID || !hub.Alive(winner.cfg.ID) {
			t.Error("the third node knows a different node than the one that kept running")
		}
	})
}

// When two nodes with the same name meet without a third node to decide between them, exactly one must stop.
func TestTwoNodesOfOneNameAlone(t *testing.T) {
	inWorld(t, func(w *world) {
		a, b := w.addImpostor(20, "n9"), w.addImpostor(21, "n9", 20)
		a.start()
		b.start()
		requireFatal(w, b, "n9", a.cfg.ID) // neither node has a better right to the name, so the one with the smaller id keeps it
		w.sleep(time.Minute)
		if a.hasLogged("must stop") {
			t.Error("both nodes have stopped")
		}
	})
}

func TestCopiedDirectory(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := w.startCluster(3)
		disk := new(membershiptest.Disk)
		c := w.addNode(20, 1)
		c.cfg.ID, c.disk, c.cfg.Peers = nodes[1].cfg.ID, disk, disk
		c.start()
		w.waitFor(10*time.Second, "the node stops", func() bool { return c.hasLogged("must stop") })
		id := fatalOf(c)
		if id == nil || id.Holder != "n2" || !strings.Contains(id.Error(), "empty data directory") {
			t.Errorf("fatal error %v, want one that says that the id belongs to n2", id)
		}
		c.Close()
		requireUntouched(t, nodes...)
	})
}

// A new node replaces a member with the same name. Both must count as members until the ring layout with the
// old node is retired.
func TestLayoutReassignsName(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := w.startCluster(3)
		by := w.addNode(99, 1)
		by.cfg.Name, by.cfg.ID, by.cfg.SharesName = "n2", 0xb2, true
		by.start()
		w.waitFor(5*time.Second, "all nodes see both holders of the name", func() bool { return allAlive(append(nodes, by)...) })
		next := nextLayout(t, nodes[0].views.Current(), func(members []ring.Member) []ring.Member {
			for i := range members {
				if members[i].Name == "n2" {
					members[i].ID, members[i].Address = 0xb2, "10.0.0.99:7947"
				}
			}
			return members
		})
		if err := nodes[0].views.Learn(next); err != nil {
			t.Fatal(err)
		}
		w.waitFor(10*time.Second, "all nodes have the new layout", func() bool { return allAgree(append(nodes, by)...) })
		w.sleep(time.Minute)
		if nodes[1].hasLogged("must stop") || !allAlive(append(nodes, by)...) {
			t.Error("the member or its replacement has stopped or is not seen alive")
		}
		next, err := next.Retire(nodes[0].views.Current().Active()[1].Hash())
		if err != nil {
			t.Fatal(err)
		}
		if err := nodes[0].views.Learn(next); err != nil {
			t.Fatal(err)
		}
		w.waitFor(10*time.Second, "the replaced node stops", func() bool { return nodes[1].hasLogged("must stop") })
		if id := fatalOf(nodes[1]); id == nil || id.HeldBy != 0xb2 {
			t.Errorf("fatal error %v, want one that says that n2 belongs to b2", id)
		}
		// Once the replaced node has stored the ring layout that replaces it, it must refuse to start.
		nodes[1].kill()
		if err := nodes[1].views.Learn(next); err != nil {
			t.Fatal(err)
		}
		var id *membership.IdentityError
		if err := nodes[1].tryStart(); !errors.As(err, &id) {
			t.Errorf("restarting the replaced node returned %v, want an IdentityError", err)
		}
	})
}

func TestWrongSecret(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := w.startCluster(3)
		n := w.addNode(9, 1)
		n.cfg.Secrets = secret.Set{[]byte(strings.Repeat("another secret ", 3))}
		n.start()
		w.sleep(time.Minute)
		requireUnready(t, n, "different cluster secret")
		if !nobodySees(n, nodes...) || !nobodySees(nodes[0], n) {
			t.Error("nodes with different secrets see each other")
		}
		if !allAgree(nodes...) || !allAlive(nodes...) {
			t.Error("the members disagree or do not see each other")
		}
	})
}

func TestNoNodeReachable(t *testing.T) {
	inWorld(t, func(w *world) {
		n := w.addNode(9, 1).start()
		w.sleep(10 * time.Second)
		requireUnready(t, n, "no member could be reached or the cluster secret differs")
		requireUnready(t, n, gossipAddr(1))
	})
}

// A node whose stored peer list is damaged still starts, and rejoins through its seeds.
func TestPeersThatCannotBeRead(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := w.startCluster(3)
		nodes[2].kill()
		if err := nodes[2].disk.SavePeers([]byte("\x01\x09damage")); err != nil {
			t.Fatal(err)
		}
		nodes[2].start()
		if !nodes[2].hasLogged("falling back to the seeds") {
			t.Error("the node did not log that its stored peers are unreadable")
		}
		w.waitFor(10*time.Second, "the node has rejoined", func() bool { return allAlive(nodes...) })
	})
}

func TestRestartWithoutSeeds(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := w.startCluster(3)
		w.sleep(2 * time.Second) // the peer list is saved at most once a second
		for _, n := range nodes {
			n.kill()
			n.cfg.Seeds = nil
		}
		for _, n := range nodes {
			n.start()
		}
		w.waitFor(10*time.Second, "all nodes see each other", func() bool { return allAlive(nodes...) })
	})
}

func TestViewThatCannotBeStored(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := w.startCluster(3)
		nodes[1].disk.Fail(membershiptest.DuringView)
		next := nextLayout(t, nodes[0].views.Current(), func(members []ring.Member) []ring.Member {
			members[0].Weight = 2
			return members
		})
		if err := nodes[0].views.Learn(next); err != nil {
			t.Fatal(err)
		}
		w.waitFor(10*time.Second, "the node uses the layout and reports that it is not stored", func() bool {
			ready, why := nodes[1].Ready()
			return !ready && strings.Contains(why, "could not be stored") && nodes[1].views.Current().Digest() == next.Digest()
		})
		if nodes[1].views.Durable().Digest() == next.Digest() {
			t.Error("the unstored layout is reported as durable")
		}
	})
}

// A removed node may have created a ring layout on its own. The remaining nodes must ignore that layout.
func TestRemovedNodeLayoutIsIgnored(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := []*node{w.addNode(1, 2, 3), w.addNode(2, 1, 3), w.addNode(3, 1, 2)}
		nodes[0].cfg.Bootstrap, nodes[0].cfg.Expect, nodes[0].cfg.Partitions = true, 3, 64
		var removed atomic.Bool
		for _, n := range nodes {
			if n != nodes[2] {
				n.cfg.IsGone = func(id kv.NodeID) bool { return removed.Load() && id == nodes[2].cfg.ID }
			}
			n.start()
		}
		w.waitFor(10*time.Second, "all nodes have the same layout", func() bool { return allAgree(nodes...) })
		removed.Store(true)
		nodes[2].kill()
		w.waitFor(time.Minute, "the killed node is declared dead", func() bool { return nobodySees(nodes[2], nodes[:2]...) })
		own := nextLayout(t, nodes[0].views.Current(), func(members []ring.Member) []ring.Member { return members[2:] })
		if err := nodes[2].views.Learn(own); err != nil {
			t.Fatal(err)
		}
		nodes[2].start()
		w.sleep(30 * time.Second)
		if !nobodySees(nodes[2], nodes[:2]...) || !allAgree(nodes[:2]...) || nodes[0].views.Durable().Newest().Version() != 1 {
			t.Error("the removed node was admitted, or its layout was learned")
		}
		if nodes[0].Stats().Refused[membership.Gone] == 0 {
			t.Error("the removed node was not refused")
		}
	})
}

// A new node reuses the name and address of a removed node. All members must see it promptly, even though the
// removed node had reached a higher incarnation number in memberlist. They must also stop contacting it, even
// though the removed node had restarted more often.
func TestNameIsUsedAgain(t *testing.T) {
	for _, c := range []struct {
		name  string
		leave bool // shut down gracefully instead of being killed
		away  time.Duration
	}{
		{name: "immediately after a graceful shutdown", leave: true},
		{name: "immediately after a kill"},
		{name: "just before the old node is declared dead", away: 4 * time.Second},
		{name: "after the old node is declared dead", away: 20 * time.Second},
		{name: "after the old node is forgotten", away: 5 * time.Minute},
	} {
		t.Run(c.name, func(t *testing.T) {
			inWorld(t, func(w *world) {
				var removed atomic.Bool
				nodes := []*node{w.addNode(1, 2, 3), w.addNode(2, 1, 3), w.addNode(3, 1, 2), w.addNode(9, 1, 2), w.addNode(9, 1, 2)}
				members, former, next := nodes[:3], nodes[3], nodes[4]
				members[0].cfg.Bootstrap, members[0].cfg.Expect, members[0].cfg.Partitions = true, 3, 64
				for _, n := range nodes[:4] { // the new node has an empty disk, and so does not know of the removal
					n.cfg.IsGone = func(id kv.NodeID) bool { return removed.Load() && id == former.cfg.ID }
				}
				for _, n := range members {
					n.start()
				}
				w.waitFor(10*time.Second, "the members have a layout", func() bool { return allAgree(members...) })
				former.start()
				w.waitFor(10*time.Second, "all nodes see each other", func() bool { return allAgree(nodes[:4]...) && allAlive(nodes[:4]...) })
				former.kill()
				former.start()
				w.sleep(time.Minute)
				removed.Store(true)
				if c.leave {
					former.Close()
				} else {
					former.kill()
				}
				w.sleep(c.away)
				next.cfg.ID = 0xb9
				next.start()
				w.waitFor(time.Second, "all members see the new node", func() bool { return allAlive(append(members, next)...) })
				if w.sleep(time.Minute); next.hasLogged("must stop") {
					t.Errorf("the new node has stopped: %v", fatalOf(next))
				}
				before := countContacts(members...)
				if w.sleep(time.Minute); countContacts(members...) != before {
					t.Errorf("the members started %d state exchanges in an idle minute, want 0", countContacts(members...)-before)
				}
			})
		})
	}
}

// The members still gossip to the address of a killed node, so its successor can learn of all of them before it has contacted any.
// They ignore the successor's announcement, because an earlier node with its name left at a higher incarnation number.
func TestNewNodeReceivesGossipBeforeItsFirstContact(t *testing.T) {
	for range 10 { // memberlist gossips at random times
		inWorld(t, func(w *world) {
			members, n := w.startCluster(2), w.addNode(9, 1, 2)
			nodes := []*node{members[0], members[1], n}
			n.start()
			w.sleep(3 * time.Second)
			n.Close()
			n.cfg.ID, n.cfg.SharesName = 0xb9, true
			n.start()
			w.sleep(5 * time.Second)

			// A new layout makes every member broadcast its metadata.
			view := nextLayout(t, n.views.Durable(), func(m []ring.Member) []ring.Member { return m })
			for _, each := range nodes {
				if err := each.views.Learn(view); err != nil {
					t.Fatal(err)
				}
			}
			w.sleep(250 * time.Millisecond)
			n.transport.Shutdown() // kill would outlast the broadcasts
			n.cfg.ID, n.cfg.SharesName = 0xc9, false
			n.cfg.Random = func() uint64 { return uint64(199 * time.Millisecond) } // the first contact comes as late as it can
			n.start()
			w.waitFor(time.Second, "all members see the new node", func() bool { return allAlive(nodes...) })
		})
	}
}

// countContacts returns how many state exchanges the nodes have started, apart from memberlist's periodic ones.
func countContacts(nodes ...*node) (total uint64) {
	for _, n := range nodes {
		total += n.Stats().Contacts
	}
	return total
}

// A new node can take over the name of the member that it replaces. The new node starts three times:
//
//  1. It stores the ring layout, and stops because the name is in use.
//  2. It gossips as "<name>.<id>", so that it can be alive alongside the old member.
//  3. After the old member's removal, it gossips under the plain name.
func TestNameIsShared(t *testing.T) {
	inWorld(t, func(w *world) {
		var removed atomic.Bool
		nodes := []*node{w.addNode(1, 2, 3), w.addNode(2, 1, 3), w.addNode(3, 1, 2), w.addNode(9, 1)}
		members, lost, next := nodes[:2], nodes[2], nodes[3]
		nodes[0].cfg.Bootstrap, nodes[0].cfg.Expect, nodes[0].cfg.Partitions = true, 3, 64
		for _, n := range nodes {
			n.cfg.IsGone = func(id kv.NodeID) bool { return removed.Load() && id == lost.cfg.ID }
		}
		for _, n := range nodes[:3] {
			n.start()
		}
		w.waitFor(10*time.Second, "all nodes have the same layout", func() bool { return allAgree(nodes[:3]...) && allAlive(nodes[:3]...) })

		next.cfg.Name, next.cfg.LearnLayoutFirst = "n3", true
		next.start()
		w.waitFor(10*time.Second, "the node stops", func() bool { return next.hasLogged("must stop") })
		if id := fatalOf(next); id == nil || id.HeldBy != lost.cfg.ID || id.Alive {
			t.Errorf("fatal error %v, want a conflict with the member in the layout", id)
		}
		if next.views.Durable().Newest() == nil {
			t.Error("the node has not stored the layout")
		}
		next.Close()

		next.cfg.SharesName = true
		next.start()
		w.waitFor(5*time.Second, "all nodes see both holders of the name", func() bool { return allAlive(nodes...) })
		w.sleep(time.Minute)
		if !allAlive(nodes...) || lost.hasLogged("must stop") || next.hasLogged("must stop") {
			t.Error("the member or its replacement has stopped or is not seen alive")
		}
		if p := peerOfID(members[0], next.cfg.ID); p.Name != "n3" || p.PeerAddress != next.cfg.PeerAddress {
			t.Errorf("the replacement is listed as %+v", p)
		}

		lost.kill()
		w.waitFor(10*time.Second, "the killed node is declared dead", func() bool {
			return nobodySees(lost, members...) && members[0].Alive(next.cfg.ID)
		})
		removed.Store(true)
		next.Close()
		next.cfg.SharesName = false
		next.addr, next.cfg.PeerAddress = gossipAddr(50), "10.0.0.50:7947"
		next.start()
		w.waitFor(5*time.Second, "all members see the new node", func() bool { return allAlive(members[0], members[1], next) })
		w.sleep(time.Minute)
		if p := peerOfID(members[0], next.cfg.ID); p.State != membership.Alive {
			t.Errorf("the replacement is also listed as %+v", p)
		}
		if at, _ := members[1].Resolve(next.cfg.ID); at != next.cfg.PeerAddress || !allAlive(members[0], members[1], next) {
			t.Errorf("the replacement resolves to %s, or is not seen alive", at)
		}
	})
}

func peerOfID(n *node, id kv.NodeID) (found membership.Peer) {
	for _, p := range n.Peers() {
		if p.ID == id {
			found = p
		}
	}
	return found
}
