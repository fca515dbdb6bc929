package recovery

import (
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// HasStartQuorum reports whether enough members have stored the current start of self, in every active layout
// of v. It returns false if v has no layout. stored should be true only for members that also remembered an
// earlier start, because a new or wiped member cannot tell a rolled-back node from a new one.
//
// A quorum is more than half of the members other than self. Any two quorums then share a member, so every
// start is checked by a member that stored the previous registered start. Self does not count, because its
// own disk is in question. Exactly half of the other members also suffice if they include the witness (see
// [witnessOf]), since only one of two disjoint halves can contain it.
func HasStartQuorum(v ring.View, self kv.NodeID, stored func(kv.NodeID) bool) bool {
	return inEachLayout(v, v.Active(), func(members []kv.NodeID) bool { return hasQuorumOf(members, self, stored) })
}

// KeepsStartQuorum reports whether a node that has already registered since its restart may stay registered.
// It requires a quorum only in the oldest active ring layouts (the roots), from which the others descend. A
// newer layout may name members that are down, and that must not take a healthy node out of service.
func KeepsStartQuorum(v ring.View, self kv.NodeID, stored func(kv.NodeID) bool) bool {
	return inEachLayout(v, v.Roots(), func(members []kv.NodeID) bool { return hasQuorumOf(members, self, stored) })
}

// HasMajority reports whether self and the members that have stored its latest restart form a majority in
// each of the oldest active ring layouts (the roots of v). A node falls back on this rule if [HasStartQuorum]
// times out. The rule is weaker, because all members that could detect a disk rollback may be unreachable.
func HasMajority(v ring.View, self kv.NodeID, stored func(kv.NodeID) bool) bool {
	return inEachLayout(v, v.Roots(), func(members []kv.NodeID) bool {
		know := 0
		for _, id := range members {
			if id == self || stored(id) {
				know++
			}
		}
		return 2*know > len(members)
	})
}

// inEachLayout reports whether the callback returns true for the member list of every given ring layout. Each
// list is sorted by ID, and omits permanently removed nodes. It returns false if there are no layouts.
func inEachLayout(v ring.View, layouts []*ring.Layout, holds func([]kv.NodeID) bool) bool {
	for _, l := range layouts {
		var members []kv.NodeID
		for _, m := range l.Members() {
			if _, present := v.Member(m.ID); present {
				members = append(members, m.ID)
			}
		}
		if !holds(members) {
			return false
		}
	}
	return len(layouts) > 0
}

// hasQuorumOf applies the rule of [HasStartQuorum] to one layout. members must be sorted by ID.
func hasQuorumOf(members []kv.NodeID, self kv.NodeID, stored func(kv.NodeID) bool) bool {
	others, yes := 0, 0
	for _, id := range members {
		switch {
		case id == self:
		case stored(id):
			others, yes = others+1, yes+1
		default:
			others++
		}
	}
	return 2*yes > others || 2*yes == others && (others == 0 || stored(witnessOf(members, self)))
}

// witnessOf returns the member that breaks the tie when exactly half of the other members have stored the
// restart of self. It is the member with the next higher ID, wrapping around to the lowest. IDs are random,
// so no node is the witness of many others.
func witnessOf(members []kv.NodeID, self kv.NodeID) kv.NodeID {
	i, found := slices.BinarySearch(members, self)
	if found {
		i++
	}
	return members[i%len(members)]
}

// otherMembers returns the members of all active layouts except self, sorted by ID.
func otherMembers(v ring.View, self kv.NodeID) []kv.NodeID {
	var ids []kv.NodeID
	for _, m := range v.Members() {
		if m.ID != self {
			ids = append(ids, m.ID)
		}
	}
	return ids
}
