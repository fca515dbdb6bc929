package antientropy

import (
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	// shortRound decides when a new replica has caught up during rebalancing. The replica copies its
	// partitions over and over, and after each pass it lacks only the writes made during that pass. Once a
	// pass takes no longer than shortRound, few writes are missing, and the new ring layout may take effect.
	shortRound = 3 * time.Second
	// roundInterval is the pause between a new replica's passes over its partitions, once it has caught up
	// and waits for the proposed ring layout to become active.
	roundInterval = 5 * time.Second
)

// mergeRounds tracks the partitions that this node must copy from other replicas during rebalancing. The node
// copies in repeated passes, called rounds. There are two phases:
//
//  1. A new ring layout is proposed, but client writes do not reach its new replicas yet. In each round, the
//     node copies its newly assigned partitions, using one existing replica as the source of each.
//  2. The layout is active. In one final round, the node merges all of its partitions from all other
//     replicas.
//
// Progress is reset whenever the known layouts change. mergeRounds is safe for concurrent use.
type mergeRounds struct {
	mu       sync.Mutex
	digest   uint64
	proposed bool // rebalancing is in its first phase: client writes do not reach the new replicas yet
	owned    int
	pending  map[uint16][]kv.NodeID // for each partition, the replicas from which it must still be pulled in the current pass
	gained   map[uint16]bool        // partitions in which this node will store more records under the proposed ring layout
	// promoted lists, for each partition, the replicas that are merged ahead of their turn because they are near.
	promoted map[uint16][]kv.NodeID
	// mergedEarly lists the promoted replicas that have been merged under a proposed layout. They stay pending, and so keep
	// their turn. Otherwise only the distant replica would be left to complete the copy, and it may be down.
	mergedEarly map[uint16][]kv.NodeID
	// newOwners lists, for each partition that this node already stored before the rebalancing, the nodes
	// that are becoming its new replicas.
	newOwners    map[uint16][]kv.NodeID
	began        time.Time     // start time of the current round; between rounds, the time at which the next one is due
	lastDuration time.Duration // duration of the previous pass over the partitions; 0 if there was none
	synced       bool
	absent       []kv.NodeID // the members without which rebalancing may finish
	incomplete   []uint16    // the partitions in which a source had lost data, in ascending order
	meter        transferMeter
}

// updateView starts another pass of copying partitions for rebalancing, if one is needed. A pass is needed
// when the ring layouts have changed. While the new layout is only proposed, passes also repeat, to pick up
// recent writes. The caller must compute ownership from v.
func (r *mergeRounds) updateView(now time.Time, v ring.View, ownership *ownershipMap) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.digest == ownership.digest && (!r.proposed || len(r.pending) > 0 || now.Before(r.began)) {
		return
	}
	if r.digest != ownership.digest {
		r.digest, r.owned, r.synced, r.lastDuration = ownership.digest, len(ownership.owned), false, 0
		r.proposed, r.absent, r.incomplete = onlyProposed(v), ownership.absent, nil
	}
	r.began, r.pending, r.gained, r.newOwners = now, make(map[uint16][]kv.NodeID), make(map[uint16]bool), make(map[uint16][]kv.NodeID)
	r.promoted, r.mergedEarly = make(map[uint16][]kv.NodeID), make(map[uint16][]kv.NodeID)
	r.meter = newTransferMeter(now)
	if len(v.Active()) == 1 {
		r.synced = true // no rebalancing is in progress, so there is nothing to merge
		return
	}
	for _, o := range ownership.owned {
		gained := func(id kv.NodeID) bool { return gainsRecords(v, ring.Partition(o.partition), id) }
		had := !gained(ownership.self)
		if r.proposed && had {
			continue
		}
		others := slices.DeleteFunc(slices.Clone(o.owners), func(id kv.NodeID) bool { return id == ownership.self })
		if had {
			r.newOwners[o.partition] = slices.DeleteFunc(slices.Clone(others), func(id kv.NodeID) bool { return !gained(id) })
			others = append(slices.DeleteFunc(others, gained), r.newOwners[o.partition]...)
		}
		if len(others) > 0 {
			r.pending[o.partition], r.gained[o.partition] = others, r.proposed
		}
	}
	r.finishIfDone(now)
}

// onlyProposed reports whether rebalancing is in its first phase, in which a new ring layout is proposed but
// not yet in effect. [ring.View.Active] then lists exactly two layouts: the current one and the proposed one.
func onlyProposed(v ring.View) bool { return v.Proposed() != nil && len(v.Active()) == 2 }

// recordMerge notes that rebalancing has finished copying a partition from source. It returns how long the
// current pass over all partitions has taken, and whether that pass is now complete. The call is ignored if
// the ring layouts have changed since the copy began; digest identifies the layouts at that time.
func (r *mergeRounds) recordMerge(now time.Time, digest uint64, partition uint16, source kv.NodeID) (took time.Duration, roundDone bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.digest != digest || len(r.pending) == 0 {
		return 0, false
	}
	took = now.Sub(r.began)
	if r.proposed && slices.Contains(r.promoted[partition], source) && !slices.Contains(r.mergedEarly[partition], source) {
		r.mergedEarly[partition] = append(r.mergedEarly[partition], source)
		return took, false
	}
	r.pending[partition] = slices.DeleteFunc(r.pending[partition], func(id kv.NodeID) bool { return id == source })
	if r.proposed || len(r.pending[partition]) == 0 {
		delete(r.pending, partition)
	}
	r.finishIfDone(now)
	return took, len(r.pending) == 0
}

// finishIfDone ends the current round of copying if no partition is left, and decides whether the node has
// caught up. The caller must hold mu.
//
// The node has caught up in any of these cases:
//
//   - The new ring layout is already active. One round is then enough.
//   - The round took at most shortRound, so the node has missed few writes in the meantime.
//   - The round took more than half as long as the previous one, so more rounds would gain little. A busy
//     node may never finish a round within shortRound.
func (r *mergeRounds) finishIfDone(now time.Time) {
	if len(r.pending) > 0 {
		return
	}
	took := now.Sub(r.began)
	r.synced = !r.proposed || took <= shortRound || r.lastDuration > 0 && took > r.lastDuration/2
	r.began, r.lastDuration = now, took
	if r.synced {
		r.began = now.Add(roundInterval)
	}
}

// pendingSources returns the replicas from which a partition must still be merged in the current rebalancing
// pass.
func (r *mergeRounds) pendingSources(partition uint16) []kv.NodeID {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.pending[partition])
}

// promoteNearer returns the pending sources of a partition that should be merged first because they are near. Such a merge never
// replaces another one, because a near replica may be out of sync, or store only the keys with a larger replication factor.
func (r *mergeRounds) promoteNearer(partition uint16, d distances) []kv.NodeID {
	r.mu.Lock()
	defer r.mu.Unlock()
	nearer := slices.DeleteFunc(d.selectNearer(r.pending[partition]), func(id kv.NodeID) bool {
		return slices.Contains(r.newOwners[partition], id) || slices.Contains(r.mergedEarly[partition], id)
	})
	if len(nearer) > 0 {
		r.promoted[partition] = appendMissing(r.promoted[partition], nearer)
	}
	return nearer
}

// blocksRetirement reports whether this node is holding up the end of rebalancing. The cluster cannot drop
// the old ring layouts until the node has finished its last copy from the other replicas.
func (r *mergeRounds) blocksRetirement() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return !r.proposed && len(r.pending) > 0
}

// isNewOwner reports whether owner became a replica of the partition later than this node. Such a replica
// should pull from this node first. Until it has done so, pulling from it would fetch only outdated records.
func (r *mergeRounds) isNewOwner(partition uint16, owner kv.NodeID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Contains(r.newOwners[partition], owner)
}

// needsMerge reports whether rebalancing still requires this node to copy a partition from the given replica,
// now or later.
func (r *mergeRounds) needsMerge(digest uint64, partition uint16, from kv.NodeID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.digest == digest && (r.gained[partition] || slices.Contains(r.pending[partition], from))
}

// MergeStatus reports this node's progress in merging partitions from other replicas during rebalancing.
type MergeStatus struct {
	// Synced is true once this node has copied all partitions that rebalancing requires. Before the new ring
	// layout takes effect, a synced node may still lack the most recent writes.
	Synced bool
	// SyncedWithPresent is true if only merges from absent members are left, and none of them is required.
	// NeedsAbsent is true if one is required, because another source had lost data.
	SyncedWithPresent, NeedsAbsent bool
	// Behind is the number of partitions with pending merges. Partitions is the number of partitions that
	// this node owns.
	Behind, Partitions int
	// Fetched counts the records that this process has fetched for rebalancing. It also grows within one large partition.
	Fetched uint64
	// Transfer is zero unless the node is behind.
	Transfer Transfer
}

// MergeStatus returns this node's rebalancing progress for the ring layouts that digest identifies. If the
// node uses different layouts, the result shows no progress.
func (x *Exchanger) MergeStatus(digest uint64) MergeStatus {
	r := &x.rounds
	r.mu.Lock()
	defer r.mu.Unlock()
	c := MergeStatus{Synced: r.synced, Behind: len(r.pending), Partitions: r.owned, Fetched: x.collector.rebalanced.Load()}
	switch {
	case r.digest != digest:
		c.Synced, c.Behind = false, c.Partitions
	case r.synced:
		c.Behind = 0
	case !r.proposed && len(r.absent) > 0:
		c.Behind, c.NeedsAbsent = r.countRequired()
		c.SyncedWithPresent = c.Behind == 0
	}
	if r.digest == digest && c.Behind > 0 {
		c.Transfer = r.meter.measure(x.Now(), r.pending)
	}
	return c
}

// NeedsMerge reports whether rebalancing still requires this node to merge a partition from the given
// replica. The digest identifies the ring layouts to which the question applies.
func (x *Exchanger) NeedsMerge(digest uint64, partition uint16, from kv.NodeID) bool {
	return x.rounds.needsMerge(digest, partition, from)
}

// Wake makes the Exchanger plan its work again immediately. Call it when the ring layouts have changed.
func (x *Exchanger) Wake() { notify.Set(x.wake) }
