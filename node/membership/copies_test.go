package membership_test

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/node/membership"
)

// startOriginals starts three nodes, and waits until they have stored each other's addresses.
func (w *world) startOriginals() []*node {
	nodes := w.startCluster(3)
	w.sleep(3 * time.Second)
	return nodes
}

// copyTo returns a stopped node with the address number i, whose disk is a snapshot of n's.
func (n *node) copyTo(i int, seeds ...int) *node {
	c := n.w.addNode(i, seeds...)
	c.disk = n.disk.Snapshot()
	c.cfg.Name, c.cfg.ID, c.cfg.Start, c.cfg.Peers = n.cfg.Name, n.cfg.ID, n.cfg.Start, c.disk
	return c
}

// copyAll copies the nodes to the addresses from 11 on, which are also their seeds.
func copyAll(nodes ...*node) []*node {
	copies := make([]*node, len(nodes))
	for i, n := range nodes {
		copies[i] = n.copyTo(11+i, 11, 12, 13)
	}
	return copies
}

func startAll(nodes []*node) {
	for _, n := range nodes {
		n.start()
	}
}

// requireApart checks for the duration d that no original learns of a copy, and that no copy would send a request or a
// client to an original.
func (w *world) requireApart(d time.Duration, originals, copies []*node) {
	w.t.Helper()
	for end := time.Now().Add(d); time.Now().Before(end); w.sleep(250 * time.Millisecond) {
		for _, o := range originals {
			for _, c := range copies {
				if peerOf(o, c).Address == c.addr {
					w.t.Fatalf("the original %s has admitted the copy of %s", o.cfg.Name, c.cfg.Name)
				}
				if address, ok := c.Resolve(o.cfg.ID); ok && address == o.cfg.PeerAddress {
					w.t.Fatalf("the copy of %s would dial the original %s", c.cfg.Name, o.cfg.Name)
				}
				if !c.Alone() && peerOf(c, o).ClientURL == o.cfg.ClientURL {
					w.t.Fatalf("the copy of %s sends clients to the original %s", c.cfg.Name, o.cfg.Name)
				}
			}
		}
	}
}

// restartEach restarts the originals one at a time, while the copies keep running.
func (w *world) restartEach(originals, copies []*node) {
	w.t.Helper()
	for _, o := range originals {
		o.Close()
		w.requireApart(25*time.Second, originals, copies)
		o.start()
		w.waitFor(5*time.Second, "the original is back", func() bool { return allAlive(originals...) && allAgree(originals...) })
	}
}

func requireCopyError(t *testing.T, copies ...*node) {
	t.Helper()
	for _, c := range copies {
		var err error
		if len(c.Fatal()) > 0 {
			err = <-c.Fatal()
		}
		if !errors.Is(err, membership.ErrCopy) {
			t.Errorf("the copy of %s has the fatal error %v, want ErrCopy", c.cfg.Name, err)
		}
	}
}

func TestCopiesOfRunningNodesStop(t *testing.T) {
	for count := 1; count <= 3; count++ {
		t.Run(strconv.Itoa(count), func(t *testing.T) {
			inWorld(t, func(w *world) {
				originals := w.startOriginals()
				copies := copyAll(originals[:count]...)
				if err := copies[0].disk.SaveLocation(nil); err != nil { // as on a disk of release 0.5
					t.Fatal(err)
				}
				startAll(copies)
				w.requireApart(10*time.Second, originals, copies)
				requireCopyError(t, copies...)
				requireUntouched(t, originals...)
				w.restartEach(originals, copies)
			})
		})
	}
}

func TestCopiesWhileAnOriginalIsDown(t *testing.T) {
	for _, c := range []struct {
		name  string
		count int
		seeds []string
		crash bool
		down  time.Duration
	}{
		{name: "all, after a crash", count: 3, crash: true, down: 2 * time.Minute},
		{name: "one, after a crash", count: 1, crash: true, down: 50 * time.Second},
		{name: "one, after a shutdown", count: 1, down: 2 * time.Minute},
		{name: "one, with the original seeds", count: 1, seeds: []string{gossipAddr(2)}, down: 10 * time.Second},
	} {
		t.Run(c.name, func(t *testing.T) {
			inWorld(t, func(w *world) {
				originals := w.startOriginals()
				copies := copyAll(originals[:c.count]...)
				copies[0].cfg.Seeds = append(copies[0].cfg.Seeds, c.seeds...)
				if c.crash {
					originals[0].kill()
				}
				originals[0].Close()
				startAll(copies)
				w.requireApart(c.down, originals, copies)
				originals[0].start()
				w.requireApart(10*time.Second, originals, copies)
				requireCopyError(t, copies...)
			})
		})
	}
}

// Copies that cannot reach the originals take themselves for a cluster that has moved. They must stay apart when the
// network opens, and through restarts on both sides.
func TestCopiesBehindAPartition(t *testing.T) {
	for count := 1; count <= 3; count++ {
		t.Run(strconv.Itoa(count), func(t *testing.T) {
			inWorld(t, func(w *world) {
				originals := w.startOriginals()
				copies := copyAll(originals[:count]...)
				w.net.Partition(addrsOf(originals...), addrsOf(copies...))
				startAll(copies)
				w.sleep(10 * time.Second)
				copies[0].Close()
				copies[0].start()
				w.sleep(10 * time.Second)
				w.net.Heal()
				w.requireApart(10*time.Second, originals, copies)
				requireUntouched(t, originals...)
				w.restartEach(originals, copies)
				if count == 1 {
					requireCopyError(t, copies...)
				} else if !allAgree(copies...) || !allAlive(copies...) {
					t.Error("the copies have stopped working as a cluster")
				}
				if other := copies[0].OtherCluster(); slices.Contains(addrsOf(originals...), other) != (count == 2) {
					t.Errorf("OtherCluster() = %q, want an original's address only if a member is missing", other)
				}
			})
		})
	}
}

// A firewall hides the original from its copy, but the other members still see it.
func TestCopyOfAnUnreachableNodeWaits(t *testing.T) {
	inWorld(t, func(w *world) {
		originals := w.startOriginals()
		w.net.Cut(gossipAddr(11), gossipAddr(1))
		w.requireApart(90*time.Second, originals, []*node{originals[0].copyTo(11, 2).start()})
	})
}

func TestRollingMove(t *testing.T) {
	for _, c := range []struct {
		name  string
		seeds []int
		first time.Duration // time limit for the first node
	}{
		{"no seeds", nil, time.Second},
		{"old seeds", []int{1, 2}, time.Second},
		{"new seeds", []int{11, 12, 13}, 17 * time.Second},
	} {
		t.Run(c.name, func(t *testing.T) {
			inWorld(t, func(w *world) {
				nodes := w.startOriginals()
				for i, limit := range []time.Duration{c.first, time.Second, time.Second} {
					nodes[i].Close()
					nodes[i] = nodes[i].copyTo(11+i, c.seeds...).start()
					w.waitFor(limit, "the node has passed the check", func() bool { return !nodes[i].Alone() })
					w.waitFor(5*time.Second, "all nodes see each other", func() bool { return allAlive(nodes...) })
				}
			})
		})
	}
}

func TestWholeClusterMovesAfterACrash(t *testing.T) {
	for _, to := range [][]int{{11, 12, 13}, {2, 3, 1}, {2, 12, 13}, {11, 12, 3}} {
		t.Run(fmt.Sprint(to), func(t *testing.T) {
			inWorld(t, func(w *world) {
				nodes := w.startOriginals()
				for i, n := range nodes {
					nodes[i] = n.copyTo(to[i], to...)
					n.kill()
				}
				startAll(nodes)
				w.waitFor(8*time.Second, "all nodes see each other", func() bool { return allAlive(nodes...) && allAgree(nodes...) })
			})
		})
	}
}

// A member that was down during the move knows none of the new addresses, so the others must contact it.
func TestMovedNodesFindALateMember(t *testing.T) {
	inWorld(t, func(w *world) {
		nodes := w.startOriginals()
		for _, n := range nodes {
			n.Close()
		}
		moved := copyAll(nodes[:2]...)
		startAll(moved)
		w.sleep(time.Minute)
		nodes[2].start()
		w.waitFor(30*time.Second, "all nodes see each other", func() bool { return allAlive(moved[0], moved[1], nodes[2]) })
	})
}
