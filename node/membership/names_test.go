package membership_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership"
)

// A new node reuses the name and address of a removed node. All members must see it promptly, even though the
// removed node had reached a higher incarnation number in memberlist.
func TestNameIsUsedAgain(t *testing.T) {
	for _, c := range []struct {
		name  string
		leave bool // shut down gracefully instead of being killed
		away  time.Duration
	}{
		{name: "at once after a farewell", leave: true},
		{name: "at once after it was removed"},
		{name: "when the former one is about to be taken for dead", away: 4 * time.Second},
		{name: "when the former one is taken for dead", away: 20 * time.Second},
		{name: "when the former one is forgotten", away: 5 * time.Minute},
	} {
		t.Run(c.name, func(t *testing.T) {
			inWorld(t, func(w *world) {
				var removed atomic.Bool
				nodes := []*node{w.addNode(1, 2, 3), w.addNode(2, 1, 3), w.addNode(3, 1, 2), w.addNode(9, 1, 2), w.addNode(9, 1, 2)}
				members, former, next := nodes[:3], nodes[3], nodes[4]
				members[0].cfg.Bootstrap, members[0].cfg.Expect, members[0].cfg.Partitions = true, 3, 64
				for _, n := range nodes {
					n.cfg.Gone = func(id kv.NodeID) bool { return removed.Load() && id == former.cfg.ID }
				}
				for _, n := range nodes[:4] {
					n.start()
				}
				w.waitFor(10*time.Second, "all see all alive", func() bool { return allAgree(nodes[:4]...) && allAlive(nodes[:4]...) })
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
				w.waitFor(time.Second, "all see it", func() bool { return allAlive(append(members, next)...) })
			})
		})
	}
}

// A new node replaces a member with the same name, in three starts. In the first, it stores the layout and
// stops. In the second, it uses an alias, and both nodes are alive. In the third, after the member has been
// removed, it uses the plain name.
func TestNameIsShared(t *testing.T) {
	inWorld(t, func(w *world) {
		var removed atomic.Bool
		nodes := []*node{w.addNode(1, 2, 3), w.addNode(2, 1, 3), w.addNode(3, 1, 2), w.addNode(9, 1)}
		members, lost, next := nodes[:2], nodes[2], nodes[3]
		nodes[0].cfg.Bootstrap, nodes[0].cfg.Expect, nodes[0].cfg.Partitions = true, 3, 64
		for _, n := range nodes {
			n.cfg.Gone = func(id kv.NodeID) bool { return removed.Load() && id == lost.cfg.ID }
		}
		for _, n := range nodes[:3] {
			n.start()
		}
		w.waitFor(10*time.Second, "all know one layout", func() bool { return allAgree(nodes[:3]...) && allAlive(nodes[:3]...) })

		next.cfg.Name, next.cfg.Curious = "n3", true
		next.start()
		w.waitFor(10*time.Second, "it stops", func() bool { return next.hasLogged("must stop") })
		if id := fatalOf(next); id == nil || id.HeldBy != lost.cfg.ID || id.Alive {
			t.Errorf("it stops for %v", id)
		}
		if next.views.Durable().Newest() == nil {
			t.Error("it has not learnt the layout")
		}
		next.Close()

		next.cfg.Shared = true
		next.start()
		w.waitFor(5*time.Second, "all see both", func() bool { return allAlive(nodes...) })
		w.sleep(time.Minute)
		if !allAlive(nodes...) || lost.hasLogged("must stop") || next.hasLogged("must stop") {
			t.Error("one of the two does not stay")
		}
		if p := peerOfID(members[0], next.cfg.ID); p.Name != "n3" || p.PeerAddress != next.cfg.PeerAddress {
			t.Errorf("it is known as %+v", p)
		}

		lost.kill()
		w.waitFor(10*time.Second, "it is down", func() bool { return nobodySees(lost, members...) && members[0].Alive(next.cfg.ID) })
		removed.Store(true)
		next.Close()
		next.cfg.Shared = false
		next.addr, next.cfg.PeerAddress = gossipAddr(50), "10.0.0.50:7947"
		next.start()
		w.waitFor(5*time.Second, "all see it", func() bool { return allAlive(members[0], members[1], next) })
		w.sleep(time.Minute)
		if p := peerOfID(members[0], next.cfg.ID); p.State != membership.Alive {
			t.Errorf("it is known as %+v, too", p)
		}
		if at, _ := members[1].Resolve(next.cfg.ID); at != next.cfg.PeerAddress || !allAlive(members[0], members[1], next) {
			t.Errorf("it is taken to be at %s", at)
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
