package recovery

import (
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// HasStartQuorum reports whether enough members have stored the present start of
// self, in each of the active layouts of v; never if there is none. stored says
// which members have, and remembered an earlier one: a member that was emptied
// itself, or is new, cannot tell a node that was set back from a new one.
//
// Enough are more than half of the members other than self. Any two such sets
// have a member in common, so whoever was enough for a start that registered has
// one among those that are asked after it. Self cannot be that one: it is its
// memory that is in doubt. If the others are even in number, half of them are
// enough too if [witnessOf] is among them; of two halves, only one has it.
func HasStartQuorum(v ring.View, self kv.NodeID, stored func(kv.NodeID) bool) bool {
	return inEachLayout(v, v.Active(), func(members []kv.NodeID) bool { return hasQuorumOf(members, self, stored) })
}

// KeepsStartQuorum reports whether a start that has registered still counts: enough members
// know of it in each layout from which the others descend. A layout that was made
// since may name members that are away, and takes nothing from a healthy node.
func KeepsStartQuorum(v ring.View, self kv.NodeID, stored func(kv.NodeID) bool) bool {
	return inEachLayout(v, v.Roots(), func(members []kv.NodeID) bool { return hasQuorumOf(members, self, stored) })
}

// HasMajority reports whether self and the members that have stored its present start
// are more than half of all, in each layout from which the others descend. It is what
// a node goes by that waits in vain for [HasStartQuorum]: the members that would know
// of another start may all be among those that it cannot reach.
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

// inEachLayout reports whether holds does of the members of each layout of v, by ascending
// id and without those that are gone; never if there is no layout.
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

// hasQuorumOf is the rule for one layout, whose members come by ascending id.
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

// witnessOf returns the member that breaks a tie between the others of self: the
// one with the next larger id, after the largest the smallest. Ids are random,
// so that no node is the witness of many.
func witnessOf(members []kv.NodeID, self kv.NodeID) kv.NodeID {
	i, found := slices.BinarySearch(members, self)
	if found {
		i++
	}
	return members[i%len(members)]
}

// otherMembers returns the members of all active layouts but self, by ascending id.
func otherMembers(v ring.View, self kv.NodeID) []kv.NodeID {
	var ids []kv.NodeID
	for _, m := range v.Members() {
		if m.ID != self {
			ids = append(ids, m.ID)
		}
	}
	return ids
}
