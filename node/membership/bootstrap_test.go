package membership_test

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/membership/membershiptest"
	"github.com/starling-kv/starling/ring"
)

func TestBootstrapMakesOneLayout(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := w.startCluster(5)
		layout := nodes[0].views.Current().Active()[0]
		if layout.Version() != 1 || len(layout.Members()) != 5 || layout.Partitions() != 64 {
			t.Errorf("version %d, %d members, %d partitions; want 1, 5, 64", layout.Version(), len(layout.Members()), layout.Partitions())
		}
		for _, n := range nodes {
			if cluster, bound := n.views.Cluster(); !bound || cluster != layout.Cluster() {
				t.Errorf("%s is bound to %s, want %s", n.cfg.Name, cluster, layout.Cluster())
			}
			m, ok := layout.MemberByName(n.cfg.Name)
			if !ok || m.ID != n.cfg.ID || m.Address != n.cfg.PeerAddress {
				t.Errorf("%s is member %+v", n.cfg.Name, m)
			}
		}
	})
}

func TestBootstrapOfOne(t *testing.T) {
	inWorld(t, func(w *world) {
		n := w.addNode(1)
		n.cfg.Bootstrap, n.cfg.Expect, n.cfg.Partitions = true, 1, 8
		n.start()
		w.waitFor(100*time.Millisecond, "the node is ready", func() bool { return allAgree(n) })
	})
}

// A member keeps its settings, but refuses them when it starts on an empty directory.
func TestBootstrapWithSeedsNeedsExpect(t *testing.T) {
	inWorld(t, func(w *world) {
		member := w.startCluster(2)[0]
		member.kill()
		member.cfg.Expect = 1
		member.start().kill()

		empty := w.addNode(3, 1, 2)
		empty.cfg.Bootstrap, empty.cfg.Expect, empty.cfg.Partitions = true, 1, 8
		if refusal, ok := errors.AsType[*membership.ConfigError](empty.tryStart()); !ok || !strings.Contains(refusal.Error(), "set expect") {
			t.Errorf("got %v, want a refusal with the remedy", refusal)
		}
	})
}

func TestBootstrapWaitsForAll(t *testing.T) {
	inWorld(t, func(w *world) {
		first, second := w.addNode(1), w.addNode(2, 1)
		first.cfg.Bootstrap, first.cfg.Expect, first.cfg.Partitions = true, 3, 8
		first.start()
		second.start()
		w.sleep(time.Minute)
		requireUnready(t, first, "expects 3 nodes, but only 2 are alive")
		requireUnready(t, second, "has not joined a cluster yet")
		third := w.addNode(3, 2).start()
		w.waitFor(10*time.Second, "the cluster has formed", func() bool { return allAgree(first, second, third) })
	})
}

func TestNoClusterWithoutBootstrap(t *testing.T) {
	inWorld(t, func(w *world) {
		a, b := w.addNode(1, 2).start(), w.addNode(2, 1).start()
		w.sleep(5 * time.Minute)
		if !allAlive(a, b) {
			t.Error("the nodes do not see each other")
		}
		requireUnready(t, a, "start exactly one node with --bootstrap")
		requireUnready(t, b, "start exactly one node with --bootstrap")
	})
}

func TestTwoBootstrapsRefuseEachOther(t *testing.T) {
	inWorld(t, func(w *world) {
		a, b, c := w.addNode(1, 3), w.addNode(2, 3), w.addNode(3)
		for _, n := range []*node{a, b} {
			n.cfg.Bootstrap, n.cfg.Expect, n.cfg.Partitions = true, 3, 8
		}
		for _, n := range []*node{a, b, c} {
			n.start()
		}
		w.sleep(time.Minute)
		requireUnready(t, a, "nodes n1 and n2 were both started with --bootstrap")
		requireUnready(t, b, "nodes n2 and n1 were both started with --bootstrap")
		if _, bound := c.views.Cluster(); bound {
			t.Error("a cluster was created")
		}
		// The two bootstrapping nodes block each other. The cluster must form once b restarts without
		// Bootstrap.
		b.kill()
		b.cfg.Bootstrap = false
		b.start()
		w.waitFor(15*time.Second, "the cluster has formed", func() bool { return allAgree(a, b, c) })
	})
}

func TestLateBootstrapJoins(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := w.startCluster(3)
		late := w.addNode(9, 1)
		late.cfg.Bootstrap, late.cfg.Expect, late.cfg.Partitions = true, 2, 8
		late.start()
		w.waitFor(10*time.Second, "the late node has joined the existing cluster", func() bool { return allAgree(append(nodes, late)...) })
	})
}

// Bootstrap resumes after a disk failure and a restart at any of its steps, whether or not the failed write
// reached the disk. All nodes end up in one cluster with one layout.
func TestBootstrapResumesAfterCrash(t *testing.T) {
	for _, c := range []struct {
		name  string
		fault membershiptest.Fault
		bound bool // whether the node has stored a cluster id when it crashes
	}{
		{name: "before the cluster is bound", fault: membershiptest.BeforeBind},
		{name: "before the layout is committed", fault: membershiptest.BeforeView, bound: true},
		{name: "while the layout is committed", fault: membershiptest.DuringView, bound: true},
		{name: "after the layout is committed", fault: membershiptest.AfterView, bound: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			inWorld(t, func(w *world) {
				nodes := []*node{w.addNode(1), w.addNode(2, 1), w.addNode(3, 1)}
				first := nodes[0]
				first.cfg.Bootstrap, first.cfg.Expect, first.cfg.Partitions = true, 3, 8
				first.disk.Fail(c.fault)
				for _, n := range nodes {
					n.start()
				}
				w.sleep(30 * time.Second)
				requireUnready(t, first, "")
				cluster, bound := first.disk.Cluster()
				if bound != c.bound {
					t.Fatalf("bound: %t, want %t", bound, c.bound)
				}
				for _, n := range nodes[1:] {
					if n.views.Current().Digest() != 0 {
						t.Fatalf("%s learned a layout that is not durable", n.cfg.Name)
					}
				}

				first.kill()
				first.disk.Fail(membershiptest.None)
				first.start()
				w.waitFor(20*time.Second, "the cluster has formed", func() bool { return allAgree(nodes...) })
				if now, _ := first.views.Cluster(); bound && now != cluster {
					t.Errorf("a second cluster was created: %s after %s", now, cluster)
				}
				if active := first.views.Current().Active(); len(active) != 1 || active[0].Version() != 1 {
					t.Errorf("%d active layouts", len(active))
				}
			})
		})
	}
}

// When the node that created the cluster loses its disk, it must not bootstrap a second cluster, because the
// other nodes already belong to the first.
func TestBootstrapWithALostDisk(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := w.startCluster(3)
		first := nodes[0]
		first.kill()
		first.disk = new(membershiptest.Disk)
		first.cfg.Peers = first.disk
		first.cfg.ID = 0xff // an empty data directory gets a new node id
		first.start()
		w.waitFor(10*time.Second, "the node stops", func() bool { ready, _ := first.Ready(); return !ready && first.hasLogged("must stop") })
		if id := fatalOf(first); id == nil || id.Name != "n1" || id.HeldBy != 0xa1 {
			t.Errorf("fatal error %v, want one that says that n1 belongs to a1", id)
		}
		w.sleep(time.Minute)
		if _, bound := first.disk.Cluster(); bound {
			t.Error("the node with the empty disk is bound to a cluster")
		}
		if !allAgree(nodes[1:]...) {
			t.Error("the others have changed their layout")
		}
	})
}

func TestTwoClustersNeverMerge(t *testing.T) {
	inWorld(t, func(w *world) {
		var sides [2][]*node
		for s := range sides {
			for i := range 3 {
				n := w.addNode(10*s+i+1, 10*s+1)
				n.cfg.Bootstrap, n.cfg.Expect, n.cfg.Partitions = i == 0, 3, 8
				sides[s] = append(sides[s], n.start())
			}
			w.waitFor(10*time.Second, "the cluster has formed", func() bool { return allAgree(sides[s]...) })
		}
		x, y := sides[0], sides[1]
		// Restart one node of each cluster with a seed from the other cluster.
		for _, n := range []*node{x[2], y[2]} {
			n.kill()
		}
		x[2].cfg.Seeds = append(x[2].cfg.Seeds, y[0].addr)
		y[2].cfg.Seeds = append(y[2].cfg.Seeds, x[0].addr)
		x[2].start()
		y[2].start()
		w.sleep(5 * time.Minute)

		if !allAgree(x...) || !allAgree(y...) || !allAlive(x...) || !allAlive(y...) {
			t.Error("the nodes of one cluster disagree or do not see each other")
		}
		cx, _ := x[0].views.Cluster()
		cy, _ := y[0].views.Cluster()
		for _, n := range append(x, y...) {
			own := cx
			if n.cfg.ID > 0xaa {
				own = cy
			}
			if c, _ := n.views.Cluster(); c != own || n.views.Current().Cluster() != own {
				t.Errorf("%s belongs to cluster %s, want %s", n.cfg.Name, c, own)
			}
			for _, p := range n.Peers() {
				if p.Cluster != own {
					t.Errorf("%s has admitted %s of cluster %s", n.cfg.Name, p.Name, p.Cluster)
				}
			}
		}
		for _, n := range []*node{x[0], x[2], y[0], y[2]} {
			if n.Stats().Refused[membership.ForeignCluster] == 0 || !n.hasLogged("two clusters never merge") {
				t.Errorf("%s did not count and log a refusal of the other cluster", n.cfg.Name)
			}
		}
	})
}

// A new node with seeds in two different clusters joins one of them, and does not connect the clusters to
// each other.
func TestUnboundNodeBetweenTwoClusters(t *testing.T) {
	inWorld(t, func(w *world) {
		var sides [2]*node
		for s := range sides {
			n := w.addNode(s + 1)
			n.cfg.Bootstrap, n.cfg.Expect, n.cfg.Partitions = true, 1, 8
			sides[s] = n.start()
		}
		between := w.addNode(3, 1, 2).start()
		w.waitFor(10*time.Second, "the node is ready", func() bool { return allAgree(between) })
		w.sleep(time.Minute)
		if sides[0].Alive(sides[1].cfg.ID) || sides[1].Alive(sides[0].cfg.ID) {
			t.Error("the new node has connected the two clusters")
		}
		if sides[0].Alive(between.cfg.ID) == sides[1].Alive(between.cfg.ID) {
			t.Error("the new node is alive in both clusters or in neither")
		}
	})
}

func TestForeignViewIsRefused(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := w.startCluster(3)
		foreign, err := ring.Compute(ring.ClusterID{9}, 1, []ring.Member{{ID: 1, Name: "x", Address: "h:1", Weight: 1}}, 8, nil)
		if err != nil {
			t.Fatal(err)
		}
		view, err := ring.View{}.With(foreign)
		if err != nil {
			t.Fatal(err)
		}
		if err := nodes[0].views.Learn(view); err == nil || !strings.Contains(err.Error(), "never merge") {
			t.Errorf("Learn returned %v", err)
		}
	})
}

func requireUnready(t *testing.T, n *node, reason string) {
	t.Helper()
	if ready, why := n.Ready(); ready || !strings.Contains(why, reason) {
		t.Errorf("%s: ready %t, %q; want not ready, %q", n.cfg.Name, ready, why, reason)
	}
}
