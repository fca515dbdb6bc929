package recent

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/merkle/segment"
)

// FindChanges returns, by leaf, the changes that lead from an earlier state to the end of the history. diffs holds, for each of
// the leaves, the XOR of the two states' sums. A leaf's result is empty if the history does not contain its earlier state.
//
// Once the changes account for the whole difference, the leaf had the same records as the earlier state, so no change is missing.
func (h History) FindChanges(leaves []uint8, diffs []uint64) (found [merkle.Leaves][]Offset) {
	var unexplained [merkle.Leaves]uint64
	for i, leaf := range leaves {
		unexplained[leaf] = diffs[i]
	}
	open := len(leaves)
	for at, c := range h.walkBackward() {
		if leaf := c.Leaf.Leaf; unexplained[leaf] != 0 {
			found[leaf] = append(found[leaf], at)
			if unexplained[leaf] ^= c.Old.Digest ^ c.New.Digest; unexplained[leaf] == 0 {
				open--
			}
		}
		if open == 0 {
			break
		}
	}
	for leaf, rest := range unexplained {
		if rest != 0 {
			found[leaf] = nil
		}
	}
	return found
}

// CombineChanges reduces one leaf's result of [History.FindChanges] to one change per record, in the order of their positions. It
// omits the records up to the position after, and those that end as they began. It modifies offsets.
func (h History) CombineChanges(offsets []Offset, after []byte) (combined []segment.Change) {
	offsets = slices.DeleteFunc(offsets, func(at Offset) bool { return bytes.Compare(h.readChange(at).Position, after) <= 0 })
	slices.SortFunc(offsets, func(a, b Offset) int {
		return cmp.Or(bytes.Compare(h.readChange(a).Position, h.readChange(b).Position), cmp.Compare(a, b))
	})
	for _, at := range offsets {
		if c, last := h.readChange(at), len(combined)-1; last >= 0 && bytes.Equal(combined[last].Position, c.Position) {
			combined[last].New = c.New
		} else {
			combined = append(combined, c)
		}
	}
	return slices.DeleteFunc(combined, func(c segment.Change) bool { return c.Old == c.New })
}

// FindCovered reports which leaves have had the given hashes, and have lost no record since. tree is the state at the end of the
// history. It and the hashes cover the records whose replication factor is at least minN.
//
// A record changes only by merging, so a replica with such a hash has nothing that this one lacks. A removal ends the search:
//
//  1. This replica and a peer both store a record.
//  2. This replica removes its copy, for example because it briefly ceases to own the key.
//  3. The peer's hash is one that this replica had. If it counted, a backup from here would lack the record.
func (h History) FindCovered(tree merkle.Tree, minN uint8, hashes map[uint8]merkle.Node) (covered [merkle.Leaves]bool) {
	var isOpen [merkle.Leaves]bool
	open := 0
	for leaf, hash := range hashes {
		if covered[leaf] = tree[leaf].Node() == hash; !covered[leaf] {
			isOpen[leaf] = true
			open++
		}
	}
	for _, c := range h.walkBackward() {
		if open == 0 {
			break
		}
		leaf := c.Leaf.Leaf
		if !isOpen[leaf] {
			continue
		}
		before, after := sumRecord(c.Old, minN), sumRecord(c.New, minN)
		tree.Apply(merkle.Between(merkle.ID{}, leaf, after, before))
		isRemoval := after.Count < before.Count
		if covered[leaf] = !isRemoval && tree[leaf].Node() == hashes[leaf]; covered[leaf] || isRemoval {
			isOpen[leaf] = false
			open--
		}
	}
	return covered
}

// sumRecord returns what a record adds to a leaf that covers the replication factors from minN.
func sumRecord(s segment.State, minN uint8) merkle.Leaf {
	if s.Digest == 0 || s.NMax < minN {
		return merkle.Leaf{}
	}
	return merkle.Leaf{Sum: s.Digest, Count: 1}
}
