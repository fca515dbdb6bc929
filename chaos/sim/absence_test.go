package sim

import (
	"context"
	"flag"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/ring"
)

var nodesFlag = flag.Int("sim.nodes", 8, "the size of the cluster in TestAbsentTwoAlwaysDown")

// playAbsence plays a scene on a new cluster. owners is the preference list of key 0.
func playAbsence(t *testing.T, nodes int, play func(w *world, d director, owners []*machine)) {
	t.Helper()
	trials.SkipUnlessSlow(t)
	const short = 500 * time.Millisecond
	repairs := core.RepairOptions{Patience: time.Second, Chapter: short, ReapEvery: short, Reap: reap.Rules{After: short, IDMemory: short}}
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(plan.Plan{Seed: *fromFlag, Nodes: nodes, Keys: 1, Repairs: repairs})
		defer w.stop()
		w.start()
		play(w, director{t: t, w: w}, w.ownersOf(w.key(0), kv.MaxN))
		for _, v := range w.violations {
			t.Error(v)
		}
	})
}

// requestChange starts a topology change at a member, and returns the proposed layout.
func (d director) requestChange(at *machine, kind rebalance.Kind, nodes ...*machine) *ring.Layout {
	d.t.Helper()
	request := rebalance.ChangeRequest{Kind: kind}
	for _, m := range nodes {
		request.Nodes = append(request.Nodes, m.name)
	}
	change, err := request.Plan(d.w.clusterStateAt(at))
	if err != nil {
		d.t.Fatal(err)
	}
	d.runStep("request "+string(kind), func(ctx context.Context) error { return at.process.ApplyPlan(ctx, change) })
	return change.Prospect.Proposed
}

// completeChange is like requestChange, and waits until all members but the absent ones use only the new layout.
func (d director) completeChange(at *machine, kind rebalance.Kind, nodes ...*machine) *ring.Layout {
	d.t.Helper()
	next := d.requestChange(at, kind, nodes...)
	d.runUntil("the change is complete", useOnly(next, d.w.listPresent(next)...))
	d.t.Logf("layout %d is complete after %v", next.Version(), d.w.sched.Now())
	return next
}

func (w *world) listPresent(l *ring.Layout) (present []*machine) {
	for _, m := range l.Members() {
		if !l.IsAbsent(m.ID) && !m.IsPlaceholder() {
			present = append(present, w.machines[m.ID-1])
		}
	}
	return present
}

func (w *world) addNode() *machine {
	w.addNodes(1)
	return w.machines[len(w.machines)-1]
}

// isolateMachines partitions the machines from all others, and waits until both sides have noticed.
func (w *world) isolateMachines(side ...*machine) (reconnect func()) {
	var mask uint64
	for _, m := range side {
		mask |= 1 << m.index
	}
	defer w.wait(virtual.DetectionTime + time.Second)
	return w.splitCluster(plan.Fault{Seed: mask})
}

func (d director) writeWithQuorum(at *machine, key kv.Key, n, w int) {
	d.t.Helper()
	d.runStep("write "+key.Name, func(ctx context.Context) error {
		put := coordinator.Put{Key: key, Value: []byte("v"), Options: coordinator.Options{N: n, W: quorum.Exactly(w)}}
		_, err := at.process.Coordinator().Put(ctx, put)
		return err
	})
}

// writeWithOneQuorum is like writeWithQuorum, but does without the quorum for the bucket's n, as release 0.8 did. at must be a replica.
func (d director) writeWithOneQuorum(at *machine, key kv.Key, n, w int) {
	d.t.Helper()
	d.runStep("write "+key.Name, func(ctx context.Context) error {
		o := coordinator.Options{N: n, W: quorum.Exactly(w), Sloppy: n < 3}
		return at.serveResolved(ctx, coordinator.Put{Key: key, Value: []byte("v"), Options: o})
	})
}

// serveResolved coordinates a write as if another node had filled in its options and forwarded it.
func (m *machine) serveResolved(ctx context.Context, p coordinator.Put) error {
	p.R, p.Timeout = quorum.Quorum, defaultTimeout
	ctx, cancel := context.WithTimeout(ctx, p.Timeout)
	defer cancel()
	req := message.ForwardRequest{Put: p, IsFirstAttempt: true, Fence: message.Fence{Digest: m.process.Views().Current().Digest()}}
	_, err := m.process.Coordinator().ServeForward(ctx, req)
	return err
}

// checkNotMissed fails the test if a read succeeds without a value. It returns the read's error.
func (d director) checkNotMissed(at *machine, key kv.Key, n, r int) error {
	return d.w.runCall("read "+key.Name, func(ctx context.Context) error {
		got, err := at.process.Coordinator().Get(ctx, coordinator.Get{Key: key, Options: coordinator.Options{N: n, R: quorum.Exactly(r)}})
		if err == nil && len(got.Values) == 0 {
			d.t.Errorf("a read of %s with n=%d and r=%d missed an acknowledged write", key.Name, n, r)
		}
		return err
	})
}

// checkWaits fails the test if the change to a layout finishes in the next seconds.
func (d director) checkWaits(at *machine, next *ring.Layout) {
	d.t.Helper()
	if d.w.wait(10 * time.Second); useOnly(next, at)() {
		d.t.Error("the change has finished without a member that it needs")
	}
}

// A partitioned member alone acknowledges writes with every n, while two nodes join without it.
func TestAbsentMemberKeepsItsWrites(t *testing.T) {
	playAbsence(t, 5, func(w *world, d director, owners []*machine) {
		absent, at, newcomers := owners[0], owners[1], []*machine{w.addNode(), w.addNode()}
		reconnect := w.isolateMachines(absent)
		next := d.completeChange(at, rebalance.KindJoin, newcomers...)
		factors := make([]int, 24)
		for k := range factors {
			factors[k] = 1 + slices.Index(w.ownersOf(w.key(k), kv.MaxN), absent)
			d.writeWithOneQuorum(absent, w.key(k), factors[k], 1)
			_ = d.checkNotMissed(at, w.key(k), factors[k], factors[k]) // it may fail, because it needs the absent member
		}
		reconnect()
		if !w.finishChanges() || w.view.Newest().Replicas(3)[absent.id] >= next.Replicas(3)[absent.id] {
			d.t.Error("the partitions of the member were not balanced after its return")
		}
		for k, n := range factors {
			if err := d.checkNotMissed(at, w.key(k), n, n); err != nil {
				d.t.Error(err)
			}
		}
	})
}

// A leave moves the last owner up by one. It must wait for that owner if a record with such a large n appears.
func TestAbsentMemberGainsNoRecords(t *testing.T) {
	playAbsence(t, 6, func(w *world, d director, owners []*machine) {
		w.crashMachines(owners[5:])
		d.completeChange(owners[0], rebalance.KindLeave, owners[4])
		next := d.requestChange(owners[0], rebalance.KindLeave, owners[3])
		d.writeWithQuorum(owners[0], w.key(0), 4, 4)
		d.checkWaits(owners[0], next)
		w.restartMachine(owners[5])
		w.finishChanges()
	})
}

// Only two replicas have a write. One is down and the other is removed, so no read may succeed until the first returns.
func TestAbsentBesideARemovedNode(t *testing.T) {
	playAbsence(t, 6, func(w *world, d director, owners []*machine) {
		absent, at := owners[0], owners[2]
		reconnect := w.isolateMachines(owners[:2]...)
		d.writeWithQuorum(absent, w.key(0), 3, 2)
		w.crashMachines(owners[:2])
		reconnect()
		d.completeChange(at, rebalance.KindRemove, owners[1])
		d.completeChange(at, rebalance.KindJoin, w.addNode())
		_ = d.checkNotMissed(at, w.key(0), 3, 2)
		w.restartMachine(absent)
		w.finishChanges()
		if err := d.checkNotMissed(at, w.key(0), 3, 2); err != nil || len(w.members()) != 6 {
			d.t.Errorf("the cluster has %d members, and the read returned %v", len(w.members()), err)
		}
	})
}

// As above, but no running node has a record with so large an n. The removed node's replica for the default n is rebuilt.
func TestAbsentBesideARemovedNodeWithAnUnusedN(t *testing.T) {
	playAbsence(t, 7, func(w *world, d director, owners []*machine) {
		removed, absent, at := owners[0], owners[4], owners[2]
		reconnect := w.isolateMachines(removed, absent)
		d.writeWithOneQuorum(absent, w.key(0), 5, 2)
		w.crashMachines([]*machine{removed, absent})
		reconnect()
		next := d.completeChange(at, rebalance.KindRemove, removed)
		_ = d.checkNotMissed(at, w.key(0), 5, 4)
		if slices.Contains(next.Owners(w.view.Partition(w.key(0).Hash()))[:3], removed.id) {
			d.t.Error("the removed node is still one of the first three replicas")
		}
		w.restartMachine(absent)
		w.finishChanges()
		if err := d.checkNotMissed(at, w.key(0), 5, 4); err != nil {
			d.t.Error(err)
		}
	})
}

// writeToFallback stops the only replica of key 0 for n=1, writes the key, and returns the fallback node that stores it.
func (d director) writeToFallback(owners []*machine) *machine {
	d.t.Helper()
	d.w.crashMachines(owners[:1])
	d.runStep("sloppy write", func(ctx context.Context) error {
		put := coordinator.Put{Key: d.w.key(0), Value: []byte("v"), Options: coordinator.Options{N: 1, Sloppy: true}}
		_, err := owners[1].process.Coordinator().Put(ctx, put)
		return err
	})
	if len(owners[1].process.Store().FallbackTargets()) == 0 {
		d.t.Fatal("the second node of the preference list has no fallback record")
	}
	return owners[1]
}

// A leaving node holds a sloppy write whose only replica is removed. It can hand the write off only under the new layout.
func TestLeaverHoldsWriteOfRemovedReplica(t *testing.T) {
	playAbsence(t, 5, func(w *world, d director, owners []*machine) {
		at := owners[2]
		d.checkWaits(at, d.requestChange(at, rebalance.KindLeave, d.writeToFallback(owners)))
		d.completeChange(at, rebalance.KindRemove, owners[0])
		if err := d.checkNotMissed(at, w.key(0), 1, 1); err != nil {
			d.t.Error(err)
		}
	})
}

// As above, but a placeholder keeps the replica's position during a long absence. The leave succeeds when it is repeated
// after the absent member's return.
func TestLeaverHoldsWriteOfPlaceholder(t *testing.T) {
	playAbsence(t, 6, func(w *world, d director, owners []*machine) {
		leaver, absent, at := d.writeToFallback(owners), owners[2], owners[3]
		w.crashMachines([]*machine{absent})
		d.completeChange(at, rebalance.KindRemove, owners[0])
		w.wait(3 * time.Minute)
		d.checkWaits(at, d.requestChange(at, rebalance.KindLeave, leaver))
		w.restartMachine(absent)
		d.requestChange(at, rebalance.KindCancel)
		began := w.sched.Now()
		d.completeChange(at, rebalance.KindLeave, leaver)
		if took := w.sched.Now() - began; took > 5*time.Second {
			d.t.Errorf("the leave took %v, want a handoff right after the adoption", took)
		}
		if err := d.checkNotMissed(at, w.key(0), 1, 1); err != nil {
			d.t.Error(err)
		}
	})
}

// A replica loses its disk while it is being replaced, so a write that it acknowledged may be only on the absent member.
// It catches up from that member after all others have merged from it. The change must still wait.
func TestAbsentBesideALostDisk(t *testing.T) {
	playAbsence(t, 5, func(w *world, d director, owners []*machine) {
		absent, wiped, at, newcomer := owners[0], owners[1], owners[2], w.addNode()
		w.net.Cut(linksBetween(absent, append(slices.Clone(owners[2:]), newcomer)...)...)
		w.wait(virtual.DetectionTime + time.Second)
		next := d.requestChange(at, rebalance.KindReplace, wiped, newcomer)
		d.runUntil("a member has adopted the layout", func() bool {
			return slices.ContainsFunc(owners, func(m *machine) bool { return m.process.Views().Current().Knows(next.Hash()) })
		})
		reconnect := w.net.Cut(linksBetween(absent, wiped)...)
		d.loseDisk(wiped, plan.Wipe)
		w.wait(10 * time.Second)
		reconnect()
		d.runStep("gossip", func(context.Context) error { return absent.process.Views().Learn(wiped.process.Views().Durable()) })
		d.runUntil("the wiped node has caught up", wiped.isInSync)
		d.checkWaits(at, next)
	})
}

// All other members are replaced while one is down. Their successors must know its disk, and the reap numbers.
func TestAbsentMemberReturnsWithAnOldDisk(t *testing.T) {
	playAbsence(t, 4, func(w *world, d director, owners []*machine) {
		absent, at, key := owners[0], owners[1], w.key(0)
		d.overwriteKey(at, key, "deleted")
		absent.snapshot = absent.disk.Clone()
		d.overwriteKey(at, key, "")
		isStored := func() bool {
			return slices.ContainsFunc(w.machines, func(m *machine) bool { return m.process != nil && m.holdsKey(key) })
		}
		d.runUntil("the tombstone is garbage-collected", func() bool { return !isStored() })
		w.wait(2 * time.Second)
		partition := uint16(at.process.PartitionOf(key))
		number := at.process.Replica().ReapNumber(partition)
		restart := w.injectCrash(plan.Fault{Kind: plan.Rollback}, absent)
		newcomers := []*machine{w.addNode(), w.addNode(), w.addNode()}
		w.wait(2 * time.Second)
		next := d.requestChange(at, rebalance.KindJoin, newcomers...)
		first := newcomers[0].process
		d.runUntil("a new node accepts records", func() bool {
			return isMember(first.PendingLayouts().PendingView(), first.ID()) && first.Registered()
		})
		if got := first.Replica().ReapNumber(partition); got < number {
			d.t.Errorf("a new node accepts records under the reap number %d, want %d", got, number)
		}
		d.runUntil("the nodes have joined", useOnly(next, w.listPresent(next)...))
		d.completeChange(at, rebalance.KindLeave, owners[1:]...)
		restart()
		if w.finishChanges(); isStored() {
			d.t.Error("the deleted value has returned")
		}
	})
}

// Two members have missed the latest start of a third, which then goes down. A member that knows the start must not leave.
func TestAbsentMembersStartIsNotForgotten(t *testing.T) {
	playAbsence(t, 6, func(w *world, d director, owners []*machine) {
		absent := owners[0]
		w.net.Cut(linksBetween(absent, owners[4:]...)...)
		w.crashMachines(owners[:1])
		w.restartMachine(absent)
		d.runUntil("the start is registered", absent.isInSync)
		w.crashMachines(owners[:1])
		d.checkWaits(owners[1], d.requestChange(owners[1], rebalance.KindLeave, owners[2]))
	})
}

// Two of five members could let a third restart with an empty disk under the old layout.
func TestAbsentMembersAreAClearMinority(t *testing.T) {
	playAbsence(t, 5, func(w *world, d director, owners []*machine) {
		newcomer := w.addNode()
		w.wait(time.Second)
		w.crashMachines(owners[3:])
		d.checkWaits(owners[0], d.requestChange(owners[0], rebalance.KindJoin, newcomer))
	})
}

// An absent member refuses to cancel the change. If it knows a withdrawal anyway, it cannot pass that on after the adoption.
func TestAbsentMemberWithdrawsNothing(t *testing.T) {
	playAbsence(t, 4, func(w *world, d director, _ []*machine) {
		leader, member, absent, newcomer := w.machines[0], w.machines[1], w.machines[3], w.addNode()
		reconnect := w.isolateMachines(absent)
		next := d.requestChange(leader, rebalance.KindJoin, newcomer)
		d.runUntil("the leader has retired the old layout", useOnly(next, leader))
		resume := w.net.Stall(linksBetween(leader, w.machines[1:]...)...)
		d.runStep("learn the proposal", func(context.Context) error {
			return absent.process.PendingLayouts().Learn(ring.Prospect{Proposed: next})
		})
		cancel, err := rebalance.ChangeRequest{Kind: rebalance.KindCancel, Minority: true}.Plan(w.clusterStateAt(absent))
		if err != nil || w.runCall("cancel", func(ctx context.Context) error { return absent.process.ApplyPlan(ctx, cancel) }) == nil {
			d.t.Fatalf("the absent member did not refuse to apply the cancel (plan: %v)", err)
		}
		d.runStep("learn a withdrawal", func(context.Context) error { return absent.process.Views().Learn(cancel.View) })
		_ = w.runCall("pass it on", func(context.Context) error { return member.process.Views().LearnFrom(absent.id, cancel.View) })
		if useOnly(w.view.Newest(), member)() {
			d.t.Error("a member has returned to the retired layout")
		}
		resume()
		reconnect()
		w.finishChanges()
	})
}

// checkCollectsGarbage deletes a new key whose replicas are all up, and waits until its tombstone is gone.
func (d director) checkCollectsGarbage(at *machine, l *ring.Layout) {
	d.t.Helper()
	for k := d.w.plan.Keys; ; k++ {
		key := d.w.key(k)
		if owners := l.Owners(l.Partition(key.Hash()))[:3]; !slices.ContainsFunc(owners, l.IsAbsent) {
			d.overwriteKey(at, key, "deleted")
			d.overwriteKey(at, key, "")
			d.runUntil("the tombstone is garbage-collected", func() bool { return !d.w.machines[owners[0]-1].holdsKey(key) })
			return
		}
	}
}

// Two members are down at all times, while nodes join and clients write and delete. After the first join, one of them
// returns and another fails.
func TestAbsentTwoAlwaysDown(t *testing.T) {
	trials.SkipUnlessSlow(t)
	nodes := *nodesFlag
	p := plan.Draw(*fromFlag, plan.Config{
		Nodes: nodes, Ops: 25 * nodes, Length: time.Minute, Faults: []plan.FaultKind{},
		Workloads: []plan.Workload{plan.Contexts, plan.Deletes, plan.ManyKeys},
	})
	p.Aging, p.ReplicasOnly, p.PartitionsPerNode = true, true, 2
	p.Repairs = core.RepairOptions{Patience: time.Second, ReapEvery: 2 * time.Second}
	p.Repairs.Reap = reap.Rules{After: time.Second, IDMemory: plan.IDMemory}
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(p)
		defer w.stop()
		w.start()
		d, at := director{t: t, w: w}, w.machines[nodes-1]
		w.wait(5 * time.Second)
		w.crashMachines(w.machines[:2])
		d.completeChange(at, rebalance.KindJoin, w.addNode(), w.addNode())
		w.wait(15 * time.Second)
		w.crashMachines(w.machines[2:3])
		w.restartMachine(w.machines[1])
		d.runUntil("the member that has returned is balanced", func() bool {
			l := at.process.Views().Current().Newest()
			return l.IsAbsent(w.machines[2].id) && useOnly(l, w.listPresent(l)...)()
		})
		last := d.completeChange(at, rebalance.KindJoin, w.addNode())
		if last.Replicas(3)[w.machines[nodes].id] == 0 {
			t.Error("the first new node has no partitions")
		}
		d.checkCollectsGarbage(at, last)
		w.sched.Run(func() bool { return w.activeClients == 0 })
		reaped := w.reapedSoFar()
		if w.healCluster() {
			w.checkFinalState()
		}
		r := w.buildReport()
		if r.Failed() || r.Outcomes[check.OK] < len(p.Ops)/2 {
			t.Errorf("outcomes %v, violations %v", r.Outcomes, r.Violations)
		}
		t.Logf("%d nodes, %d layouts, outcomes %v, %d records garbage-collected during the outage", nodes, r.Layouts, r.Outcomes, reaped)
	})
}
