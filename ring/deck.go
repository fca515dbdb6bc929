package ring

import "slices"

// assignHoles gives an owner to each empty entry (slot) of the partition owner table. It tries, in order:
//
//   - The partition's previous owners.
//   - Members drawn from a shuffled [deck]. Each position in the owner list has its own deck, in which a
//     member appears once for each partition that it still needs at that position.
//   - The least overloaded eligible member. [stage.balance] corrects the overload later.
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

// fillHoles assigns each empty slot (entry) of the partition owner table to the member that the function
// choose returns. It returns the slots for which choose found no member.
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

// findPreviousOwner looks for a member to fill an empty entry (slot) of the owner table, among the
// partition's owners in the previous layout. It returns the constant none if no such member fits. A previous
// owner needs less copying: it has all the data if it was among the first n owners, and otherwise the keys
// with a larger replication factor.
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

// leastLoaded returns the member with the lowest load relative to its target load, among those that may fill
// the given slot (entry) of the partition owner table.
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
	waiting [][]uint16 // by zone, members that were drawn but set aside because they did not fit the partition
	zones   []int      // zones that have set-aside members
}

// lookahead limits how many of a zone's set-aside members drawCard tries for one partition.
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

// drawCard removes from the deck and returns a member for which fits returns true. It returns the constant
// none if there is no such member. It first tries the members that earlier draws set aside, preferring the
// zone with the most of them, and then draws from the shuffled pile.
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
