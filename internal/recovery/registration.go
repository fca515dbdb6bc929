package recovery

import (
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// HasStartQuorum reports whether enough members have checked the disk of a restarted node (self) for a
// rollback. It requires a quorum in every active ring layout of v, and returns false if v has no layout.
//
// A quorum is more than half of the other members, or exactly half including one fixed tie-breaker (see
// [witnessOf]). The node itself does not count, because its disk is in question. Any two quorums share a
// member, so at least one member of this quorum remembers the node's previous start.
//
// stored(id) reports whether a member has acknowledged the restart. It should be false for a member that did
// not know the node before, because such a member cannot tell a rolled-back node from a new one.
func HasStartQuorum(v ring.View, self kv.NodeID, stored func(kv.NodeID) bool) bool {
	return inEachLayout(v, v.Active(), func(members []kv.NodeID) bool { return hasQuorumOf(members, self, stored) })
}

// KeepsStartQuorum reports whether a running node may stay in service during a topology change. A quorum of
// members must know of the node's latest start, as in [HasStartQuorum], but only the members from before the
// change are considered. New members that are down therefore cannot take a healthy node out of service.
func KeepsStartQuorum(v ring.View, self kv.NodeID, stored func(kv.NodeID) bool) bool {
	return inEachLayout(v, v.Roots(), func(members []kv.NodeID) bool { return hasQuorumOf(members, self, stored) })
}

// HasMajority is the fallback rule for a restarted node that has waited too long for [HasStartQuorum]. It
// reports whether a majority of the members, counting the node itself, know of the restart. Only the oldest
// active ring layouts are considered. This rule can miss a disk rollback, because all members that could
// detect it may be unreachable.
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

// hasQuorumOf reports whether enough of the other members have acknowledged a restart of the node self: more
// than half, or exactly half including the tie-breaker. members must be sorted by ID.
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

// witnessOf returns the tie-breaker for the node self. If exactly half of the other members acknowledge the
// node's restart, they form a quorum only if they include the tie-breaker. It is the member with the next
// higher ID, wrapping around to the lowest. IDs are random, so no member is the tie-breaker of many nodes.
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
