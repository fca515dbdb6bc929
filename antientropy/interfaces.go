package antientropy

import (
	"context"
	"time"

	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/merkle/segment"
)

// Local reads this node's own replica data. Records that the node holds for other nodes in a sloppy quorum
// are in [FallbackStore] instead. A Local must be safe for concurrent use, and must not wait for writes.
type Local interface {
	// Tree returns the Merkle tree of a partition, covering only the records whose replication factor is the
	// given minimum or higher. The result must be an atomic snapshot. The store keeps a separate tree for
	// each replication factor, and reading those one by one could miss a record that moves between them.
	Tree(partition uint16, least uint8) merkle.Tree
	// Summary is like Tree, but returns only the hashes of the inner nodes and the number of records. It is
	// very cheap if the partition has not changed since the last call.
	Summary(partition uint16, least uint8) (inner merkle.Summary, count uint64)
	// ScanOutlines calls fn with each readable record, and its digest, in the Merkle leaves [first, last].
	// Only the fields NMax and Clock of r need to be set. If fn returns an error, the scan stops and returns
	// an error that matches it. If damaged records were skipped, the error matches [kv.ErrDamaged].
	ScanOutlines(partition uint16, first, last uint8, fn func(key kv.Key, r kv.Record, digest uint64) error) error
	// ScanSpan is like ScanOutlines for a part of one leaf.
	ScanSpan(id segment.LeafID, span segment.Span, fn func(key kv.Key, r kv.Record, digest uint64) error) error
	// Segments returns the index that subdivides large leaves.
	Segments() *segment.Index
	// Lookup returns the record of a key and its digest. For a key that does not exist, it returns an empty
	// record. If the record is unreadable, the error matches [kv.ErrDamaged].
	Lookup(partition uint16, key kv.Key) (r kv.Record, digest uint64, err error)
}

// Node combines the interfaces through which an [Exchanger] accesses the local node.
type Node interface {
	Local
	FallbackStore
	LeafChecker
	ValueChecker
	SyncTracker
}

// LeafChecker verifies the local Merkle trees against the stored records.
type LeafChecker interface {
	// CheckLeaf reads the records of a Merkle leaf and compares them with the leaf's stored hashes. It
	// returns [kv.ErrDamaged] if they do not match or cannot be read. Any other error means that the check
	// could not be made.
	CheckLeaf(partition uint16, leaf uint8) error
	// RebuildLeaf recomputes the hashes of a Merkle leaf from its readable records. It calls done once, when
	// the hashes are stored or the rebuild has failed.
	RebuildLeaf(partition uint16, leaf uint8, done func(error)) error
	// CheckFiles verifies the next portion of the storage files, and repairs what it can. It expects one call
	// per second, and sizes the portions so that all files are covered within the given period. It reports
	// each damaged Merkle leaf to the callback.
	CheckFiles(every time.Duration, lost func(partition uint16, leaf uint8)) error
	// ScrubProgress returns the last argument of SaveScrubProgress, even after a restart, or 0.
	ScrubProgress() float64
	// SaveScrubProgress stores which share of the leaves the current scrub has checked. It does not wait for the disk.
	SaveScrubProgress(share float64)
}

// ValueChecker verifies and repairs external values, which are large values stored outside their records. A
// record holds the length and checksum of each such value.
type ValueChecker interface {
	// CheckValues reads the large values that are stored outside the records of a Merkle leaf, and calls lost
	// for each one that is damaged or missing. It returns the number of values checked.
	CheckValues(partition uint16, leaf uint8, lost func(kv.Key, kv.Version)) (checked int, err error)
	// PullValue fetches a large value, which is stored outside its record, from another node and replaces the
	// local copy. ctx has a deadline.
	PullValue(ctx context.Context, from kv.NodeID, key kv.Key, v kv.Version) error
}

// SuspectLeaves is the set of local Merkle leaves that may have lost records. In such a leaf, a key that is
// missing from the local store may still exist on other replicas. The set does not survive a restart.
type SuspectLeaves interface {
	MarkSuspect(partition uint16, leaf uint8)
	// IsSuspect reports whether any component has marked a Merkle leaf as possibly missing records.
	IsSuspect(partition uint16, leaf uint8) bool
	// ClearSuspect removes the mark that a Merkle leaf may be missing records. It is called after the leaf
	// has been merged from every other replica.
	ClearSuspect(partition uint16, leaf uint8)
}

// SyncTracker tracks which partitions this node must merge from other replicas to be in sync again after data
// loss.
type SyncTracker interface {
	// Registered reports whether enough peers have recorded this node's latest restart. Until then, no
	// records may be merged into the node.
	Registered() bool
	// PendingSources returns the replicas from which this node must still merge a partition after losing
	// data, or nil if there are none. The returned epoch identifies the data loss, and must be passed to
	// RecordMerge.
	PendingSources(partition uint16, owners []kv.NodeID) (missing []kv.NodeID, epoch uint64)
	// AwaitWrites precedes a copy that repairs lost data. It waits for the writes in flight that may still count an
	// acknowledgement from before the loss, so that the copy from source includes them.
	AwaitWrites(ctx context.Context, source kv.NodeID, partitions []uint16) error
	// RecordMerge notes that this node has finished copying a partition from the source node. Every record
	// that the source had when the copy began is now durable here. The caller must read two values before the
	// copy: the source's restart counter (starts), and the number by which PendingSources identifies the data
	// loss (epoch).
	RecordMerge(partition uint16, source kv.NodeID, starts, epoch uint64) error
	// CopyHomeEpochs copies from source the epoch numbers of the given partitions. They matter in
	// linearizable buckets, where one replica (the home) orders each key's writes, and each new home takes a
	// higher epoch. Without the numbers, a new or wiped replica would accept writes from a former home.
	CopyHomeEpochs(ctx context.Context, source kv.NodeID, partitions []uint16) error
}

// Peers sends comparison requests to other nodes. Every ctx has a deadline. A [Refusal] is returned in the
// reply, not as an error.
type Peers interface {
	Compare(ctx context.Context, to kv.NodeID, req CompareRequest) (CompareReply, error)
	Children(ctx context.Context, to kv.NodeID, req ChildrenRequest) (ChildrenReply, error)
	Keys(ctx context.Context, to kv.NodeID, req KeysRequest) (KeysReply, error)
	Split(ctx context.Context, to kv.NodeID, req SplitRequest) (SplitReply, error)
	// ListFallback requests a page of the records that the node holds on behalf of other replicas. It returns
	// an error if the node does not support the request.
	ListFallback(ctx context.Context, to kv.NodeID, req FallbackRequest) (FallbackReply, error)
	// FetchShare returns how fast the node's clients allow a copy from it to run: see [budget.Budget.OfferShare].
	FetchShare(ctx context.Context, from kv.NodeID) (budget.Share, error)
	// Connected reports whether there is an open connection to the node. It must not block.
	Connected(id kv.NodeID) bool
	// RoundTrip returns the network's round-trip time to a node, or 0 if it is unknown. It must not block.
	RoundTrip(id kv.NodeID) time.Duration
}

// Mover transfers records between nodes. The receiver always pulls the records, and merges them in the commit
// order of its own store. Every ctx has a deadline. A busy node returns a [*kv.Error] with
// [kv.CodeOverloaded] and a retry delay.
type Mover interface {
	// Pull fetches the records of keys from another node and merges them into the local ones. If fallback is
	// set, it includes the records that the other node holds on behalf of unreachable replicas. The result
	// held reports, per key, whether this node now durably has everything that the other node has.
	Pull(ctx context.Context, from kv.NodeID, keys []kv.Key, fallback bool) (held []bool, err error)
	// PullLeaves fetches and merges the records in the given Merkle leaves, limited to those that this node
	// should store. It starts behind the key after, which is zero or in the first leaf, and stops after a few
	// megabytes. If it succeeds, all records up to [Pulled.Next] are durable here.
	PullLeaves(ctx context.Context, from kv.NodeID, partition uint16, leaves []uint8, after kv.Key) (Pulled, error)
	// RequestRepair asks one node (to) to pull keys from another (from). The results are:
	//
	//   - held: for each key, whether the pulling node now has the record durably.
	//   - room: how many keys the pulling node accepts in the next request.
	//   - pause: how long to wait before the next request, if room is 0.
	RequestRepair(
		ctx context.Context, to, from kv.NodeID, keys []kv.Key, fallback bool,
	) (held []bool, room int, pause time.Duration, err error)
}

// Pulled counts the data that [Mover.PullLeaves] has merged.
type Pulled struct {
	Records, Bytes int
	// Added counts the keys that this node still lacked when it merged them. The others had arrived since the Merkle
	// trees were compared, as a write in flight or from another peer, so the pull did not repair them.
	Added int
	// Next is the key behind which the next call must continue, or zero if the leaves are complete.
	Next kv.Key
}

// FallbackStore reads the records that this node stores as a fallback node, on behalf of replicas that were
// unreachable. It must be safe for concurrent use.
type FallbackStore interface {
	// FallbackTargets returns the sorted IDs of the replicas on whose behalf this node may hold records. It
	// must not block.
	FallbackTargets() []kv.NodeID
	// ScanFallback calls fn for each record of a partition that this node holds on behalf of the target
	// replica. The order is the same on every call. To continue an earlier scan, set after to the last key
	// visited; the scan starts at the next key. Errors are handled as in [Local.ScanOutlines].
	ScanFallback(target kv.NodeID, partition uint16, after kv.Key, fn func(key kv.Key, r kv.Record, digest uint64) error) error
}
