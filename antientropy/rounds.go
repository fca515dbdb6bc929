package antientropy

import (
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/notify"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	// shortRound is the longest merge round after which a proposed layout may be adopted. The new replicas
	// then lack only the writes made during that round.
	shortRound = 3 * time.Second
	// roundInterval is the pause between merge rounds once this node is ready for a proposed layout.
	roundInterval = 5 * time.Second
	// gentlePeriod is how long the final merge round stays throttled after a layout is adopted. All replicas
	// start that round at the same time, which clients would otherwise notice.
	gentlePeriod = 4 * time.Second
)

// mergeRounds tracks the merges that a layout change requires of this node.
//
// While a layout is only proposed, client writes do not reach its new replicas. The node then merges each
// partition that it gains from one existing replica, in repeated rounds. Once the layout is active, the node
// runs one final round, in which it merges every partition that it owns from every other replica.
//
// Merges made under one view do not count under another. mergeRounds is safe for concurrent use.
type mergeRounds struct {
	mu       sync.Mutex
	digest   uint64
	proposed bool // a layout is proposed, and only one layout is active
	owned    int
	pending  map[uint16][]kv.NodeID // replicas still to be merged in this round, per partition
	gained   map[uint16]bool        // partitions that this node gains in the proposed layout
	// newOwners holds the replicas that the newest layout adds, for each partition that this node already
	// owned.
	newOwners    map[uint16][]kv.NodeID
	began        time.Time     // start of the current round, or of the next one if nothing is pending
	lastDuration time.Duration // duration of the previous round; 0 if there was none
	synced       bool
}

// updateView starts a new round if the view has changed, or if the next round for a proposed layout is due.
// ownership must be derived from v.
func (r *mergeRounds) updateView(now time.Time, v ring.View, ownership *ownershipMap) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.digest == ownership.digest && (!r.proposed || len(r.pending) > 0 || now.Before(r.began)) {
		return
	}
	if r.digest != ownership.digest {
		r.digest, r.owned, r.synced, r.lastDuration = ownership.digest, len(ownership.owned), false, 0
		r.proposed = onlyProposed(v)
	}
	r.began, r.pending, r.gained, r.newOwners = now, make(map[uint16][]kv.NodeID), make(map[uint16]bool), make(map[uint16][]kv.NodeID)
	if len(v.Active()) == 1 {
		r.synced = true // no layout change is in progress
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

// onlyProposed reports whether v consists of one active layout and one proposed layout.
func onlyProposed(v ring.View) bool { return v.Proposed() != nil && len(v.Active()) == 2 }

// recordMerge records that a partition was merged completely from source, while both nodes used the view with
// the given digest. It returns the duration of the round so far, and whether this merge completed the round.
func (r *mergeRounds) recordMerge(now time.Time, digest uint64, partition uint16, source kv.NodeID) (took time.Duration, roundDone bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.digest != digest || len(r.pending) == 0 {
		return 0, false
	}
	took = now.Sub(r.began)
	r.pending[partition] = slices.DeleteFunc(r.pending[partition], func(id kv.NodeID) bool { return id == source })
	if r.proposed || len(r.pending[partition]) == 0 {
		delete(r.pending, partition)
	}
	r.finishIfDone(now)
	return took, len(r.pending) == 0
}

// finishIfDone completes the round if no merge is pending. For a proposed layout, the node is ready after a
// short round. A busy node never has one, so it is also ready once the rounds stop halving in length. The
// caller must hold mu.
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

// pendingSources returns the replicas from which a partition must still be merged in this round.
func (r *mergeRounds) pendingSources(partition uint16) []kv.NodeID {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.pending[partition])
}

// mustHurry reports whether merging must run without pauses. That is the case in two situations. After the
// initial copy, the node must catch up faster than clients write. And once several layouts have been active
// for gentlePeriod, the change should finish soon, because requests need a quorum in each layout.
func (r *mergeRounds) mustHurry(now time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.proposed {
		return r.lastDuration > 0
	}
	return len(r.pending) > 0 && now.Sub(r.began) > gentlePeriod
}

// blocksRetirement reports whether several layouts are active, and the older ones cannot retire until this
// node has finished its merges.
func (r *mergeRounds) blocksRetirement() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return !r.proposed && len(r.pending) > 0
}

// isNewOwner reports whether owner became a replica of the partition later than this node. Such a replica
// holds a slightly stale copy. Merging from it before it has caught up would only fetch records that have
// since been replaced.
func (r *mergeRounds) isNewOwner(partition uint16, owner kv.NodeID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Contains(r.newOwners[partition], owner)
}

// needsMerge reports whether a partition must still be merged from the given replica, in this round or a
// later one.
func (r *mergeRounds) needsMerge(digest uint64, partition uint16, from kv.NodeID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.digest == digest && (r.gained[partition] || slices.Contains(r.pending[partition], from))
}

// MergeStatus reports this node's progress with the merges that a layout change requires.
type MergeStatus struct {
	// Synced is true once all required merges are done. For a proposed layout, it means that the last round
	// left this node only slightly behind.
	Synced bool
	// Behind is the number of partitions with pending merges. Partitions is the number of partitions that
	// this node owns.
	Behind, Partitions int
}

// MergeStatus returns the merge progress under the view with the given digest. If this node uses a different
// view, the result shows no progress.
func (x *Exchanger) MergeStatus(digest uint64) MergeStatus {
	r := &x.rounds
	r.mu.Lock()
	defer r.mu.Unlock()
	c := MergeStatus{Synced: r.synced, Behind: len(r.pending), Partitions: r.owned}
	switch {
	case r.digest != digest:
		c.Synced, c.Behind = false, c.Partitions
	case r.synced:
		c.Behind = 0
	}
	return c
}

// NeedsMerge reports whether the view with the given digest still requires this node to merge a partition
// from the given replica.
func (x *Exchanger) NeedsMerge(digest uint64, partition uint16, from kv.NodeID) bool {
	return x.rounds.needsMerge(digest, partition, from)
}

// Wake makes the Exchanger plan its work again immediately. Call it when the view has changed.
func (x *Exchanger) Wake() { notify.Set(x.wake) }
