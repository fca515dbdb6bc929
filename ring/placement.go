package ring

import (
	"slices"

	"github.com/starling-kv/starling/internal/base/splitmix"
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

// computeTable returns the table of partition owners for the layout l. It differs as little as possible from
// the table of the previous layout, prev.
func computeTable(l, prev *Layout) []uint16 {
	pl := &placement{
		population: newPopulation(l.members, l.partitions),
		width:      l.width,
		seeds:      make([]uint64, len(l.members)),
	}
	for i, m := range l.members {
		pl.seeds[i] = splitmix.Hash(uint64(m.ID))
	}
	if prev != nil {
		pl.old, pl.oldWidth = translateTable(prev, l.members), prev.width
		if samePlacement(l.members, prev.members) && len(prev.absent) == 0 { // a layout with absent members is unbalanced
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

// translateTable returns the partition owner table of the previous layout, with each owner converted to its
// index in the new member list. Owners that have left or now have weight 0 become the constant none.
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

// setSize is the replication factor that placement is optimized for, because it is the most common one.
// Placement first picks this many owners for each partition, aiming at even load and little data movement.
// Only then does it order those owners and pick further ones.
const setSize = 3

// none marks an entry of the partition owner table that has no owner. It is never a valid member index.
const none = uint16(MaxMembers)

// placement is an owner table under construction. The table has one row for each partition. A slot is one
// entry of a row, and holds a member index.
type placement struct {
	*population
	width    int
	seeds    []uint64 // shuffle seed of each member, derived from its id
	old      []uint16 // the previous owner table, converted to current member indexes; [none] replaces members that left
	oldWidth int
	table    []uint16 // table[p*width:][:width] are the owners of partition p
}

// fillTable computes the ordered list of owners for every partition. First it picks setSize owners for each
// partition, ignoring their order. Then it decides which of these comes first, second and so on. Finally it
// appends the remaining owners one at a time. Each stage keeps as much of the previous layout as it can.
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

// chooseOwners picks the members for the positions first to n-1 of every partition's preference list. It
// balances the load for the replication factor n.
func (pl *placement) chooseOwners(first, n int) {
	st := pl.newStage(first, n)
	st.open, st.limit = true, pl.width
	holes := st.evictInvalid()
	st.countLoads()
	st.assignHoles(holes)
	st.balance()
}

// orderOwners decides which owner comes n-th in each partition's preference list. The members at the indexes
// n-1 to set-1 have been chosen, but not yet ordered. orderOwners swaps one of them to index n-1.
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

// stage is one step of computing the partitions' preference lists. It fills the positions first to n-1 of
// every list, and leaves earlier positions unchanged. Its goal is that each member owns its fair share
// (quota) of the partitions at the replication factor n.
type stage struct {
	*placement
	rule     zoneRule // how many of a partition's first n owners each zone may supply
	first, n int
	// limit restricts which of a partition's later owners may be promoted into its first n. Only those at an
	// index below limit may be.
	limit int
	open  bool // whether a partition may get new owners; if false, its owners are only reordered

	load, quota []int   // per member, the actual and the target number of partitions in which it is among the first n owners
	deficit     [][]int // deficit[i][m] is how many more preference lists should have member m at position first+i
	// slots lists, for each member, the entries of the owner table that the member occupies. It covers only
	// the positions that this stage fills.
	slots [][]int
	// index makes it quick to remove a table entry from its owner's list in slots: if slots[m][i] == s, then
	// index[s] == i.
	index []int
	tally []int // scratch counter for each zone; zero between uses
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

// evictInvalid removes the owners that cannot stay, from the positions of the preference lists that this
// stage fills. An owner cannot stay if it has left the cluster, appears twice in a list, or would put too
// many replicas in one zone. The result lists the table entries at those positions that now need an owner.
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

// reorderForZones spreads the first st.n owners of each partition evenly over zones. Only the last of them
// can be in the wrong zone, because earlier stages have placed the others. If it is, it is swapped with the
// nearest later owner that fits. Such an owner always exists, because the owners were chosen with the same
// spread in mind.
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

// canJoin reports whether the member m can be added to a partial list of a partition's first n owners. It
// must remain possible to complete the list with an even spread over zones (see [zoneRule]).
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

// countLoads prepares the stage for balancing. It computes how many partitions each member owns (st.load) and
// should own (st.quota). It also lists each member's table entries in st.slots, in shuffled order.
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

// countPosition counts how often each member appears at index pos of the partitions' preference lists, and
// updates the members' actual and target loads to include that index. It returns, for each member, how many
// more lists should have the member at that index.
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

// positionOf returns the position of a table entry (slot) within its partition's preference list. It counts
// from the first position that this stage fills.
func (st *stage) positionOf(slot int) int { return slot%st.width - st.first }

// excessLoad returns how many more partitions the member m owns than its target (quota). It is negative if m
// owns too few.
func (st *stage) excessLoad(m uint16) int { return st.load[m] - st.quota[m] }

func (st *stage) attachSlot(slot int, m uint16) {
	st.table[slot] = m
	st.index[slot] = len(st.slots[m])
	st.slots[m] = append(st.slots[m], slot)
}

// fillSlot assigns an empty slot (entry) of the partition owner table to the member m.
func (st *stage) fillSlot(slot int, m uint16) {
	st.attachSlot(slot, m)
	st.load[m]++
	st.deficit[st.positionOf(slot)][m]--
}

// transferSlot reassigns a slot (entry) of the partition owner table to the member v. If v appears later in
// the same partition's owner list, it swaps positions with the slot's previous owner.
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
		seed = splitmix.Hash(seed)
		j := seed % uint64(i+1)
		s[i], s[j] = s[j], s[i]
	}
}
