package ring

import "slices"

// assignHoles chooses an owner for each empty entry in the partitions' owner lists. It tries, in order:
//
//   - A member that owned the partition in the previous layout.
//   - A random member that has too few partitions. The more partitions a member lacks, the likelier it is to
//     be chosen. First owners, second owners and so on are drawn separately.
//   - The least overloaded member that is eligible. [stage.balance] corrects the overload later.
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

// findPreviousOwner looks for a member to fill an empty entry in a partition's owner list, among those that
// owned the partition in the previous layout. The member must have room, and the owners must stay evenly
// spread over zones. If there is no such member, the result is the constant none.
//
// A previous owner needs less data copied to it. Even one that was far down the list holds the keys with a
// high replication factor.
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

// leastLoaded picks an owner for an empty entry in a partition's owner list. It returns the eligible member
// that has the fewest partitions beyond its fair share.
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
	waiting [][]uint16 // by zone, the members that could not take the partition they were drawn for, and will be tried again
	zones   []int      // indexes of the nonempty lists in waiting
}

// lookahead limits the time spent on retrying members that could not be given an earlier partition. When
// [deck.drawCard] picks an owner, it retries at most this many such members per zone.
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
