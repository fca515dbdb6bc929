package sim

import (
	"bytes"
	"context"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/transport"
)

// TestLinkScenes plays the sequences that random histories rarely produce. Each ends with the checks of a random history.
func TestLinkScenes(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for name, play := range map[string]func(*linkRun){
		"one sender": playOneSender, "chain": playChain, "change during a pass": playChangeDuringPass,
		"minority with the tombstone": playMinorityTombstone, "minority with the value": playMinorityValue,
		"clone of one": playClone(1, true), "clone of three": playClone(3, true), "clone elsewhere": playClone(1, false),
		"old disk": playOnlyReplicaRollback, "lost majority": playStaleSurvivor(wipeTwo, true),
		"lost by removal": playStaleSurvivor(removeTwo, true), "lost by replacement": playStaleSurvivor(replaceThenRemove, true),
		"lost both ways": playStaleSurvivor(wipeAndRemove, true), "lost while absent": playStaleSurvivor(removeThenWipe, true),
		"lost before leaving": playStaleSurvivor(wipeThenLeave, true), "lost while n rises": playStaleSurvivor(removeWhileRaisingN, true),
		"lost during an offer": playStaleSurvivor(removeDuringOffer, true), "lost while running": playStaleSurvivor(removeCutOffNodes, true),
		"orderly leave": playStaleSurvivor(letTwoLeave, false), "orderly removals": playStaleSurvivor(removeWithRebuildBetween, false),
		"resync after wipes": playResyncAfterPause(wipeTwo), "resync after a removal": playResyncAfterPause(removeTwo),
		"unlinked quarantine": playUnlinkedQuarantine, "late handoff": playLateHandoff, "copy progress": playCopyProgress,
		"wipes while refused": playWipesInTurn((*linkMessage).refuse), "wipes while cut off": playWipesInTurn(func(*linkMessage) {}),
		"stale sender": playStaleSender, "wiped witness": playWipedWitness,
		"move between heartbeats": playMoveBetweenHeartbeats, "wipes between heartbeats": playWipesBetweenHeartbeats,
		"peer with new disks": playRollbackAfterPeerWipes,
		"late merge":          playLateMerge, "late offer": playLateOffer, "earlier link": playEarlierLink,
		"outage": playLinkOutage, "slow offers": playSlowOffers, "idle totals": playIdleTotals,
		"key expiry": playKeyExpiry, "renewal": playRemoteRenewal, "collected expiry": playCollectedExpiry, "fast clock": playFastCluster,
		"old value": playJoinWithValue, "old tombstone": playJoinWithTombstone, "old backup": playOldBackup, "rollback": playClusterRollback,
		"new machines": playNewMachines, "late abort": playLateAbort,
		"slow line": playSlowLine, "slow value": playSlowValue, "stale tickets": playStaleTickets, "join offers": playJoinOffers,
		"only copy": playOnlyCopy, "takeover": playTakeover, "replaced peer": playReplacedPeer,

		"lost during a slow review":   playStaleSurvivor(removeDuringSlowReview, true),
		"disk wiped during a merge":   playWipeDuringMerge,
		"disks with damaged logs":     playStaleSurvivor(crashAllWith(plan.PowerCut, engine.LogDamaged), true),
		"disks with unexplained gaps": playStaleSurvivor(crashAllWith(plan.Kill, engine.LogGap), true),
		"disks after a power cut":     playStaleSurvivor(crashAllWith(plan.PowerCut, engine.LogGap), false),
		"disks after a kill":          playStaleSurvivor(crashAllWith(plan.Kill, engine.LogIntact), false),
		"disks with damaged records":  playStaleSurvivor(damageRecords(2), true),
		"disk with a damaged record":  playStaleSurvivor(damageRecords(1), false),
	} {
		t.Run(name, func(t *testing.T) {
			runLinked(t, 1, func(r *linkRun) {
				r.watchAlarms()
				play(r)
				r.intercept = nil
				for _, c := range r.clusters {
					c.net.Heal()
					c.net.Drops = nil
				}
				r.checkConverged()
			})
		})
	}
}

// linkPair links a single node to a cluster of the given size, and waits for their first scans.
func (r *linkRun) linkPair(size int) (a, b *linkedCluster) {
	a, b = r.addCluster(1, 1, 0), r.addCluster(size, size, 0)
	r.require(r.addLink(b, a))
	r.checkConverged()
	return a, b
}

// refuseBatches refuses the chosen offers and merges. Heartbeats pass, so the peer does not wait for the refused senders.
func (r *linkRun) refuseBatches(isChosen func(*linkMessage) bool) {
	r.intercept = func(m *linkMessage) {
		if m.isBatch() && isChosen(m) {
			m.refuse()
		} else {
			m.deliver(0, 0)
		}
	}
}

// captureRequest returns a cluster's next request of one kind, without delivering it. All others are delivered.
func (r *linkRun) captureRequest(from *linkedCluster, method link.Method) (captured *linkMessage) {
	r.intercept = func(m *linkMessage) {
		if m.cluster == from && m.Method == method {
			captured, r.intercept = m, nil
		} else {
			m.deliver(0, 0)
		}
	}
	if !r.runUntil(time.Minute, func() bool { return captured != nil }) {
		r.t.Fatalf("%s sends no %s", from.name, method)
	}
	return captured
}

func (r *linkRun) awaitValue(c *linkedCluster, x *linkedOp) {
	if !r.pollUntil(time.Minute, func() bool { return slices.Contains(r.listWrites(c.mergeDisks()[x.key]), x) }) {
		r.failf("%v does not reach %s", x, c.name)
	}
}

// isRepair selects the peer methods of replication, handoff and anti-entropy.
func isRepair(_ virtual.Link, m transport.Method) bool {
	return slices.Contains([]transport.Method{2, 5, 6, 8, 9, 10, 76, 77, 123}, m)
}

func (c *linkedCluster) isolateNode(index int) (heal func()) {
	return c.injectFault(plan.Fault{Kind: plan.Isolate, Node: index})
}

// retryTime is enough for a sender to repeat a failed scan, and collectionTime for a cluster to collect a released tombstone.
const retryTime, collectionTime = 20 * time.Second, 30 * time.Second

// playOneSender lets only the last replica reach the peer.
func playOneSender(r *linkRun) {
	a, b := r.linkPair(3)
	r.refuseBatches(func(m *linkMessage) bool { return m.from != b.ownersOf(linkedValue, 3)[2] })
	r.awaitValue(a, r.runOp(b, linkedOp{}))
}

func playChain(r *linkRun) {
	a, b := r.linkPair(1)
	c := r.addCluster(1, 1, 0)
	r.require(r.addLink(c, b))
	if r.addLink(a, c) == nil {
		r.failf("the links form a cycle")
	}
	r.checkConverged()
	r.awaitValue(c, r.runOp(a, linkedOp{}))
}

// playChangeDuringPass deletes a value that is on its way. The node crashes before it can send the tombstone.
func playChangeDuringPass(r *linkRun) {
	a, _ := r.linkPair(1)
	r.runOp(a, linkedOp{})
	merge := r.captureRequest(a, link.MethodMerge)
	r.runOp(a, linkedOp{isDelete: true})
	r.captureRequest(a, link.MethodOffer)
	merge.deliver(0, 0)
	r.wait(2 * time.Second)
	a.injectFault(plan.Fault{Kind: plan.Kill})()
}

// prepareStaleSenders gives both clusters a value, which the nodes of b have yet to offer. They cannot repair each other.
func (r *linkRun) prepareStaleSenders() (a, b *linkedCluster) {
	a, b = r.linkPair(3)
	r.refuseBatches(func(m *linkMessage) bool { return m.cluster == b })
	r.runOp(a, linkedOp{})
	r.wait(3 * time.Second)
	b.net.Drops = isRepair
	return a, b
}

// playMinorityTombstone lets a tombstone reach one replica. The other two then send the value.
func playMinorityTombstone(r *linkRun) {
	a, b := r.prepareStaleSenders()
	var heal func()
	r.refuseBatches(func(m *linkMessage) bool {
		if m.Method == link.MethodMerge && heal == nil {
			heal = b.isolateNode(0)
			return false
		}
		return m.to != b.machines[0] || m.Method == link.MethodMerge
	})
	r.runOp(a, linkedOp{isDelete: true})
	r.wait(2 * time.Second)
	heal()
	r.wait(collectionTime)
	b.isolateNode(0)
	r.refuseBatches(func(m *linkMessage) bool { return m.cluster == a })
	r.wait(retryTime)
}

// playMinorityValue deletes a value that only an unreachable replica of the peer holds.
func playMinorityValue(r *linkRun) {
	a, b := r.linkPair(3)
	b.net.Drops = isRepair
	r.refuseBatches(func(m *linkMessage) bool { return m.cluster == a })
	r.awaitValue(a, r.runOp(b, linkedOp{options: coordinator.Options{W: quorum.Exactly(1)}}))
	b.isolateNode(0)
	r.runOp(a, linkedOp{isDelete: true})
	r.intercept = nil
	r.awaitEmpty(a)
}

// deleteBehindReplica makes a collect a tombstone that the last node of b has missed.
func (r *linkRun) deleteBehindReplica(a, b *linkedCluster) {
	heal := b.isolateNode(2)
	r.runOp(a, linkedOp{isDelete: true})
	r.awaitEmpty(a)
	heal()
}

func playStaleSender(r *linkRun) {
	a, b := r.prepareStaleSenders()
	r.deleteBehindReplica(a, b)
	r.refuseBatches(func(m *linkMessage) bool { return m.from != b.machines[2] })
	r.wait(retryTime)
}

// playWipedWitness lets a stale sender reach only a replica that has lost the tombstone with its disk.
// The cluster has five members, so that its heartbeats continue.
func playWipedWitness(r *linkRun) {
	a, b := r.addCluster(1, 1, 0), r.addCluster(5, 3, 0)
	r.require(r.addLink(b, a))
	r.refuseBatches(func(m *linkMessage) bool { return m.cluster == b })
	r.awaitValue(b, r.runOp(a, linkedOp{}))
	r.wait(3 * time.Second)
	b.net.Drops = isRepair
	owners := b.ownersOf(linkedValue, 3)
	heal := b.isolateNode(owners[2].index)
	r.runOp(a, linkedOp{isDelete: true})
	r.awaitEmpty(a)
	heal()
	b.injectFault(plan.Fault{Kind: plan.Wipe, Node: owners[1].index})()
	r.wait(3 * time.Second)
	b.isolateNode(owners[0].index)
	r.refuseBatches(func(m *linkMessage) bool { return m.from != owners[2] })
	r.wait(2 * retryTime)
}

func playLateMerge(r *linkRun) {
	a, _ := r.linkPair(1)
	r.runOp(a, linkedOp{})
	merge := r.captureRequest(a, link.MethodMerge)
	r.deleteAll(a)
	merge.deliver(0, 0)
	r.wait(time.Second)
}

// playLateOffer delays the offer of a value until the peer has deleted and collected it, so that its ticket is valid.
func playLateOffer(r *linkRun) {
	a, b := r.linkPair(1)
	r.refuseBatches(func(m *linkMessage) bool { return m.cluster == a })
	r.runOp(b, linkedOp{})
	r.wait(2 * time.Second)
	offer := r.captureRequest(a, link.MethodOffer)
	r.runOp(b, linkedOp{isDelete: true})
	r.awaitEmpty(b)
	offer.deliver(0, 0)
	r.wait(time.Second)
}

func playEarlierLink(r *linkRun) {
	a, b := r.linkPair(1)
	r.wait(collectionTime)
	heartbeat := r.captureRequest(a, link.MethodHeartbeat)
	r.runOp(a, linkedOp{})
	merge := r.captureRequest(a, link.MethodMerge)
	r.removeLink(a, b)
	r.deleteAll(a)
	r.require(r.addLink(b, a))
	r.checkConverged()
	merge.deliver(0, 0)
	heartbeat.deliver(0, 0)
	r.wait(2 * time.Second)
}

// playLateAbort delivers the steps of a failed link add after its repetition has succeeded.
func playLateAbort(r *linkRun) {
	a, b := r.addCluster(1, 1, 0), r.addCluster(1, 1, 0)
	var late []*linkMessage
	r.intercept = func(m *linkMessage) {
		if bytes.Contains(m.Body, []byte(`"describe"`)) {
			m.deliver(0, 0)
		} else {
			late = append(late, m)
		}
	}
	_ = r.callAndWait(b.machines[0], r.buildAdd(b, a, healTimeout))
	r.intercept = nil
	r.require(r.addLink(b, a))
	for _, m := range late {
		m.deliver(0, 0)
		r.wait(time.Second)
	}
}

// playLinkOutage replaces two values during an outage, with a tombstone and with a value that expires.
func playLinkOutage(r *linkRun) {
	a, _ := r.linkPair(1)
	r.runOp(a, linkedOp{})
	r.runOp(a, linkedOp{key: plan.DefaultKey(1)})
	r.checkConverged()
	r.intercept = (*linkMessage).refuse
	r.runOp(a, linkedOp{isDelete: true})
	r.runOp(a, linkedOp{key: plan.DefaultKey(1), ttl: plan.MinTTL})
	r.wait(collectionTime)
}

// playSlowOffers gives each cluster the time to collect a tombstone before the other offers it back.
func playSlowOffers(r *linkRun) {
	a, _ := r.linkPair(1)
	r.runOp(a, linkedOp{})
	r.checkConverged()
	r.intercept = func(m *linkMessage) {
		if m.Method == link.MethodOffer {
			m.deliver(12*time.Second, 0)
		} else {
			m.deliver(0, 0)
		}
	}
	r.deleteAll(a)
}

// playIdleTotals leaves a counter with many totals idle, and then adds to the latest total of each cluster.
func playIdleTotals(r *linkRun) {
	r.types = true
	a, b := r.linkPair(1)
	for range 3 {
		a.injectFault(plan.Fault{Kind: plan.Kill})()
		r.wait(time.Second)
		r.runOp(a, linkedOp{key: linkedCounter})
		r.runOp(b, linkedOp{key: linkedCounter})
	}
	r.wait(collectionTime)
	r.runOp(a, linkedOp{key: linkedCounter})
	r.runOp(b, linkedOp{key: linkedCounter})
}

// playKeyExpiry tries both ways to make a hash expire, which must have no effect.
func playKeyExpiry(r *linkRun) {
	r.types, r.policy = true, bucket.LWW
	a, _ := r.linkPair(1)
	r.runOp(a, linkedOp{key: linkedField})
	r.tryOp(a, linkedOp{key: linkedField.Own(), isBlind: true, ttl: plan.MinTTL})
	_ = r.callAndWait(a.machines[0], func(ctx context.Context, p *process) error {
		_, err := p.Coordinator().Expire(ctx, coordinator.Mutation{Key: linkedField.Own()}, plan.MinTTL)
		return err
	})
	r.wait(collectionTime)
}

// playRemoteRenewal writes over an expired value, which the peer has renewed during an outage.
func playRemoteRenewal(r *linkRun) {
	r.policy = bucket.LWW
	a, b := r.linkPair(1)
	r.awaitValue(b, r.runOp(a, linkedOp{ttl: 3 * time.Second}))
	r.intercept = (*linkMessage).refuse
	r.runOp(b, linkedOp{ttl: longTTL})
	r.wait(4 * time.Second)
	r.runOp(a, linkedOp{isDelete: true, overwrite: true})
}

// playCollectedExpiry lets a renewal arrive just after the peer has collected the expired value, and an older one behind it.
func playCollectedExpiry(r *linkRun) {
	r.policy = bucket.LWW
	a, b := r.linkPair(1)
	r.intercept = (*linkMessage).refuse
	r.runOp(b, linkedOp{})
	r.wait(time.Second)
	r.runOp(a, linkedOp{ttl: collectionTime})
	r.intercept = nil
	r.wait(collectionTime - time.Second)
	r.runOp(b, linkedOp{})
	offer := r.captureRequest(b, link.MethodOffer)
	r.pollUntil(10*time.Second, func() bool { return len(a.mergeDisks()[linkedValue].Live) == 0 })
	offer.deliver(0, 0)
}

// playFastCluster deletes a value from a cluster whose clock is ahead, as soon as it arrives. A delete with a majority removes the value
// whatever its timestamp, so the scene also checks the timestamp, on which other deletes depend.
func playFastCluster(r *linkRun) {
	r.policy = bucket.LWW
	a, b := r.addCluster(1, 1, 40*time.Second), r.addCluster(1, 1, 0)
	r.require(r.addLink(b, a))
	x := r.runOp(a, linkedOp{})
	a.injectFault(plan.Fault{Kind: plan.Kill})() // a scan leaves the waiting to the receiver
	r.awaitValue(b, x)
	if ahead := time.Until(b.mergeDisks()[linkedValue].LatestStamp().Time()); ahead > 0 {
		r.failf("%s shows a value whose timestamp is %v ahead of its clock", b.name, ahead)
	}
	r.runOp(b, linkedOp{isDelete: true, overwrite: true})
}

// separateWithValue leaves two clusters with the same value, and without a link.
func (r *linkRun) separateWithValue() (a, b *linkedCluster) {
	a, b = r.linkPair(1)
	r.awaitValue(b, r.runOp(a, linkedOp{}))
	r.removeLink(a, b)
	b.isAbandoned = true
	return a, b
}

func playJoinWithValue(r *linkRun) {
	a, b := r.separateWithValue()
	r.deleteAll(a)
	_ = r.addLink(b, a) // the checker judges the result
	r.wait(3 * time.Second)
}

func playJoinWithTombstone(r *linkRun) {
	a, b := r.separateWithValue()
	r.runOp(b, linkedOp{isDelete: true})
	err := r.addLink(b, a)
	if r.wait(3 * time.Second); len(r.readKey(a, linkedValue)) == 0 {
		r.failf("emptying the joining bucket has deleted the peer's value (link add: %v)", err)
	}
}

// playOldBackup restores a deleted value into a cluster that has joined later, and whose reap number equals the backup's.
func playOldBackup(r *linkRun) {
	a, b := r.addCluster(1, 1, 0), r.addCluster(1, 1, 0)
	r.runOp(a, linkedOp{})
	saved := admin.BackupRecord{Key: linkedValue, Record: a.mergeDisks()[linkedValue]}
	r.deleteAll(a)
	r.require(r.addLink(b, a))
	saved.Reap = b.machines[0].process.Replica().ReapNumber(uint16(b.view.Partition(linkedValue.Hash())))
	b.restoreRecord(b.machines[0], saved)
}

func playClusterRollback(r *linkRun) {
	a, b := r.linkPair(1)
	r.runOp(b, linkedOp{})
	rollBack := b.takeSnapshots()
	r.checkConverged()
	r.deleteAll(a)
	r.checkRollback(b, rollBack)
	r.removeLink(a, b)
}

// playNewMachines moves a cluster to another machine while a heartbeat waits for its reply. That is not a rollback.
func playNewMachines(r *linkRun) {
	a, b := r.linkPair(1)
	r.runOp(a, linkedOp{})
	r.wait(3 * time.Second)
	r.captureRequest(a, link.MethodHeartbeat)
	r.intercept = func(*linkMessage) {}
	r.moveToSpareMachine(a)
	r.intercept = nil
	r.require(r.addLink(b, a)) // for the new address
}
