package sim

import (
	"context"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/internal/link/setup"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/node/transport"
)

// playClone starts a cluster and its clone during an outage. Their heartbeats then arrive in step. If the peer's heartbeats reach
// both, the original is slightly ahead. Otherwise the clone is, and must lose all the same.
func playClone(size int, reachesBoth bool) func(*linkRun) {
	return func(r *linkRun) {
		a, b := r.linkPair(size)
		r.awaitValue(b, r.runOp(a, linkedOp{}))
		r.intercept = (*linkMessage).refuse
		clone := r.addCluster(size, size, 0)
		r.wait(3 * time.Second)
		clone.view, clone.isRolledBack, clone.isAbandoned = b.view, true, true
		for i, m := range clone.machines[:size] {
			m.crash(loseNothing, true)
			b.machines[i].crash(loseNothing, true)
			m.disk.Disk, m.bound = b.machines[i].disk.Clone(), b.machines[i].bound
		}
		for i := range size {
			b.restartMachine(b.machines[i])
			clone.restartMachine(clone.machines[i])
		}
		r.wait(3 * time.Second)
		const step = 2 * time.Second
		began := r.sched.Now()
		r.intercept = func(m *linkMessage) {
			switch delay := step - (r.sched.Now()-began)%step; {
			case m.Method == link.MethodHeartbeat && m.cluster == a && reachesBoth:
				twin := *m
				twin.name, twin.to, twin.result = m.name+" to the clone", clone.machines[0], make(chan linkResponse, 1)
				twin.deliver(time.Millisecond, 0)
				m.deliver(0, 0)
			case m.Method != link.MethodHeartbeat || m.cluster == a:
				m.deliver(0, 0)
			case (m.cluster == clone) == reachesBoth:
				m.deliver(delay+200*time.Millisecond, 0)
			default:
				m.deliver(delay, 0)
			}
		}
		r.deleteAll(a)
		r.runOp(clone, linkedOp{isBlind: true})
		if r.wait(3 * time.Second); len(r.readKey(a, linkedValue)) > 0 || !clone.reportsRollback() {
			r.failf("the clone still uses the link:%s", r.describeClusters())
		}
	}
}

// deleteAfterSnapshot copies the disk of a value's only replica, and deletes the value. Only the peer collects the tombstone.
func (r *linkRun) deleteAfterSnapshot() (a, b *linkedCluster, m *machine) {
	a, b = r.addCluster(1, 1, 0), r.addCluster(3, 1, 0)
	r.require(r.addLink(b, a))
	r.refuseBatches(func(m *linkMessage) bool { return m.cluster == b })
	r.awaitValue(b, r.runOp(a, linkedOp{}))
	m = b.ownersOf(linkedValue, 1)[0]
	m.snapshot = m.disk.Clone()
	r.runOp(a, linkedOp{isDelete: true})
	r.awaitEmpty(a)
	return a, b, m
}

// playOnlyReplicaRollback rolls back a disk with n=1. The peer refills it, and the deleted value stays in quarantine.
func playOnlyReplicaRollback(r *linkRun) {
	a, b, m := r.deleteAfterSnapshot()
	x := r.runOp(a, linkedOp{})
	r.awaitValue(b, x)
	r.wait(3 * time.Second)
	b.injectFault(plan.Fault{Kind: plan.Rollback, Node: m.index})()
	r.intercept = nil
	r.wait(retryTime)
	r.discardQuarantine(b)
	r.awaitValue(b, x)
	r.resyncLinks(b)
}

func (r *linkRun) resyncLinks(c *linkedCluster) {
	r.require(r.callAndWait(c.runningMembers()[0], func(ctx context.Context, p *process) error {
		_, err := p.LinkSetup().Resync(ctx, linkedBucket)
		return err
	}))
}

// replicaLoss takes replicas of the linked value out of a cluster, or destroys their data.
type replicaLoss func(r *linkRun, c *linkedCluster, owners []*machine)

// playStaleSurvivor lets the third replica miss a delete, which the peer collects. The loss then begins as that replica returns.
func playStaleSurvivor(lose replicaLoss, mustPause bool) func(*linkRun) {
	return func(r *linkRun) {
		a, b := r.addCluster(1, 1, 0), r.addCluster(5, 3, 0)
		r.require(r.addLink(b, a))
		r.runOp(a, linkedOp{})
		r.checkConverged()
		owners := b.ownersOf(linkedValue, 3)
		heal := b.isolateNode(owners[2].index)
		r.runOp(a, linkedOp{isDelete: true})
		r.awaitEmpty(a)
		b.isRolledBack = mustPause // the value returns within b
		heal()
		lose(r, b, owners)
		r.awaitRecovery(b)
		r.wait(retryTime)
		r.checkSightings()
		for _, m := range b.runningMembers() {
			if err := m.process.LinkSetup().CheckLoss(linkedBucket); (err != nil) != mustPause {
				r.failf("%s reports %v:%s", m.name, err, r.describeClusters())
			}
		}
		if mustPause {
			r.removeLink(a, b)
		}
	}
}

// awaitRecovery waits until a cluster has finished its topology change, and all members have caught up.
func (r *linkRun) awaitRecovery(c *linkedCluster) {
	r.wait(time.Second)
	if !r.pollUntil(linkPatience, c.isLayoutStable) || !c.finishChanges() || !r.pollUntil(linkPatience, c.allInSync) {
		r.t.Fatalf("%s does not recover: %s", c.name, c.describeChanges())
	}
}

func (c *linkedCluster) requestChange(kind rebalance.Kind, machines ...*machine) {
	c.submitChange(rebalance.ChangeRequest{Kind: kind, Nodes: listNames(machines), Minority: true}, plan.Fault{}, changeAttempts)
}

func (c *linkedCluster) destroyNodes(machines ...*machine) {
	for _, m := range machines {
		c.decommission(m, plan.Fault{})
	}
}

func wipeTwo(_ *linkRun, c *linkedCluster, owners []*machine) {
	for _, m := range owners[:2] {
		c.injectFault(plan.Fault{Kind: plan.Wipe, Node: m.index})()
	}
}

func removeOne(_ *linkRun, c *linkedCluster, owners []*machine) {
	c.destroyNodes(owners[0])
	c.requestChange(rebalance.KindRemove, owners[0])
}

func removeTwo(_ *linkRun, c *linkedCluster, owners []*machine) {
	c.destroyNodes(owners[:2]...)
	c.requestChange(rebalance.KindRemove, owners[:2]...)
}

// removeDuringSlowReview keeps the nodes from counting the lost replicas for longer than the rest of the removal takes.
func removeDuringSlowReview(r *linkRun, c *linkedCluster, owners []*machine) {
	const methodLinkSetup transport.Method = 165
	c.net.Drops = func(_ virtual.Link, m transport.Method) bool { return m == methodLinkSetup }
	removeTwo(r, c, owners)
	r.wait(retryTime)
	c.net.Drops = nil
}

// removeDuringOffer lets the stale replica offer its value before the removal. The reply arrives as the old layout is retired.
func removeDuringOffer(r *linkRun, c *linkedCluster, owners []*machine) {
	c.destroyNodes(owners[:2]...)
	r.wait(10 * time.Second)
	r.refuseBatches(func(*linkMessage) bool { return true })
	r.resyncLinks(c)
	offer := r.captureRequest(c, link.MethodOffer)
	c.requestChange(rebalance.KindRemove, owners[:2]...)
	r.runUntil(linkPatience, c.isLayoutStable)
	offer.deliver(0, 0)
}

// removeCutOffNodes removes two replicas that keep running, and can still reach the peer.
func removeCutOffNodes(r *linkRun, c *linkedCluster, owners []*machine) {
	c.isolateNode(owners[0].index)
	c.isolateNode(owners[1].index)
	r.wait(10 * time.Second)
	removal := rebalance.ChangeRequest{Kind: rebalance.KindRemove, Nodes: listNames(owners[:2]), Minority: true}
	c.submitChangeAt(owners[2], removal, plan.Fault{}, nil, 1)
	r.wait(retryTime)
}

func letTwoLeave(_ *linkRun, c *linkedCluster, owners []*machine) {
	c.requestChange(rebalance.KindLeave, owners[:2]...)
}

func removeWithRebuildBetween(r *linkRun, c *linkedCluster, owners []*machine) {
	removeOne(r, c, owners)
	r.awaitRecovery(c)
	removeOne(r, c, owners[1:])
}

func replaceThenRemove(r *linkRun, c *linkedCluster, owners []*machine) {
	c.destroyNodes(owners[1])
	c.injectFault(plan.Fault{Kind: plan.ReplaceMember, Node: owners[0].index, Other: c.plan.Nodes})
	r.wait(retryTime)
	c.requestChange(rebalance.KindRemove, owners[1])
}

func wipeAndRemove(r *linkRun, c *linkedCluster, owners []*machine) {
	c.injectFault(plan.Fault{Kind: plan.Wipe, Node: owners[1].index})()
	removeOne(r, c, owners)
}

// removeThenWipe lets the removal finish without the second replica, which then returns empty.
func removeThenWipe(r *linkRun, c *linkedCluster, owners []*machine) {
	restart := c.injectFault(plan.Fault{Kind: plan.Wipe, Node: owners[1].index})
	removeOne(r, c, owners)
	r.wait(retryTime)
	if view, _ := c.newestView(); len(view.Active()) > 1 || !view.Newest().IsAbsent(owners[1].id) {
		r.failf("the removal waits for an absent member: %s", c.describeChanges())
	}
	restart()
}

// wipeThenLeave takes out the nodes that have noticed the loss.
func wipeThenLeave(r *linkRun, c *linkedCluster, owners []*machine) {
	wipeTwo(r, c, owners)
	r.awaitRecovery(c)
	letTwoLeave(r, c, owners)
}

// removeWhileRaisingN ends a change to n=5 before the removal. The two removed replicas are then a minority.
func removeWhileRaisingN(r *linkRun, c *linkedCluster, owners []*machine) {
	c.destroyNodes(owners[:2]...)
	r.wait(10 * time.Second)
	r.require(r.callAndWait(owners[2], func(ctx context.Context, p *process) error {
		_, err := p.PutBucket(ctx, linkedBucket, bucket.Change{Policy: r.policy, Properties: bucket.Properties{N: 5}})
		return err
	}))
	request := rebalance.ChangeRequest{Kind: rebalance.KindRemove, Nodes: listNames(owners[:2]), Minority: true}
	removal, err := request.Plan(c.clusterStateAt(owners[2]))
	r.require(err)
	removal.Prospect.Pauses = 1
	r.require(r.callAndWait(owners[2], func(ctx context.Context, p *process) error { return p.ApplyPlan(ctx, removal) }))
	if !r.pollUntil(linkPatience, func() bool { return !owners[2].hasMixedN() }) {
		r.failf("the change of n does not end")
	}
	c.requestChange(rebalance.KindResume)
}

// playResyncAfterPause loses two of three replicas. A later write crosses the link only after a resync in the same cluster.
func playResyncAfterPause(lose replicaLoss) func(*linkRun) {
	return func(r *linkRun) {
		a, b := r.addCluster(1, 1, 0), r.addCluster(5, 3, 0)
		r.require(r.addLink(b, a))
		r.checkConverged()
		lose(r, b, b.ownersOf(linkedValue, 3))
		r.awaitRecovery(b)
		x := r.runOp(b, linkedOp{})
		r.resyncLinks(a)
		if r.wait(retryTime); !a.isEmpty() {
			r.failf("the link has not paused:%s", r.describeClusters())
		}
		r.resyncLinks(b)
		r.awaitValue(a, x)
	}
}

// playWipesInTurn wipes every disk during an outage, each as soon as the previous node has caught up. That is not a rollback.
func playWipesInTurn(outage func(*linkMessage)) func(*linkRun) {
	return func(r *linkRun) {
		_, b := r.linkPair(3)
		r.wait(3 * time.Second)
		r.intercept = outage
		r.runOp(b, linkedOp{})
		for _, m := range b.runningMembers() {
			b.injectFault(plan.Fault{Kind: plan.Wipe, Node: m.index})()
			r.wait(100 * time.Millisecond)
			if !r.runUntil(linkPatience, func() bool { return b.allInSync() && m.process.LinkSetup().CheckLoss(linkedBucket) == nil }) {
				r.failf("%s does not catch up:%s", m.name, r.describeClusters())
			}
		}
	}
}

// playUnlinkedQuarantine removes the link while a deleted value is in quarantine. A restart then repeats the review.
func playUnlinkedQuarantine(r *linkRun) {
	a, b, m := r.deleteAfterSnapshot()
	b.injectFault(plan.Fault{Kind: plan.Rollback, Node: m.index})()
	r.wait(retryTime)
	r.removeLink(a, b)
	b.injectFault(plan.Fault{Kind: plan.Kill, Node: m.index})()
	if r.wait(retryTime); len(b.scanQuarantine()) == 0 {
		r.failf("the deleted value has left the quarantine:%s", r.describeClusters())
	}
	r.discardQuarantine(b)
}

func (r *linkRun) readProgress(c *linkedCluster) (progress setup.LinkProgress) {
	r.require(r.callAndWait(c.machines[0], func(ctx context.Context, p *process) error {
		progress = p.LinkSetup().Status(ctx, false).Links[0].Outgoing
		return nil
	}))
	return progress
}

// playLateHandoff lets a replica return and finish its scans while only a fallback node has a write.
func playLateHandoff(r *linkRun) {
	a, b := r.addCluster(1, 1, 0), r.addCluster(3, 1, 0)
	r.require(r.addLink(b, a))
	restart := b.injectFault(plan.Fault{Kind: plan.Kill, Node: b.ownersOf(linkedValue, 1)[0].index})
	r.wait(10 * time.Second)
	r.runOp(b, linkedOp{isBlind: true, options: coordinator.Options{Sloppy: true}})
	b.net.Drops = isRepair
	restart()
	r.wait(retryTime)
	if p := r.readProgress(b); !a.isEmpty() || p.Behind > 0 || p.Obstacle == "" {
		r.failf("the status must show the unsent write: %+v%s", p, r.describeClusters())
	}
}

// playCopyProgress blocks the first copy of one partition, and restarts the senders. The other partitions still count as copied.
func playCopyProgress(r *linkRun) {
	a, b := r.addCluster(3, 3, 0), r.addCluster(1, 1, 0)
	r.runOp(a, linkedOp{})
	r.refuseBatches(func(*linkMessage) bool { return true })
	r.require(r.addLink(b, a))
	r.wait(10 * time.Second)
	r.intercept = (*linkMessage).refuse
	for i := range 3 {
		a.injectFault(plan.Fault{Kind: plan.Kill, Node: i})()
	}
	r.wait(5 * time.Second)
	if p := r.readProgress(a); p.Uncopied != 1 || p.Assigned != a.view.Partitions() || p.Behind != p.Partitions {
		r.failf("the progress after a restart is %+v", p)
	}
}
