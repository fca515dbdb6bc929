// Package segment subdivides large Merkle leaves, so that two replicas can find a difference without reading the whole leaf.
//
// The records of a leaf are ordered by their positions, which are byte strings that all replicas derive from the keys in the
// same way. A segment is a run of consecutive records. It begins at a record whose position has a rare hash, so replicas
// choose nearly the same segments without agreeing on them. Where they do not, a comparison only reads a few more records.
//
// An [Index] caches the sums of the segments in memory. It has these invariants:
//
//   - A cached sum includes exactly the commits that have ended.
//   - Every call of [Index.Split] does bounded work and makes progress, whatever is cached.
//   - Commits never wait for a scan, and scans never wait for a commit.
package segment

import (
	"cmp"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/merkle"
)

// Limits sets the sizes of segments and of the work on them. A zero field selects the default.
type Limits struct {
	LargeLeaf int // records from which a leaf is subdivided; default 1,024
	Records   int // average records in a segment; default 128
	Fanout    int // pieces into which one request divides a span; default 32
	Work      int // small records that one request may read; default 32,768
	Bytes     int // memory for cached segments; default 16 MiB
}

func (l Limits) withDefaults() Limits {
	return Limits{
		LargeLeaf: cmp.Or(l.LargeLeaf, 1<<10), Records: cmp.Or(l.Records, 1<<7), Fanout: cmp.Or(l.Fanout, 32),
		Work: cmp.Or(l.Work, 1<<15), Bytes: cmp.Or(l.Bytes, 16<<20),
	}
}

// isBoundary reports whether a record at the position begins a segment.
func (l Limits) isBoundary(position []byte) bool {
	return xxhash.Sum64(position)%uint64(l.Records) == 0
}

// maxRecords returns the size of the largest segment. Clients can choose keys of which none is a boundary.
func (l Limits) maxRecords() int { return 16 * l.Records }

// LeafID identifies a Merkle leaf of a partition, for all replication factors.
type LeafID struct {
	Partition uint16
	Leaf      uint8
}

// Span is the range of positions [From, To) in a leaf. An empty To means the end of the leaf.
type Span struct{ From, To string }

// IsWhole reports whether the span is the whole leaf.
func (s Span) IsWhole() bool { return s == Span{} }

// Contains reports whether a position lies in the span.
func (s Span) Contains(position string) bool {
	return position >= s.From && (s.To == "" || position < s.To)
}

// CanEndAt reports whether [s.From, to) is a non-empty part of the span.
func (s Span) CanEndAt(to string) bool { return to == s.To || (to != s.From && s.Contains(to)) }

// Piece summarizes consecutive segments. It begins where the previous piece ends, or at the start of the requested span.
type Piece struct {
	To       string      // as in [Span]
	Sum      merkle.Leaf // covers the records that have the requested replication factor or a higher one
	Records  int         // counts all records, because a scan must read them all
	Segments int
}

// Join returns one piece that covers the given consecutive ones.
func Join(pieces []Piece) (all Piece) {
	for _, p := range pieces {
		all = Piece{To: p.To, Sum: addSums(all.Sum, p.Sum), Records: all.Records + p.Records, Segments: all.Segments + p.Segments}
	}
	return all
}

// Group joins neighbors so that at most limit pieces remain. There must be at least one piece.
func Group(pieces []Piece, limit int) (groups []Piece) {
	for some := range slices.Chunk(pieces, (len(pieces)+limit-1)/limit) {
		groups = append(groups, Join(some))
	}
	return groups
}

func addSums(a, b merkle.Leaf) merkle.Leaf {
	return merkle.Leaf{Sum: a.Sum ^ b.Sum, Count: a.Count + b.Count}
}

// State is what a sum knows of one record. The zero State means that the record does not exist.
type State struct {
	Digest uint64
	NMax   uint8
}

func (s State) isAbsent() bool { return s == State{} }

// Change describes the write of one record. The index may retain Position.
type Change struct {
	Leaf     LeafID
	Position []byte
	Old, New State
}

// segment covers the positions from its own up to those of the next segment.
type segment struct {
	from  string
	known bool // if false, the range may hold any number of records, and must be scanned
	sums  []factorSum
}

// factorSum covers the records of a segment that have one replication factor.
type factorSum struct {
	nmax uint8
	sum  merkle.Leaf
}

// segmentBytes is the approximate memory of a segment without its position, including the spare room of its slice.
const segmentBytes = 96

func countBytes(segments ...segment) (n int) {
	for _, s := range segments {
		n += segmentBytes + len(s.from)
	}
	return n
}

func (s *segment) addSum(nmax uint8, sum merkle.Leaf) {
	for i := range s.sums {
		if s.sums[i].nmax == nmax {
			s.sums[i].sum = addSums(s.sums[i].sum, sum)
			return
		}
	}
	s.sums = append(s.sums, factorSum{nmax, sum})
}

func (s *segment) replaceRecord(old, next State) {
	if !old.isAbsent() {
		s.addSum(old.NMax, merkle.Leaf{}.Apply(merkle.Delta{Sum: old.Digest, Count: -1}))
	}
	if !next.isAbsent() {
		s.addSum(next.NMax, merkle.Leaf{Sum: next.Digest, Count: 1})
	}
}

func (s *segment) sumFrom(minN uint8) (sum merkle.Leaf) {
	for _, f := range s.sums {
		if f.nmax >= minN {
			sum = addSums(sum, f.sum)
		}
	}
	return sum
}

func (s *segment) countRecords() int { return int(s.sumFrom(0).Count) }

func (s *segment) toPiece(to string, minN uint8) Piece {
	return Piece{To: to, Sum: s.sumFrom(minN), Records: s.countRecords(), Segments: 1}
}

// findEnd returns where segment i ends, given where the last one ends.
func findEnd(segments []segment, i int, last string) string {
	if i+1 < len(segments) {
		return segments[i+1].from
	}
	return last
}
