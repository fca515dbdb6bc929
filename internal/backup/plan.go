package backup

import (
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// Look is what an owner of a partition holds of it, after it has merged what the others
// do.
type Look struct {
	Partition int
	Reap      uint64 // its reap number before
	Tree      merkle.Tree
	Away      []string // members that it did not reach
	// Before names the owners that come first in the partition's list of owners. Writes that
	// only these owners have are missing in this Look.
	Before []string
	// Snapshot is the id of the owner's snapshot that Tree describes, or 0 if there is none.
	Snapshot uint64
	// Unsettled says that the snapshot may hold only a part of an atomic change, because the owner
	// kept receiving writes from another home, or because of NoQuorum.
	Unsettled bool
	// NoQuorum says that the owner has merged too few replicas to have every acknowledged write to a bucket with homes.
	NoQuorum bool
}

// Want names leaves of a partition whose records are to be read.
type Want struct {
	Partition int
	Leaves    []uint8
	Snapshot  uint64 // from [Look]; 0 reads the present records
}

// Update makes the index of a span follow what a cluster holds: the records of leaves that
// differ are read, and written where they are not what the last backup has.
type Update struct {
	Wants []Want

	index Index
	known map[kv.Key]Entry // of the leaves that are read
}

// NewUpdate begins with the index of the last backup, an empty one if there is none, and
// with what the owners of its partitions told.
func NewUpdate(old Index, space Space, looks []Look) *Update {
	u := &Update{index: Index{Packs: slices.Clone(old.Packs)}, known: make(map[kv.Key]Entry)}
	if len(looks) == 0 {
		return u
	}
	parts := old.Of(space, looks[0].Partition, looks[len(looks)-1].Partition)
	for _, l := range looks {
		entries := parts[l.Partition]
		tree := TreeOf(entries)
		leaves := tree.Diff(&l.Tree)
		if len(leaves) > 0 {
			u.Wants = append(u.Wants, Want{l.Partition, leaves, l.Snapshot})
		}
		for _, e := range entries {
			if _, read := slices.BinarySearch(leaves, e.Key.Leaf()); read {
				u.known[e.Key] = e
			} else {
				u.index.Entries = append(u.index.Entries, e)
			}
		}
	}
	return u
}

// Take notes a record of a leaf that was wanted, and reports whether it is to be written:
// then it will be in the next pack that is [Update.Packed].
func (u *Update) Take(r Record) (write bool) {
	if e, ok := u.known[r.Key]; ok && e.Digest == r.Digest {
		u.index.Entries = append(u.index.Entries, e)
		return false
	}
	u.index.Entries = append(u.index.Entries, Entry{Key: r.Key, Digest: r.Digest, Pack: len(u.index.Packs)})
	return true
}

// Packed says in which pack the records are that were written since the last one.
func (u *Update) Packed(p Pack) { u.index.Packs = append(u.index.Packs, p) }

// Index returns what the span holds now. All that was written must be packed.
func (u *Update) Index() Index { return u.index.Tidy() }

// Same reports whether a partition is as the last backup has it.
func (p Part) Same(l Look) bool { return p.Root == l.Tree.Root() && p.Records == l.Tree.Count() }

// PartOf returns what a manifest says of a partition.
func PartOf(l Look, entries []Entry) Part {
	tree, keys := TreeOf(entries), make(map[kv.Key]struct{}, len(entries))
	for _, e := range entries {
		keys[e.Key.Own()] = struct{}{}
	}
	return Part{Reap: l.Reap, Root: tree.Root(), Records: tree.Count(), Items: uint64(len(entries) - len(keys))}
}
