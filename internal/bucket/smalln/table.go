// Package smalln records which buckets hold keys that were written with a smaller n than the bucket's. The bucket's quorum
// can miss such a key, so every request to the bucket also needs a quorum of the key's first replicas: see [ChooseFactors].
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
	maxNames      = MaxBuckets + 1 // in one report, with all repetitions
)

// IsSmall reports whether a record's replication factor is below its bucket's. n is 0 for an absent record. In a linearizable bucket,
// only a record that was written without a home counts: its n is below all those that the bucket is migrating from.
func IsSmall(n int, b *bucket.Entry, defaultN int) bool {
	if n == 0 || n >= b.NOrDefault(defaultN) {
		return false
	}
	return !b.HasHomes || (b.IsMigrating() && (len(b.Uses) == 0 || n < int(b.Uses[0].N)))
}

// ChooseFactors returns the further values of n for which a request needs a quorum, if keys may have been written with any n from
// smallest up to, but not including, limit. smallest is 0 if there are no such keys.
//
// A request that uses majorities does without the even values. For example, two of the first three replicas always include one of
// the first two, and a majority write with n=2 is on both of those. Keys with n=2 thus cost a bucket with n=3 nothing.
func ChooseFactors(smallest, limit int, usesMajorities bool) (factors bucket.Factors) {
	for n := smallest; n > 0 && n < limit; n++ {
		if usesMajorities && n%2 == 0 {
			factors |= bucket.FactorsOf(n + 1)
		} else {
			factors |= bucket.FactorsOf(n)
		}
	}
	return factors
}

// Report names the buckets in which one node stores records with a smaller n.
type Report struct {
	Version uint64
	// Buckets is sorted, and has each name as many times as the smallest n of its records. Release 0.8 passes the repetitions on
	// unchanged, so the format needs no new version. Its own reports have none, and so stand for every n.
	Buckets []string
}

func (r Report) countName(name string) (count int) {
	for i, _ := slices.BinarySearch(r.Buckets, name); i < len(r.Buckets) && r.Buckets[i] == name; i++ {
		count++
	}
	return count
}

// Supersedes reports whether r replaces another report of the same node. The names break a tie, because a node that has
// lost its disk may use a version again.
func (r Report) Supersedes(old Report) bool {
	return cmp.Or(cmp.Compare(r.Version, old.Version), slices.Compare(r.Buckets, old.Buckets)) > 0
}

// Table holds the latest report of each node that has made one. It must not be modified once it is shared.
type Table map[kv.NodeID]Report

// FindSmallestN returns the smallest n that any node has reported for the bucket, or 0 if none has reported it.
func (t Table) FindSmallestN(name string) (smallest int) {
	for _, r := range t {
		for _, n := range [...]int{r.countName(name), r.countName(AllBuckets)} {
			if n > 0 {
				smallest = min(cmp.Or(smallest, n), n)
			}
		}
	}
	return smallest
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

// Without returns the table without the reports of the nodes that have left the cluster. It copies t only if there are any.
func (t Table) Without(isGone func(kv.NodeID) bool) Table {
	for id := range t {
		if isGone(id) {
			t = maps.Clone(t)
			delete(t, id)
		}
	}
	return t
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
		r.Buckets = wire.ReadList(rd, 1, maxNames, func() string { return rd.String(kv.MaxBucketBytes) })
		rd.RejectIf(r.Version == 0 || !slices.IsSorted(r.Buckets))
		t[id] = r
	}
	return t, rd.Finish("table of buckets with a smaller n")
}
