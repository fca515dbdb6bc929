package ring

import (
	"slices"

	"github.com/starling-kv/starling/kv"
)

// The following methods look up partition owners and members across all ring layouts that are in use
// (active). There is more than one while the cluster rebalances. The zero View has no partitions, members or
// owners.

// Newest returns the newest of the ring layouts that are in use (active), or nil if there is none.
func (v View) Newest() *Layout {
	if len(v.active) == 0 {
		return nil
	}
	return v.active[0]
}

// Partitions returns the number of partitions, which is the same in every layout of a cluster.
func (v View) Partitions() int {
	if len(v.active) == 0 {
		return 0
	}
	return v.active[0].partitions
}

// Partition returns the partition of the key with the given 64-bit xxhash, which is the same in every layout
// of a cluster. It returns 0 if the view has no layout.
func (v View) Partition(hash uint64) Partition {
	if len(v.active) == 0 {
		return 0
	}
	return v.active[0].Partition(hash)
}

// Owners returns the nodes that are among the first n owners of p in any ring layout in use, starting with
// those of the newest layout. It returns nil if there is no partition p. The caller must not modify the
// slice.
func (v View) Owners(p Partition, n int) []kv.NodeID {
	if int(p) >= v.Partitions() {
		return nil
	}
	owners := v.active[0].firstOwners(p, n)
	for _, l := range v.active[1:] {
		for _, id := range l.firstOwners(p, n) {
			if !slices.Contains(owners, id) {
				owners = append(owners, id) // this append cannot overwrite the layout's table, because the slice has no spare capacity
			}
		}
	}
	return v.withoutGone(owners)
}

// OwnersByLayout returns the first n owners of p in each active layout, newest layout first. The caller must
// not modify the lists.
func (v View) OwnersByLayout(p Partition, n int) [][]kv.NodeID {
	lists := make([][]kv.NodeID, len(v.active))
	for i, l := range v.active {
		lists[i] = v.withoutGone(l.firstOwners(p, n))
	}
	return lists
}

// Owns reports whether the node is among the first n owners of p in an active
// layout.
func (v View) Owns(id kv.NodeID, p Partition, n int) bool {
	return int(p) < v.Partitions() && !v.isGone(id) &&
		slices.ContainsFunc(v.active, func(l *Layout) bool { return slices.Contains(l.firstOwners(p, n), id) })
}

// firstOwners returns the first n owners of p, or all owners if there are fewer.
func (l *Layout) firstOwners(p Partition, n int) []kv.NodeID {
	n = min(n, l.width)
	return l.Owners(p)[:n:n]
}

// Member returns the member with the given id, from the newest active layout that contains it.
func (v View) Member(id kv.NodeID) (Member, bool) {
	for _, l := range v.active {
		if m, ok := l.Member(id); ok && !v.isGone(id) {
			return m, true
		}
	}
	return Member{}, false
}

// MemberByName returns the member with the given name, from the newest active layout that contains it. It
// scans all members, so it is meant for operator commands and not for the request path.
func (v View) MemberByName(name string) (Member, bool) {
	for _, l := range v.active {
		if m, ok := l.MemberByName(name); ok && !v.isGone(m.ID) {
			return m, true
		}
	}
	return Member{}, false
}

// Members returns the members of all active layouts, sorted by id. Each comes from the newest layout that
// contains it. The caller must not modify the slice.
func (v View) Members() []Member {
	if len(v.active) == 0 {
		return nil
	}
	if len(v.active) == 1 && len(v.gone) == 0 {
		return v.active[0].members
	}
	var all []Member
	for _, l := range v.active {
		all = append(all, l.members...)
	}
	all = slices.DeleteFunc(all, func(m Member) bool { return v.isGone(m.ID) })
	slices.SortStableFunc(all, byID)
	return slices.CompactFunc(all, func(a, b Member) bool { return a.ID == b.ID })
}
