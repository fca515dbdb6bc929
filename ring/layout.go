// Package ring assigns keys to the nodes that store them. A [Layout] divides the 64-bit hash space into equal
// partitions, and gives each partition an ordered list of distinct owners, like Dynamo's preference list. A
// key with replication factor n is stored on the first n owners of its partition. [Compute] spreads the
// owners over zones, balances their loads by weight, and moves little data when the members change.
//
// A [View] is the set of layouts that a node knows. More than one is active while the cluster rebalances. A
// [Prospect] adds the proposed next layout and the nodes that were removed. Views and prospects merge in any
// order, so nodes agree on them without a leader.
//
// Layouts and views are immutable and safe for concurrent use. Each has one canonical encoding. The package
// is deterministic, and uses no goroutines, clocks or I/O.
package ring

import (
	"encoding/hex"
	"fmt"
	"math/bits"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Limits that [Compute] and the decoders enforce.
const (
	MaxOwners     = 16      // maximum number of owners of a partition, and so the largest replication factor
	MaxMembers    = 4096    // maximum number of members in a layout
	MaxPartitions = 1 << 16 // maximum number of partitions in a layout
	MaxAncestors  = 1024    // maximum number of earlier layouts that a layout lists; the oldest are dropped
	MaxNameLen    = 64      // maximum length in bytes of a member name or a zone name
	MaxAddressLen = 255     // maximum length in bytes of a member's address
)

// Partition is the number of one of the equal, contiguous ranges of the hash space.
type Partition uint16

// ClusterID identifies a cluster for its whole life. It consists of 128 random bits that are drawn at
// bootstrap.
type ClusterID [16]byte

// String returns the id as 32 hexadecimal digits.
func (id ClusterID) String() string { return hex.EncodeToString(id[:]) }

// MarshalText encodes the id as 32 hexadecimal digits.
func (id ClusterID) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, id[:]), nil }

// UnmarshalText decodes the output of [ClusterID.MarshalText].
func (id *ClusterID) UnmarshalText(b []byte) error { return decodeHex(id[:], b, "cluster id") }

// Hash identifies a layout by its content. It is the first 16 bytes of the SHA-256 of the layout's canonical
// encoding.
type Hash [16]byte

// String returns the hash as 32 hexadecimal digits.
func (h Hash) String() string { return hex.EncodeToString(h[:]) }

// MarshalText encodes the hash as 32 hexadecimal digits.
func (h Hash) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, h[:]), nil }

// UnmarshalText decodes the output of [Hash.MarshalText].
func (h *Hash) UnmarshalText(b []byte) error { return decodeHex(h[:], b, "layout hash") }

func decodeHex(dst, text []byte, what string) error {
	if len(text) != hex.EncodedLen(len(dst)) {
		return fmt.Errorf("%s %q: want %d hexadecimal digits", what, text, hex.EncodedLen(len(dst)))
	}
	if _, err := hex.Decode(dst, text); err != nil {
		return fmt.Errorf("%s %q: want %d hexadecimal digits", what, text, hex.EncodedLen(len(dst)))
	}
	return nil
}

// Layout is one assignment of partitions to members. One node creates it with [Compute] and sends it to the
// others in full. They verify it with [DecodeLayout] and never recompute it.
type Layout struct {
	cluster    ClusterID
	version    uint64
	ancestors  []Hash   // hashes of earlier layouts, oldest first
	members    []Member // sorted by ID
	partitions int      // number of partitions, a power of two
	width      int      // number of owners per partition

	absent []kv.NodeID // see [Layout.Absent]
	// isStretched is set if a zone's majority may have grown by one since absent members could form it by themselves.
	// That may happen only once during their absence.
	isStretched bool

	slots  []uint16    // partition p's owners, as indexes into members, are slots[p*width:][:width]
	owners []kv.NodeID // same table as slots, but with node ids, so that a lookup copies nothing
	shift  uint        // 64 - log2(partitions); the top bits of a hash select its partition
	hash   Hash
}

// newLayout computes the derived fields of l, such as its hash. The fields declared up to and including
// l.slots must be set and valid.
func newLayout(l Layout) *Layout {
	l.shift = uint(64 - bits.TrailingZeros(uint(l.partitions)))
	l.owners = make([]kv.NodeID, len(l.slots))
	for i, m := range l.slots {
		l.owners[i] = l.members[m].ID
	}
	l.hash = hashOf(&l)
	return &l
}

// Cluster returns the cluster that the layout belongs to.
func (l *Layout) Cluster() ClusterID { return l.cluster }

// Version returns the layout's version, which is 1 for the first layout and higher than that of all its
// ancestors. Concurrent changes can produce two layouts with the same version.
func (l *Layout) Version() uint64 { return l.version }

// Hash returns the hash that identifies the layout.
func (l *Layout) Hash() Hash { return l.hash }

// Ancestors returns the hashes of the layouts that this one descends from, oldest first. It lists at most the
// [MaxAncestors] most recent. The caller must not modify the slice.
func (l *Layout) Ancestors() []Hash { return l.ancestors }

// Members returns the members sorted by id. The caller must not modify the slice.
func (l *Layout) Members() []Member { return l.members }

// Partitions returns the number of partitions. It is a power of two from 1 to [MaxPartitions], and is fixed
// for the life of a cluster.
func (l *Layout) Partitions() int { return l.partitions }

// Width returns the number of owners of each partition. That is the number of members with a nonzero weight,
// up to [MaxOwners].
func (l *Layout) Width() int { return l.width }

// Partition returns the partition of the key with the given 64-bit xxhash.
func (l *Layout) Partition(hash uint64) Partition { return Partition(hash >> l.shift) }

// Owners returns the [Layout.Width] distinct owners of p in order of preference. A key with replication
// factor n is stored on the first n. Owners does not allocate, and the caller must not modify the slice. It
// panics if the layout has no partition p.
func (l *Layout) Owners(p Partition) []kv.NodeID {
	end := (int(p) + 1) * l.width
	return l.owners[end-l.width : end : end]
}

// Member returns the member with the given id.
func (l *Layout) Member(id kv.NodeID) (Member, bool) {
	i, ok := slices.BinarySearchFunc(l.members, id, compareID)
	if !ok {
		return Member{}, false
	}
	return l.members[i], true
}

// MemberByName returns the member with the given name. It scans all members, so it is meant for operator
// commands and not for the request path.
func (l *Layout) MemberByName(name string) (Member, bool) {
	i := slices.IndexFunc(l.members, func(m Member) bool { return m.Name == name })
	if i < 0 {
		return Member{}, false
	}
	return l.members[i], true
}
