package ring

import (
	"slices"

	"github.com/starling-kv/starling/kv"
)

// This file creates the ring layout that follows a view. A new layout lists as its ancestors all layouts that
// were in use on the node that created it. Its table of partition owners is either computed or copied from an
// existing layout.

// DescendsFrom reports whether the layout with the hash h is one of l's ancestors.
func (l *Layout) DescendsFrom(h Hash) bool { return slices.Contains(l.ancestors, h) }

// Heads returns the active layouts from which no other active layout descends. There are several if the
// topology was changed concurrently on different nodes.
func (v View) Heads() []*Layout {
	return v.filterActive(func(l, m *Layout) bool { return m.DescendsFrom(l.hash) })
}

// Roots returns the oldest ring layouts in use: those that descend from no other layout in use. Their owners
// held all the data before the current rebalancing began.
func (v View) Roots() []*Layout {
	return v.filterActive(func(l, m *Layout) bool { return l.DescendsFrom(m.hash) })
}

// filterActive returns the active layouts, except each layout l for which out(l, m) is true for some active
// layout m.
func (v View) filterActive(out func(l, m *Layout) bool) []*Layout {
	return slices.DeleteFunc(slices.Clone(v.active), func(l *Layout) bool {
		return slices.ContainsFunc(v.active, func(m *Layout) bool { return out(l, m) })
	})
}

// Succeed computes the next ring layout for the given members. The result descends from all layouts in use,
// and moves little data relative to the newest. Errors match [ErrInvalid].
func (v View) Succeed(members []Member) (*Layout, error) {
	newest := v.Newest()
	if newest == nil {
		return nil, invalidError("there is no layout to follow: bootstrap the cluster first")
	}
	next, err := Compute(v.cluster, newest.version+1, members, newest.partitions, newest)
	if err != nil {
		return nil, err
	}
	return v.finishSuccessor(*next), nil
}

// Restore returns a new ring layout with exactly the members and partition owners of the earlier layout old.
// The result descends from all layouts in use. Restore copies the owner table, because computing it again
// could give a different result.
func (v View) Restore(old *Layout) *Layout {
	next := *old
	next.version = v.Newest().version + 1
	// A change that did not need a member can usually be undone without it, too.
	next.absent = slices.DeleteFunc(slices.Clone(unionIDs(old.absent, v.Newest().absent)), old.lacksMember)
	return v.finishSuccessor(next)
}

// Replace is like [View.Succeed], but the new node "by" takes over the partitions of the existing member
// "old". No other data moves, unless weights or zones change too. Errors match [ErrInvalid].
func (v View) Replace(old, by kv.NodeID, members []Member) (*Layout, error) {
	newest := v.Newest()
	if newest == nil {
		return nil, invalidError("there is no layout to follow: bootstrap the cluster first")
	}
	if _, ok := newest.Member(old); !ok {
		return nil, invalidError("node %s is not a member: name a current member to replace", old)
	}
	if _, ok := newest.Member(by); ok {
		return nil, invalidError("node %s is already a member: name a new node as the replacement", by)
	}
	next, err := Compute(v.cluster, newest.version+1, members, newest.partitions, newest.withReplacedID(old, by))
	if err != nil {
		return nil, err
	}
	return v.finishSuccessor(*next), nil
}

// withReplacedID returns a copy of l in which the node id "by" replaces the id "old". It updates only the
// fields members and slots, and not the fields derived from them.
func (l *Layout) withReplacedID(old, by kv.NodeID) *Layout {
	as := *l
	as.members = slices.Clone(l.members)
	at, _ := slices.BinarySearchFunc(as.members, old, compareID)
	as.members[at].ID = by
	slices.SortFunc(as.members, byID)
	as.slots = make([]uint16, len(l.slots))
	for i, m := range l.slots {
		id := l.members[m].ID
		if id == old {
			id = by
		}
		now, _ := slices.BinarySearchFunc(as.members, id, compareID)
		as.slots[i] = uint16(now)
	}
	return &as
}

// finishSuccessor turns l into a layout that supersedes those in v. It sets l.ancestors to the hashes of v's
// active layouts and of their ancestors.
func (v View) finishSuccessor(l Layout) *Layout {
	l.ancestors = nil
	add := func(h Hash) {
		if !slices.Contains(l.ancestors, h) {
			l.ancestors = append(l.ancestors, h)
		}
	}
	for _, a := range slices.Backward(v.active) {
		for _, h := range a.ancestors {
			add(h)
		}
	}
	for _, a := range slices.Backward(v.active) {
		add(a.hash)
	}
	l.ancestors = l.ancestors[max(0, len(l.ancestors)-MaxAncestors):]
	return v.finishLayout(l)
}

// finishLayout computes the derived fields of a successor of v.
func (v View) finishLayout(l Layout) *Layout {
	next := newLayout(l)
	// a withdrawn layout can never become active, so if this one has the same hash, raise its version
	for v.Knows(next.hash) {
		l.version++
		next = newLayout(l)
	}
	return next
}

// Replicas returns, for each member, the number of partitions in which it is among the first n owners.
func (l *Layout) Replicas(n int) map[kv.NodeID]int {
	count := make(map[kv.NodeID]int, len(l.members))
	for p := range l.partitions {
		for _, id := range l.firstOwners(Partition(p), n) {
			count[id]++
		}
	}
	return count
}

// Moved returns, for each member, the number of partitions that it must receive at replication factor n when
// the cluster changes from the layout l to next.
func (l *Layout) Moved(next *Layout, n int) map[kv.NodeID]int {
	moved := make(map[kv.NodeID]int)
	for p := range l.partitions {
		before := l.firstOwners(Partition(p), n)
		for _, id := range next.firstOwners(Partition(p), n) {
			if !slices.Contains(before, id) {
				moved[id]++
			}
		}
	}
	return moved
}
