package ring

import "slices"

// assignHoles chooses an owner for each empty entry in the partitions' owner lists. It tries, in order:
//
//   - A member that owned the partition in the previous layout.
//   - A random member that has too few partitions. Each list position (first owner, second owner and so on)
//     has its own [deck] of such members. A member that is k partitions short appears k times in the deck.
//   - The eligible member with the least excess load. [stage.balance] corrects any overload later.
func (st *stage) assignHoles(holes []int) {
	holes = st.fillHoles(holes, st.findPreviousOwner)
	decks := make([]*deck, st.n-st.first)
	for i := range decks {
		decks[i] = newDeck(st.deficit[i], st.zoneOf, uint64(st.first+i))
	}
	holes = st.fillHoles(holes, func(slot int) uint16 {
		row := st.rowOf(slot)[:st.n]
		return decks[st.positionOf(slot)].drawCard(func(m uint16) bool { return st.excessLoad(m) < 0 && st.canJoin(row, m) })
	})
	st.fillHoles(holes, st.leastLoaded)
}

// fillHoles calls choose to pick an owner for each empty entry of the owner table. holes lists the indexes of
// those entries. It returns the indexes for which choose found no owner.
func (st *stage) fillHoles(holes []int, choose func(slot int) uint16) (left []int) {
	for _, slot := range holes {
		if m := choose(slot); m != none {
			st.fillSlot(slot, m)
		} else {
			left = append(left, slot)
		}
	}
	return left
}

// findPreviousOwner tries to fill an empty entry of the owner table with a member that owned the same
// partition in the previous layout. The member must not be overloaded or break the zone rule. If there is no
// such member, the result is the constant none.
//
// Previous owners are preferred because they need less copying. One of the first n owners already has all the
// data. A later owner has at least the keys whose replication factor exceeds n.
func (st *stage) findPreviousOwner(slot int) uint16 {
	row, pos := st.rowOf(slot)[:st.n], st.positionOf(slot)
	for i, m := range st.oldRow(slot / st.width) {
		if m == none {
			continue
		}
		wanted := st.excessLoad(m) < 0 && st.deficit[pos][m] > 0
		if i < st.n {
			wanted = st.excessLoad(m) < st.slackOf(m)
		}
		if wanted && st.canJoin(row, m) {
			return m
		}
	}
	return none
}

// leastLoaded picks an owner for an empty entry of the owner table. Among the eligible members, it returns
// the one with the smallest [stage.excessLoad].
func (st *stage) leastLoaded(slot int) uint16 {
	row, best := st.rowOf(slot)[:st.n], none
	for _, zone := range st.zones {
		for _, m := range zone {
			if (best == none || st.excessLoad(m) < st.excessLoad(best)) && st.canJoin(row, m) {
				best = m
			}
		}
	}
	return best
}

// deck is a shuffled pile of member indexes ("cards"), from which partition owners are drawn. Shuffling makes
// each member share partitions with many others, which can then all help to rebuild it after a failure. A
// member that cannot own the current partition is set aside, grouped by zone, and tried again for later
// partitions.
type deck struct {
	pile    []uint16
	zoneOf  []int
	waiting [][]uint16 // waiting[z] lists the members of zone z that were drawn but did not fit, and will be tried again
	zones   []int      // indexes of the nonempty lists in waiting
}

// lookahead limits the search among the members that did not fit earlier partitions. For each partition,
// drawCard tries at most this many of them per zone.
const lookahead = 16

func newDeck(short, zoneOf []int, seed uint64) *deck {
	d := &deck{zoneOf: zoneOf, waiting: make([][]uint16, slices.Max(zoneOf)+1)}
	for m, count := range short {
		for range count {
			d.pile = append(d.pile, uint16(m))
		}
	}
	shuffle(d.pile, seed)
	return d
}

// drawCard picks the next owner for a partition: it returns a member for which fits is true, and removes that
// entry from the deck. If no member fits, it returns the constant none. Members that earlier calls rejected
// are tried first, starting with the zone that has the most rejected members. The untried members follow, in
// random order.
func (d *deck) drawCard(fits func(uint16) bool) uint16 {
	zone, card := -1, 0
	for _, z := range d.zones {
		cards := d.waiting[z]
		if zone >= 0 && len(cards) <= len(d.waiting[zone]) {
			continue
		}
		if i := slices.IndexFunc(cards[:min(lookahead, len(cards))], fits); i >= 0 {
			zone, card = z, i
		}
	}
	if zone >= 0 {
		return d.drawWaiting(zone, card)
	}
	for len(d.pile) > 0 {
		m := d.pile[0]
		d.pile = d.pile[1:]
		if fits(m) {
			return m
		}
		d.setAside(m)
	}
	return none
}

func (d *deck) setAside(m uint16) {
	z := d.zoneOf[m]
	if len(d.waiting[z]) == 0 {
		d.zones = append(d.zones, z)
	}
	d.waiting[z] = append(d.waiting[z], m)
}

func (d *deck) drawWaiting(zone, card int) uint16 {
	cards := d.waiting[zone]
	m := cards[card]
	cards[card] = cards[0]
	d.waiting[zone] = cards[1:]
	if len(cards) == 1 {
		d.zones = slices.DeleteFunc(d.zones, func(z int) bool { return z == zone })
	}
	return m
}
