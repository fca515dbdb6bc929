package message

import (
	"context"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// Replicas calls the nodes of the cluster, including this one. Every context must have a deadline. If
// [NotRun] returns true for an error, the node did nothing. After any other error it may have executed the
// request.
//
// Methods with a done callback are asynchronous: they do not wait for the network or for a commit.
//
//   - The method calls done exactly once, on any goroutine, and possibly before the method returns.
//   - If another node does not reply, done is called soon after ctx ends.
//   - done must not block.
//   - The caller must not modify the data that req refers to.
type Replicas interface {
	Fetch(ctx context.Context, to kv.NodeID, req FetchRequest, done func(FetchReply, error))
	// FetchAll fetches several keys in one message. If it fails, the error applies to all keys.
	FetchAll(ctx context.Context, to kv.NodeID, reqs FetchRequests, done func(FetchReplies, error))
	Store(ctx context.Context, to kv.NodeID, req StoreRequest, done func(error))
	Value(ctx context.Context, to kv.NodeID, req ValueRequest) ([]byte, error)
	Forwarder
	// Names lists the keys of a bucket that a node holds.
	Names(ctx context.Context, to kv.NodeID, req ListRequest) (ListReply, error)
	Connectivity
}

// Forwarder sends requests to another node, which coordinates them as a replica of the key.
type Forwarder interface {
	Forward(ctx context.Context, to kv.NodeID, req ForwardRequest, done func(PutResult, error))
	// ForwardAll sends writes to their home together, and calls done once for each. The writes must have IDs, and their
	// fences only digests.
	ForwardAll(ctx context.Context, to kv.NodeID, all []*ForwardRequest, done func(i int, result PutResult, err error))
	// Run runs a procedure (a script or command) on the node.
	Run(ctx context.Context, to kv.NodeID, req RunRequest, done func([]byte, error))
	// Deposit sends a long reply to the node that started a procedure, and returns a short reference to it.
	Deposit(ctx context.Context, to kv.NodeID, req DepositRequest) (reference []byte, err error)
	Exact(ctx context.Context, to kv.NodeID, req ExactRequest, done func(FetchReply, error))
	// Progress asks a node how many requests it has completed as a leader: see [home.Sequencer.Progress].
	Progress(ctx context.Context, to kv.NodeID, done func(uint64, error))
}

// Connectivity reports whether other nodes can be reached.
type Connectivity interface {
	// Connected reports whether a connection to the node is established. It does not block.
	Connected(id kv.NodeID) bool
	// Reachable waits until a connection to the node is established, and then returns nil.
	Reachable(ctx context.Context, to kv.NodeID) error
}

// Local gives access to this node's own replica. A coordinator can assign dots (the versions of writes) only
// there.
type Local interface {
	LocalHomes

	// Assign runs req.Decide as one atomic read-modify-write of the records in req.Slots, provided that the
	// node's cluster view matches req.Fence. It calls req.Done once: when the changes are committed as
	// durably as requested, or with the reason why they are not. If Assign itself returns an error, Decide
	// did not run.
	Assign(req AssignRequest) error
	// Read returns the record at a storage location, and the tombstone garbage collection round that its
	// partition had reached before the read.
	Read(slot kv.Slot) (kv.Record, uint64, error)
	// Item returns the local record of a collection item. sure is false if the disk may have lost the record,
	// and the caller must then fetch it.
	Item(slot kv.Slot) (r kv.Record, sure bool)
	// Sum returns a checksum (the XOR of the items' digests) of this node's copy of one of a key's
	// collections. It returns zero if there are no items or too many, or if the checksum is not known.
	Sum(own kv.Slot, kind kv.ItemKind) uint64
	// Kinds returns the kinds of collections in which the key has visible items. An item counts as expired if
	// its timestamp is less than the parameter "over". If known is false, the caller must read the items to
	// be sure.
	Kinds(own kv.Slot, over kv.HLC) (kinds []kv.ItemKind, known bool)
	// Raise durably records that a partition has reached at least the given round of tombstone garbage
	// collection.
	Raise(ctx context.Context, partition uint16, to uint64) error
	// IsInSync reports whether this node counts toward quorums for a record. It does not while it starts, or catches up
	// after data loss.
	IsInSync(slot kv.Slot) bool
	// Stalled returns by how much time the store's current commit or sync is overdue. It is 0 while the store
	// is idle.
	Stalled() time.Duration
}

// LocalHomes is the part of [Local] that only linearizable buckets need.
type LocalHomes interface {
	// HomeEpoch returns the term number of the newest leader that this node knows for a partition.
	// RaiseHomeEpoch durably raises that number, so that the node refuses requests from earlier leaders.
	HomeEpoch(partition uint16) uint64
	RaiseHomeEpoch(ctx context.Context, partition uint16, to uint64) error
	// MayHaveReceipts reports whether this node may store receipts (records that deduplicate retries) under
	// the key. It does not read the disk.
	MayHaveReceipts(own kv.Slot) bool
	// HomesLearnedAt returns when a request from another node first told this process that the bucket has
	// become linearizable. It returns the zero time if the process already knew that from the bucket's
	// properties.
	HomesLearnedAt(bucket string) time.Time
}

// AssignRequest holds the arguments of [Local.Assign].
type AssignRequest struct {
	Slots      []kv.Slot // the storage locations to update, which all belong to one key
	Fence      uint64    // the digest of the cluster view that the request assumes
	Epoch      uint64    // this node's term number as the partition's leader; 0 outside linearizable buckets
	Durability Durability
	Size       int  // the approximate number of bytes that the update adds
	Removes    bool // the update only removes data
	// Redundant lets the update skip the sync to disk, because a crash cannot lose it. It is set in a
	// linearizable bucket, if a quorum already has the update in the key's replicated log.
	Redundant bool
	// Decide computes the changed records, which are stored atomically. It must not block.
	Decide func(at SlotState) ([]RecordChange, error)
	Done   func(error)
}

// SlotState is a consistent snapshot of the stored records that an [AssignRequest] updates. It is passed to
// Decide, which may keep the records but not the slice that holds them.
type SlotState struct {
	Records []kv.Record // one record for each element of AssignRequest.Slots, in the same order; Decide may change the slice
	// Session changes whenever the store restarts. A node uses each of its IDs in version vectors only during
	// the session in which it created that ID.
	Session uint64
	// Reap is the number of the latest round of tombstone garbage collection in the key's partition. Decide
	// must not merge data that was read before that round, because deleted values could come back. A request
	// that replicates the updated records must carry this number.
	Reap uint64
	// InSync is set if the node has not lost any data that it once stored.
	InSync bool
	// Tx is valid only during the call of Decide. It is nil if no store is behind the records.
	Tx StoreTx
}

// StoreTx is the transaction of the local store in which [AssignRequest.Decide] runs.
type StoreTx interface {
	// CheckSize returns the client's error if the changes do not fit into one transaction.
	CheckSize(changes []RecordChange) error
}

// Repairs receives reports of stale replicas. Its methods are called concurrently and must not block. No request fails
// or waits because of them.
type Repairs interface {
	// ReportMissed reports that the replica target has not acknowledged a write of the key. It is called
	// after this node's own commit of that write has finished.
	ReportMissed(target kv.NodeID, partition uint16, key kv.Key)
	// ReportStale reports that the replicas of a key with replication factor n returned different data to a
	// read. The repair appears in the trace that ctx carries, if any, but does not end with ctx.
	ReportStale(ctx context.Context, key kv.Key, n int)
}

// Cluster gives the coordinator the placement of keys and the liveness of nodes.
type Cluster interface {
	// View returns the ring layouts that this node knows: one, or several during rebalancing.
	View() ring.View
	// Learn merges a peer's cluster view into this node's, and returns once the result is durable.
	Learn(v ring.View) error
	// Alive reports whether gossip believes the node to be alive. Requests still try a suspected node, but last.
	Alive(id kv.NodeID) bool
}

// RecordChange is the new state of one record after a write.
type RecordChange struct {
	Slot    kv.Slot
	Record  kv.Record
	Encoded []byte // canonical encoding of Record
	Blobs   []kv.Blob
	Dot     vclock.Dot // version of the value that was written, if any; a retried set-if-absent may reuse the first attempt's
	Claim   vclock.Dot // for a set-if-absent write, tells this attempt apart from retries of the same write
}
