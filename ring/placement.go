package ring

import (
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Compute returns the layout that follows prev, or the cluster's first layout if prev is nil. It moves close
// to the minimum amount of data that restores balance. The result is deterministic and does not depend on the
// order of members. Errors match [ErrInvalid]. DESIGN.md describes the algorithm.
//
// The first layout fixes the number of partitions for the life of the cluster. To keep loads within a few
// percent, choose at least 64 for each node that the cluster may grow to. Compute takes well under a second
// for 1,000 nodes and 65,536 partitions.
func Compute(cluster ClusterID, version uint64, members []Member, partitions int, prev *Layout) (*Layout, error) {
	members = slices.Clone(members)
	slices.SortFunc(members, byID)
	if err := checkMembers(members); err != nil {
		return nil, err
	}
	if err := checkPartitions(partitions); err != nil {
		return nil, err
	}
	if err := checkSuccession(cluster, version, partitions, prev); err != nil {
		return nil, err
	}
	l := Layout{
		cluster:    cluster,
		version:    version,
		ancestors:  ancestorsAfter(prev),
		members:    members,
		partitions: partitions,
		width:      min(MaxOwners, countOwners(members)),
	}
	l.slots = computeTable(&l, prev)
	return newLayout(l), nil
}

func checkSuccession(cluster ClusterID, version uint64, partitions int, prev *Layout) error {
	if err := checkIdentity(cluster, version); err != nil {
		return err
	}
	switch {
	case prev == nil:
		return nil
	case cluster != prev.cluster:
		return invalidError("cluster %s: the previous layout belongs to cluster %s, and clusters never merge", cluster, prev.cluster)
	case version <= prev.version:
		return invalidError("version %d: the previous layout has version %d; use %d", version, prev.version, prev.version+1)
	case partitions != prev.partitions:
		return invalidError("%d partitions: the cluster was created with %d, and that number cannot change", partitions, prev.partitions)
	}
	return nil
}

func checkIdentity(cluster ClusterID, version uint64) error {
	if cluster == (ClusterID{}) {
		return invalidError("cluster id 0 is reserved: draw a random one at bootstrap")
	}
	if version == 0 {
		return invalidError("version 0: use version 1 for the first layout of a cluster")
	}
	return nil
}

func ancestorsAfter(prev *Layout) []Hash {
	if prev == nil {
		return nil
	}
	all := append(slices.Clone(prev.ancestors), prev.hash)
	return all[max(0, len(all)-MaxAncestors):]
}

// computeTable returns the owner table for l, changing as little as possible from prev.
func computeTable(l, prev *Layout) []uint16 {
	pl := &placement{
		population: newPopulation(l.members, l.partitions),
		width:      l.width,
		seeds:      make([]uint64, len(l.members)),
	}
	for i, m := range l.members {
		pl.seeds[i] = splitMix64(uint64(m.ID))
	}
	if prev != nil {
		pl.old, pl.oldWidth = translateTable(prev, l.members), prev.width
		if samePlacement(l.members, prev.members) {
			return pl.old
		}
	}
	pl.fillTable()
	return pl.table
}

// samePlacement reports whether two member lists have the same ids, weights and zones, which are all that
// placement depends on.
func samePlacement(members, before []Member) bool {
	return slices.EqualFunc(members, before, func(a, b Member) bool {
		return a.ID == b.ID && a.Weight == b.Weight && a.Zone == b.Zone
	})
}

// translateTable returns the owner table of prev with its entries converted to indexes into members. Owners
// that have left or now have weight 0 become none.
func translateTable(prev *Layout, members []Member) []uint16 {
	now := make(map[kv.NodeID]uint16, len(members))
	for i, m := range members {
		if m.Weight > 0 {
			now[m.ID] = uint16(i)
		}
	}
	index := make([]uint16, len(prev.members))
	for i, m := range prev.members {
		n, ok := now[m.ID]
		if !ok {
			n = none
		}
		index[i] = n
	}
	table := make([]uint16, len(prev.slots))
	for i, m := range prev.slots {
		table[i] = index[m]
	}
	return table
}

// setSize is the number of leading owners that are chosen together, as an unordered set. Most clusters use a
// replication factor of 3, so balance and data movement at n=3 take priority over any other n.
const setSize = 3

// none marks a slot without an owner. It is never a valid member index.
const none = uint16(MaxMembers)

// placement is an owner table under construction. The table has one row for each partition. A slot is one
// entry of a row, and holds a member index.
type placement struct {
	*population
	width    int
	seeds    []uint64 // shuffle seed of each member, derived from its id
	old      []uint16 // the previous table, in current member indexes; none for a member that owns nothing now
	oldWidth int
	table    []uint16 // table[p*width:][:width] are the owners of partition p
}

// fillTable computes the table in stages. It chooses the first setSize owners as a set, then orders that set,
// and then chooses the remaining owners one position at a time. Each stage keeps as much of the previous
// table as it can.
func (pl *placement) fillTable() {
	pl.table = slices.Repeat([]uint16{none}, pl.partitions*pl.width)
	for p := range pl.partitions {
		copy(pl.row(p), pl.oldRow(p))
	}
	set := min(setSize, pl.width)
	pl.chooseOwners(0, set)
	for n := 1; n < set; n++ {
		pl.orderOwners(n, set)
	}
	for n := set + 1; n <= pl.width; n++ {
		pl.chooseOwners(n-1, n)
	}
}

// chooseOwners chooses the owners at positions first to n-1 of every partition.
func (pl *placement) chooseOwners(first, n int) {
	st := pl.newStage(first, n)
	st.open, st.limit = true, pl.width
	holes := st.evictInvalid()
	st.countLoads()
	st.assignHoles(holes)
	st.balance()
}

// orderOwners chooses which of the owners at positions n-1 to set-1 takes position n-1.
func (pl *placement) orderOwners(n, set int) {
	st := pl.newStage(n-1, n)
	st.limit = set
	st.reorderForZones()
	st.countLoads()
	st.balance()
}

func (pl *placement) row(p int) []uint16 { return pl.table[p*pl.width:][:pl.width] }

func (pl *placement) rowOf(slot int) []uint16 { return pl.row(slot / pl.width) }

func (pl *placement) oldRow(p int) []uint16 { return pl.old[p*pl.oldWidth:][:pl.oldWidth] }

// stage chooses the owners at positions first to n-1 of all partitions, so that each member appears among the
// first n owners as often as its quota says. It does not change earlier positions.
type stage struct {
	*placement
	rule     zoneRule // zone constraints on the first n owners
	first, n int
	limit    int  // members at positions n to limit-1 may be swapped into the stage's positions
	open     bool // whether a member that is not in a row may be added to it

	load, quota []int   // for each member, its actual and its target number of slots among the first n positions
	deficit     [][]int // quota minus load, indexed by position (counted from first) and by member
	slots       [][]int // for each member, the table indexes of its slots at positions first to n-1
	index       []int   // for each table index, its index in the owner's list in slots
	tally       []int   // scratch counter for each zone; zero between uses
}

func (pl *placement) newStage(first, n int) *stage {
	return &stage{
		placement: pl,
		rule:      pl.zoneRuleFor(n),
		first:     first,
		n:         n,
		load:      make([]int, len(pl.weights)),
		slots:     make([][]int, len(pl.weights)),
		index:     make([]int, len(pl.table)),
		tally:     make([]int, len(pl.zones)),
	}
}

// evictInvalid clears the slots at positions first to n-1 whose owner has left, appears twice in the row, or
// breaks the zone rule. It returns all empty slots at those positions.
func (st *stage) evictInvalid() (holes []int) {
	for p := range st.partitions {
		row := st.row(p)
		for pos := st.first; pos < st.n; pos++ {
			if row[pos] == none || !st.canJoin(row[:pos], row[pos]) {
				row[pos] = none
				holes = append(holes, p*st.width+pos)
			}
		}
	}
	return holes
}

// reorderForZones swaps into position n-1 the first owner, from that position on, that the zone rule allows.
// One always exists in the set: the first n-1 owners have too few members of some zone for the rule at n, and
// the whole set has enough of them.
func (st *stage) reorderForZones() {
	for p := range st.partitions {
		row := st.row(p)
		next := st.n - 1
		for !st.canJoin(row[:st.n-1], row[next]) {
			next++
		}
		row[st.n-1], row[next] = row[next], row[st.n-1]
	}
}

// canJoin reports whether m can be added to owners, a partial list of a partition's first n owners, so that
// the remaining slots can still be filled under the zone rule.
func (st *stage) canJoin(owners []uint16, m uint16) bool {
	if slices.Contains(owners, m) {
		return false
	}
	extra := st.rule.extra
	for _, o := range owners {
		if o == none {
			continue
		}
		z := st.zoneOf[o]
		st.tally[z]++
		if st.tally[z] > st.rule.least[z] {
			extra--
		}
	}
	z := st.zoneOf[m]
	n := st.tally[z]
	st.clearTally(owners)
	return n < st.rule.least[z] || n < st.rule.most[z] && extra > 0
}

func (st *stage) clearTally(owners []uint16) {
	for _, o := range owners {
		if o != none {
			st.tally[st.zoneOf[o]] = 0
		}
	}
}

// countLoads initializes each member's load, quota and list of slots.
func (st *stage) countLoads() {
	for p := range st.partitions {
		for _, m := range st.row(p)[:st.first] {
			st.load[m]++
		}
	}
	st.quota = slices.Clone(st.load)
	for pos := st.first; pos < st.n; pos++ {
		st.deficit = append(st.deficit, st.countPosition(pos))
	}
	for m, slots := range st.slots {
		shuffle(slots, st.seeds[m])
		for i, slot := range slots {
			st.index[slot] = i
		}
	}
}

// countPosition adds the slots at position pos to the loads, and raises the quotas to those for pos+1 owners.
// It returns each member's deficit at that position.
func (st *stage) countPosition(pos int) []int {
	short := make([]int, len(st.load))
	for slot := pos; slot < len(st.table); slot += st.width {
		if m := st.table[slot]; m != none {
			st.load[m]++
			short[m]--
			st.attachSlot(slot, m)
		}
	}
	before := st.quota
	st.quota = st.computeQuotas(pos+1, st.zoneRuleFor(pos+1), st.load)
	for m := range short {
		short[m] += st.quota[m] - before[m]
	}
	return short
}

// positionOf returns the position of slot in its row, relative to the stage's first position.
func (st *stage) positionOf(slot int) int { return slot%st.width - st.first }

// excessLoad returns the load of m minus its quota, which is negative if m has too few slots.
func (st *stage) excessLoad(m uint16) int { return st.load[m] - st.quota[m] }

func (st *stage) attachSlot(slot int, m uint16) {
	st.table[slot] = m
	st.index[slot] = len(st.slots[m])
	st.slots[m] = append(st.slots[m], slot)
}

// fillSlot assigns an empty slot to m.
func (st *stage) fillSlot(slot int, m uint16) {
	st.attachSlot(slot, m)
	st.load[m]++
	st.deficit[st.positionOf(slot)][m]--
}

// transferSlot reassigns slot to v. If v appears later in the same row, it swaps positions with the slot's
// previous owner.
func (st *stage) transferSlot(slot int, v uint16) {
	u := st.table[slot]
	behind := st.rowOf(slot)[st.n:]
	if i := slices.Index(behind, v); i >= 0 {
		behind[i] = u
	}
	places, i := st.slots[u], st.index[slot]
	last := places[len(places)-1]
	places[i], st.index[last] = last, i
	st.slots[u] = places[:len(places)-1]
	st.load[u]--
	st.deficit[st.positionOf(slot)][u]++
	st.fillSlot(slot, v)
}

// shuffle permutes s pseudo-randomly, in the same way for the same seed (Durstenfeld, Algorithm 235, 1964).
// It keeps assignments from following the order of members or partitions.
func shuffle[T any](s []T, seed uint64) {
	for i := len(s) - 1; i > 0; i-- {
		seed = splitMix64(seed)
		j := seed % uint64(i+1)
		s[i], s[j] = s[j], s[i]
	}
}

// splitMix64 is the SplitMix64 generator (Steele, Lea and Flood, "Fast splittable pseudorandom number
// generators", 2014).
func splitMix64(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
