package antientropy

import (
	"errors"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/vclock"
)

// Fence is the header of every comparison request. Two nodes can compare their data only if they agree on the
// layouts and on the hash function.
type Fence struct {
	View        uint64 // the sender's [ring.View.Digest]
	HashVersion uint8  // the sender's [merkle.HashVersion]
}

// Window selects which bits of the hashes below a tree root are compared: all 64, or one of four groups of
// 16.
//
// A 16-bit window cuts the bytes sent to a third. Two different hashes almost always differ in any given
// window, and always in at least one. Successive exchanges rotate through the windows, so every difference is
// found by the fourth exchange.
type Window uint8

// AllBits selects all 64 bits. The windows 1 to 4 select 16 bits each, starting with the lowest.
const (
	AllBits Window = 0

	windowCount = 4
)

// applyMask returns s with all bits outside the window set to zero.
func (w Window) applyMask(s merkle.Summary) merkle.Summary {
	if w != AllBits {
		for i := range s {
			s[i] &= 0xffff << w.bitOffset()
		}
	}
	return s
}

func (w Window) bitOffset() int { return 16 * (int(w) - 1) }

// Refusal is the reason why a node declines an exchange, or zero if it accepts. A refusal is temporary: the
// requester postpones the exchange.
type Refusal uint8

// These values are part of the wire format.
const (
	RefusedView         Refusal = 1 // the nodes have different views of the layouts
	RefusedHashVersion  Refusal = 2 // the nodes use different hash versions, so one needs an upgrade
	RefusedUnregistered Refusal = 3 // the responder has just started and has not ruled out a rollback of its disk

	lastRefusal = RefusedUnregistered
)

// These errors correspond to the [Refusal] values.
var (
	ErrView         = errors.New("the nodes have different views of the layout: anti-entropy resumes once they agree")
	ErrHashVersion  = errors.New("the nodes use different Merkle hash versions: run the same release on both")
	ErrUnregistered = errors.New("the node has just started: retry once enough peers have registered its start")
)

// Err returns the error that corresponds to r, or nil if r is zero.
func (r Refusal) Err() error {
	switch r {
	case RefusedView:
		return ErrView
	case RefusedHashVersion:
		return ErrHashVersion
	case RefusedUnregistered:
		return ErrUnregistered
	}
	return nil
}

// CompareRequest sends the Merkle roots of partitions that both nodes own, and asks which of them differ.
type CompareRequest struct {
	Fence  Fence
	Window Window // the hash bits to include in the reply
	Roots  []Root // sorted by partition
}

// Root is the Merkle root over the records of a partition that both nodes own.
type Root struct {
	Partition uint16
	Node      merkle.Node // zero if there are no such records
}

// CompareReply is the reply to a [CompareRequest].
type CompareReply struct {
	Refusal Refusal
	// Starts is the responder's start number, which grows with every restart. If it changes between two
	// replies, the second may come from a different disk.
	Starts uint64
	Window Window
	// Behind lists, in ascending order, the partitions that the responder must still merge from the
	// requester. The responder will pull them itself, so the requester need not push them.
	Behind []uint16
	// Differ lists the partitions whose roots differ, in ascending order.
	Differ []PartitionDiff
}

// PartitionDiff describes the responder's tree of a partition whose root differs.
type PartitionDiff struct {
	Partition uint16
	Count     uint64         // number of records in the tree
	Inner     merkle.Summary // hashes of the inner nodes below the root, masked by the window
}

// ChildrenRequest requests the leaf hashes below the inner tree nodes that differ.
type ChildrenRequest struct {
	Fence  Fence
	Window Window       // the hash bits to include in the reply
	Trees  []InnerNodes // sorted by partition
}

// InnerNodes selects some of the inner nodes of one partition's Merkle tree.
type InnerNodes struct {
	Partition uint16
	Inner     []uint8 // ascending indexes below [merkle.Fanout]; never empty
}

// ChildrenReply is the reply to a [ChildrenRequest]. It holds the leaf hashes of each requested inner node,
// in request order.
type ChildrenReply struct {
	Refusal  Refusal
	Starts   uint64
	Window   Window
	Children []merkle.Summary // masked by the window
}

// Part identifies a Merkle leaf, or one slice of a leaf that has too many keys for one message. The leaf is
// split into 2^Bits slices by key hash, and Index selects one of them.
type Part struct {
	Partition uint16
	Leaf      uint8
	Bits      uint8
	Index     uint32
}

// containsKey reports whether k, a key of the part's leaf, belongs to the part. The partition and the leaf
// use the two ends of the key's hash. The slice uses the middle bits of [kv.Key.Spread], so that the items of
// one collection spread over all slices.
func (p Part) containsKey(k kv.Key) bool {
	return p.Bits == 0 || p.sliceIndex(k) == p.Index
}

// KeysRequest sends the record digests of some leaves or leaf slices, and asks which keys differ.
type KeysRequest struct {
	Fence Fence
	// ProbeOnly asks only which of the listed digests the responder has. If it is false, each listing holds
	// all of the sender's records in that part, and the responder also returns its unlisted records.
	ProbeOnly bool
	Parts     []Listing
}

// Listing holds digests of the records in a [Part], in ascending order. Sending digests avoids sending the
// keys of records that are equal on both nodes.
type Listing struct {
	Part    Part
	Digests []uint64
}

// KeysReply is the reply to a [KeysRequest]. It holds one [PartDiff] per listing, in request order.
type KeysReply struct {
	Refusal Refusal
	Starts  uint64
	Parts   []PartDiff
}

// PartDiff describes how the responder's records in a [Part] differ from a [Listing].
type PartDiff struct {
	// Unknown holds the ascending indexes of the listed digests that the responder does not have.
	Unknown []uint32
	// Extra holds the responder's records whose digests were not listed. It is empty if the request was only
	// a probe.
	Extra []Entry
	// Truncated is set if Extra is incomplete because the reply was full.
	Truncated bool
}

// Entry describes a record by its key, digest and vector clock.
type Entry struct {
	Key    kv.Key
	Digest uint64
	// Clock shows which of two records is newer. It is omitted if it has more than [maxClockActors] actors,
	// and then both nodes pull the other's record.
	Clock vclock.Clock
}

// errBadMessage is wrapped by the errors for messages that a correct node of this version never sends.
var errBadMessage = errors.New("invalid anti-entropy message")

// SlicesRequest requests the XOR of the record digests in each slice of a large leaf.
type SlicesRequest struct {
	Fence Fence
	Part  Part // the leaf and the number of slices; Index must be zero
}

// SlicesReply is the reply to a [SlicesRequest]. Sums is empty if the peer's release does not support the
// request.
type SlicesReply struct {
	Refusal Refusal
	Starts  uint64
	Sums    []uint64 // XOR of the record digests in each slice
}

// FallbackRequest requests one page of the records that a node stores as a fallback for other replicas.
type FallbackRequest struct {
	Partitions []uint16 // in ascending order
	After      kv.Slot  // last record of the previous page; zero for the first page
}

// FallbackReply is the reply to a [FallbackRequest]. It holds one page of records.
type FallbackReply struct {
	Records []FallbackRecord
	More    bool // another page follows
	Damaged bool // some records could not be read
}

// FallbackRecord identifies one version of a fallback record, without its contents.
type FallbackRecord struct {
	Slot   kv.Slot
	NMax   uint8
	Digest uint64
}

// sliceIndex returns the index of the slice that contains k, a key of the part's leaf.
func (p Part) sliceIndex(k kv.Key) uint32 { return uint32(k.Spread()>>8) & (1<<p.Bits - 1) }
