package backup

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"slices"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// Summary describes one replica's copy of a partition, for a backup or restore. Before the replica computes
// the Summary, it fetches and merges the other replicas' copies.
type Summary struct {
	Partial // see [Summary.SetPartial]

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
	// NoQuorumN, if not zero, confines NoQuorum and Unsettled to the linearizable buckets with these replication factors.
	NoQuorumN bucket.Factors
	// Lost means that the partition has lost data on all its replicas. The backup command sets it.
	Lost bool
	// Unread identifies the records of which too few replicas were read. A node sets some factors, and the backup command the rest.
	Unread Unread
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

// Update builds the new index of a span from the previous backup's entries. [Update.FindWants] lists the Merkle leaves that have
// changed since then. The caller reads the records of those leaves from the cluster, and passes each one to [Update.AddRecord].
type Update struct {
	versions *Versions
	// replaced holds, by partition and leaf, the position of the last entry that does not count, because the leaf was read again.
	replaced map[int]*[merkle.Leaves]uint64
	// stored holds, by partition, the sorted digests of the records that are in packs already. A digest covers the key too.
	stored map[int][]uint64
	parser *Reader
}

// NewUpdate starts to build an index. It takes ownership of old, which may be empty.
func NewUpdate(old *Versions) *Update {
	return &Update{versions: old, replaced: make(map[int]*[merkle.Leaves]uint64), parser: NewReader(nil)}
}

func (u *Update) isCurrent(partition int, key kv.Key, position uint64) bool {
	leaves := u.replaced[partition]
	return leaves == nil || position > leaves[key.Leaf()]
}

// FindWants returns the leaves in which the index differs from summaries, and empties them. summaries must describe all partitions
// of the span, in order. If reading fails, call it again with newer summaries, after AddPack for every record that was written.
func (u *Update) FindWants(summaries []Summary) (wants []Want, err error) {
	v, trees := u.versions, make([]merkle.Tree, len(summaries))
	u.stored = make(map[int][]uint64)
	err = v.VisitLatest(func(e Entry, position uint64) error {
		p := v.space.Partition(e.Key)
		if u.stored[p] == nil {
			u.stored[p] = make([]uint64, 0, min(summaries[p-v.span.First].Tree.Count(), v.LastPosition()))
		}
		if u.stored[p] = append(u.stored[p], e.Digest); u.isCurrent(p, e.Key, position) {
			trees[p-v.span.First].Apply(merkle.Added(merkle.ID{}, e.Key.Leaf(), e.Digest))
		}
		return nil
	})
	for i := range summaries {
		p, leaves := summaries[i].Partition, trees[i].Diff(&summaries[i].Tree)
		if slices.Sort(u.stored[p]); len(leaves) == 0 {
			continue
		}
		wants = append(wants, Want{Partition: p, Leaves: leaves, Snapshot: summaries[i].Snapshot})
		u.replaced[p] = cmp.Or(u.replaced[p], new([merkle.Leaves]uint64))
		for _, leaf := range leaves {
			u.replaced[p][leaf] = v.LastPosition()
		}
	}
	return wants, err
}

// HasRecord reports whether this version of a record was in a pack at the last call of FindWants.
func (u *Update) HasRecord(key kv.Key, digest uint64) bool {
	_, found := slices.BinarySearch(u.stored[u.versions.space.Partition(key)], digest)
	return found
}

// AddRecord adds r to the new index. r must be unread, or belong to a Merkle leaf that FindWants has listed. AddRecord returns
// true if the previous backup lacks this version of the record. The caller must then write r to the pack file
// that it next passes to [Update.AddPack].
func (u *Update) AddRecord(r Record) (write bool) {
	v := u.versions
	if u.HasRecord(r.Key, r.Digest) {
		v.AddVersion(r.Key, r.Digest)
		return false
	}
	v.addEntry(Entry{Key: r.Key, Digest: r.Digest, Pack: len(v.packs), Outline: u.outlineRecord(r)})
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
func (u *Update) AddPack(p Pack) { u.versions.AddPack(p) }

// VisitEntries calls fn with the entries that the new index has so far. AddPack must have been called for every pack that was written.
func (u *Update) VisitEntries(fn func(Entry)) error {
	_, err := u.summarizeEntries(fn)
	return err
}

// Finish writes the new index to w. It returns the span, without the index file's name and size, and the roots and counts of its
// partitions. m decides which keys are visible. AddPack must have been called for every pack file that was written.
func (u *Update) Finish(m *Manifest, w io.Writer) (Span, []Part, error) {
	v := u.versions
	u.stored = nil
	span, final, isUsed := Span{First: v.span.First, Last: v.span.Last}, sorter{spill: v.entries.spill}, make([]bool, len(v.packs))
	parts, err := u.summarizeEntries(func(e Entry) {
		isUsed[e.Pack] = true
		final.addEntry(e)
	})
	if err != nil {
		return span, nil, err
	}
	var packs []Pack
	numbers := make([]int, len(v.packs))
	for i, p := range v.packs {
		if numbers[i] = len(packs); isUsed[i] {
			packs, span.Bytes = append(packs, p.Pack), span.Bytes+p.Bytes
		}
	}
	entries := func(yield func(Entry) bool) {
		final.yieldSorted(func(e numberedEntry) bool {
			e.Pack = numbers[e.Pack]
			return yield(e.Entry)
		})
	}
	span.Keys, span.KeysUntil = m.countKeys(entries)
	err = WriteIndex(w, packs, entries)
	return span, parts, cmp.Or(final.err, err)
}

// summarizeEntries calls fn with the entries of the new index in order, and returns the roots and counts of the partitions.
func (u *Update) summarizeEntries(fn func(Entry)) ([]Part, error) {
	v := u.versions
	parts := make([]Part, v.span.Last-v.span.First+1)
	trees, previous := make([]merkle.Tree, len(parts)), kv.Key{}
	err := v.VisitLatest(func(e Entry, position uint64) error {
		p := v.space.Partition(e.Key)
		if !u.isCurrent(p, e.Key, position) {
			return nil
		}
		if e.Pack < 0 {
			return wrapDamaged(fmt.Errorf("%v has the digest of another record: run starling backup create --full", e.Key))
		}
		if e.Key.Own() == previous {
			parts[p-v.span.First].Items++
		}
		previous = e.Key.Own()
		trees[p-v.span.First].Apply(merkle.Added(merkle.ID{}, e.Key.Leaf(), e.Digest))
		fn(e)
		return nil
	})
	for i := range parts {
		parts[i].Root, parts[i].Records = trees[i].Root(), trees[i].Count()
	}
	return parts, err
}

// Matches reports whether the partition that l summarizes is unchanged since the backup that recorded p.
func (p Part) Matches(l Summary) bool { return p.Root == l.Tree.Root() && p.Records == l.Tree.Count() }
