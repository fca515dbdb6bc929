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

	// wasStretched and mayStretch say whether the old and the new layout are stretched: see [Layout.isStretched].
	wasStretched, mayStretch bool
}

// completeFor completes the outage for the change between two layouts.
func (o Outage) completeFor(from, to *Layout) Outage {
	o.wasStretched, o.mayStretch = from.isStretched && slices.ContainsFunc(o.Absent, from.IsAbsent), to.isStretched
	return o
}

// Allows reports whether a change between two layouts may finish without the absent members.
func (o Outage) Allows(from, to *Layout) bool {
	o = o.completeFor(from, to)
	if !o.isMinorityOf(from) || !o.isMinorityOf(to) || (o.wasStretched && !o.mayStretch) {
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

// findFirstAbsent returns the lowest position of an absent member, or MaxOwners if the list has none.
func (o Outage) findFirstAbsent(list ownerList) int {
	first := MaxOwners
	for _, id := range o.Absent {
		first = min(first, list.findPosition(id))
	}
	return first
}

// findPinned returns the nodes that must stay in a list. These are the absent members, and the removed nodes that may have
// acknowledged a write together with only absent members. No running member need know the n of such a write.
func (o Outage) findPinned(before ownerList) []kv.NodeID {
	pinned := slices.Clip(o.Absent)
	for _, m := range before {
		if slices.Contains(o.Gone, m.ID) && o.findFirstAbsent(before) < MaxOwners {
			pinned = append(pinned, m.ID)
		}
	}
	return pinned
}

// allowsOwners reports whether one partition's list may change without the absent members.
func (o Outage) allowsOwners(before, after ownerList) bool {
	pinned, firstAbsent := o.findPinned(before), o.findFirstAbsent(before)
	for _, id := range pinned {
		was, is := before.findPosition(id), after.findPosition(id)
		switch {
		case is > max(was, firstAbsent): // it would no longer be a replica of writes that only absent members have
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
		// Majorities still overlap if a group grows or shrinks by one, which is unavoidable when a list gets shorter.
		// That is allowed only for an n that is not in use.
		slack := 1
		if o.isInUse(n) {
			slack = 0
		}
		was, is := before.takeFirst(n), after.takeFirst(n)
		if !o.keepsMajority(was, is, pinned, matchAny, 0) || !o.keepsMajority(was, is, pinned, matchZone(zone), slack) {
			return false
		}
	}
	return true
}

// keepsMajority checks one group of a key's replicas, whose size may change by slack.
func (o Outage) keepsMajority(before, after ownerList, pinned []kv.NodeID, belongs func(*Member) bool, slack int) bool {
	if _, absent := after.countGroup(belongs, o.Absent); absent == 0 {
		return true
	}
	size, held := before.countGroup(belongs, pinned)
	nextSize, nextHeld := after.countGroup(belongs, pinned)
	// After a majority has grown by one, the pinned nodes may be only half of the group. They overlap every majority
	// only as long as the group grows no further.
	if (!o.mayStretch && 2*held > size && nextSize/2 > size/2) || (o.wasStretched && 2*held >= size && nextSize > size) {
		return false
	}
	hasMajority := 2*held > size || 2*nextHeld > nextSize
	return !hasMajority || max(size-nextSize, nextSize-size, nextHeld-held) <= slack
}

// Bypass adapts the planned successor of v, so that the change can finish without the absent members. Partitions with an
// absent replica keep all replicas that stay in the cluster, and the others follow the plan as far as possible. Bypass
// returns false if it finds no such layout.
func (v View) Bypass(planned *Layout, o Outage) (*Layout, bool) {
	for _, isStretched := range []bool{false, true} {
		l := *planned
		l.absent, l.isStretched = o.Absent, isStretched
		if next, ok := v.fillAround(l, planned, o.completeFor(v.Newest(), &l)); ok {
			return next, true
		}
	}
	return nil, false
}

// fillAround chooses the members and owners of l.
func (v View) fillAround(l Layout, planned *Layout, o Outage) (*Layout, bool) {
	from := v.Newest()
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
	for _, model := range []ownerList{o.demoteRemoved(before), before} {
		for count := kept; count <= len(before); count++ {
			for _, zones := range []ownerList{before[:count], before} {
				b := listBuilder{layout: l, list: make(ownerList, l.width), n: o.N}
				b.placePinned(model, o.findPinned(before))
				b.fillGaps(before[:count], zones, planned)
				if o.allowsOwners(before, b.list) {
					return b.list, true
				}
			}
		}
	}
	return nil, false
}

// demoteRemoved moves each removed node that is a replica for an n in use to a later position before the first absent member,
// if there is one. Its replicas can then be rebuilt. It prefers a position of the same zone, so that no zone's share changes.
func (o Outage) demoteRemoved(before ownerList) ownerList {
	list := slices.Clone(before)
	ahead := list.takeFirst(o.findFirstAbsent(list))
	inUse := ahead.takeFirst(max(o.N, o.MaxN))
	spare := ahead[len(inUse):]
	isLive := func(m *Member) bool { return !slices.Contains(o.Gone, m.ID) }
	for i, removed := range inUse {
		to := slices.IndexFunc(spare, func(m *Member) bool { return isLive(m) && m.Zone == removed.Zone })
		if to < 0 {
			to = slices.IndexFunc(spare, isLive)
		}
		if !isLive(removed) && to >= 0 {
			inUse[i], spare[to] = spare[to], removed
		}
	}
	return list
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

// fillGaps completes the list. It begins with the nodes of kept, and fills a position with a node of the zone that it has in zones.
func (b listBuilder) fillGaps(kept, zones ownerList, planned []kv.NodeID) {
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
			if i < len(zones) && m.Zone == zones[i].Zone {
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
