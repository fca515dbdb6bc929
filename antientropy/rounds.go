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
	// briskTime is how long a round may take at most after which the layout that is
	// proposed may be one: what is written meanwhile is all that the owners lack then.
	briskTime = 3 * time.Second
	// roundEvery is between two rounds while a layout is proposed.
	roundEvery = 5 * time.Second
	// calmTime is for how long owners merge once more at a pace that clients hardly feel.
	// All of them begin at one moment.
	calmTime = 4 * time.Second
)

// rounds see to it that this node merges each partition that it owns from every other
// owner once the layout has changed. While a layout is only proposed, the node merges
// what it would come to own from one of them, again and again, since requests do not reach
// it there. What the others hold besides comes once the layout is one.
// What was merged under one view says nothing under another. It is safe for
// concurrent use.
type rounds struct {
	mu       sync.Mutex
	digest   uint64
	proposed bool // and a single layout in force
	owned    int
	left     map[uint16][]kv.NodeID // the owners that are still to be merged, by partition
	gained   map[uint16]bool        // partitions that the node comes to own by the proposal
	late     map[uint16][]kv.NodeID // who comes to own a partition that the node had before, by the newest layout
	began    time.Time              // the present round, or the next one if nothing is left
	took     time.Duration          // the round before, 0 if there was none
	synced   bool
}

// survey makes the rounds follow the view, to which land belongs.
func (r *rounds) survey(now time.Time, v ring.View, land *territory) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.digest == land.digest && (!r.proposed || len(r.left) > 0 || now.Before(r.began)) {
		return
	}
	if r.digest != land.digest {
		r.digest, r.owned, r.synced, r.took = land.digest, len(land.owned), false, 0
		r.proposed = onlyProposed(v)
	}
	r.began, r.left, r.gained, r.late = now, make(map[uint16][]kv.NodeID), make(map[uint16]bool), make(map[uint16][]kv.NodeID)
	if len(v.Active()) == 1 {
		r.synced = true // nobody comes to own anything
		return
	}
	for _, o := range land.owned {
		gained := func(id kv.NodeID) bool { return gains(v, ring.Partition(o.partition), id) }
		had := !gained(land.self)
		if r.proposed && had {
			continue
		}
		others := slices.DeleteFunc(slices.Clone(o.owners), func(id kv.NodeID) bool { return id == land.self })
		if had {
			r.late[o.partition] = slices.DeleteFunc(slices.Clone(others), func(id kv.NodeID) bool { return !gained(id) })
			others = append(slices.DeleteFunc(others, gained), r.late[o.partition]...)
		}
		if len(others) > 0 {
			r.left[o.partition], r.gained[o.partition] = others, r.proposed
		}
	}
	r.conclude(now)
}

// onlyProposed reports whether a layout is proposed, and a single one in force.
func onlyProposed(v ring.View) bool { return v.Proposed() != nil && len(v.Active()) == 2 }

// merged notes that all was merged which a source held of a partition after both
// nodes went by the view of that digest. It returns how long the round took if that
// ends it.
func (r *rounds) merged(now time.Time, digest uint64, partition uint16, source kv.NodeID) (took time.Duration, ends bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.digest != digest || len(r.left) == 0 {
		return 0, false
	}
	took = now.Sub(r.began)
	r.left[partition] = slices.DeleteFunc(r.left[partition], func(id kv.NodeID) bool { return id == source })
	if r.proposed || len(r.left[partition]) == 0 {
		delete(r.left, partition)
	}
	r.conclude(now)
	return took, len(r.left) == 0
}

// conclude ends the round if nothing is left. The caller holds mu. On a busy node no
// round is brisk: then it is enough that the rounds do not get shorter any more.
func (r *rounds) conclude(now time.Time) {
	if len(r.left) > 0 {
		return
	}
	took := now.Sub(r.began)
	r.synced = !r.proposed || took <= briskTime || r.took > 0 && took > r.took/2
	r.began, r.took = now, took
	if r.synced {
		r.began = now.Add(roundEvery)
	}
}

// sources returns the owners from which a partition is still to be merged.
func (r *rounds) sources(partition uint16) []kv.NodeID {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.left[partition])
}

// hurries reports whether this node has to be fast: while it catches up with what clients
// wrote during its copy, as it has to be faster than they are, and where several layouts
// have been in force for a while, since requests need quorums in each of them.
func (r *rounds) hurries(now time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.proposed {
		return r.took > 0
	}
	return len(r.left) > 0 && now.Sub(r.began) > calmTime
}

// urgent reports whether several layouts are in force until something is merged.
func (r *rounds) urgent() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return !r.proposed && len(r.left) > 0
}

// isLate reports whether an owner of a partition came later than this node. It has copied
// what others held a moment ago: merged before it has caught up, it would give back what
// was replaced since.
func (r *rounds) isLate(partition uint16, owner kv.NodeID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Contains(r.late[partition], owner)
}

// lacks reports whether a partition is still to be merged from an owner, be it in a later
// round.
func (r *rounds) lacks(digest uint64, partition uint16, from kv.NodeID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.digest == digest && (r.gained[partition] || slices.Contains(r.left[partition], from))
}

// Change is how far this node is with merging what it owns from all other owners,
// since it went by a view.
type Change struct {
	// Synced says that it has done so, while a layout is proposed a moment ago.
	Synced bool
	// Behind counts the partitions of which something is still to be merged, of
	// Partitions.
	Behind, Partitions int
}

// Change returns how far this node is under the view with that digest. Under another
// one than it goes by, nothing is done yet.
func (x *Exchanger) Change(digest uint64) Change {
	r := &x.rounds
	r.mu.Lock()
	defer r.mu.Unlock()
	c := Change{Synced: r.synced, Behind: len(r.left), Partitions: r.owned}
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
	return x.rounds.lacks(digest, partition, from)
}

// Wake has the exchanger look at once what there is to do: the view has changed.
func (x *Exchanger) Wake() { notify.Set(x.wake) }
