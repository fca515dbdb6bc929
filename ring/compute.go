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
