package ring

import (
	"math"
	"slices"
)

// balance transfers entries (slots) of the partition owner table between members, to bring each member's load
// close to its target (quota).
//
// A transfer is free if it causes no additional data to be copied, and free transfers are always allowed.
// Other transfers are made only for members that miss their quota by more than a tolerance ([stage.slackOf]),
// and bring those members exactly to their quota. For the first three owners, balance prefers chains in which
// only one transfer copies data, even if other members then use up their tolerance.
func (st *stage) balance() {
	s := newSearch(st)
	switch {
	case !st.open:
		s.applyForUnbalanced(chainFilter{moves: math.MaxInt})
	case st.first > 0:
		s.applyForUnbalanced(chainFilter{})
		s.applyForUnbalanced(chainFilter{moves: math.MaxInt, behind: true})
		s.applyForUnbalanced(chainFilter{moves: math.MaxInt})
	default:
		s.applyAll(chainFilter{})
		s.alignPositions(true)
		s.alignPositions(false)
		s.applyForUnbalanced(chainFilter{moves: 1})
		s.applyForUnbalanced(chainFilter{moves: 1, loose: true})
		s.applyForUnbalanced(chainFilter{moves: math.MaxInt})
	}
}

// slackOf returns by how many partitions the member m may miss its target load before data is moved to
// correct it. This tolerance is under 2%, well within the balance goal of 5%.
func (st *stage) slackOf(m uint16) int { return st.quota[m] / 64 }

// alignPositions improves the balance for replication factors 1 and 2, which depends on the order within
// owner lists. For each position in the list, it transfers partitions away from members that hold that
// position too often. If "both" is true, it transfers only to members that hold that position too rarely.
func (s *search) alignPositions(both bool) {
	for pos, short := range s.deficit {
		s.applyForUnbalanced(chainFilter{
			moves: 1,
			slot:  func(slot int) bool { return s.positionOf(slot) == pos },
			from:  func(u uint16) bool { return short[u] < 0 },
			to:    func(v uint16) bool { return short[v] > 0 || !both },
		})
	}
}

// applyForUnbalanced applies chains of partition transfers that match c and start or end at an unbalanced
// member, one whose load is too far from its target. Chains between two unbalanced members are applied first.
func (s *search) applyForUnbalanced(c chainFilter) {
	from, to := c, c
	from.from = func(u uint16) bool { return s.unbalanced[u] && c.canStart(u) }
	to.to = func(v uint16) bool { return s.unbalanced[v] && c.canEnd(v) }
	both := from
	both.to = to.to
	s.applyAll(both)
	s.applyAll(from)
	s.applyAll(to)
}

// chainFilter selects the chains that a search may apply. A chain evens out loads through a series of
// transfers: member u gives a slot to v, v gives one of its other slots to w, and so on. It leads from a
// member over its quota to a member under its quota. A transfer moves data if the giver owned the partition
// in the previous layout and the receiver did not.
type chainFilter struct {
	moves  int                 // maximum number of transfers in a chain that may move data
	behind bool                // transfer only to members later in the same partition's owner list
	loose  bool                // members already near their target load may also give or take partitions, within their tolerance
	slot   func(slot int) bool // selects the owner table entries that may be transferred; nil selects all
	from   func(m uint16) bool // selects the members that may start a chain of transfers; nil selects all
	to     func(m uint16) bool // selects the members that may end a chain of transfers; nil selects all
}

func (c *chainFilter) canStart(m uint16) bool { return c.from == nil || c.from(m) }

func (c *chainFilter) canEnd(m uint16) bool { return c.to == nil || c.to(m) }

// search applies chains of partition transfers between members, preferring those that move the least data and
// then the shortest. It works in phases, like Dinic's maximum flow algorithm ("Algorithm for solution of a
// problem of maximum flow in networks with power estimation", 1970). Each phase sorts the members into layers
// by breadth-first search, and then applies chains through the layers until none is left.
//
// The search first follows transfers that move no data. Only when these reach no new member does it add one
// layer of transfers that move data, starting from any layer added since it last did so.
type search struct {
	*stage
	chainFilter
	unbalanced []bool // for each member, whether its initial load was too far from its target

	layer  []int        // breadth-first search layer of each member; -1 if unreached or a dead end
	layers []*memberSet // members of each breadth-first search layer, without the dead ends
	bases  []int        // indexes into layers: 0, then each layer whose members are reached by a transfer that moves data
	next   []int        // for each member m, the index in slots[m] of the next entry that m will try to give away
	rows   []int        // partitions already changed by the chain of transfers being built
}

func newSearch(st *stage) *search {
	members := len(st.weights)
	s := &search{stage: st, unbalanced: make([]bool, members), layer: make([]int, members), next: make([]int, members)}
	for m := range s.unbalanced {
		over := st.excessLoad(uint16(m))
		s.unbalanced[m] = max(over, -over) > st.slackOf(uint16(m))
	}
	return s
}

// applyAll applies chains of partition transfers between members, until no chain that matches c is left.
func (s *search) applyAll(c chainFilter) {
	s.chainFilter = c
	for again := true; again; {
		again = s.findLayers() && s.applyChains()
	}
}

func (s *search) canGive(u uint16) bool { return s.excessLoad(u) > -s.toleranceOf(u) && s.canStart(u) }

func (s *search) canTake(v uint16) bool { return s.excessLoad(v) < s.toleranceOf(v) && s.canEnd(v) }

func (s *search) toleranceOf(m uint16) int {
	if s.loose && !s.unbalanced[m] {
		return s.slackOf(m)
	}
	return 0
}

// findLayers runs a breadth-first search over possible partition transfers, starting from the members that
// can give one away. It adds layers until one contains a member that can take a partition, and reports
// whether it found one.
func (s *search) findLayers() bool {
	rest, takers := s.startLayers()
	if takers == 0 {
		return false
	}
	for moves := 0; ; moves++ {
		base := s.bases[moves]
		for len(s.layers[len(s.layers)-1].zones) > 0 {
			if s.addLayer(s.layers[len(s.layers)-1:], false, rest) {
				return true
			}
		}
		if len(s.layers)-1 == base || moves == s.moves {
			return false
		}
		s.bases = append(s.bases, len(s.layers))
		if s.addLayer(s.layers[base:], true, rest) {
			return true
		}
	}
}

// startLayers begins the breadth-first search: layer 0 holds the members that can give a partition away. It
// returns the other members, and how many of them can take a partition.
func (s *search) startLayers() (rest *memberSet, takers int) {
	givers, rest := s.newMemberSet(), s.newMemberSet()
	for z, members := range s.zones {
		for _, m := range members {
			s.layer[m], s.next[m] = -1, 0
			if s.canGive(m) {
				s.layer[m] = 0
				givers.add(z, m)
				continue
			}
			rest.add(z, m)
			if s.canTake(m) {
				takers++
			}
		}
	}
	s.layers, s.bases = append(s.layers[:0], givers), append(s.bases[:0], 0)
	return rest, takers
}

// addLayer adds one layer to the breadth-first search. It consists of the unreached members (rest) that can
// receive a partition from a member of the layers in "from". It reports whether any of them has room to keep
// the partition, which ends a chain of transfers.
func (s *search) addLayer(from []*memberSet, moving bool, rest *memberSet) (found bool) {
	layer := s.newMemberSet()
	reach := func(v uint16) offerResult {
		if s.layer[v] < 0 {
			s.layer[v] = len(s.layers)
			layer.add(s.zoneOf[v], v)
			found = found || s.canTake(v)
		}
		return offerDropped
	}
	for _, c := range from {
		for _, z := range c.zones {
			for _, u := range c.byZone[z] {
				for _, slot := range s.slots[u] {
					if len(rest.zones) > 0 && s.mayChange(slot) {
						s.offerSlot(slot, moving, -1, rest, reach)
					}
				}
			}
		}
	}
	s.layers = append(s.layers, layer)
	return found
}

// applyChains applies chains of partition transfers along the layers that findLayers built, until none is
// left. It reports whether it applied any.
func (s *search) applyChains() (applied bool) {
	for _, z := range s.layers[0].zones {
		for _, u := range s.layers[0].byZone[z] {
			for s.canGive(u) && s.giveOne(u) {
				applied = true
			}
		}
	}
	return applied
}

// giveOne transfers one partition of the member u to a member in a later search layer. The receiver must be
// below its target load, or pass on one of its own partitions in turn. It reports whether it succeeded.
func (s *search) giveOne(u uint16) bool {
	free := s.layer[u] + 1
	base, _ := slices.BinarySearch(s.bases, free) // index in s.bases of the next layer that is reached by a transfer that moves data
	for ; s.next[u] < len(s.slots[u]); s.next[u]++ {
		slot := s.slots[u][s.next[u]]
		if !s.mayChange(slot) {
			continue
		}
		v := none
		if free < len(s.layers) && (base == len(s.bases) || free < s.bases[base]) {
			v = s.giveTo(slot, false, free)
		}
		if v == none && base < len(s.bases) {
			v = s.giveTo(slot, true, s.bases[base])
		}
		if v != none {
			s.transferSlot(slot, v)
			return true
		}
	}
	return false
}

// giveTo returns a member of the given search layer that can take over slot, an entry of the partition owner
// table, or the constant none. In every layer but the last, the member must first make room by giving one of
// its own entries to a later layer.
func (s *search) giveTo(slot int, moving bool, layer int) uint16 {
	s.rows = append(s.rows, slot/s.width)
	defer func() { s.rows = s.rows[:len(s.rows)-1] }()
	return s.offerSlot(slot, moving, layer, s.layers[layer], func(v uint16) offerResult {
		last := layer == len(s.layers)-1
		if last && s.canTake(v) || !last && s.giveOne(v) {
			return offerAccepted
		}
		s.layer[v] = -1
		return offerDropped
	})
}

// mayChange reports whether slot, an entry of the partition owner table, may be transferred. A chain of
// transfers changes each partition at most once, because two changes together might put too many of its
// owners in one zone.
func (s *search) mayChange(slot int) bool {
	return (s.slot == nil || s.slot(slot)) && !slices.Contains(s.rows, slot/s.width)
}

// offerResult is the result of trying to transfer a partition to a member.
type offerResult int

const (
	offerDropped  offerResult = iota // the member declines and is removed from the candidates; try the next
	offerSkipped                     // the member cannot receive this transfer, but stays a candidate; try the next
	offerAccepted                    // the member takes the partition
)

// offerSlot looks for a member to take over slot, an entry of the partition owner table. It calls offer for
// the candidates in c, the members of one search layer, and returns the first that accepts, or the constant
// none. If moving is true, it considers transfers that move data, and otherwise those that move none.
func (s *search) offerSlot(slot int, moving bool, layer int, c *memberSet, offer func(uint16) offerResult) uint16 {
	row, before := s.rowOf(slot), s.previousOwners(slot)
	had := slices.Contains(before, s.table[slot])
	switch {
	case moving && !had:
		return none
	case s.behind || !s.open:
		return s.offerToMembers(slot, row[s.n:s.limit], layer, func(v uint16) offerResult {
			if had && !moving && !slices.Contains(before, v) {
				return offerSkipped
			}
			return offer(v)
		})
	case had && !moving:
		return s.offerToMembers(slot, before, layer, offer)
	}
	owners, from := row[:s.n], s.zoneOf[s.table[slot]]
	for i := 0; i < len(c.zones); i++ {
		z := c.zones[i]
		if !s.zoneRuleAllows(owners, from, z) {
			continue
		}
		if v := c.offerInZone(z, owners, offer); v != none {
			return v
		}
		if len(c.byZone[z]) == 0 {
			c.zones = slices.Delete(c.zones, i, i+1)
			i--
		}
	}
	return none
}

// previousOwners returns the first n owners of slot's partition in the previous layout.
func (s *search) previousOwners(slot int) []uint16 {
	return s.oldRow(slot / s.width)[:min(s.n, s.oldWidth)]
}

// offerToMembers offers slot, an entry of the partition owner table, to those of the listed members that are
// in the given search layer. It returns the first that accepts, or none.
func (s *search) offerToMembers(slot int, members []uint16, layer int, offer func(uint16) offerResult) uint16 {
	owners, from := s.rowOf(slot)[:s.n], s.zoneOf[s.table[slot]]
	for _, v := range members {
		if v == none || s.layer[v] != layer || slices.Contains(owners, v) || !s.zoneRuleAllows(owners, from, s.zoneOf[v]) {
			continue
		}
		if offer(v) == offerAccepted {
			return v
		}
	}
	return none
}

// zoneRuleAllows reports whether the first n owners of a partition stay evenly spread over zones if an owner
// in the zone "from" is replaced by one in the zone "to".
func (s *search) zoneRuleAllows(owners []uint16, from, to int) bool {
	return from == to ||
		s.countInZone(owners, to) < s.rule.most[to] && s.countInZone(owners, from) > s.rule.least[from]
}

func (s *search) countInZone(owners []uint16, zone int) int {
	n := 0
	for _, o := range owners {
		if s.zoneOf[o] == zone {
			n++
		}
	}
	return n
}

// memberSet is a set of member indexes, grouped by zone.
type memberSet struct {
	byZone [][]uint16
	zones  []int // zones that have members in the set
}

func (s *search) newMemberSet() *memberSet { return &memberSet{byZone: make([][]uint16, len(s.zones))} }

func (c *memberSet) add(z int, m uint16) {
	if len(c.byZone[z]) == 0 {
		c.zones = append(c.zones, z)
	}
	c.byZone[z] = append(c.byZone[z], m)
}

// offerInZone offers a partition to the set's members in zone z, except those that already own it. It removes
// the members that decline from the set, and returns the first that accepts, or none.
func (c *memberSet) offerInZone(z int, owners []uint16, offer func(uint16) offerResult) uint16 {
	members := c.byZone[z]
	for i := 0; i < len(members); {
		v := members[i]
		switch {
		case slices.Contains(owners, v):
			i++
		case offer(v) == offerAccepted:
			c.byZone[z] = members
			return v
		default:
			last := len(members) - 1
			members[i], members = members[last], members[:last]
		}
	}
	c.byZone[z] = members
	return none
}
