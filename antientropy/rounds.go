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
	// shortRound is how long a round may take at most after which the layout that is
	// proposed may be one: what is written meanwhile is all that the owners lack then.
	shortRound = 3 * time.Second
	// roundInterval is between two rounds while a layout is proposed.
	roundInterval = 5 * time.Second
	// gentlePeriod is for how long owners merge once more at a pace that clients hardly feel.
	// All of them begin at one moment.
	gentlePeriod = 4 * time.Second
)

// mergeRounds see to it that this node merges each partition that it owns from every other
// owner once the layout has changed. While a layout is only proposed, the node merges
// what it would come to own from one of them, again and again, since requests do not reach
// it there. What the others hold besides comes once the layout is one.
// What was merged under one view says nothing under another. It is safe for
// concurrent use.
type mergeRounds struct {
	mu           sync.Mutex
	digest       uint64
	proposed     bool // and a single layout in force
	owned        int
	pending      map[uint16][]kv.NodeID // the owners that are still to be merged, by partition
	gained       map[uint16]bool        // partitions that the node comes to own by the proposal
	newOwners    map[uint16][]kv.NodeID // who comes to own a partition that the node had before, by the newest layout
	began        time.Time              // the present round, or the next one if nothing is left
	lastDuration time.Duration          // the round before, 0 if there was none
	synced       bool
}

// updateView makes the rounds follow the view, to which land belongs.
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
		r.synced = true // nobody comes to own anything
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

// onlyProposed reports whether a layout is proposed, and a single one in force.
func onlyProposed(v ring.View) bool { return v.Proposed() != nil && len(v.Active()) == 2 }

// recordMerge notes that all was merged which a source held of a partition after both
// nodes went by the view of that digest. It returns how long the round took if that
// ends it.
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

// finishIfDone ends the round if nothing is left. The caller holds mu. On a busy node no
// round is brisk: then it is enough that the rounds do not get shorter any more.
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

// pendingSources returns the owners from which a partition is still to be merged.
func (r *mergeRounds) pendingSources(partition uint16) []kv.NodeID {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.pending[partition])
}

// mustHurry reports whether this node has to be fast: while it catches up with what clients
// wrote during its copy, as it has to be faster than they are, and where several layouts
// have been in force for a while, since requests need quorums in each of them.
func (r *mergeRounds) mustHurry(now time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.proposed {
		return r.lastDuration > 0
	}
	return len(r.pending) > 0 && now.Sub(r.began) > gentlePeriod
}

// blocksRetirement reports whether several layouts are in force until something is merged.
func (r *mergeRounds) blocksRetirement() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return !r.proposed && len(r.pending) > 0
}

// isNewOwner reports whether an owner of a partition came later than this node. It has copied
// what others held a moment ago: merged before it has caught up, it would give back what
// was replaced since.
func (r *mergeRounds) isNewOwner(partition uint16, owner kv.NodeID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Contains(r.newOwners[partition], owner)
}

// needsMerge reports whether a partition is still to be merged from an owner, be it in a later
// round.
func (r *mergeRounds) needsMerge(digest uint64, partition uint16, from kv.NodeID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.digest == digest && (r.gained[partition] || slices.Contains(r.pending[partition], from))
}

// MergeStatus is how far this node is with merging what it owns from all other owners,
// since it went by a view.
type MergeStatus struct {
	// Synced says that it has done so, while a layout is proposed a moment ago.
	Synced bool
	// Behind counts the partitions of which something is still to be merged, of
	// Partitions.
	Behind, Partitions int
}

// Change returns how far this node is under the view with that digest. Under another
// one than it goes by, nothing is done yet.
func (x *Exchanger) Change(digest uint64) MergeStatus {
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

// Lacks reports whether this node has still to merge a partition from an owner, since
// it went by the view with that digest.
func (x *Exchanger) Lacks(digest uint64, partition uint16, from kv.NodeID) bool {
	return x.rounds.needsMerge(digest, partition, from)
}

// Wake has the exchanger look at once what there is to do: the view has changed.
func (x *Exchanger) Wake() { notify.Set(x.wake) }
