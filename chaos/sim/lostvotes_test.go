package sim

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/transport"
)

// gatedEngine holds back one commit after isArmed is set, until it receives the commit's error or nil.
type gatedEngine struct {
	engine.Engine

	isArmed *atomic.Bool
	release chan error
}

func (e gatedEngine) Commit(b *engine.Batch, sync bool) error {
	if e.isArmed.Swap(false) {
		if err := <-e.release; err != nil {
			return err
		}
	}
	return e.Engine.Commit(b, sync)
}

// voteScene is a scene in which a replica loses a value after a request has counted it.
type voteScene struct {
	director

	key                kv.Key
	first, voter, late *machine // the key's replicas; the first one coordinates
	gate               gatedEngine
	hasEnded           bool
	err                error
}

func directVotes(t *testing.T, nodes int, play func(*voteScene)) {
	t.Helper()
	trials.SkipUnlessSlow(t)
	directPlan(t, plan.Plan{Seed: 1, Nodes: nodes, Keys: 1}, func(_ *testing.T, w *world, d director) {
		s := &voteScene{director: d, gate: gatedEngine{isArmed: new(atomic.Bool), release: make(chan error, 1)}}
		defer close(s.gate.release)
		// An empty partition would make the voter wait for its source's disk before it copies the others.
		for k, p := 0, plan.Partitions-1; p >= 0; k++ {
			if s.key = w.key(k); int(w.view.Partition(s.key.Hash())) == p {
				d.overwriteKey(w.machines[0], s.key, "old")
				p--
			}
		}
		replicas, _ := w.splitByOwnership(s.key)
		s.first, s.voter, s.late = replicas[0], replicas[1], replicas[2]
		if (s.voter.index+1)%nodes == s.first.index { // the voter's witness needs a working disk
			s.voter, s.late = s.late, s.voter
		}
		s.voter.snapshot = s.voter.disk.Clone()
		s.restartInSync(s.voter) // makes a rollback to the snapshot detectable
		w.configure = func(_ *machine, cw *core.World, _ *core.Options) {
			s.gate.Engine = cw.Engine
			cw.Engine = s.gate
		}
		s.restartInSync(s.first)
		w.configure = nil
		play(s)
	})
}

func (s *voteScene) restartInSync(m *machine) {
	s.w.injectCrash(plan.Fault{Kind: plan.Kill}, m)()
	s.runUntil("all nodes are in sync", s.w.allInSync)
	s.w.wait(3 * time.Second)
}

func (s *voteScene) startRequest(at *machine, do func(*coordinator.Coordinator) error) {
	c := at.process.Coordinator()
	s.hasEnded = false
	s.w.requests.Go(func() {
		err := do(c)
		s.w.sched.Post("the request ends", func(uint64) { s.hasEnded, s.err = true, err })
	})
	s.w.wait(100 * time.Millisecond)
}

func (s *voteScene) startWrite(at *machine, o coordinator.Options) {
	o.Timeout = time.Minute
	s.startRequest(at, func(c *coordinator.Coordinator) error {
		_, err := c.Put(context.Background(), coordinator.Put{Key: s.key, Value: []byte("new"), Options: o})
		return err
	})
}

func (s *voteScene) awaitSuccess() {
	if s.runUntil("the request has ended", func() bool { return s.hasEnded }); s.err != nil {
		s.t.Fatal(s.err)
	}
}

func (s *voteScene) holdsWrite(m *machine) bool {
	r, _ := m.process.Replica().Record(s.key)
	return slices.ContainsFunc(r.Live, func(v kv.Version) bool { return string(v.Value.Inline) == "new" })
}

// damageRecord corrupts the key's record, and reads it until it has left the cache.
func (s *voteScene) damageRecord(m *machine) {
	m.disk.Flip("r", 0, 100)
	for m.isInSync() {
		s.w.wait(50 * time.Millisecond)
		s.runStep("read the damaged record", func(ctx context.Context) error {
			o := coordinator.Options{R: coordinator.All, Timeout: 20 * time.Millisecond}
			_, _ = m.process.Coordinator().Get(ctx, coordinator.Get{Key: s.key, Options: o})
			return nil
		})
	}
}

// loseVote destroys the voter's copy of the write.
func (s *voteScene) loseVote(kind plan.FaultKind) {
	if !s.holdsWrite(s.voter) || s.hasEnded {
		s.t.Fatalf("the request is not waiting with the voter's reply: %v", s.err)
	}
	if kind != plan.BitRot {
		s.loseDisk(s.voter, kind)
		return
	}
	restart := s.w.injectCrash(plan.Fault{Kind: plan.Kill}, s.voter) // a cached copy would reach the others by read repair
	s.voter.disk.Flip("r", 0, 101)
	restart()
	s.runUntil("the voter has started", s.voter.process.IsAdmitted)
	s.damageRecord(s.voter)
}

// checkQuorumRead reads the key from the two replicas other than down.
func (s *voteScene) checkQuorumRead(down *machine) {
	s.runUntil("the replicas are in sync", s.w.allInSync)
	down.crash(loseNothing, true)
	s.runStep("read a quorum", func(ctx context.Context) error {
		got, err := s.voter.process.Coordinator().Get(ctx, coordinator.Get{Key: s.key})
		if err == nil && !slices.ContainsFunc(got.Values, func(v coordinator.Value) bool { return string(v.Data) == "new" }) {
			s.t.Error("a quorum read misses the value")
		}
		return err
	})
}

func (s *voteScene) dropRepairs(links ...virtual.Link) {
	s.w.net.Drops = func(l virtual.Link, m transport.Method) bool { return slices.Contains(links, l) && isRepair(l, m) }
}

func (s *voteScene) hasMergedFrom(source *machine) bool {
	missing, losses := s.voter.process.Tracker().PendingSources(0, []kv.NodeID{source.id})
	return losses > 0 && len(missing) == 0
}

func forEachLoss(t *testing.T, play func(*voteScene, plan.FaultKind)) {
	t.Helper()
	for _, kind := range []plan.FaultKind{plan.Wipe, plan.Rollback, plan.BitRot} {
		t.Run(string(kind), func(t *testing.T) { directVotes(t, 3, func(s *voteScene) { play(s, kind) }) })
	}
}

func TestVoteLostDuringStalledCommit(t *testing.T) {
	forEachLoss(t, func(s *voteScene, kind plan.FaultKind) {
		s.dropRepairs(linksBetween(s.first, s.late)...)
		s.gate.isArmed.Store(true)
		s.startWrite(s.first, coordinator.Options{})
		s.loseVote(kind)
		s.runUntil("the voter has started", s.voter.process.IsAdmitted)
		s.w.wait(2 * time.Second)
		s.gate.release <- nil
		s.awaitSuccess()
		s.checkQuorumRead(s.first)
	})
}

func TestVoteLostAfterFailedCommit(t *testing.T) {
	forEachLoss(t, func(s *voteScene, kind plan.FaultKind) {
		resume := s.w.net.Stall(virtual.Link{From: s.first.id, To: s.late.id})
		s.gate.isArmed.Store(true)
		s.gate.release <- engine.ErrDiskFull
		s.startWrite(s.first, coordinator.Options{})
		s.loseVote(kind)
		s.runUntil("the voter has caught up", s.voter.isInSync)
		resume()
		s.awaitSuccess()
		s.checkQuorumRead(s.late)
	})
}

// The quorum forms while the coordinator's disk is frozen. The voter waits for that commit, but the commit then fails.
func TestVoteLostBeforeFailedCommit(t *testing.T) {
	directVotes(t, 3, func(s *voteScene) {
		resume := s.w.net.Stall(virtual.Link{From: s.first.id, To: s.late.id})
		s.gate.isArmed.Store(true)
		s.startWrite(s.first, coordinator.Options{})
		s.loseVote(plan.Wipe)
		s.runUntil("the voter has merged from the late replica", func() bool { return s.hasMergedFrom(s.late) })
		s.w.wait(time.Second)
		resume()
		s.awaitSuccess()
		s.dropRepairs(linksBetween(s.late, s.first, s.voter)...)
		s.gate.release <- engine.ErrDiskFull
		s.checkQuorumRead(s.late)
	})
}

func TestVoteLostByCoordinator(t *testing.T) {
	directVotes(t, 3, func(s *voteScene) {
		resume := s.w.net.Stall(linksBetween(s.first, s.voter, s.late)...)
		s.startWrite(s.first, coordinator.Options{})
		s.w.wait(time.Second)
		s.damageRecord(s.first)
		resume()
		if s.runUntil("the write has ended", func() bool { return s.hasEnded }); s.err == nil {
			s.t.Error("the coordinator counts a copy that it has lost")
		}
	})
}

func TestVoteLostDuringMonotonicRead(t *testing.T) {
	directVotes(t, 4, func(s *voteScene) {
		_, others := s.w.splitByOwnership(s.key)
		s.w.net.Drops = isRepair
		s.startWrite(s.voter, coordinator.Options{W: coordinator.One})
		s.awaitSuccess()
		s.w.net.Stall(linksBetween(others[0], s.first)...)
		resume := s.w.net.Stall(linksBetween(others[0], s.late)...)
		s.startRequest(others[0], func(c *coordinator.Coordinator) error {
			_, err := c.Get(context.Background(), coordinator.Get{Key: s.key, Monotonic: true, Options: coordinator.Options{Timeout: time.Minute}})
			return err
		})
		s.w.wait(time.Second)
		s.loseVote(plan.Wipe)
		s.w.net.Drops = nil
		s.runUntil("the voter has caught up", s.voter.isInSync)
		resume()
		s.awaitSuccess()
		s.checkQuorumRead(s.late)
	})
}

// The second round must not make the overwrite look for leftovers, because removing them needs the coordinator's disk.
func TestVotesConfirmOverwriteOnFrozenDisk(t *testing.T) {
	directVotes(t, 3, func(s *voteScene) {
		resume := s.w.net.Stall(linksBetween(s.first, s.voter, s.late)...)
		s.gate.isArmed.Store(true)
		s.startRequest(s.first, func(c *coordinator.Coordinator) error {
			_, err := c.Put(context.Background(), coordinator.Put{Key: s.key, Value: []byte("new"), Overwrite: true})
			return err
		})
		s.w.wait(coordinator.VoteLifetime)
		resume()
		s.awaitSuccess()
	})
}

func TestLeafIsRepairedFromFullDisk(t *testing.T) {
	directVotes(t, 3, func(s *voteScene) {
		s.w.injectFault(plan.Fault{Kind: plan.FullDisk, Node: s.late.index})
		s.w.wait(5 * time.Second)
		s.damageRecord(s.voter)
		s.runUntil("the leaf is repaired", s.voter.isInSync)
	})
}

// The losses fall at different times between two runs of the anti-entropy scheduler.
func TestVotesExpireBeforeCatchUp(t *testing.T) {
	directVotes(t, 3, func(s *voteScene) {
		const methodHomeEpochs transport.Method = 28 // the first call of a catch-up
		var lostAt time.Time
		s.w.net.OnRequest = func(m transport.Method, _ []byte) {
			if m == methodHomeEpochs && time.Since(lostAt) < coordinator.VoteLifetime {
				s.t.Error("the replica catches up while requests still trust its earlier replies")
			}
		}
		for pause := time.Second; pause < 2*time.Second; pause += 100 * time.Millisecond {
			s.w.wait(pause)
			lostAt = time.Now()
			s.runStep("lose data", func(context.Context) error { return s.voter.process.Tracker().RecordDamage() })
			for !s.voter.isInSync() && time.Since(lostAt) < healTimeout { // runUntil would continue until an unrelated event
				s.w.wait(10 * time.Millisecond)
			}
		}
	})
}

// interruptedEngine ends a start just before the state of the log is cleared.
type interruptedEngine struct{ replayedEngine }

func (interruptedEngine) ClearLogState() error { return virtual.ErrDisk }

func TestCrashAfterPowerCutIsNotDamage(t *testing.T) {
	directPlan(t, plan.Plan{Nodes: 3, Keys: 1}, func(t *testing.T, w *world, d director) {
		t.Helper()
		m := w.machines[0]
		w.configure = func(_ *machine, cw *core.World, _ *core.Options) {
			withGap := replayedEngine{cw.Engine, engine.LogGap}
			if cw.Engine = withGap; m.starts == 2 {
				cw.Engine = interruptedEngine{withGap}
			}
		}
		for want, kind := range []plan.FaultKind{plan.PowerCut, plan.Kill} { // only the gap after the kill is damage
			w.injectCrash(plan.Fault{Kind: kind}, m)()
			d.runUntil("the node is in sync", m.isInSync)
			if _, got := m.process.Tracker().FindLastDiskFault(); got != uint64(want) {
				t.Errorf("%d disk faults after the fault %q, want %d", got, kind, want)
			}
		}
	})
}
