package sim

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/transport"
)

// playWipeDuringMerge lets the first replica store a tombstone, lose its disk and catch up, all before the second one stores it.
// The third misses it. The first and the third then send the value.
func playWipeDuringMerge(r *linkRun) {
	a, b := r.addCluster(1, 1, 0), r.addCluster(4, 3, 0)
	r.require(r.addLink(b, a))
	r.refuseBatches(func(m *linkMessage) bool { return m.cluster == b })
	r.awaitValue(b, r.runOp(a, linkedOp{}))
	r.wait(3 * time.Second)
	owners := b.ownersOf(linkedValue, 3)
	receiver := b.machines[slices.IndexFunc(b.machines, func(m *machine) bool { return !slices.Contains(owners, m) })]
	r.runOp(a, linkedOp{isDelete: true})
	merge := r.captureRequest(a, link.MethodMerge)
	r.refuseBatches(func(*linkMessage) bool { return true })

	resume := b.net.Stall(virtual.Link{From: receiver.id, To: owners[1].id})
	b.net.Drops = func(l virtual.Link, m transport.Method) bool { return l.To == owners[2].id || isRepair(l, m) }
	merge.to = receiver
	merge.deliver(0, 0)
	r.wait(200 * time.Millisecond)
	b.net.Drops = nil
	b.injectFault(plan.Fault{Kind: plan.Wipe, Node: owners[0].index})()
	r.wait(100 * time.Millisecond)
	if !r.runUntil(8*time.Second, func() bool { return b.allInSync() && owners[0].process.LinkSetup().CheckLoss(linkedBucket) == nil }) {
		r.failf("the replica does not catch up while the merge waits:%s", r.describeClusters())
	}
	b.net.Drops = isRepair
	resume()
	r.wait(collectionTime)
	b.isolateNode(owners[1].index)
	r.refuseBatches(func(m *linkMessage) bool { return m.cluster == a })
	r.wait(2 * retryTime)
}

// replayedEngine reports the state in which it has found its write-ahead log.
type replayedEngine struct {
	engine.Engine

	state engine.LogState
}

func (e replayedEngine) LogState() engine.LogState { return e.state }
func (replayedEngine) ClearLogState() error        { return nil }

// crashAllWith crashes all nodes after unsynced writes. They restart with logs in the given state.
func crashAllWith(kind plan.FaultKind, state engine.LogState) replicaLoss {
	return func(r *linkRun, c *linkedCluster, _ []*machine) {
		configure, members := c.configure, c.runningMembers()
		c.configure = func(m *machine, w *core.World, o *core.Options) {
			configure(m, w, o)
			w.Engine = replayedEngine{w.Engine, state}
		}
		for _, m := range members {
			r.require(r.callAndWait(m, func(_ context.Context, p *process) error { return p.Tracker().BeforeUnsynced() }))
		}
		for _, m := range members {
			c.injectFault(plan.Fault{Kind: kind, Node: m.index})()
		}
	}
}

// damageRecords destroys the only record of the first replicas. A restart empties their caches.
func damageRecords(replicas int) replicaLoss {
	return func(r *linkRun, c *linkedCluster, owners []*machine) {
		for _, m := range owners[:replicas] {
			restart := c.injectFault(plan.Fault{Kind: plan.Kill, Node: m.index})
			if !m.disk.Flip("r", 0, 100) {
				r.failf("%s has no record", m.name)
			}
			restart()
		}
		r.wait(retryTime)
	}
}
