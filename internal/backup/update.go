package backup

import (
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// Summary describes the data that one replica holds of a partition, after it has merged the data of the other
// replicas.
type Summary struct {
	Partition   int
	Reap        uint64 // number of the cluster's tombstone garbage collection round before the replicas were merged
	Tree        merkle.Tree
	Unreachable []string // replicas that could not be reached
	// Preceding names the replicas that come before this one in the partition's preference list. Writes that
	// only they have are missing from this Summary.
	Preceding []string
	// Snapshot is the ID of the replica's snapshot that Tree describes, or 0 if there is none.
	Snapshot uint64
	// Unsettled means that the snapshot may hold only part of an atomic change. Either NoQuorum is set, or
	// new writes that another node had ordered kept arriving at the replica.
	Unsettled bool
	// NoQuorum means that too few replicas were merged, so acknowledged writes to a linearizable bucket may
	// be missing.
	NoQuorum bool
}

// Want names the Merkle leaves of a partition whose records a backup must read.
type Want struct {
	Partition int
	Leaves    []uint8
	Snapshot  uint64 // snapshot ID from [Summary]; 0 reads the current records
}

// Update brings the backup index of a range of partitions up to date with the cluster. The caller reads the
// records of the Merkle leaves that differ (Wants), and writes the records that the last backup lacks.
type Update struct {
	Wants []Want

	index Index
	known map[kv.Key]Entry // the last backup's index entries for the Merkle leaves being read
}

// NewUpdate starts an update from the index of the last backup, which may be empty, and the current summaries
// of the partitions that it covers.
func NewUpdate(old Index, space Space, summaries []Summary) *Update {
	u := &Update{index: Index{Packs: slices.Clone(old.Packs)}, known: make(map[kv.Key]Entry)}
	if len(summaries) == 0 {
		return u
	}
	parts := old.ByPartition(space, summaries[0].Partition, summaries[len(summaries)-1].Partition)
	for _, l := range summaries {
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

// AddRecord adds a record from one of the Merkle leaves in Wants to the index, and reports whether the caller
// must write the record to the backup. If so, the record must go into the next pack file passed to
// [Update.AddPack].
func (u *Update) AddRecord(r Record) (write bool) {
	if e, ok := u.known[r.Key]; ok && e.Digest == r.Digest {
		u.index.Entries = append(u.index.Entries, e)
		return false
	}
	u.index.Entries = append(u.index.Entries, Entry{Key: r.Key, Digest: r.Digest, Pack: len(u.index.Packs)})
	return true
}

// AddPack adds a pack file to the index. The file must hold the records written since the previous call.
func (u *Update) AddPack(p Pack) { u.index.Packs = append(u.index.Packs, p) }

// Index returns the updated index. AddPack must have been called for every pack file that was written.
func (u *Update) Index() Index { return u.index.Compact() }

// Matches reports whether the partition that l summarizes is unchanged since the backup that recorded p.
func (p Part) Matches(l Summary) bool { return p.Root == l.Tree.Root() && p.Records == l.Tree.Count() }

// PartOf returns the manifest's entry for a partition with the given summary and records.
func PartOf(l Summary, entries []Entry) Part {
	tree, keys := TreeOf(entries), make(map[kv.Key]struct{}, len(entries))
	for _, e := range entries {
		keys[e.Key.Own()] = struct{}{}
	}
	return Part{Reap: l.Reap, Root: tree.Root(), Records: tree.Count(), Items: uint64(len(entries) - len(keys))}
}
