package storage

import (
	"cmp"
	"math"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/internal/keyfilter"
)

// trees holds the Merkle trees over the local records, one for each partition and n_max (the largest
// replication factor of a record). The commit goroutine updates them after each engine commit, and any
// goroutine may read them.
type trees struct {
	mu         sync.RWMutex
	partitions [][]tree                  // for each partition, its trees sorted by replication factor
	summaries  []atomic.Pointer[summary] // cached result of [Store.Summary] by partition; nil after a change
	emptyBelow int                       // a partition with a lower number has no records unless it has filters
	filters    map[uint16]*partitionFilters
	scans      map[leafID][]newKey // for each Merkle leaf that is being scanned, the keys added since the scan began
	pending    pendingKeys
	losses     map[leafID]bool // leaves that were found to have lost records since the store was opened

	filterBudget *keyfilter.Budget
}

// tree is one Merkle tree. The leaves are behind a pointer to keep the struct small, so that finding a tree
// in a slice causes few CPU cache misses.
type tree struct {
	nmax   uint8
	dirty  bool // changed since the last checkpoint began; only the commit goroutine uses this
	frozen bool // a checkpoint may still read the leaves, so copy them before a change
	leaves *merkle.Tree
}

// TreeRoot summarizes one Merkle tree of a partition.
type TreeRoot struct {
	NMax  uint8
	Root  merkle.Node
	Count uint64 // number of records in the tree
}

// Trees returns the roots of a partition's non-empty Merkle trees at one point in time. There is one tree per
// replication factor (n_max), in ascending order. It does not read the disk.
func (s *Store) Trees(partition uint16) []TreeRoot {
	s.trees.mu.RLock()
	defer s.trees.mu.RUnlock()
	var roots []TreeRoot
	for _, t := range s.trees.ofPartition(partition) {
		if root := t.leaves.Root(); root != 0 {
			roots = append(roots, TreeRoot{NMax: t.nmax, Root: root, Count: t.leaves.Count()})
		}
	}
	return roots
}

// MaxN returns the largest replication factor (n_max) of any local record. It does not read the disk.
func (s *Store) MaxN() (limit uint8) {
	s.trees.mu.RLock()
	defer s.trees.mu.RUnlock()
	for _, list := range s.trees.partitions {
		for _, t := range list {
			if t.nmax > limit && *t.leaves != (merkle.Tree{}) {
				limit = t.nmax
			}
		}
	}
	return limit
}

// TreeOf returns a copy of the Merkle tree over those records of a partition whose largest replication factor
// is exactly nmax. It returns the zero tree if there are none. It does not read the disk.
func (s *Store) TreeOf(partition uint16, nmax uint8) merkle.Tree {
	s.trees.mu.RLock()
	defer s.trees.mu.RUnlock()
	for _, t := range s.trees.ofPartition(partition) {
		if t.nmax == nmax {
			return *t.leaves
		}
	}
	return merkle.Tree{}
}

// Tree returns a Merkle tree over those records of a partition whose replication factor is at least "least".
// For a record that was written with several factors, the highest counts. The result is a consistent
// snapshot, so it never misses a record whose factor is changing. Tree does not read the disk.
func (s *Store) Tree(partition uint16, least uint8) merkle.Tree {
	s.trees.mu.RLock()
	defer s.trees.mu.RUnlock()
	return s.trees.mergeTrees(partition, least)
}

// mergeTrees implements [Store.Tree]. ts.mu must be held.
func (ts *trees) mergeTrees(partition uint16, least uint8) (all merkle.Tree) {
	for _, t := range ts.ofPartition(partition) {
		if t.nmax >= least {
			all.Add(t.leaves)
		}
	}
	return all
}

// summary caches the last result of [Store.Summary] for a partition. Anti-entropy compares all partitions
// repeatedly, and few of them change between two comparisons.
type summary struct {
	first uint8 // the summary covers the records whose replication factor (NMax) is at least this
	inner merkle.Summary
	count uint64
}

// Summary returns the hashes just below the root of a partition's Merkle tree, and the tree's record count.
// It covers the records whose replication factor is at least "least", and does not read the disk.
func (s *Store) Summary(partition uint16, least uint8) (inner merkle.Summary, count uint64) {
	s.trees.mu.RLock()
	defer s.trees.mu.RUnlock()
	list := s.trees.ofPartition(partition)
	i := slices.IndexFunc(list, func(t tree) bool { return t.nmax >= least })
	if i < 0 {
		return inner, 0
	}
	first, known := list[i].nmax, &s.trees.summaries[partition]
	if last := known.Load(); last != nil && last.first == first {
		return last.inner, last.count
	}
	all := s.trees.mergeTrees(partition, least)
	now := &summary{first, all.Inner(), all.Count()}
	known.Store(now)
	return now.inner, now.count
}

// CountBelow returns how many records of a partition have only ever been written with replication factors
// below nmax. It does not read the disk.
func (s *Store) CountBelow(partition uint16, nmax uint8) uint64 {
	s.trees.mu.RLock()
	defer s.trees.mu.RUnlock()
	var count uint64
	for _, t := range s.trees.ofPartition(partition) {
		if t.nmax < nmax {
			count += t.leaves.Count()
		}
	}
	return count
}

// ofPartition returns the Merkle trees of a partition, one per replication factor, in ascending order.
func (ts *trees) ofPartition(partition uint16) []tree {
	if int(partition) >= len(ts.partitions) {
		return nil
	}
	return ts.partitions[partition]
}

// getLeaf returns the leaf with the given index from a partition's Merkle trees, one per replication factor.
func (ts *trees) getLeaf(partition uint16, leaf uint8) leafSet {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	return ts.getLeafLocked(partition, leaf)
}

// getLeafLocked is like getLeaf, but ts.mu must be held.
func (ts *trees) getLeafLocked(partition uint16, leaf uint8) leafSet {
	set := make(leafSet)
	for _, t := range ts.ofPartition(partition) {
		if l := t.leaves[leaf]; l != (merkle.Leaf{}) {
			set[t.nmax] = l
		}
	}
	return set
}

// applyDeltas updates the trees for a commit that the engine has applied, and adds the commit's new keys to
// the Bloom filters.
func (ts *trees) applyDeltas(deltas []merkle.Delta, added ...newKey) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	for _, d := range deltas {
		if d.Sum != 0 || d.Count != 0 {
			t := ts.mutableTree(d.Tree)
			t.leaves.Apply(d)
			t.dirty = true
		}
	}
	ts.addKeys(added)
	if len(added) > 0 {
		clear(ts.pending[:])
	}
}

// mutableTree returns a tree for modification, and creates it if necessary. The pointer is valid until the
// next call.
func (ts *trees) mutableTree(id merkle.ID) *tree {
	if missing := int(id.Partition) + 1 - len(ts.partitions); missing > 0 {
		ts.partitions = append(ts.partitions, make([][]tree, missing)...)
		ts.summaries = make([]atomic.Pointer[summary], len(ts.partitions))
	}
	ts.summaries[id.Partition].Store(nil)
	list := &ts.partitions[id.Partition]
	i := 0
	for i < len(*list) && (*list)[i].nmax < id.NMax {
		i++
	}
	if i == len(*list) || (*list)[i].nmax != id.NMax {
		*list = slices.Insert(*list, i, tree{nmax: id.NMax, leaves: new(merkle.Tree)})
	}
	t := &(*list)[i]
	if t.frozen {
		changing := *t.leaves
		t.leaves, t.frozen = &changing, false
	}
	return t
}

// isDirty reports whether any tree has changed since the last checkpoint began.
func (ts *trees) isDirty() bool {
	return slices.ContainsFunc(ts.partitions, func(list []tree) bool {
		return slices.ContainsFunc(list, func(t tree) bool { return t.dirty })
	})
}

// freezeDirty returns snapshots of the Merkle trees that have changed since its last call, sorted by
// partition and replication factor. It then drops the trees that are empty.
func (ts *trees) freezeDirty() []frozenTree {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	var all []frozenTree
	for partition, list := range ts.partitions {
		for i, t := range list {
			if t.dirty {
				all = append(all, frozenTree{merkle.ID{Partition: uint16(partition), NMax: t.nmax}, t.leaves})
				list[i].dirty, list[i].frozen = false, true
			}
		}
		ts.partitions[partition] = slices.DeleteFunc(list, func(t tree) bool { return *t.leaves == merkle.Tree{} })
	}
	return all
}

// clear empties all trees.
func (ts *trees) clear() {
	for _, list := range ts.partitions {
		for i := range list {
			list[i].leaves, list[i].dirty, list[i].frozen = new(merkle.Tree), true, false
		}
	}
	clear(ts.summaries)
}

type leafID struct {
	partition uint16
	leaf      uint8
}

func (id leafID) compare(o leafID) int {
	return cmp.Or(cmp.Compare(id.partition, o.partition), cmp.Compare(id.leaf, o.leaf))
}

// next returns the following leaf. It must not be relied on for the last leaf of the last partition, where it
// wraps around.
func (id leafID) next() leafID {
	if id.leaf++; id.leaf == 0 {
		id.partition++
	}
	return id
}

// recordCount returns the number of records in all trees.
func (ts *trees) recordCount() (n uint64) {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	for _, list := range ts.partitions {
		for _, t := range list {
			n += t.leaves.Count()
		}
	}
	return n
}

// nextSpan picks a run of consecutive Merkle leaves that begins at the leaf "first" and holds about limit
// records. It returns the last leaf of the run, the number of records in the run, and whether more leaves may
// follow.
func (ts *trees) nextSpan(first leafID, limit uint64) (last leafID, records uint64, more bool) {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	for last = first; int(last.partition) < len(ts.partitions); last = last.next() {
		for _, t := range ts.partitions[last.partition] {
			records += uint64(t.leaves[last.leaf].Count)
		}
		if records >= limit {
			return last, records, true
		}
		if last == (leafID{math.MaxUint16, merkle.Leaves - 1}) {
			break
		}
	}
	return leafID{math.MaxUint16, merkle.Leaves - 1}, records, false
}
