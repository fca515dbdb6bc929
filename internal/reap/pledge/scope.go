package pledge

import (
	"bytes"
	"iter"
	"maps"
	"slices"
)

// Set is an immutable set of partitions. It has one bit for each, and no trailing zero bytes, so equal sets compare equal.
type Set string

// SelectPartitions returns the partitions below count for which has returns true.
func SelectPartitions(count int, has func(partition uint16) bool) Set {
	bits := make([]byte, (count+7)/8)
	for p := range count {
		if has(uint16(p)) {
			bits[p/8] |= 1 << (p % 8)
		}
	}
	return trimSet(bits)
}

func trimSet(bits []byte) Set { return Set(bytes.TrimRight(bits, "\x00")) }

// Has reports whether the partition is in the set.
func (s Set) Has(partition uint16) bool {
	return int(partition/8) < len(s) && s[partition/8]&(1<<(partition%8)) != 0
}

// All iterates over the partitions in ascending order.
func (s Set) All() iter.Seq[uint16] {
	return func(yield func(uint16) bool) {
		for p := range 8 * len(s) {
			if s.Has(uint16(p)) && !yield(uint16(p)) {
				return
			}
		}
	}
}

// Filter returns the partitions of s for which keep returns true.
func (s Set) Filter(keep func(partition uint16) bool) Set {
	return SelectPartitions(8*len(s), func(p uint16) bool { return s.Has(p) && keep(p) })
}

func (s Set) plus(o Set) Set {
	if len(s) < len(o) {
		s, o = o, s
	}
	bits := []byte(s)
	for i := range len(o) {
		bits[i] |= o[i]
	}
	return Set(bits)
}

func (s Set) minus(o Set) Set {
	bits := []byte(s)
	for i := range min(len(s), len(o)) {
		bits[i] &^= o[i]
	}
	return trimSet(bits)
}

// Scope selects records by their bucket and partition. It may name a bucket with an empty set. Its methods do not modify it.
type Scope map[string]Set

// Has reports whether the scope includes a bucket's records in the partition.
func (s Scope) Has(bucket string, partition uint16) bool { return s[bucket].Has(partition) }

// Plus returns the union of two scopes. It names the buckets of both.
func (s Scope) Plus(o Scope) Scope {
	sum := make(Scope, len(s))
	maps.Copy(sum, s)
	for bucket, set := range o {
		sum[bucket] = sum[bucket].plus(set)
	}
	return sum
}

// Minus returns s without the records of o. It still names all buckets of s.
func (s Scope) Minus(o Scope) Scope {
	rest := make(Scope, len(s))
	for bucket, set := range s {
		rest[bucket] = set.minus(o[bucket])
	}
	return rest
}

// Within returns the records that are in both scopes. It still names all buckets of s.
func (s Scope) Within(o Scope) Scope { return s.Minus(s.Minus(o)) }

// Partitions returns the partitions in which the scope includes any bucket.
func (s Scope) Partitions() (all Set) {
	for _, set := range s {
		all = all.plus(set)
	}
	return all
}

// IsEmpty reports whether the scope includes no records.
func (s Scope) IsEmpty() bool { return s.Partitions() == "" }

func (s Scope) listBuckets() []string { return slices.Sorted(maps.Keys(s)) }
