package message

import (
	"context"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// Replicas calls the nodes of the cluster, including this one. Every context has a deadline. If [NotRun] holds for an
// error, the node did nothing. After any other error it may have executed the request.
//
// A method with a parameter done waits neither for other nodes nor for a commit. It calls done once, on any goroutine,
// possibly before it returns. For a call to another node, that happens at the latest soon after ctx has ended. done
// must not block. The caller must not modify the data that req refers to.
type Replicas interface {
	Fetch(ctx context.Context, to kv.NodeID, req FetchRequest, done func(FetchReply, error))
	// FetchAll is Fetch for several keys. Its one error is for all of them.
	FetchAll(ctx context.Context, to kv.NodeID, reqs FetchRequests, done func(FetchReplies, error))
	Store(ctx context.Context, to kv.NodeID, req StoreRequest, done func(error))
	Value(ctx context.Context, to kv.NodeID, req ValueRequest) ([]byte, error)
	Owners
	// Names returns what a node holds of a bucket.
	Names(ctx context.Context, to kv.NodeID, req ListRequest) (ListReply, error)
	// Lease returns nil once a node has granted a lease, or taken it back, and else matches
	// [ErrLeased]. It fails with [ErrOutdated] at a node that knows no leases.
	Lease(ctx context.Context, to kv.NodeID, req LeaseRequest) error
	Reach
}

// Owners forwards requests to another node, which executes them as a replica of the key.
type Owners interface {
	Forward(ctx context.Context, to kv.NodeID, req ForwardRequest, done func(PutDone, error))
	// Run fails with [ErrOutdated] at a node that knows no programs.
	Run(ctx context.Context, to kv.NodeID, req RunRequest, done func([]byte, error))
	Exact(ctx context.Context, to kv.NodeID, req ExactRequest, done func(FetchReply, error))
	// Progress asks for the node's [home.Sequencer.Progress]. It fails with [ErrOutdated] at a node of release 0.3.
	Progress(ctx context.Context, to kv.NodeID, done func(uint64, error))
}

// Reach tells whether nodes can be reached at all.
type Reach interface {
	// Connected reports whether a connection to the node stands, without waiting.
	Connected(id kv.NodeID) bool
	// Reachable returns nil once a connection to the node stands.
	Reachable(ctx context.Context, to kv.NodeID) error
}

// Local is this node's own replica, the only one at which it can assign dots.
type Local interface {
	// Assign runs Decide atomically on the records of all slots, under the fence. It calls Done once: when the result
	// of Decide is committed as durably as requested, or with the reason why it is not. If Assign itself returns an
	// error, Decide did not run.
	Assign(req AssignRequest) error
	// Read returns the record in a slot, and the reap number that its partition had before the read.
	Read(slot kv.Slot) (kv.Record, uint64, error)
	// Item returns what the slot of an item holds. sure is false if the disk may have lost the record: a fetch finds out.
	Item(slot kv.Slot) (r kv.Record, sure bool)
	// Sum returns the XOR of the digests of all items of a kind that this node holds
	// under the key of a slot; zero if there are none, or many, or it is not known.
	Sum(own kv.Slot, kind kv.ItemKind) uint64
	// Kinds returns the kinds of which the slot's key has visible items, ignoring what was stamped before over. known
	// is false if the items must be read to tell.
	Kinds(own kv.Slot, over kv.HLC) (kinds []kv.ItemKind, known bool)
	// Raise durably raises the reap number of a partition to at least to.
	Raise(ctx context.Context, partition uint16, to uint64) error
	// HomeNumber returns the latest epoch that this node knows for a partition. RaiseHome durably raises it, so that
	// the node refuses earlier homes.
	HomeNumber(partition uint16) uint64
	RaiseHome(ctx context.Context, partition uint16, to uint64) error
	// Stalled returns how long the store's current commit or sync is overdue. It is 0 while the store is idle.
	Stalled() time.Duration
}

// AssignRequest holds the arguments of [Local.Assign].
type AssignRequest struct {
	Slots      []kv.Slot // all under one key
	Fence      uint64    // the digest of the request's view
	Home       uint64    // this node's epoch as the home of the partition; 0 without homes
	Durability Durability
	Size       int  // about how many bytes the step brings along
	Removes    bool // it only removes
	// Redundant says that a quorum holds the changes in a log record. They are not synced, because losing them in a
	// crash loses no data.
	Redundant bool
	// Decide returns the records that change, all of them or none. It must not block.
	Decide func(at Held) ([]Made, error)
	Done   func(error)
}

// Held is the content of some slots of this node at one moment.
type Held struct {
	Records []kv.Record // in the order of the slots
	Session uint64      // under which new actors are minted
	// Reap is the partition's reap number at that moment. Data that was read under a lower one must not be merged into
	// the records, and the records must be sent under this one.
	Reap uint64
	// Standing says that the node is in sync: it has not lost anything that it once stored.
	Standing bool
}

// Repairs receives reports of stale replicas. Its methods are called concurrently and must not block. No request fails
// or waits because of them.
type Repairs interface {
	// Missed reports that the replica target has not acknowledged a write of the key. This node's own commit of that
	// write has ended.
	Missed(target kv.NodeID, partition uint16, key kv.Key)
	// Behind reports that a read of n replicas got replies that differ.
	Behind(key kv.Key, n int)
}

// Cluster tells the coordinator who owns what and who seems alive.
type Cluster interface {
	// View returns the layouts that this node knows.
	View() ring.View
	// Learn merges a view of a peer into this node's, durably, before it returns.
	Learn(v ring.View) error
	// Alive reports whether gossip believes the node to be alive. Requests still try a suspected node, but last.
	Alive(id kv.NodeID) bool
}

// Made is one record as a write has changed it.
type Made struct {
	Slot    kv.Slot
	Record  kv.Record
	Encoded []byte // canonical encoding of Record
	Blobs   []kv.Blob
	Dot     vclock.Dot // the write's dot in this record, if any; for an exclusive value, it may be that of an earlier attempt
	Claim   vclock.Dot // of this attempt at an exclusive write: see [kv.Author.Claim]
}
