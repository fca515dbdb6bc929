package ring

import (
	"math"
	"slices"
)

// balance reassigns partitions between members until each member owns close to its fair share.
//
// A reassignment that causes no extra copying of data is always allowed. One that copies data is made only
// for a member that misses its share by more than [stage.slackOf]. Such a member is then brought exactly to
// its share.
//
// Reassignments can form a chain: A gives a partition to B, and B gives another to C. Each link may require a
// copy. When it chooses the partitions' first three owners, balance tries chains with a single copy before
// costlier ones. It does so even if that leaves other members slightly off their shares.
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

// alignPositions evens out how often each member is a partition's first owner, second owner and so on. This
// improves the balance for replication factors 1 and 2. For each position in turn, it takes partitions from
// members that hold that position too often. If both is true, it gives them only to members that hold the
// position too rarely.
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

// applyForUnbalanced moves partitions to or from the members whose load is too far from their fair share, as
// far as the filter c allows. Moves that correct two such members at once come first.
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

// chainFilter restricts how a search may move load from an overloaded member to an underloaded one.
//
// A transfer replaces one owner of a partition with another member. A chain is a series of transfers: A gives
// a partition to B, B gives a different one to C, and so on. Only the first and last members' loads change. A
// transfer moves data if the giver owned the partition in the previous layout and the receiver did not.
type chainFilter struct {
	moves  int                 // maximum number of transfers in one chain that may move data
	behind bool                // only promote members that are already further down the partition's preference list
	loose  bool                // members that are close to their fair share may gain or lose partitions too, if they stay close
	slot   func(slot int) bool // reports whether the owner at placement.table[slot] may be replaced; nil allows all
	from   func(m uint16) bool // reports whether member m may end up with fewer partitions; nil allows all
	to     func(m uint16) bool // reports whether member m may end up with more partitions; nil allows all
}

func (c *chainFilter) canStart(m uint16) bool { return c.from == nil || c.from(m) }

func (c *chainFilter) canEnd(m uint16) bool { return c.to == nil || c.to(m) }

// search moves partitions from overloaded to underloaded members, possibly through intermediate members (a
// chain; see [chainFilter]). It prefers the cheapest chains, and then the shortest. A transfer is free if it
// adds no copying compared with the previous layout: the receiver already has the partition's data, or the
// giver never had it. Any other transfer costs one copy.
//
// The search works in phases, like Dinic's maximum flow algorithm ("Algorithm for solution of a problem of
// maximum flow in networks with power estimation", 1970). Each phase runs a breadth-first search from the
// overloaded members, which groups the members into layers by distance. It then applies chains through the
// layers until none is left.
//
// The breadth-first search alternates between two steps. It follows free transfers until they reach no new
// member. Then it adds one layer of transfers that cost a copy, starting from all members that it has reached
// since the last such step.
type search struct {
	*stage
	chainFilter
	unbalanced []bool // for each member, whether its initial load was too far from its target

	layer  []int        // breadth-first search layer of each member; -1 if unreached or a dead end
	layers []*memberSet // the members that may still take a partition, grouped by their depth in the breadth-first search
	// bases records where the breadth-first search had to allow one more copy of data. Reaching a member in
	// the layer bases[k] or later takes at least k copies of partitions to new owners. bases[0] is 0.
	bases []int
	next  []int // for each member, how many of its partitions the search has already failed to give away
	rows  []int // partitions (table rows) whose owners the current search path already changes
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

// applyAll moves partitions from overloaded to underloaded members until the filter c allows no further move.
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

// addLayer extends the breadth-first search by one level. The new layer holds those members of rest (the
// unvisited members) that can receive a partition from a member in from. addLayer reports whether the search
// has reached its goal: a member with room for another partition.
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

// applyChains lets each overloaded member give away as many partitions as it can, along the paths that the
// breadth-first search in findLayers has found. It reports whether any partition changed owners.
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

// giveOne transfers one partition from the member u to a member deeper in the breadth-first search, and
// reports whether it succeeded. The receiver must be below its fair share, or must in turn pass on one of its
// own partitions.
func (s *search) giveOne(u uint16) bool {
	free := s.layer[u] + 1
	// Find the two layers of the search that can receive a partition from u. A transfer that copies no data
	// leads to the next layer. A transfer that copies data leads to the first layer that costs one more copy,
	// s.bases[base].
	base, _ := slices.BinarySearch(s.bases, free)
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

// giveTo finds a member to take over a partition from the owner at s.table[slot]. It returns that member, or
// the constant none.
//
// The candidates are the members at the given depth (layer) of the breadth-first search. At the greatest
// depth, a candidate must have room for another partition. At any other depth, it must first pass on one of
// its own partitions.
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

// mayChange reports whether the search may replace the owner at the given index of the owner table. One
// search path changes each partition at most once, because two changes together might put too many of the
// partition's owners in one zone.
func (s *search) mayChange(slot int) bool {
	return (s.slot == nil || s.slot(slot)) && !slices.Contains(s.rows, slot/s.width)
}

// offerResult is the result of trying to transfer a partition to a member.
type offerResult int

const (
	offerDropped  offerResult = iota // the member cannot take any partition; do not offer it another
	offerSkipped                     // the member cannot take this partition, but may be offered others
	offerAccepted                    // the member takes the partition
)

// offerSlot looks for a member to take over a partition from the owner at s.table[slot]. It calls offer for
// each eligible member of c, and returns the first that offer accepts, or else the constant none.
//
// layer is the depth of those members in the breadth-first search. moving selects the kind of transfer to
// look for: one that requires copying the partition's data, or one that does not.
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

// offerToMembers looks among the listed members for one to take over a partition from the owner at
// s.table[slot]. It returns the first that offer accepts, or else the constant none. It skips members that
// are not at the given search depth, already own the partition, or would unbalance its spread over zones.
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
	zones  []int // indexes of the nonempty lists in byZone
}

func (s *search) newMemberSet() *memberSet { return &memberSet{byZone: make([][]uint16, len(s.zones))} }

func (c *memberSet) add(z int, m uint16) {
	if len(c.byZone[z]) == 0 {
		c.zones = append(c.zones, z)
	}
	c.byZone[z] = append(c.byZone[z], m)
}

// offerInZone looks for a new owner of a partition in zone z. It calls offer for each of c's members in that
// zone, except the current owners. It returns the first member for which offer returns offerAccepted, or else
// the constant none. Members with any other result are removed from c.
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
