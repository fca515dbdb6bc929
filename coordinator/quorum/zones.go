package quorum

import (
	"slices"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// checkZone rejects a local quorum in a zone that has no replica of the key.
func (p Plan) checkZone(what string, c Count) error {
	if c.zone == "" {
		return invalidCount("%s=local_quorum: the contacted node has no zone: send the request to a member that was started with --zone, "+
			"or use %s=quorum", what, what)
	}
	for i, l := range p.View.Active() {
		if len(inZone(l, p.Groups[i], c.zone)) > 0 {
			return nil
		}
	}
	return invalidCount("%s=local_quorum: none of the %d replicas of the key is in the contacted node's zone %s: "+
		"send the request to a node in another zone, raise n, or use %s=quorum", what, len(p.Groups[0]), c.zone, what)
}

// NewTally returns a Tally that counts the replies of the key's replicas toward c, taking zones into account.
//
// The count each_quorum needs a majority in every zone. That is also a majority of all replicas, so it
// overlaps with every other quorum.
//
// The count local_quorum needs a majority in one zone. It is guaranteed to overlap only with requests that
// also reach a majority in that zone. If a ring layout has no replica in the zone, local_quorum needs a
// majority of all the layout's replicas instead.
func (p Plan) NewTally(c Count) *Tally {
	t := p.NewZonelessTally(c)
	if !c.ByZone() {
		return t
	}
	t.need, t.minReplies, t.groups, t.groupNeeds = Quorum, 0, nil, nil
	layouts := p.View.Active()
	for i, owners := range p.Groups {
		l, zones := layouts[i%len(layouts)], []string{c.zone}
		if c.kind == countEachQuorum {
			zones = zonesOf(l, owners)
		}
		needed := 0
		for _, zone := range zones {
			group, label := inZone(l, owners, zone), "in zone "+zone+" "
			switch {
			case len(group) == 0:
				group, label = owners, "of all replicas "
			case zone == "":
				label = "among nodes without a zone "
			}
			t.groups, t.labels = append(t.groups, group), append(t.labels, label)
			needed += neededIn(Quorum, group)
		}
		t.minReplies = max(t.minReplies, needed)
	}
	return t
}

// inZone returns the nodes in owners that are in the given zone.
func inZone(l *ring.Layout, owners []kv.NodeID, zone string) (in []kv.NodeID) {
	for _, id := range owners {
		if m, _ := l.Member(id); m.Zone == zone {
			in = append(in, id)
		}
	}
	return in
}

// zonesOf returns the distinct zones of the nodes in owners. All nodes without a zone count as one zone.
func zonesOf(l *ring.Layout, owners []kv.NodeID) (zones []string) {
	for _, id := range owners {
		if m, _ := l.Member(id); !slices.Contains(zones, m.Zone) {
			zones = append(zones, m.Zone)
		}
	}
	return zones
}

// CanReplace reports whether a fallback node (the argument by) may count in place of the replica owner. For
// each_quorum and local_quorum, both must be in the same zone.
func (p Plan) CanReplace(c Count, by, owner kv.NodeID) bool {
	if !c.ByZone() {
		return true
	}
	a, _ := p.View.Member(by)
	b, _ := p.View.Member(owner)
	return a.Zone == b.Zone
}

// NextFallback removes and returns the first node in list that may substitute for the replica owner. It
// returns zero if there is none.
func (p Plan) NextFallback(c Count, owner kv.NodeID, list *[]kv.NodeID) kv.NodeID {
	i := slices.IndexFunc(*list, func(id kv.NodeID) bool { return p.CanReplace(c, id, owner) })
	if i < 0 {
		return 0
	}
	id := (*list)[i]
	*list = slices.Delete(*list, i, i+1)
	return id
}

// OrderHomes returns the key's replicas in the order in which they are tried as its home: the preferred ones, and then the
// others, each in layout order. The caller must not modify the slice.
func (p Plan) OrderHomes(preferred bucket.HomePreference) []kv.NodeID {
	owners := p.View.Owners(p.Partition, p.N)
	if preferred.Zone == "" {
		return owners
	}
	newest := p.View.Newest().Owners(p.Partition)
	rank := func(id kv.NodeID) int {
		if m, _ := p.View.Member(id); m.Zone == preferred.Zone && slices.Contains(newest[:min(preferred.N, len(newest))], id) {
			return 0
		}
		return 1
	}
	owners = slices.Clone(owners)
	slices.SortStableFunc(owners, func(a, b kv.NodeID) int { return rank(a) - rank(b) })
	return owners
}
