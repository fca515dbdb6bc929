// Package smalln records which buckets hold keys that were written with a smaller n than the bucket's. A read quorum can
// miss such a key, so a request on the whole bucket needs all replicas.
//
// Each node reports on its own store, and all nodes keep all reports. The fact therefore remains known while the only
// node with such a key is down. Only a report's author replaces it, because no other node can tell that the keys are gone.
package smalln

import (
	"cmp"
	"encoding/binary"
	"maps"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

const (
	// MaxBuckets limits the names in a report, because clients can write to any number of buckets without creating them.
	MaxBuckets = 1000
	// AllBuckets takes the place of the names that exceed MaxBuckets. It matches every bucket.
	AllBuckets = ""

	formatVersion = 1
	maxReports    = 1 << 16
)

// IsSmall reports whether a record's replication factor is below all those for which the bucket's requests gather a quorum.
// n is 0 for an absent record. A linearizable bucket has such records only until its migration ends.
//
// isPassed is true if the bucket's migration may already have passed the record on this node. The record then keeps its n
// after the quorum for that n is gone, so it counts as small from the start.
func IsSmall(n int, b *bucket.Entry, defaultN int, isPassed bool) bool {
	if n == 0 || n >= b.NOrDefault(defaultN) || (b.HasHomes && !b.IsMigrating()) {
		return false
	}
	return len(b.Uses) == 0 || n < int(b.Uses[0].N) || (isPassed && !b.HasHomes)
}

// Report names the buckets in which one node stores records with a smaller n.
type Report struct {
	Version uint64
	Buckets []string // sorted
}

// Supersedes reports whether r replaces another report of the same node. The names break a tie, because a node that has
// lost its disk may use a version again.
func (r Report) Supersedes(old Report) bool {
	return cmp.Or(cmp.Compare(r.Version, old.Version), slices.Compare(r.Buckets, old.Buckets)) > 0
}

// Table holds the latest report of each node that has made one. It must not be modified once it is shared.
type Table map[kv.NodeID]Report

// Has reports whether any node has reported the bucket.
func (t Table) Has(name string) bool {
	for _, r := range t {
		if _, found := slices.BinarySearch(r.Buckets, name); found || (len(r.Buckets) > 0 && r.Buckets[0] == AllBuckets) {
			return true
		}
	}
	return false
}

// Merge returns the later report of each node. It is commutative, associative and idempotent.
func (t Table) Merge(other Table) Table {
	merged := make(Table, len(t))
	maps.Copy(merged, t)
	for id, r := range other {
		if r.Supersedes(merged[id]) {
			merged[id] = r
		}
	}
	return merged
}

// Without returns the table without the reports of the nodes that have left the cluster.
func (t Table) Without(isGone func(kv.NodeID) bool) Table {
	kept := maps.Clone(t)
	maps.DeleteFunc(kept, func(id kv.NodeID, _ Report) bool { return isGone(id) })
	return kept
}

// Digest returns a hash of the table's contents, or 0 if it is empty.
func (t Table) Digest() uint64 {
	if len(t) == 0 {
		return 0
	}
	return xxhash.Sum64(t.Append(nil))
}

// Append appends the encoded table to dst.
func (t Table) Append(dst []byte) []byte {
	return wire.AppendList(append(dst, formatVersion), slices.Sorted(maps.Keys(t)), func(dst []byte, id kv.NodeID) []byte {
		dst = binary.AppendUvarint(binary.BigEndian.AppendUint64(dst, uint64(id)), t[id].Version)
		return wire.AppendList(dst, t[id].Buckets, wire.AppendString)
	})
}

// DecodeTable reads what [Table.Append] writes. No bytes stand for an empty table.
func DecodeTable(b []byte) (Table, error) {
	t := make(Table)
	if len(b) == 0 {
		return t, nil
	}
	rd := wire.NewReader(b)
	rd.Version(formatVersion)
	for range rd.Count(10, maxReports) {
		id, r := kv.NodeID(rd.Uint64()), Report{Version: rd.Uvarint()}
		r.Buckets = wire.ReadList(rd, 1, MaxBuckets+1, func() string { return rd.String(kv.MaxBucketBytes) })
		rd.RejectIf(r.Version == 0 || !slices.IsSorted(r.Buckets))
		t[id] = r
	}
	return t, rd.Finish("table of buckets with a smaller n")
}
