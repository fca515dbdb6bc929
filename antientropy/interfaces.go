package antientropy

import (
	"context"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// Local is what this node holds as an owner, hints apart. It is safe for
// concurrent use and answers without waiting for writes.
type Local interface {
	// Tree returns the hash tree of all records of a partition with at least that
	// n_max, as of one moment: were there a moment between the trees of two n_max,
	// a record that grows from one into the other could be missed.
	Tree(partition uint16, least uint8) merkle.Tree
	// Summary returns the nodes beneath the root of that tree and how many records it has,
	// at next to no cost if the partition did not change since it was asked for last.
	Summary(partition uint16, least uint8) (inner merkle.Summary, count uint64)
	// ScanOutlines calls fn with every record of leaves, from first to last, that can be read, and with
	// its digest; NMax and Clock are all that r needs to have. An error of fn ends the scan, and the
	// error of ScanOutlines matches it. If records were left out because they are damaged, the error
	// matches [kv.ErrDamaged].
	ScanOutlines(partition uint16, first, last uint8, fn func(key kv.Key, r kv.Record, digest uint64) error) error
	// Lookup returns one record, absent if there is none, and its digest. If it cannot be
	// read, the error matches [kv.ErrDamaged].
	Lookup(partition uint16, key kv.Key) (r kv.Record, digest uint64, err error)
}

// Node is the node whose replicas an [Exchanger] keeps like those of others.
type Node interface {
	Local
	FallbackStore
	LeafChecker
	ValueChecker
	SyncTracker
}

// LeafChecker checks the trees of this node against its records.
type LeafChecker interface {
	// CheckLeaf reads a leaf and compares it with its trees: nil, [kv.ErrDamaged],
	// or another error that says nothing about the leaf.
	CheckLeaf(partition uint16, leaf uint8) error
	// RebuildLeaf makes the trees follow the records that can be read; done is
	// called once, when that is stored or with the reason that it is not.
	RebuildLeaf(partition uint16, leaf uint8, done func(error)) error
	// Patrol checks a part of the files beneath, so that each is read once in a
	// time if it is called every second, and repairs what it can. It calls lost with
	// leaves that are not in order.
	Patrol(every time.Duration, lost func(partition uint16, leaf uint8)) error
}

// ValueChecker looks after what the records of this node keep outside: a record says
// of such a value what it must be, and so whether it can be read well.
type ValueChecker interface {
	// CheckValues reads the values of the records of a leaf, and calls lost with
	// those that are damaged or missing; checked is how many it read.
	CheckValues(partition uint16, leaf uint8, lost func(kv.Key, kv.Version)) (checked int, err error)
	// PullValue fetches a value that another node holds, and stores it in place of
	// what this disk has of it. The context carries a deadline.
	PullValue(ctx context.Context, from kv.NodeID, key kv.Key, v kv.Version) error
}

// SuspectLeaves are the leaves of this disk of which records may be missing: that a
// key of theirs is not found here proves nothing. They are forgotten when the
// process ends.
type SuspectLeaves interface {
	Doubt(partition uint16, leaf uint8)
	// Doubted reports whether a leaf is doubted, whoever said so.
	Doubted(partition uint16, leaf uint8) bool
	// Trust ends a doubt: the leaf was merged from every other owner since.
	Trust(partition uint16, leaf uint8)
}

// SyncTracker knows what this node has still to merge before it is in good standing.
type SyncTracker interface {
	// Registered reports whether enough peers know of this start of the node; before
	// that nothing is merged into it.
	Registered() bool
	// Sources returns which of the owners of a partition this node has still to
	// merge it from, none if it is in good standing, and the number of the fall
	// that this makes up for.
	Sources(partition uint16, owners []kv.NodeID) (missing []kv.NodeID, epoch uint64)
	// Merged says that all is stored here durably that a source held of the
	// partition when a merge began. starts is the number of the source's start then,
	// and epoch the number of the fall that Sources had returned before.
	Merged(partition uint16, source kv.NodeID, starts, epoch uint64) error
	// Heed has this node heed the homes of keys that a source of a merge heeds, in these partitions. An emptied owner
	// has forgotten them, and a new owner never heard of them: both would store for a former home.
	Heed(ctx context.Context, source kv.NodeID, partitions []uint16) error
}

// Peers asks other nodes about what they hold. Every context carries a
// deadline. A reply with a [Refusal] is no error.
type Peers interface {
	Compare(ctx context.Context, to kv.NodeID, req CompareRequest) (CompareReply, error)
	Children(ctx context.Context, to kv.NodeID, req ChildrenRequest) (ChildrenReply, error)
	Keys(ctx context.Context, to kv.NodeID, req KeysRequest) (KeysReply, error)
	Slices(ctx context.Context, to kv.NodeID, req SlicesRequest) (SlicesReply, error)
	// Kept asks which records the node keeps as a stand-in. One that does not know the
	// question answers with an error.
	Kept(ctx context.Context, to kv.NodeID, req KeptRequest) (KeptReply, error)
	// Late returns how late timers of the node are, 0 while it has no clients.
	Late(ctx context.Context, to kv.NodeID) (time.Duration, error)
	// Connected reports whether a connection to the node stands, without waiting.
	Connected(id kv.NodeID) bool
}

// Mover moves records between nodes. Whoever receives them asks for them and
// merges them in its own serial order. Every context carries a deadline. That a
// node is busy is a [*kv.Error] with [kv.CodeOverloaded] and a pause.
type Mover interface {
	// Pull merges the records of keys that another node holds into this one's,
	// and says of each key whether this node now holds durably all that the
	// other does.
	Pull(ctx context.Context, from kv.NodeID, keys []kv.Key, fallback bool) (held []bool, err error)
	// PullLeaves does so with all records of some leaves that this node owns;
	// without an error all of them are held durably.
	PullLeaves(ctx context.Context, from kv.NodeID, partition uint16, leaves []uint8) (records, bytes int, err error)
	// Nudge asks the node to, to pull the keys from the node from: held as for
	// Pull; room is how many keys it would take next, none until pause is over.
	Nudge(ctx context.Context, to, from kv.NodeID, keys []kv.Key, fallback bool) (held []bool, room int, pause time.Duration, err error)
}

// FallbackStore are the records that a node keeps as the stand-in of owners. It is safe for
// concurrent use.
type FallbackStore interface {
	// KeptFor returns, sorted, the owners for which there may be some; at once.
	KeptFor() []kv.NodeID
	// ScanKept calls fn with those of a partition for one owner, in the same order each
	// time, from behind the key after on. The rest is as of [Local.ScanOutlines].
	ScanKept(target kv.NodeID, partition uint16, after kv.Key, fn func(key kv.Key, r kv.Record, digest uint64) error) error
}
