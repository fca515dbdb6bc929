package sim

import (
	"context"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// The scenes in this file give a write a slow coordinator.

const (
	// hiddenLatency is the most that a write may take if it avoids the slow node. Several of its messages may each take 40 ms.
	hiddenLatency = 180 * time.Millisecond
	// pingLatency is the most that finding a responsive replica may take: two hedges of 25 ms, and one slow message.
	pingLatency = 90 * time.Millisecond
	// shortStall ends before a write would give up on its coordinator.
	shortStall = 350 * time.Millisecond
)

// timePut returns how long a successful write through m takes.
func (s *overwriteScene) timePut(m *machine, p coordinator.Put) time.Duration {
	s.t.Helper()
	begun := s.sched.Now()
	s.must(s.putThrough(m, p))
	return s.sched.Now() - begun
}

// timeForward returns after how long m forwards a write. Unlike the write's latency, that excludes most random delays of the network.
func (s *overwriteScene) timeForward(m *machine, p coordinator.Put) time.Duration {
	begun, before := s.sched.Now(), m.process.Coordinator().Stats().Forwards
	for s.beginPut(m, p); m.process.Coordinator().Stats().Forwards == before && s.sched.Now()-begun < time.Second; {
		s.wait(time.Millisecond)
	}
	return s.sched.Now() - begun
}

// occupyStore makes the store of m begin a commit that takes d. Its later commits are fast.
func (s *overwriteScene) occupyStore(m *machine, d time.Duration) {
	m.disk.CommitTime.Store(int64(d))
	grow := func(old []byte) ([]byte, error) { return append(slices.Clone(old), 0), nil }
	s.must(m.process.Store().SubmitMeta("filler", grow, true, func(error) {}))
	s.wait(time.Millisecond)
	m.disk.CommitTime.Store(0)
}

func (s *overwriteScene) sumStats() (sum coordinator.Stats) {
	for _, m := range s.machines {
		stats := m.process.Coordinator().Stats()
		sum.Hedges, sum.Forwards, sum.Pings = sum.Hedges+stats.Hedges, sum.Forwards+stats.Forwards, sum.Pings+stats.Pings
	}
	return sum
}

// TestWriteAvoidsPausedCoordinator pauses each replica in turn, because any of them may be the first choice.
func TestWriteAvoidsPausedCoordinator(t *testing.T) {
	for name, p := range map[string]coordinator.Put{
		"put": {Value: []byte("7"), TTL: time.Hour}, "overwrite": overwriteWith("7"), "delete": overwriteWith(),
		"increment": {Ops: []coordinator.Op{addTo(kv.Item{}, 1)}},
	} {
		t.Run(name, func(t *testing.T) {
			playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
				for _, paused := range s.replicas {
					s.wait(stepGap)
					s.net.Pause(paused.id, shortStall)
					if took := s.timePut(s.findForwarder(), p); took > hiddenLatency {
						t.Errorf("the write took %v while %s was paused", took, paused.name)
					}
				}
				if got := s.sumStats().Forwards; got != 3 {
					t.Errorf("three writes were forwarded %d times", got)
				}
			})
		})
	}
}

// TestWritesAloneAvoidPausedNodes pauses one replica after another, under a load without reads. The forwarding node soon avoids all of
// them, and spends its budget for hedges on probes.
func TestWritesAloneAvoidPausedNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(plan.Plan{Seed: 1, Nodes: 6, Zones: 1, Keys: 1, Length: time.Second})
		w.start()
		defer w.stop()
		s := &overwriteScene{renewalScene: &renewalScene{world: w, t: t, subject: w.key(0)}}
		s.replicas = w.ownersOf(s.subject, 3)
		forwarder := s.findForwarder()
		write := func(period time.Duration) (slowest time.Duration) {
			for end := s.sched.Now() + period; s.sched.Now() < end; s.wait(5 * time.Millisecond) {
				slowest = max(slowest, s.timeForward(forwarder, overwriteWith("7")))
			}
			return slowest
		}
		for i := range 12 {
			write(time.Second)
			s.wait(100 * time.Millisecond) // a write that the node has already accepted must wait for it
			s.net.Pause(s.replicas[i%3].id, shortStall)
			if slowest := write(shortStall); slowest > pingLatency {
				t.Errorf("pause %d: a write waited %v before it was forwarded", i, slowest)
			}
		}
	})
}

func TestWriteHonorsHedgeOff(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		s.wait(stepGap)
		p := coordinator.Put{Value: []byte("7"), Options: coordinator.Options{Hedge: coordinator.HedgeOff}}
		s.must(s.putThrough(s.findForwarder(), p))
		s.wait(stepGap)
		s.occupyStore(s.replicas[0], 100*time.Millisecond)
		s.must(s.put(0, p))
		if got := s.sumStats(); got.Pings != 0 || got.Hedges != 0 || got.Forwards != 1 {
			t.Errorf("the nodes have hedged: %+v", got)
		}
	})
}

// TestSlowCoordinatorGetsNoRival holds back the records that a responsive coordinator sends. If another replica coordinated the write
// too, the key could forget its ID before that record arrives, and the replaced value would return.
func TestSlowCoordinatorGetsNoRival(t *testing.T) {
	for slow := range 3 {
		playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
			s.wait(stepGap)
			fast, other := (slow+1)%3, (slow+2)%3
			for _, resume := range []func(){s.stall(slow, fast), s.stall(slow, other)} {
				s.sched.Schedule(s.sched.Now()+shortStall, "resume", resume)
			}
			s.must(s.putThrough(s.findForwarder(), coordinator.Put{Value: []byte("old")}))
			if got := s.sumStats().Forwards; got != 1 {
				t.Errorf("the write was forwarded %d times", got)
			}
			for s.countValuesAt(fast) == 0 {
				s.wait(time.Millisecond)
			}
			for range kv.MaxIDs + 1 {
				s.wait(time.Millisecond)
				p := overwriteWith("new")
				p.WriteID, p.FirstAttempt, p.Options = s.newID(0), true, coordinator.Options{W: quorum.One}
				s.must(s.put(fast, p))
			}
			s.wait(stepGap)
			if got := s.countValuesAt(fast); got != 1 {
				t.Errorf("the key has %d values after it was overwritten", got)
			}
		})
	}
}

// countValuesAt returns how many values a read of one replica shows.
func (s *overwriteScene) countValuesAt(at int) int {
	s.t.Helper()
	var got coordinator.GetResult
	s.must(s.callCoordinator(s.replicas[at], func(ctx context.Context, c *coordinator.Coordinator) (err error) {
		got, err = c.Get(ctx, coordinator.Get{Key: s.subject, Options: coordinator.Options{R: quorum.One}})
		return err
	}))
	return len(got.Values)
}

// TestWriteLeavesStalledStore sends one write that enters the queue, one that finds the store overdue, and one that is forwarded.
func TestWriteLeavesStalledStore(t *testing.T) {
	for stalled := range 3 {
		playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
			s.wait(stepGap)
			m := s.replicas[stalled]
			s.occupyStore(m, 2*time.Second)
			for i, entry := range []*machine{m, m, s.findForwarder()} {
				if took := s.timePut(entry, overwriteWith(strconv.Itoa(i))); took > hiddenLatency {
					t.Errorf("write %d took %v while the disk of %s was stalled", i, took, m.name)
				}
			}
			s.wait(stepGap)
			s.expectValues("2")
		})
	}
}

// listOrderedWrites returns the writes whose effect depends on their coordinator.
func listOrderedWrites() map[string]coordinator.Put {
	return map[string]coordinator.Put{
		"set":       {Ops: []coordinator.Op{{Verb: coordinator.VerbSet, Item: kv.Item{Kind: kv.ItemSet, Name: "a"}}}},
		"increment": {Ops: []coordinator.Op{addTo(kv.Item{}, 1)}},
		"condition": {Value: []byte("7"), Condition: coordinator.Condition{IfAbsent: true}},
		"w=1":       {Value: []byte("7"), Overwrite: true, Options: coordinator.Options{W: quorum.One}},
		"sloppy":    {Value: []byte("7"), Overwrite: true, Options: coordinator.Options{Sloppy: true}},
	}
}

func TestOrderedWritesStayInQueue(t *testing.T) {
	for name, p := range listOrderedWrites() {
		playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
			s.wait(stepGap)
			s.occupyStore(s.replicas[0], 150*time.Millisecond)
			if s.must(s.put(0, p)); s.sumStats().Forwards > 0 {
				t.Errorf("%s: the write has moved", name)
			}
		})
	}
}

// TestOrderedWritesLeaveStalledStore sends each write shortly before and long after a stall has lasted for 200 ms.
func TestOrderedWritesLeaveStalledStore(t *testing.T) {
	for name, p := range listOrderedWrites() {
		for _, age := range []time.Duration{180 * time.Millisecond, time.Second} {
			playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
				s.wait(stepGap)
				s.occupyStore(s.replicas[0], 3*time.Second)
				s.wait(age)
				if took := s.timePut(s.replicas[0], p); took > hiddenLatency {
					t.Errorf("%s: the write took %v after the disk had stalled for %v", name, took, age)
				}
			})
		}
	}
}

// TestOrderedWritesOutlastStall stalls the only store that can coordinate a write, which has no time for a second pass.
func TestOrderedWritesOutlastStall(t *testing.T) {
	for name, p := range listOrderedWrites() {
		playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
			s.wait(stepGap)
			s.occupyStore(s.replicas[1], 3*time.Second)
			s.occupyStore(s.replicas[2], 3*time.Second)
			s.occupyStore(s.replicas[0], 300*time.Millisecond)
			s.wait(250 * time.Millisecond)
			p.W, p.Sloppy, p.Timeout = quorum.One, false, 450*time.Millisecond
			if err := s.put(0, p); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		})
	}
}

// TestLostLockIsWithdrawnAfterStall lets a set-if-absent write learn that it has lost while its own commit is stalled.
func TestLostLockIsWithdrawnAfterStall(t *testing.T) {
	lock := func(holder string) coordinator.Put {
		return coordinator.Put{Ops: []coordinator.Op{{Verb: coordinator.VerbSet, Value: []byte(holder), Exclusive: true}}}
	}
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		s.wait(stepGap)
		loser, begun := s.replicas[0], s.sched.Now()
		s.occupyStore(loser, 150*time.Millisecond)
		s.beginPut(loser, lock("loser"))
		s.wait(50 * time.Millisecond) // it has read that the lock is free
		for _, resume := range []func(){s.stall(0, 1), s.stall(0, 2)} {
			s.sched.Schedule(begun+300*time.Millisecond, "resume", resume)
		}
		loser.disk.CommitTime.Store(int64(300 * time.Millisecond))
		s.sched.Schedule(begun+200*time.Millisecond, "recover", func() { loser.disk.CommitTime.Store(0) })
		s.must(s.put(1, lock("winner")))
		s.wait(stepGap)
		s.expectValues("winner")
	})
}

// TestMovedWriteReturns lets the other replicas refuse a write that has left its first one. There is no time for a second pass.
func TestMovedWriteReturns(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		s.wait(stepGap)
		s.occupyStore(s.replicas[1], 300*time.Millisecond)
		s.occupyStore(s.replicas[2], 300*time.Millisecond)
		s.occupyStore(s.replicas[0], 40*time.Millisecond)
		s.must(s.put(0, coordinator.Put{Value: []byte("7"), Options: coordinator.Options{Timeout: 450 * time.Millisecond}}))
		if got := s.sumStats().Forwards; got < 2 {
			t.Errorf("the write was forwarded %d times, but each other replica should have refused it", got)
		}
	})
}

// TestWriteMovesOnce stalls all disks.
func TestWriteMovesOnce(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		s.wait(stepGap)
		for _, m := range s.replicas {
			s.occupyStore(m, 150*time.Millisecond)
		}
		s.must(s.put(0, coordinator.Put{Value: []byte("7")}))
		if got := s.sumStats().Forwards; got != 1 {
			t.Errorf("the write was forwarded %d times", got)
		}
	})
}

// TestRefusalRestartsTheWait lets two replicas in turn keep a write for half of the time after which a silent one gets a rival.
func TestRefusalRestartsTheWait(t *testing.T) {
	playOverwriteScene(t, bucket.Siblings, func(s *overwriteScene) {
		s.wait(stepGap)
		for _, m := range s.replicas {
			s.occupyStore(m, 550*time.Millisecond)
		}
		forwarder := s.findForwarder()
		s.must(s.putThrough(forwarder, coordinator.Put{Value: []byte("7"), Options: coordinator.Options{Hedge: coordinator.HedgeOff}}))
		if got := forwarder.process.Coordinator().Stats(); got.Forwards != 3 || got.Rescues != 0 {
			t.Errorf("the write should go to one replica after another: %+v", got)
		}
	})
}

// TestSlowDisksCauseNoMoves keeps all stores busy with commits that take longer than the longest delay of a hedged read.
func TestSlowDisksCauseNoMoves(t *testing.T) {
	for commitTime, p := range map[time.Duration]coordinator.Put{
		60 * time.Millisecond: overwriteWith("7"), 150 * time.Millisecond: {Ops: []coordinator.Op{addTo(kv.Item{}, 1)}},
	} {
		playOverwriteScene(t, bucket.LWW, func(s *overwriteScene) {
			for _, m := range s.replicas {
				m.disk.CommitTime.Store(int64(commitTime))
			}
			write := func() uint64 {
				for range 40 {
					s.beginPut(s.replicas[0], p)
					s.wait(commitTime * 5 / 12)
				}
				return s.sumStats().Forwards
			}
			if whileLearning, later := write(), write(); later > whileLearning {
				t.Errorf("%d of 40 writes have moved while each commit took %v", later-whileLearning, commitTime)
			}
		})
	}
}

func TestDistantReplicasGetNoPings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(plan.Plan{Seed: 1, Nodes: 5, Zones: 5, Keys: 1, Length: time.Second, RoundTrip: 200 * time.Millisecond})
		w.start()
		defer w.stop()
		s := &overwriteScene{renewalScene: &renewalScene{world: w, t: t, subject: w.key(0)}}
		s.replicas = w.ownersOf(s.subject, 3)
		s.must(s.putThrough(s.findForwarder(), coordinator.Put{Value: []byte("7")}))
		s.wait(stepGap)
		s.occupyStore(s.replicas[0], 50*time.Millisecond)
		s.must(s.put(0, coordinator.Put{Value: []byte("7")}))
		if got := s.sumStats(); got.Pings != 0 || got.Forwards != 1 {
			t.Errorf("the nodes have hedged: %+v", got)
		}
	})
}
