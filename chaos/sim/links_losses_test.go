package sim

import (
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/link"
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

// playOnlyReplicaRollback rolls back a disk with n=1, after only the peer has collected a tombstone. The peer refills the other keys.
func playOnlyReplicaRollback(r *linkRun) {
	a, b := r.addCluster(1, 1, 0), r.addCluster(3, 1, 0)
	r.require(r.addLink(b, a))
	r.refuseBatches(func(m *linkMessage) bool { return m.cluster == b })
	r.awaitValue(b, r.runOp(a, linkedOp{}))
	m := b.ownersOf(linkedValue, 1)[0]
	m.snapshot = m.disk.Clone()
	r.runOp(a, linkedOp{isDelete: true})
	r.awaitEmpty(a)
	r.awaitValue(b, r.runOp(a, linkedOp{}))
	r.wait(3 * time.Second)
	b.injectFault(plan.Fault{Kind: plan.Rollback, Node: m.index})()
	r.intercept = nil
	r.wait(retryTime)
	r.discardQuarantine(b)
}

// playLostMajority wipes both replicas that have a tombstone. They then copy the value from the third.
func playLostMajority(r *linkRun) {
	a, b := r.addCluster(1, 1, 0), r.addCluster(5, 3, 0)
	r.require(r.addLink(b, a))
	r.runOp(a, linkedOp{})
	r.checkConverged()
	owners := b.ownersOf(linkedValue, 3)
	heal := b.isolateNode(owners[2].index)
	r.runOp(a, linkedOp{isDelete: true})
	r.awaitEmpty(a)
	b.isRolledBack = true
	for _, m := range owners[:2] {
		b.injectFault(plan.Fault{Kind: plan.Wipe, Node: m.index})()
	}
	heal()
	r.pollUntil(linkPatience, b.allInSync)
	r.wait(retryTime)
	r.removeLink(a, b)
}
