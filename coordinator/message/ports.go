package message

import (
	"context"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// Replicas reaches the nodes of the cluster, this one included. Every context
// carries a deadline. An error for which [NotRun] holds is a promise that the
// node did nothing; after any other the node may have done what was asked.
//
// Methods with a parameter done do not wait for other nodes, nor for a commit: they call done
// once, before they return or later, on any goroutine, and for other nodes soon
// after ctx has ended at the latest. done must return at once. What req refers
// to must not change any more.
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

// Owners hands requests to another node, which carries them out as an owner of the key.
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

// Local is the one replica that can assign dots: this node's own.
type Local interface {
	// Assign runs Decide in one step on the records of all slots, under the fence.
	// Done is called once, when what Decide returned is committed as durably as
	// asked, or with the reason that it is not. An error returned by Assign itself
	// means that Decide did not run.
	Assign(req AssignRequest) error
	// Read returns what the slot holds, and the reap number of its partition
	// as it was before.
	Read(slot kv.Slot) (kv.Record, uint64, error)
	// Item returns what the slot of an item holds. sure is false if the disk may have lost the record: a fetch finds out.
	Item(slot kv.Slot) (r kv.Record, sure bool)
	// Sum returns the XOR of the digests of all items of a kind that this node holds
	// under the key of a slot; zero if there are none, or many, or it is not known.
	Sum(own kv.Slot, kind kv.ItemKind) uint64
	// Kinds lists those of which items are shown under the key of a slot, less what was stamped
	// before over. known is false if the items must be read to tell.
	Kinds(own kv.Slot, over kv.HLC) (kinds []kv.ItemKind, known bool)
	// Raise makes to the partition's reap number, durably, if it is lower.
	Raise(ctx context.Context, partition uint16, to uint64) error
	// HomeNumber returns the number of the latest home of a partition that this node has heard
	// of, and RaiseHome makes it heed none with a lower one, durably.
	HomeNumber(partition uint16) uint64
	RaiseHome(ctx context.Context, partition uint16, to uint64) error
	// Stalled returns how long the store's current commit or sync is overdue. It is 0 while the store is idle.
	Stalled() time.Duration
}

// AssignRequest is what [Local.Assign] is asked.
type AssignRequest struct {
	Slots      []kv.Slot // all under one key
	Fence      uint64    // the digest of the request's view
	Home       uint64    // the number of this node as the home of the partition; 0: none decides
	Durability Durability
	Size       int  // about how many bytes the step brings along
	Removes    bool // it only removes
	// Redundant says that a quorum holds the changes in a log record. They are not synced, and a crash that takes them
	// is no loss of data.
	Redundant bool
	// Decide returns the records that change, all of them or none. It must not block.
	Decide func(at Held) ([]Made, error)
	Done   func(error)
}

// Held is what slots of this node hold at one moment.
type Held struct {
	Records []kv.Record // in the order of the slots
	Session uint64      // under which new actors are minted
	// Reap is the reap number of the partition at that moment: what was read
	// under a lower one must not be merged into the records, and these must not be
	// sent under another.
	Reap uint64
	// Standing says that the node is in good standing: what the records lack, the
	// node never had.
	Standing bool
}

// Repairs hears of replicas that lack what they should hold. Its methods are
// called by many goroutines and return at once, whatever becomes of the hint:
// no request fails or waits because of them.
type Repairs interface {
	// Missed says that the owner target has not confirmed a write of the key,
	// which this node has committed before, if it could.
	Missed(target kv.NodeID, partition uint16, key kv.Key)
	// Behind says that a read of n owners was given answers that differ.
	Behind(key kv.Key, n int)
}

// Cluster tells the coordinator who owns what and who seems alive.
type Cluster interface {
	// View returns the layouts that this node knows.
	View() ring.View
	// Learn merges a view of a peer into this node's, durably, before it returns.
	Learn(v ring.View) error
	// Alive reports what gossip believes; suspicion is no reason not to try.
	Alive(id kv.NodeID) bool
}

// This file carries an edit over replicas as one write: its records are changed in one
// step of the local store, and travel and are stored together.

// Made is what a write makes of one record.
type Made struct {
	Slot    kv.Slot
	Record  kv.Record
	Encoded []byte // canonical encoding of Record
	Blobs   []kv.Blob
	Dot     vclock.Dot // that the write was given here, if any; of an exclusive value, also by an earlier attempt
	Claim   vclock.Dot // of this attempt at an exclusive write: see [kv.Author.Claim]
}
