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

// trees are the hash trees over the records that are the node's own, one for
// each partition and n_max. They follow each commit of the engine once it is
// done. Any goroutine may read them; the committing one writes.
type trees struct {
	mu         sync.RWMutex
	partitions [][]tree                  // by partition, which are numbered from 0, then by n_max
	summaries  []atomic.Pointer[summary] // by partition: nil once it has changed
	fresh      bool                      // this is the first start of the store, which had nothing
	filters    map[uint16]*keyfilter.Filters
	scans      map[leafID][]newKey // leaves that are being read: the keys that came since
	pending    pendingKeys
}

// tree is small and its leaves are elsewhere, so that a change of a leaf touches
// little memory: it costs what it misses in the processor's caches.
type tree struct {
	nmax   uint8
	dirty  bool // it has changed since it was frozen; of the committing goroutine
	frozen bool // a checkpoint may still read the leaves: they are copied before they change
	leaves *merkle.Tree
}

// TreeRoot says what a tree of a partition holds.
type TreeRoot struct {
	NMax  uint8
	Root  merkle.Node
	Count uint64 // of records
}

// Trees returns the trees of a partition that are not empty, by n_max, all as
// of one moment. It reads memory only.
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

// Widest returns the largest n_max of the node's own records. It reads memory only.
func (s *Store) Widest() (limit uint8) {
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

// TreeOf returns a copy of a tree, the zero one if it is empty. It reads memory
// only.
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

// Tree returns the tree of all records of a partition with at least that
// n_max, as of one moment: a record whose n_max grows is never missed between
// two trees. It reads memory only.
func (s *Store) Tree(partition uint16, least uint8) merkle.Tree {
	s.trees.mu.RLock()
	defer s.trees.mu.RUnlock()
	return s.trees.mergeTrees(partition, least)
}

// mergeTrees is TreeFrom for who holds mu.
func (ts *trees) mergeTrees(partition uint16, least uint8) (all merkle.Tree) {
	for _, t := range ts.ofPartition(partition) {
		if t.nmax >= least {
			all.Add(t.leaves)
		}
	}
	return all
}

// summary is what [Store.Summary] returned last. Nodes compare all partitions with one
// another, and few change between two comparisons.
type summary struct {
	first uint8 // the smallest n_max of the trees in it
	inner merkle.Summary
	count uint64
}

// Summary returns the nodes beneath the root of [Store.Tree], and how many records that
// tree has. It reads memory only.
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

// CountBelow returns how many records of a partition have an n_max below that. It
// reads memory only.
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

// ofPartition returns the trees of a partition.
func (ts *trees) ofPartition(partition uint16) []tree {
	if int(partition) >= len(ts.partitions) {
		return nil
	}
	return ts.partitions[partition]
}

// getLeaf returns one leaf of all trees of a partition.
func (ts *trees) getLeaf(partition uint16, leaf uint8) leafSet {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	return ts.getLeafLocked(partition, leaf)
}

// getLeafLocked is leaf for who holds mu.
func (ts *trees) getLeafLocked(partition uint16, leaf uint8) leafSet {
	set := make(leafSet)
	for _, t := range ts.ofPartition(partition) {
		if l := t.leaves[leaf]; l != (merkle.Leaf{}) {
			set[t.nmax] = l
		}
	}
	return set
}

// applyDeltas makes changes of which the engine has made the like, and which brought those
// keys.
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

// mutableTree returns a tree that is to change, a new one if there is none, until it is called
// again.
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

// isDirty reports whether there is anything to freeze.
func (ts *trees) isDirty() bool {
	return slices.ContainsFunc(ts.partitions, func(list []tree) bool {
		return slices.ContainsFunc(list, func(t tree) bool { return t.dirty })
	})
}

// freezeDirty returns every tree that has changed since it was called last, in their order, as
// it is now. It forgets those that have become empty.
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

// next returns the next leaf. There is none after the last one of the last partition.
func (id leafID) next() leafID {
	if id.leaf++; id.leaf == 0 {
		id.partition++
	}
	return id
}

// recordCount returns how many there are in all trees.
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

// nextSpan returns the last leaf up to which those from first on hold about so many records,
// and whether there may be records behind it.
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
