package ring

import (
	"slices"

	"github.com/starling-kv/starling/kv"
)

// A topology change can finish without members that are down, if they keep their positions in every preference list.
// The first n owners then include the same absent members before and after the change, for every n. A write that only
// they have is still on its replicas, and a quorum that only they form is still a quorum. All other writes are on a
// member that takes part, and so reach all other owners. internal/rebalance/DESIGN.md has the full argument.

// Absent returns the members that were down when the layout was planned, in ascending order. The change to the layout
// may finish without them. Requests treat them like any other member. The caller must not modify the slice.
func (l *Layout) Absent() []kv.NodeID { return l.absent }

// IsAbsent reports whether [Layout.Absent] lists the node.
func (l *Layout) IsAbsent(id kv.NodeID) bool { return slices.Contains(l.absent, id) }

func (l *Layout) lacksMember(id kv.NodeID) bool {
	_, is := l.Member(id)
	return !is
}

// IsPlaceholder reports whether m only holds the positions of a removed node. That node may have acknowledged a write
// together with an absent member. A live node in its position would lack the write, and yet complete a read quorum.
func (m Member) IsPlaceholder() bool { return m.State == StateDown && m.Name == m.toPlaceholder().Name }

// toPlaceholder frees the member's name and address for other nodes.
func (m Member) toPlaceholder() Member {
	m.Name, m.Address, m.State = "removed-"+m.ID.String(), m.ID.String()+".invalid:1", StateDown
	return m
}

// Outage describes the nodes that take no part in a topology change.
type Outage struct {
	Absent []kv.NodeID // members that are down and may return, in ascending order
	Gone   []kv.NodeID // nodes that have been removed permanently
	N      int         // the default replication factor
	MaxN   int         // the highest replication factor of any record on the other members
}

// Allows reports whether a change between two layouts may finish without the absent members.
func (o Outage) Allows(from, to *Layout) bool {
	if !o.isMinorityOf(from) || !o.isMinorityOf(to) {
		return false
	}
	for p := range from.partitions {
		if !o.allowsOwners(from.listOwners(p), to.listOwners(p)) {
			return false
		}
	}
	return true
}

// isMinorityOf reports whether the absent members fall short of a majority even with one more node. Otherwise a node that
// has lost its disk could restart with only their help, and serve requests with them under a retired layout.
func (o Outage) isMinorityOf(l *Layout) bool {
	members := slices.DeleteFunc(slices.Clone(l.members), func(m Member) bool { return slices.Contains(o.Gone, m.ID) })
	return 2*(len(o.Absent)+1) <= len(members)
}

// ownerList is a preference list, or a part of one.
type ownerList []*Member

func (l *Layout) listOwners(p int) ownerList {
	list := make(ownerList, l.width)
	for i := range list {
		list[i] = &l.members[l.slots[p*l.width+i]]
	}
	return list
}

func (list ownerList) takeFirst(n int) ownerList { return list[:min(n, len(list))] }

// findPosition returns the index of a node, or MaxOwners if it is not in the list.
func (list ownerList) findPosition(id kv.NodeID) int {
	if i := slices.IndexFunc(list, func(m *Member) bool { return m != nil && m.ID == id }); i >= 0 {
		return i
	}
	return MaxOwners
}

// countGroup returns how many owners belong to a group, and how many of those are among the given nodes.
func (list ownerList) countGroup(belongs func(*Member) bool, ids []kv.NodeID) (size, among int) {
	for _, m := range list {
		if m == nil || !belongs(m) {
			continue
		}
		size++
		if slices.Contains(ids, m.ID) {
			among++
		}
	}
	return size, among
}

func matchAny(*Member) bool { return true }

func matchZone(zone string) func(*Member) bool {
	return func(m *Member) bool { return m.Zone == zone }
}

func (o Outage) isInUse(n int) bool { return n <= max(o.N, o.MaxN) }

// findPinned returns the nodes whose positions in a list must not change. These are the absent members, and the removed
// nodes that may have acknowledged a write together with only absent members.
func (o Outage) findPinned(before ownerList) []kv.NodeID {
	pinned, absent := o.Absent, 0
	var gone []kv.NodeID
	for i, m := range before {
		switch {
		case slices.Contains(o.Absent, m.ID):
			absent++
		case slices.Contains(o.Gone, m.ID):
			gone = append(gone, m.ID)
		}
		if n := i + 1; absent > 0 && (o.isInUse(n) || 2*(absent+len(gone)) > n) {
			pinned = slices.Concat(o.Absent, gone)
		}
	}
	return pinned
}

// allowsOwners reports whether one partition's list may change without the absent members.
func (o Outage) allowsOwners(before, after ownerList) bool {
	pinned := o.findPinned(before)
	for _, id := range pinned {
		was, is := before.findPosition(id), after.findPosition(id)
		switch {
		case is > was: // it would no longer be a replica of writes that only it has
			return false
		case is < was && o.isInUse(is+1): // it would count for records that it has never received
			return false
		case was < MaxOwners && before[was].Zone != after[is].Zone:
			return false
		case is < MaxOwners && !o.keepsMajorities(before, after, pinned, after[is].Zone):
			return false
		}
	}
	// A placeholder stores nothing, so it must not displace a replica.
	return !slices.ContainsFunc(after, func(m *Member) bool {
		return m.IsPlaceholder() && after.findPosition(m.ID) < min(before.findPosition(m.ID), max(o.N, o.MaxN))
	})
}

// keepsMajorities reports whether a majority that consists only of pinned nodes overlaps every majority of the other
// list, both among all replicas and within a zone.
func (o Outage) keepsMajorities(before, after ownerList, pinned []kv.NodeID, zone string) bool {
	for n := 1; n <= max(len(before), len(after)); n++ {
		keeps := func(belongs func(*Member) bool, slack int) bool {
			size, held := before.takeFirst(n).countGroup(belongs, pinned)
			nextSize, nextHeld := after.takeFirst(n).countGroup(belongs, pinned)
			hasMajority := 2*held > size || 2*nextHeld > nextSize
			return !hasMajority || max(size-nextSize, nextSize-size, nextHeld-held) <= slack
		}
		// Majorities still overlap if a group grows or shrinks by one, which is unavoidable when a list gets shorter.
		// Such steps could add up over several changes, so they are allowed only for an n that is not in use.
		slack := 1
		if o.isInUse(n) {
			slack = 0
		}
		if !keeps(matchAny, 0) || !keeps(matchZone(zone), slack) {
			return false
		}
	}
	return true
}

// Bypass adapts the planned successor of v, so that the change can finish without the absent members. Partitions with an
// absent replica keep all replicas that stay in the cluster, and the others follow the plan as far as possible. Bypass
// returns false if it finds no such layout.
func (v View) Bypass(planned *Layout, o Outage) (*Layout, bool) {
	from, l := v.Newest(), *planned
	l.absent = o.Absent
	l.members = slices.Concat(planned.members, o.listPlaceholders(from))
	slices.SortFunc(l.members, byID)
	if len(l.absent) == 0 || checkHeader(&l) != nil {
		return nil, false
	}
	l.width, l.slots = min(MaxOwners, countOwners(l.members)), nil
	for p := range l.partitions {
		owners, ok := o.chooseOwners(&l, from.listOwners(p), planned.Owners(Partition(p)))
		if !ok {
			return nil, false
		}
		for _, m := range owners {
			index, _ := slices.BinarySearchFunc(l.members, m.ID, compareID)
			l.slots = append(l.slots, uint16(index))
		}
	}
	next := v.finishLayout(l)
	return next, o.Allows(from, next)
}

// listPlaceholders returns a placeholder for each removed member of l that is pinned in some partition.
func (o Outage) listPlaceholders(l *Layout) (placeholders []Member) {
	pinned := make(map[kv.NodeID]bool)
	for p := range l.partitions {
		for _, id := range o.findPinned(l.listOwners(p)) {
			pinned[id] = true
		}
	}
	for _, m := range l.members {
		if pinned[m.ID] && slices.Contains(o.Gone, m.ID) {
			placeholders = append(placeholders, m.toPlaceholder())
		}
	}
	return placeholders
}

// chooseOwners returns a partition's list in the new layout l. It keeps ever more of the old list until the result is allowed.
func (o Outage) chooseOwners(l *Layout, before ownerList, planned []kv.NodeID) (ownerList, bool) {
	kept := 0
	if _, absent := before.takeFirst(o.N).countGroup(matchAny, o.Absent); absent > 0 {
		kept = min(o.N, len(before))
	}
	for ; kept <= len(before); kept++ {
		b := listBuilder{layout: l, list: make(ownerList, l.width), n: o.N}
		b.placePinned(before, o.findPinned(before))
		b.fillGaps(before[:kept], planned)
		if o.allowsOwners(before, b.list) {
			return b.list, true
		}
	}
	return nil, false
}

// listBuilder fills one preference list of a layout with absent members.
type listBuilder struct {
	layout *Layout
	list   ownerList // nil at the positions that are still open
	n      int       // the default replication factor
}

// findUnplaced returns the member with the given ID, or nil if it cannot be added to the list.
func (b listBuilder) findUnplaced(id kv.NodeID) *Member {
	i, found := slices.BinarySearchFunc(b.layout.members, id, compareID)
	if !found || b.layout.members[i].Weight == 0 || b.list.findPosition(id) < MaxOwners {
		return nil
	}
	return &b.layout.members[i]
}

// placePinned gives the pinned nodes their old positions, or the last ones if the list has become too short for that.
func (b listBuilder) placePinned(before ownerList, pinned []kv.NodeID) {
	last := len(b.list) - 1
	for i, old := range slices.Backward(before) {
		if m := b.findUnplaced(old.ID); m != nil && last >= 0 && slices.Contains(pinned, m.ID) {
			last = min(last, i)
			b.list[last] = m
			last--
		}
	}
}

// fillGaps completes the list. Its beginning follows kept, and replaces a departed node by one of the same zone.
func (b listBuilder) fillGaps(kept ownerList, planned []kv.NodeID) {
	for i, old := range kept.takeFirst(len(b.list)) {
		if m := b.findUnplaced(old.ID); b.list[i] == nil && m != nil && !m.IsPlaceholder() {
			b.list[i] = m
		}
	}
	for i := range b.list {
		if b.list[i] != nil {
			continue
		}
		b.list[i] = b.chooseCheapest(planned, func(m *Member) int {
			if i < len(kept) && m.Zone == kept[i].Zone {
				return -1
			}
			sameZone, _ := b.list.takeFirst(max(i, b.n)).countGroup(matchZone(m.Zone), nil)
			return sameZone
		})
	}
}

// chooseCheapest returns the first planned owner with the lowest cost. If none is left, it takes any other member, and
// only as a last resort one that is down.
func (b listBuilder) chooseCheapest(planned []kv.NodeID, cost func(*Member) int) (best *Member) {
	isDown := func(m *Member) bool { return m.IsPlaceholder() || b.layout.IsAbsent(m.ID) }
	for _, id := range planned {
		if m := b.findUnplaced(id); m != nil && !isDown(m) && (best == nil || cost(m) < cost(best)) {
			best = m
		}
	}
	for i := 0; i < len(b.layout.members) && (best == nil || isDown(best)); i++ {
		if m := b.findUnplaced(b.layout.members[i].ID); m != nil {
			best = m
		}
	}
	return best
}
