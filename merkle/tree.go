package merkle

import (
	"cmp"
	"encoding/binary"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/splitmix"
)

// Every tree has Fanout inner nodes with Fanout leaves each, so Leaves = Fanout * Fanout.
const (
	Leaves = 256
	Fanout = 16
)

// HashVersion identifies how record digests and node hashes are computed. Hashes of different versions cannot
// be compared.
const HashVersion = 1

// Leaf summarizes a set of records.
type Leaf struct {
	Sum   uint64 // XOR of the records' digests
	Count uint32 // number of records
}

// Node returns the hash of the leaf, or zero if the leaf is empty.
func (l Leaf) Node() Node {
	if l == (Leaf{}) {
		return 0
	}
	return nonZeroNode(splitmix.Hash(splitmix.Hash(l.Sum) + uint64(l.Count)))
}

// Node is the hash of a leaf, an inner node or a whole tree. It is zero if and only if that subtree is empty.
type Node uint64

func nonZeroNode(hash uint64) Node { return Node(max(1, hash)) }

// Summary holds the hashes of the children of one tree node, in order.
type Summary [Fanout]Node

// Node returns the hash of the parent of the children in s.
func (s Summary) Node() Node {
	if s == (Summary{}) {
		return 0
	}
	var b [8 * Fanout]byte
	for i, n := range s {
		binary.BigEndian.PutUint64(b[8*i:], uint64(n))
	}
	return nonZeroNode(xxhash.Sum64(b[:]))
}

// Diff returns the indexes at which s and o differ, in ascending order.
func (s Summary) Diff(o Summary) []uint8 {
	var places []uint8
	for i := range s {
		if s[i] != o[i] {
			places = append(places, uint8(i))
		}
	}
	return places
}

// Tree is a Merkle tree, represented by its leaves. The zero value is an empty tree. A Tree takes 4 KiB.
type Tree [Leaves]Leaf

// Root returns the hash of the whole tree.
func (t *Tree) Root() Node { return t.Inner().Node() }

// Inner returns the hashes of the inner nodes, which are the children of the root.
func (t *Tree) Inner() Summary {
	var s Summary
	for i := range s {
		s[i] = t.Children(uint8(i)).Node()
	}
	return s
}

// Children returns the hashes of the [Fanout] leaves below an inner node, starting at leaf inner*Fanout.
// inner must be less than Fanout.
func (t *Tree) Children(inner uint8) Summary {
	var s Summary
	for i := range s {
		s[i] = t[int(inner)*Fanout+i].Node()
	}
	return s
}

// Count returns the number of records in the tree.
func (t *Tree) Count() uint64 {
	var n uint64
	for _, l := range t {
		n += uint64(l.Count)
	}
	return n
}

// Add adds the records of o to t. The two trees must have no record in common.
func (t *Tree) Add(o *Tree) {
	for i, l := range o {
		t[i] = Leaf{Sum: t[i].Sum ^ l.Sum, Count: t[i].Count + l.Count}
	}
}

// Diff returns the indexes of the leaves that differ between t and o, in ascending order.
func (t *Tree) Diff(o *Tree) []uint8 {
	var leaves []uint8
	for i := range t {
		if t[i] != o[i] {
			leaves = append(leaves, uint8(i))
		}
	}
	return leaves
}

// Apply updates the leaf d.Leaf with the delta d. It does not check that d.Tree identifies this tree.
func (t *Tree) Apply(d Delta) { t[d.Leaf] = t[d.Leaf].Apply(d) }

// Apply returns the result of applying d to the leaf.
func (l Leaf) Apply(d Delta) Leaf {
	return Leaf{Sum: l.Sum ^ d.Sum, Count: l.Count + uint32(d.Count)}
}

// ID identifies a tree. A partition has one tree for each value of NMax, the largest replication factor that
// a record was ever written with.
type ID struct {
	Partition uint16
	NMax      uint8
}

// Compare orders IDs by partition, then by NMax.
func (id ID) Compare(o ID) int {
	return cmp.Or(cmp.Compare(id.Partition, o.Partition), cmp.Compare(id.NMax, o.NMax))
}

// Delta is a change to one leaf of one Merkle tree. Deltas commute: applying them in any order gives the same
// trees.
//
// A Delta whose Sum and Count are zero leaves the tree unchanged. The store logs such a delta to make crash
// recovery reindex the leaf.
type Delta struct {
	Tree  ID
	Leaf  uint8
	Sum   uint64 // XOR of the digests of all added and removed records
	Count int32  // change in the number of records
}

// Added returns the delta for adding a record with the given digest to a leaf.
func Added(id ID, leaf uint8, digest uint64) Delta {
	return Delta{Tree: id, Leaf: leaf, Sum: digest, Count: 1}
}

// Removed returns the delta for removing a record with the given digest from a leaf.
func Removed(id ID, leaf uint8, digest uint64) Delta {
	return Delta{Tree: id, Leaf: leaf, Sum: digest, Count: -1}
}

// Replaced returns the delta for changing a record's digest from before to after.
func Replaced(id ID, leaf uint8, before, after uint64) Delta {
	return Delta{Tree: id, Leaf: leaf, Sum: before ^ after}
}

// Between returns the delta that turns one state of a leaf (before) into another (after).
func Between(id ID, leaf uint8, before, after Leaf) Delta {
	return Delta{Tree: id, Leaf: leaf, Sum: before.Sum ^ after.Sum, Count: int32(after.Count - before.Count)}
}
