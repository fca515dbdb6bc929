package backup

import (
	"bytes"
	"maps"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// Summary describes one replica's copy of a partition, for a backup or restore. Before the replica computes
// the Summary, it fetches and merges the other replicas' copies.
type Summary struct {
	Partition   int
	Reap        uint64 // identifies the last round of tombstone garbage collection before the other replicas' copies were fetched
	Tree        merkle.Tree
	Unreachable []string // replicas that could not be reached
	// Preceding names the replicas that come before the summarizing replica in the partition's preference
	// list. A write with a small n, such as n=1, may be stored only on those replicas. The Summary then lacks
	// that write.
	Preceding []string
	// Snapshot is the ID of the replica's snapshot that Tree describes, or 0 if there is none.
	Snapshot uint64
	// Unsettled means that the snapshot may hold only part of an atomic change to several keys. There are two
	// causes:
	//
	//   - NoQuorum is set, so the replica may have fetched only some of the change's records.
	//   - Another node, the partition's leader, sent writes to this replica while the snapshot was being
	//     prepared. Those writes arrive in any order, so some may be missing.
	Unsettled bool
	// NoQuorum means that the replica could not fetch the partition from a quorum of replicas. The snapshot
	// may then lack acknowledged writes, even in a linearizable bucket.
	NoQuorum bool
	// Lost means that the partition has lost data on all its replicas. The backup command sets it.
	Lost bool
	// Home, if set, names the replica from which to request the snapshot instead. It is the home in a preferred zone, and stores
	// all records of the partition.
	Home string
}

// Want names the Merkle leaves of a partition whose records a backup must read.
type Want struct {
	Partition int
	Leaves    []uint8
	Snapshot  uint64 // snapshot ID from [Summary]; 0 reads the current records
	After     kv.Key // if set, the record of the first leaf behind which to continue
}

// Update builds the new backup index for a range of partitions from the previous backup's index. The field
// Wants lists the Merkle leaves that have changed since then. The caller reads the records of those leaves
// from the cluster, and passes each one to [Update.AddRecord].
type Update struct {
	Wants []Want

	index  Index
	known  map[kv.Key]Entry // the last backup's index entries for the Merkle leaves being read
	parser *Reader
}

// NewUpdate starts to build a new backup index for a range of partitions. old is the previous backup's index
// for that range, and may be empty. summaries describes the current contents of those partitions.
func NewUpdate(old Index, space Space, summaries []Summary) *Update {
	u := &Update{index: Index{Packs: slices.Clone(old.Packs)}, known: make(map[kv.Key]Entry), parser: NewReader(nil)}
	if len(summaries) == 0 {
		return u
	}
	parts := old.ByPartition(space, summaries[0].Partition, summaries[len(summaries)-1].Partition)
	for _, l := range summaries {
		entries := parts[l.Partition]
		tree := TreeOf(entries)
		leaves := tree.Diff(&l.Tree)
		if len(leaves) > 0 {
			u.Wants = append(u.Wants, Want{Partition: l.Partition, Leaves: leaves, Snapshot: l.Snapshot})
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

// Resume continues an update whose reading has failed, and keeps the records that were already added. Afterwards,
// u.Wants lists the leaves in which they differ from summaries, which must cover the same partitions as before.
// AddPack must have been called for every record that was written.
func (u *Update) Resume(space Space, summaries []Summary) {
	next := NewUpdate(u.index, space, summaries)
	maps.Copy(u.known, next.known)
	u.Wants, u.index = next.Wants, next.index
}

// AddRecord adds r to the new index. r must belong to a Merkle leaf that u.Wants lists. AddRecord returns
// true if the previous backup lacks this version of the record. The caller must then write r to the pack file
// that it next passes to [Update.AddPack].
func (u *Update) AddRecord(r Record) (write bool) {
	if e, ok := u.known[r.Key]; ok && e.Digest == r.Digest {
		u.index.Entries = append(u.index.Entries, e)
		return false
	}
	u.index.Entries = append(u.index.Entries, Entry{Key: r.Key, Digest: r.Digest, Pack: len(u.index.Packs), Outline: u.outlineRecord(r)})
	return true
}

// outlineRecord returns the outline of a record that a source may have left unparsed, or nil if it is malformed.
func (u *Update) outlineRecord(r Record) *Outline {
	if r.Record.Absent() {
		u.parser.in.Reset(bytes.NewReader(r.Raw))
		var err error
		if r, err = u.parser.Next(); err != nil {
			return nil
		}
	}
	return NewOutline(r.Key, r.Record)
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
	return Part{Reap: l.Reap, Root: tree.Root(), Records: tree.Count(), Items: uint64(len(entries) - len(keys)), Gap: l.Gap()}
}
