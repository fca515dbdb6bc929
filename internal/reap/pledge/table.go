package pledge

import (
	"cmp"
	"encoding/binary"
	"maps"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/kv"
)

// Version orders the pledges of one member. It begins with the member's start number, which grows even if a disk is lost.
type Version struct {
	Start uint64
	// Sequence is even in the pledges that the member publishes. [Table.Void] uses the odd number that follows.
	Sequence uint64
}

// IsPublishedSince reports whether the member itself has published this version, in the given start or a later one.
func (v Version) IsPublishedSince(start uint64) bool { return v.Start >= start && v.Sequence%2 == 0 }

// Pledge is a member's statement that it stores no copy of the excluded records, and accepts none.
type Pledge struct {
	Version  Version
	Excluded Scope
}

// supersedes reports whether p replaces o. Two pledges have the same version only after an undetected rollback of a disk,
// and their contents then break the tie.
func (p Pledge) supersedes(o Pledge) bool {
	if p.Version == o.Version && !maps.Equal(p.Excluded, o.Excluded) {
		return string(p.Excluded.append(nil)) > string(o.Excluded.append(nil))
	}
	return cmp.Or(cmp.Compare(p.Version.Start, o.Version.Start), cmp.Compare(p.Version.Sequence, o.Version.Sequence)) > 0
}

// Table holds the latest known pledge of each member. It is immutable, and the zero Table is empty. Nodes exchange whole
// tables, so a node that learns a pledge also learns all pledges that its author knew.
type Table struct {
	pledges map[kv.NodeID]Pledge
	digest  uint64
}

func newTable(pledges map[kv.NodeID]Pledge) Table {
	t := Table{pledges: pledges}
	if len(pledges) > 0 {
		t.digest = xxhash.Sum64(t.Append(nil))
	}
	return t
}

// Digest returns a hash of the table's contents, or 0 if it is empty.
func (t Table) Digest() uint64 { return t.digest }

// Get returns a member's pledge. If there is none, the result excludes nothing.
func (t Table) Get(id kv.NodeID) Pledge { return t.pledges[id] }

// Merge combines two tables. It is commutative, associative and idempotent.
func (t Table) Merge(o Table) Table {
	newer := maps.Clone(o.pledges)
	maps.DeleteFunc(newer, func(id kv.NodeID, p Pledge) bool { return !p.supersedes(t.pledges[id]) })
	if len(newer) == 0 {
		return t
	}
	merged := make(map[kv.NodeID]Pledge, len(t.pledges))
	maps.Copy(merged, t.pledges)
	maps.Copy(merged, newer)
	return newTable(merged)
}

// Put replaces a member's pledge. Only that member may call it, with the number of its current start.
func (t Table) Put(self kv.NodeID, start uint64, excluded Scope) Table {
	last := t.pledges[self].Version
	next := Version{Start: max(start, last.Start), Sequence: last.Sequence&^1 + 2}
	return t.Merge(Table{pledges: map[kv.NodeID]Pledge{self: {next, excluded}}})
}

// Void makes all pledges exclude nothing, until their members publish new ones.
func (t Table) Void() Table {
	voided := make(map[kv.NodeID]Pledge)
	for id, p := range t.pledges {
		if !p.Excluded.IsEmpty() {
			voided[id] = Pledge{Version{p.Version.Start, p.Version.Sequence | 1}, p.Excluded.Minus(p.Excluded)}
		}
	}
	return t.Merge(Table{pledges: voided})
}

// Without returns the table without the pledges of the nodes that have left the cluster.
func (t Table) Without(isGone func(kv.NodeID) bool) Table {
	kept := maps.Clone(t.pledges)
	maps.DeleteFunc(kept, func(id kv.NodeID, _ Pledge) bool { return isGone(id) })
	if len(kept) == len(t.pledges) {
		return t
	}
	return newTable(kept)
}

// SelectNamed returns a scope with the given partitions of every bucket that any pledge names.
func (t Table) SelectNamed(partitions Set) Scope {
	named := make(Scope)
	for _, p := range t.pledges {
		for bucket := range p.Excluded {
			named[bucket] = partitions
		}
	}
	return named
}

// KeepNamedByAll returns the part of s whose buckets the pledges of all members name. Only that part may be excluded,
// because a member that loses its disk must learn from any other member which buckets to refuse.
func (t Table) KeepNamedByAll(s Scope, members []kv.NodeID) Scope {
	kept := maps.Clone(s)
	maps.DeleteFunc(kept, func(bucket string, _ Set) bool {
		return slices.ContainsFunc(members, func(id kv.NodeID) bool {
			_, named := t.pledges[id].Excluded[bucket]
			return !named
		})
	})
	return kept
}

// ListParticipants returns the members that must confirm a round for a bucket's records in a partition, in their given order.
func (t Table) ListParticipants(members, anchors []kv.NodeID, bucket string, partition uint16) []kv.NodeID {
	return slices.DeleteFunc(slices.Clone(members), func(id kv.NodeID) bool {
		return t.pledges[id].Excluded.Has(bucket, partition) && !slices.Contains(anchors, id)
	})
}

// HashVersions returns a hash that changes with every new pledge of one of the members.
func (t Table) HashVersions(members []kv.NodeID) uint64 {
	var b []byte
	for _, id := range members {
		b = t.pledges[id].Version.append(binary.BigEndian.AppendUint64(b, uint64(id)))
	}
	return xxhash.Sum64(b)
}
