package antientropy

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/base/budget/budgettest"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

func TestMissedWritesAreRepaired(t *testing.T) {
	withCluster(t, 1, 3, 16, func(c *cluster) {
		keys := c.load(200, 3)
		time.Sleep(5 * time.Second) // the first exchanges find no differences
		if n := c.count("children"); n > 0 {
			t.Errorf("identical replicas requested leaf hashes %d times", n)
		}
		c.nodes[1].write(keys[7], 3, nil)
		c.nodes[0].write(keys[8], 3, nil)
		c.nodes[2].write(keys[9], 3, nil)
		time.Sleep(40 * time.Second)
		c.mustAgree("after a cycle")
		if moved := c.count("pull"); moved > 12 {
			t.Errorf("%d pulls for three keys", moved)
		}
		if n := c.count("stream"); n > 0 {
			t.Errorf("leaves that are not empty were streamed %d times", n)
		}
	})
}

func TestWritesInFlightAreNotRepaired(t *testing.T) {
	withCluster(t, 1, 3, 16, func(c *cluster) {
		keys := c.load(200, 3)
		for range 200 { // each write takes half a second to reach the other replicas
			time.Sleep(time.Second)
			k := keys[c.nodes[0].random.IntN(len(keys))]
			owners := c.ownersOf(k, 3)
			r := owners[0].write(k, 3, nil)
			time.Sleep(500 * time.Millisecond)
			owners[1].merge(k, r)
			owners[2].merge(k, r)
		}
		if c.count("keys") == 0 {
			t.Error("no exchange saw a write in flight, so the test proves nothing")
		}
		if n := c.count("pull") + c.count("repair"); n > 0 {
			t.Errorf("records were transferred %d times, want 0", n)
		}
	})
}

func TestEmptiedNodeIsStreamed(t *testing.T) {
	withCluster(t, 1, 3, 64, func(c *cluster) {
		c.load(2000, 3)
		time.Sleep(10 * time.Second)
		keys := c.count("keys")
		c.nodes[0].wipeDisk()
		c.nodes[0].setIsolated(true)
		time.Sleep(time.Second)
		c.nodes[0].setIsolated(false)
		time.Sleep(10 * time.Second)
		c.mustAgree("ten seconds after it came back")
		if n := c.nodes[0].pendingPartitions(); n > 0 {
			t.Errorf("%d partitions are out of sync", n)
		}
		if n := c.count("keys") - keys; n > 0 {
			t.Errorf("keys were listed %d times for an empty node", n)
		}
		s := c.nodes[0].x.Stats()
		if s.CatchUp.Partitions != 64 || s.CatchUp.Done != 64 || s.CatchUp.Records != 2000 || c.nodes[0].streamed != 2000 {
			t.Errorf("streamed %d records, and %+v", c.nodes[0].streamed, s.CatchUp)
		}
	})
}

// A refill slows down for a busy source, still finishes, and speeds up when the source's clients leave.
func TestCopyingFollowsItsSource(t *testing.T) {
	measure := func(busyFor time.Duration) (took time.Duration) {
		withCluster(t, 1, 2, 1024, func(c *cluster) {
			c.load(4000, 2)
			n := c.nodes[0]
			n.sourcesAreBusy.Store(busyFor > 0)
			defer time.AfterFunc(busyFor, func() { n.sourcesAreBusy.Store(false) }).Stop()
			n.wipeDisk()
			took = c.awaitCatchUp(n)
			c.mustAgree("after the copy")
		})
		return took
	}
	const brief = 2 * time.Second
	if idle, briefly, busy := measure(0), measure(brief), measure(time.Hour); busy < 3*briefly || briefly > idle+2*brief {
		t.Errorf("the copy takes %v from an idle source, %v from one that is busy for %v, and %v from a busy one", idle, briefly, brief, busy)
	}
}

func TestPeerThatCatchesUpIsLeftAlone(t *testing.T) {
	withCluster(t, 1, 2, 4, func(c *cluster) {
		c.load(100, 2)
		time.Sleep(5 * time.Second)
		c.nodes[0].wipeDisk() // the node has lost its data, and has not started to fetch it again yet
		e := &exchange{Exchanger: c.nodes[1].x, peer: 1}
		e.ownership = e.ownerships.forView(c.nodes[1].View())
		e.shares = e.ownership.sharedWith(1)
		if err := c.nodes[1].x.runExchange(c.t.Context(), e); err != nil {
			t.Fatal(err)
		}
		if n := c.count("children") + c.count("keys") + c.count("repair"); n > 0 || slices.Max(e.results) != resultSkipped {
			t.Errorf("sent %d messages to a node that is about to catch up, results %v", n, e.results)
		}
	})
}

func TestCatchUpNeedsAllSources(t *testing.T) {
	withCluster(t, 1, 3, 16, func(c *cluster) {
		c.load(200, 3)
		c.nodes[2].setIsolated(true)
		c.nodes[0].wipeDisk()
		time.Sleep(time.Minute)
		if n := c.nodes[0].pendingPartitions(); n != 16 {
			t.Errorf("%d partitions are pending while a replica is down, want 16", n)
		}
		if s := c.nodes[0].x.Stats().CatchUp; s.Done != 0 || s.Records != 200 {
			t.Errorf("%+v with one source of two", s)
		}
		c.nodes[2].setIsolated(false)
		time.Sleep(5 * time.Second)
		if n := c.nodes[0].pendingPartitions(); n != 0 {
			t.Errorf("%d partitions are pending although all replicas are up", n)
		}
	})
}

func TestAllNodesLoseData(t *testing.T) {
	withCluster(t, 1, 3, 16, func(c *cluster) {
		keys := c.load(200, 3)
		for _, n := range c.nodes { // every node loses part of its data, as after a power failure
			records := n.snapshot()
			n.wipeDisk()
			for i, k := range keys {
				if i%3 != int(n.id-1) {
					n.merge(k, records[k])
				}
			}
		}
		for _, n := range c.nodes {
			n.snapshotSources()
		}
		time.Sleep(10 * time.Second)
		c.mustAgree("ten seconds later")
		for _, n := range c.nodes {
			if n.pendingPartitions() > 0 {
				t.Errorf("node %v is out of sync", n.id)
			}
		}
	})
}

func TestMarksAreServedAtOnce(t *testing.T) {
	withCluster(t, 1, 3, 16, func(c *cluster) {
		keys := c.load(50, 3)
		time.Sleep(10 * time.Second)
		k := keys[0]
		c.nodes[0].write(k, 3, nil)
		c.nodes[1].setIsolated(true)
		c.nodes[0].x.MarkDivergent(2, c.nodes[0].partition(k))
		time.Sleep(2 * time.Second)
		if !c.nodes[1].get(k).Covers(c.nodes[0].get(k)) {
			c.nodes[1].setIsolated(false)
		} else {
			t.Fatal("an isolated node was repaired")
		}
		time.Sleep(3 * time.Second)
		if !c.nodes[1].get(k).Covers(c.nodes[0].get(k)) {
			t.Error("a marked partition was not repaired when its target came back")
		}
		c.nodes[0].write(k, 3, nil)
		c.nodes[0].x.MarkDivergent(3, c.nodes[0].partition(k))
		c.nodes[0].x.MarkDivergent(99, 0)  // an unknown node
		c.nodes[0].x.MarkDivergent(3, 999) // an unknown partition
		time.Sleep(1100 * time.Millisecond)
		if !c.nodes[2].get(k).Covers(c.nodes[0].get(k)) {
			t.Error("a marked partition was not repaired immediately")
		}
	})
}

func TestViewMismatchPostponesExchange(t *testing.T) {
	withCluster(t, 1, 3, 16, func(c *cluster) {
		keys := c.load(50, 3)
		before := c.nodes[0].View()
		after := viewOf(t, before.Active()[0], layoutOf(t, 2, before.Active()[0], 16, 3))
		c.nodes[1].setView(after)
		c.nodes[1].write(keys[3], 3, nil)
		time.Sleep(time.Minute)
		if n := c.count("pull"); n > 0 {
			t.Errorf("%d pulls between nodes with different views", n)
		}
		if s := c.nodes[1].x.Stats(); s.Postponed == 0 || s.Clean > 0 {
			t.Errorf("no exchange was postponed: %+v", s)
		}
		c.nodes[0].setView(after)
		c.nodes[2].setView(after)
		time.Sleep(40 * time.Second)
		c.mustAgree("a cycle after they agreed")
	})
}

func TestUnregisteredNodesTakeNoPart(t *testing.T) {
	withCluster(t, 1, 2, 4, func(c *cluster) {
		n := c.nodes[0]
		n.mu.Lock()
		n.unregistered = true
		n.mu.Unlock()
		k := keyAt(1)
		c.nodes[1].write(k, 2, nil)
		time.Sleep(time.Minute)
		if n.recordCount() > 0 {
			t.Error("an unregistered node accepted records")
		}
		if err := n.x.Repair(c.t.Context(), Selection{}, func(Progress) {}); !errors.Is(err, ErrUnregistered) {
			t.Errorf("repair: %v", err)
		}
		n.mu.Lock()
		n.unregistered = false
		n.mu.Unlock()
		time.Sleep(40 * time.Second)
		c.mustAgree("a cycle after it was registered")
	})
}

func TestBusyPeersAreGivenTime(t *testing.T) {
	withCluster(t, 1, 2, 16, func(c *cluster) {
		c.nodes[1].setIsolated(true)
		for i := range 500 {
			c.nodes[0].write(keyAt(i), 2, nil)
			if i%2 == 0 {
				c.nodes[0].write(keyAt(i), 2, nil)
			}
		}
		// Write the keys on the second node too. Otherwise its Merkle leaves would be empty, and it would
		// fetch them in bulk instead of key by key.
		for i := range 500 {
			c.nodes[1].write(keyAt(i), 2, nil)
		}
		busyReplies := 0
		c.nodes[1].setCapacity(func() (int, time.Duration) {
			if busyReplies++; busyReplies%4 != 0 {
				return 0, 100 * time.Millisecond
			}
			return 20, 0
		})
		c.nodes[1].setIsolated(false)
		time.Sleep(time.Minute)
		c.mustAgree("a minute later")
		if busyReplies < 8 {
			t.Errorf("only %d repair requests, want at least 8", busyReplies)
		}
	})
}

func TestBusyPeerPostponesExchange(t *testing.T) {
	withCluster(t, 1, 2, 4, func(c *cluster) {
		for _, n := range c.nodes {
			n.setCapacity(func() (int, time.Duration) { return 0, time.Second })
		}
		c.load(40, 2)
		k := keyAt(1)
		c.nodes[0].write(k, 2, nil)
		c.nodes[1].write(k, 2, nil)
		time.Sleep(2 * time.Minute)
		c.mustAgree("with only pulls")
		nudges := c.count("repair")
		if nudges == 0 || nudges > 100 {
			t.Errorf("%d repair requests to a busy node, want 1 to 100", nudges)
		}
	})
}

// A regular exchange yields to clients. A merge of recent writes does not, because a client may be waiting for it.
func TestRepairsYieldToClients(t *testing.T) {
	withCluster(t, 1, 2, 4, func(c *cluster) {
		x := New(c.nodes[0].x.Config)
		x.Budget = budgettest.NewOverloaded(c.t)
		measure := func(e *exchange) time.Duration {
			began := time.Now()
			for range 100 {
				_ = e.callThrottled(c.t.Context(), time.Second, func(context.Context) error { c.wait(10 * time.Millisecond); return nil })
			}
			return time.Since(began)
		}
		regular, recent := measure(&exchange{Exchanger: x, peer: 2}), measure(&exchange{Exchanger: x, peer: 2, purpose: forSession})
		if regular < 7*time.Second || regular > 8*time.Second || recent != time.Second {
			t.Errorf("a second of calls took %v in a regular exchange, and %v in a merge of recent writes", regular, recent)
		}
	})
}

// TestHintsAreWaitedFor checks that anti-entropy waits for hinted handoff instead of searching for the same
// writes key by key, and that this wait is limited.
func TestHintsAreWaitedFor(t *testing.T) {
	for name, lasting := range map[string]time.Duration{"for a while": 3 * time.Second, "forever": time.Hour} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, 1, 2, 4, func(c *cluster) {
				c.load(100, 2)
				time.Sleep(5 * time.Second)
				missed := make(map[kv.Key]kv.Record)
				for i := range 50 {
					missed[keyAt(i)] = c.nodes[0].write(keyAt(i), 2, nil)
				}
				began := time.Now()
				c.nodes[0].x.Replaying = func() bool { return time.Since(began) < lasting }
				before := c.count("keys")
				time.AfterFunc(time.Second, func() {
					for k, r := range missed {
						c.nodes[1].merge(k, r)
					}
				})
				e := &exchange{Exchanger: c.nodes[0].x, peer: 2}
				e.ownership = e.ownerships.forView(c.nodes[0].View())
				e.shares = e.ownership.sharedWith(2)
				if err := c.nodes[0].x.runExchange(c.t.Context(), e); err != nil {
					t.Fatal(err)
				}
				took := time.Since(began)
				if asked := c.count("keys") - before; asked != 0 || took < min(lasting, e.Interval) || took > time.Minute {
					t.Errorf("keys were compared %d times, it took %v", asked, took)
				}
			})
		})
	}
}

func TestSourceThatRestartsIsNotMerged(t *testing.T) {
	withCluster(t, 1, 2, 4, func(c *cluster) {
		c.load(100, 2)
		time.Sleep(10 * time.Second)
		n, source := c.nodes[0], c.nodes[1]
		n.wipeDisk()
		ownership := n.x.ownerships.forView(n.View())
		e := &exchange{Exchanger: n.x, peer: 2, ownership: ownership, shares: ownership.sharedWith(2), purpose: forRefill}
		e.simulateRestartOf(source)
		if err := n.x.runExchange(c.t.Context(), e); !errors.Is(err, errRestarted) {
			t.Errorf("exchange with a source that restarted: %v, want errRestarted", err)
		}
	})
}

func TestSourceThatRestartsAmidAStreamIsNotMerged(t *testing.T) {
	withCluster(t, 1, 2, 4, func(c *cluster) {
		c.load(100, 2)
		time.Sleep(10 * time.Second)
		n, source := c.nodes[0], c.nodes[1]
		n.wipeDisk()
		c.hook("stream", source.wipeDisk)
		ownership := n.x.ownerships.forView(n.View())
		e := &exchange{Exchanger: n.x, peer: 2, ownership: ownership, shares: ownership.sharedWith(2), purpose: forRefill}
		if err := n.x.runExchange(c.t.Context(), e); !errors.Is(err, errRestarted) {
			t.Errorf("stream from a source that was wiped: %v, want errRestarted", err)
		}
	})
}

func TestEmptyLeavesAreStreamed(t *testing.T) {
	withCluster(t, 1, 2, 1, func(c *cluster) {
		c.load(20, 2)
		time.Sleep(5 * time.Second)
		for i := range 60 {
			c.nodes[1].write(keyAt(100+i), 2, nil)
		}
		e := &exchange{Exchanger: c.nodes[0].x, peer: 2}
		e.ownership = e.ownerships.forView(c.nodes[0].View())
		e.shares = e.ownership.sharedWith(2)
		began := time.Now()
		if err := c.nodes[0].x.runExchange(c.t.Context(), e); err != nil {
			t.Fatal(err)
		}
		if n := c.nodes[0].streamed; n < 40 || n > 60 {
			t.Errorf("%d records were streamed, want 40 to 60", n)
		}
		if wait := time.Since(began); wait < time.Second {
			t.Errorf("keys of the other leaves were moved after %v", wait)
		}
		c.mustAgree("afterwards")
	})
}

// TestMergeIsNotCutShort checks that a node catches up completely even if the keys that it lacks do not fit
// into one reply from its peer.
func TestMergeIsNotCutShort(t *testing.T) {
	withCluster(t, 1, 2, 1, func(c *cluster) {
		c.load(1500, 2)
		kept := c.nodes[0].snapshot()
		long := strings.Repeat("x", 2000)
		for i := range 2500 {
			c.nodes[1].write(kv.Key{Bucket: "b", Name: fmt.Sprint(i, long)}, 2, nil)
		}
		c.nodes[0].wipeDisk() // a wiped node must catch up; the loop below puts its old records back, so that it lacks only the new ones
		for i := range 1500 {
			c.nodes[0].merge(keyAt(i), kept[keyAt(i)])
		}
		// Let the node catch up. The fake's RecordMerge fails the test if a partition is declared complete
		// too early.
		time.Sleep(20 * time.Second)
		if c.nodes[0].pendingPartitions() > 0 {
			t.Error("the merge did not finish")
		}
		c.mustAgree("afterwards")
	})
}

func TestRepairRequestsGiveUpOnBusyPeer(t *testing.T) {
	withCluster(t, 1, 2, 1, func(c *cluster) {
		c.load(300, 2)
		time.Sleep(5 * time.Second)
		c.nodes[1].setCapacity(func() (int, time.Duration) { return 0, time.Second })
		c.nodes[0].write(keyAt(1), 2, nil)
		e := &exchange{Exchanger: c.nodes[0].x, peer: 2}
		e.ownership = e.ownerships.forView(c.nodes[0].View())
		e.shares = e.ownership.sharedWith(2)
		began := time.Now()
		if err := c.nodes[0].x.runExchange(c.t.Context(), e); !errors.Is(err, errBusy) || time.Since(began) > 20*time.Second {
			t.Errorf("exchange with a peer that stays busy: %v after %v", err, time.Since(began))
		}
	})
}

// simulateRestartOf makes the exchange behave as if peer had restarted since its first reply.
func (e *exchange) simulateRestartOf(peer *node) {
	e.peerStarts, e.hasPeerStarts = peer.Starts()-1, true
}

func TestDamagedLeafIsRepaired(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for name, lost := range map[string]bool{"a record cannot be read": false, "a record is gone": true} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, 1, 3, 4, func(c *cluster) {
				keys := c.load(100, 3)
				time.Sleep(5 * time.Second)
				n := c.nodes[0]
				n.corruptRecord(keys[5], lost)
				n.corruptRecord(keys[6], lost)
				n.x.ScheduleCheck(n.partition(keys[5]), keys[5].Leaf())
				time.Sleep(time.Second)
				if n.get(keys[5]).Absent() {
					t.Error("a damaged record that a read reported was not repaired immediately")
				}
				time.Sleep(2 * time.Hour) // long enough for two complete scrubs of the disk
				c.mustAgree("after the scrub")
				s := n.x.Stats().Scrub
				if n.suspectCount() > 0 || n.rebuilt < 2 || s.Damaged < 2 || s.Leaves < 2*4*256 {
					t.Errorf("%d leaves are suspect, %d were rebuilt, %+v", n.suspectCount(), n.rebuilt, s)
				}
			})
		})
	}
}

// TestLostValuesAreFetched checks that a lost large value, which is stored outside its record, is fetched
// from any replica that has it. That must happen immediately if a read noticed the loss. A value that no
// replica can supply is retried later.
func TestLostValuesAreFetched(t *testing.T) {
	withCluster(t, 1, 3, 4, func(c *cluster) {
		keys := c.load(100, 3)
		n := c.nodes[0]
		for _, other := range c.nodes[1:] { // no replica has the value of keys[7]
			other.setLost(keys[7], true)
		}
		c.nodes[1].setLost(keys[5], true)
		for _, k := range keys[5:8] {
			n.setLost(k, true)
		}
		n.x.ScheduleCheck(n.partition(keys[5]), keys[5].Leaf())
		time.Sleep(time.Second)
		if n.lacksValue(keys[5]) {
			t.Error("a lost value that a read reported was not fetched immediately")
		}
		time.Sleep(time.Hour + time.Minute) // long enough for one complete scrub of the disk
		s := n.x.Stats().Scrub
		if n.lacksValue(keys[6]) || !n.lacksValue(keys[7]) || s.Values < 100 || s.ValuesRepaired != 2 || s.ValuesLost < 3 || s.Damaged > 0 {
			t.Errorf("%+v", s)
		}
		if most := uint64(3 + 62); s.ValuesLost > most {
			t.Errorf("an unavailable value was retried too often: %d losses counted", s.ValuesLost)
		}
		c.nodes[2].setLost(keys[7], false)
		time.Sleep(2 * time.Minute)
		if n.lacksValue(keys[7]) || n.suspectCount() > 0 {
			t.Error("the value was not fetched after it became available")
		}
	})
}

func TestLeafStaysSuspectWhileReplicaIsDown(t *testing.T) {
	withCluster(t, 1, 3, 4, func(c *cluster) {
		keys := c.load(100, 3)
		n := c.nodes[0]
		c.nodes[2].setIsolated(true)
		n.corruptRecord(keys[5], true)
		n.x.ScheduleCheck(n.partition(keys[5]), keys[5].Leaf())
		time.Sleep(time.Minute)
		if n.get(keys[5]).Absent() || n.suspectCount() != 1 {
			t.Errorf("%d leaves are suspect with one replica down, want 1", n.suspectCount())
		}
		c.nodes[2].setIsolated(false)
		time.Sleep(10 * time.Second)
		if n.suspectCount() != 0 {
			t.Error("the leaf is still suspect after it was merged from all replicas")
		}
	})
}

func TestUnrepairableDamageDoesNotSpin(t *testing.T) {
	withCluster(t, 1, 2, 4, func(c *cluster) {
		c.load(20, 2)
		k := keyAt(100)
		c.nodes[0].write(k, 2, nil)
		c.nodes[0].corruptRecord(k, false)
		time.Sleep(10 * time.Minute)
		if n := c.nodes[0].rebuilt; n > 10 {
			t.Errorf("a leaf was rebuilt %d times in ten minutes", n)
		}
	})
}

func TestOldestClean(t *testing.T) {
	withCluster(t, 1, 3, 8, func(c *cluster) {
		began := time.Now()
		c.load(50, 3)
		time.Sleep(5 * time.Minute)
		n := c.nodes[0]
		if s := n.x.Stats(); time.Since(s.OldestClean) > time.Minute || s.Unmatched > 0 {
			t.Errorf("the oldest clean exchange was %v ago, and %d replicas have never matched", time.Since(s.OldestClean), s.Unmatched)
		}
		cutAt := time.Now()
		c.nodes[1].setIsolated(true)
		time.Sleep(10 * time.Minute)
		if at := n.x.Stats().OldestClean; at.Before(began) || at.After(cutAt) {
			t.Errorf("with a peer down since %v the oldest clean exchange was at %v", cutAt, at)
		}
	})
}

func TestUnreachableReplicaStaysUnmatched(t *testing.T) {
	withCluster(t, 1, 3, 8, func(c *cluster) {
		c.nodes[1].setIsolated(true)
		time.Sleep(5 * time.Minute)
		if got := c.nodes[0].x.Stats().Unmatched; got != 8 {
			t.Errorf("%d replicas have never matched, want the 8 on the unreachable node", got)
		}
	})
}

func TestOnlyEqualPartitionsCountAsClean(t *testing.T) {
	var c statsCollector
	began := time.Unix(1e9, 0)
	shares := []sharedPartition{{partition: 0}, {partition: 1}, {partition: 2}, {partition: 3}}
	ownership := &ownershipMap{peers: []peerShares{{id: 2, shares: shares}}}
	c.updateOwnership(began, ownership)
	later := began.Add(time.Minute)
	e := &exchange{peer: 2, shares: shares, results: []syncResult{resultEqual, resultRepaired, resultSkipped, resultUnfinished}}
	c.addExchange(e, later)
	e.purpose = forRefill
	c.addExchange(e, later.Add(time.Minute))
	for p, want := range []time.Time{later, began, began, began} {
		if got := c.clean[peerPartition{2, uint16(p)}]; !got.at.Equal(want) || got.matched != (p == 0) {
			t.Errorf("after result %v: clean at %v, want %v", e.results[p], got, want)
		}
	}
	ownership.peers[0].shares = ownership.peers[0].shares[:1]
	if c.updateOwnership(later, ownership); len(c.clean) != 1 || !c.clean[peerPartition{2, 0}].at.Equal(later) {
		t.Errorf("after a change of layouts: %v", c.clean)
	}
	if s := c.stats; s.Exchanges != 6 || s.Clean != 1 || s.Postponed != 2 {
		t.Errorf("%+v", s)
	}
}

func TestRunStopsItsGoroutines(t *testing.T) {
	withCluster(t, 1, 3, 16, func(c *cluster) {
		c.load(300, 3)
		c.nodes[0].wipeDisk()
		time.Sleep(1003 * time.Millisecond) // the catch-up is now in progress
		ended := make(chan struct{})
		go func() {
			c.stop()
			c.ended.Wait()
			close(ended)
		}()
		synctest.Wait()
		select {
		case <-ended:
		case <-time.After(time.Second):
			t.Error("Run did not return after its context was canceled")
		}
	})
}

func TestRepairNow(t *testing.T) {
	withCluster(t, 1, 3, 16, func(c *cluster) {
		keys := c.load(100, 3)
		time.Sleep(5 * time.Second)
		for i, n := range c.nodes {
			n.write(keys[i], 3, nil)
		}
		var last Progress
		if err := c.nodes[0].x.Repair(c.t.Context(), Selection{}, func(p Progress) { last = p }); err != nil {
			t.Fatal(err)
		}
		c.mustAgree("after a repair")
		if last.Done != last.Total || last.Total < 32 || last.Differ < 3 || last.Repaired != last.Differ {
			t.Errorf("%+v", last)
		}
	})
}

func TestRepairOfASelection(t *testing.T) {
	withCluster(t, 1, 3, 16, func(c *cluster) {
		c.load(100, 3)
		time.Sleep(5 * time.Second)
		n := c.nodes[0]
		in := func(bucket string, i int) kv.Key { return kv.Key{Bucket: bucket, Name: keyAt(i).Name} }
		for i := range 50 { // some writes update existing keys, and others land in Merkle leaves that are empty on the peers
			n.write(in("b", i), 3, nil)
			n.write(in("other", i), 3, nil)
			c.nodes[1].write(in("other", 100+i), 3, nil)
			c.nodes[1].write(in("third", i), 3, nil)
		}
		repair := func(sel Selection) error { return n.x.Repair(c.t.Context(), sel, func(Progress) {}) }
		p := n.partition(in("other", 0))
		if err := repair(Selection{Bucket: "other", Partition: &p, Node: 2}); err != nil {
			t.Fatal(err)
		}
		for i := range 50 {
			for _, k := range []kv.Key{in("b", i), in("other", i), in("other", 100+i), in("third", i)} {
				same := digestOf(k, n.get(k)) == digestOf(k, c.nodes[1].get(k))
				if want := k.Bucket == "other" && n.partition(k) == p; same != want {
					t.Errorf("%v in partition %d was repaired: %v", k, n.partition(k), same)
				}
				if k.Bucket != "b" && !c.nodes[2].get(k).Absent() {
					t.Errorf("%v was repaired with another node", k)
				}
			}
		}
		none := uint16(999)
		if err := repair(Selection{Partition: &none}); !errors.Is(err, ErrNothingSelected) {
			t.Errorf("repair of an unknown partition: %v", err)
		}
		c.nodes[1].setIsolated(true)
		err := repair(Selection{Node: 2})
		failed, _ := errors.AsType[*RepairError](err)
		if !errors.Is(err, errRefused) || failed == nil || len(failed.Peers) != 1 || failed.Peers[0].Peer != 2 || failed.Peers[0].Partitions < 1 {
			t.Errorf("repair with an unreachable node: %v", err)
		}
		ctx, cancel := context.WithCancel(c.t.Context())
		cancel()
		if err := n.x.Repair(ctx, Selection{}, func(Progress) {}); !errors.Is(err, context.Canceled) {
			t.Errorf("canceled repair: %v", err)
		}
	})
}
