package sim

import (
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/node/transport"
)

// In these histories, a cluster's only node leaves within a second of its successor's join.
func TestLinkHistoriesWithQuickSuccessor(t *testing.T) {
	for _, seed := range []uint64{1665, 2005} {
		t.Run(strconv.FormatUint(seed, 10), func(t *testing.T) { runLinked(t, seed, playRandomLinks) })
	}
}

// isLinkMemberCall selects the peer method by which heartbeats reach the members. While it is dropped, every change of a
// cluster falls between two heartbeats.
func isLinkMemberCall(_ virtual.Link, m transport.Method) bool { return m == 170 }

func playMoveBetweenHeartbeats(r *linkRun) {
	a, b := r.linkPair(1)
	r.wait(3 * time.Second)
	a.net.Drops = isLinkMemberCall
	r.moveToSpareMachine(a)
	r.require(r.addLink(b, a)) // for the new address
	r.awaitValue(b, r.runOp(a, linkedOp{}))
}

func (r *linkRun) moveToSpareMachine(c *linkedCluster) {
	for _, f := range []plan.Fault{{Kind: plan.Join, Node: 1}, {Kind: plan.Leave}} {
		c.injectFault(f)
		r.wait(100 * time.Millisecond)
		r.runUntil(time.Minute, c.isLayoutStable)
	}
	c.finishChanges()
}

// wipeBetweenHeartbeats replaces every disk, each as soon as the previous node has caught up.
func (r *linkRun) wipeBetweenHeartbeats(c *linkedCluster) {
	r.wait(3 * time.Second)
	r.intercept, c.net.Drops = (*linkMessage).refuse, isLinkMemberCall
	for _, m := range c.runningMembers() {
		c.injectFault(plan.Fault{Kind: plan.Wipe, Node: m.index})()
		r.wait(100 * time.Millisecond)
		if !r.runUntil(linkPatience, func() bool { return c.allInSync() && m.process.LinkSetup().CheckLoss(linkedBucket) == nil }) {
			r.failf("%s does not catch up:%s", m.name, r.describeClusters())
		}
	}
	r.intercept, c.net.Drops = nil, nil
}

func playWipesBetweenHeartbeats(r *linkRun) {
	a, b := r.linkPair(3)
	r.wipeBetweenHeartbeats(b)
	r.awaitValue(a, r.runOp(b, linkedOp{}))
}

// playRollbackAfterPeerWipes rolls a cluster back when none of the disks that stored its heartbeats is left in the peer.
func playRollbackAfterPeerWipes(r *linkRun) {
	a, b := r.linkPair(3)
	r.runOp(a, linkedOp{})
	rollBack := a.takeSnapshots()
	r.checkConverged()
	r.deleteAll(b)
	r.wipeBetweenHeartbeats(b)
	r.checkRollback(a, rollBack)
	r.removeLink(b, a)
}
