// Package hints implements hinted handoff, which delivers writes to replicas that missed them. The replica
// that missed a write is called the target. A node stores two kinds of entries for a target:
//
//   - A hint is only a key. The coordinator of a write is itself a replica, so it already has the record. All
//     missed writes of one key share one hint. A [Log] stores hints up to a size limit, and leaves any excess
//     to anti-entropy.
//   - A fallback record is a whole record, which a sloppy write stored on a fallback node in place of the
//     target. The write's quorum may depend on it, so no size limit applies. Package node/replica writes
//     these records.
//
// A [Replayer] delivers both kinds. It does not send records. It sends the target a repair request, and the
// target pulls the current records at its own pace.
//
// A hint is removed only after its target has confirmed that the record is durable. The same holds for a
// fallback record, which in addition must not have changed since it was read. If the target stops being a
// replica of the key, the entry is delivered to the current replicas instead.
package hints

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// FallbackNodes returns the nodes of the preference list that may substitute for an unreachable replica, best
// choice first. The function excluded must return true for the request's own replicas and for nodes that an
// operator marked as down. All nodes walk the list in the same order (DeCandia et al., "Dynamo", 2007,
// section 4.6), so a sloppy read queries the nodes that a sloppy write chose.
func FallbackNodes(preference []kv.NodeID, excluded func(kv.NodeID) bool) []kv.NodeID {
	return slices.DeleteFunc(slices.Clone(preference), excluded)
}

// Missed is a hint: it records that the replica Target did not acknowledge a write of Key. It does not
// contain the record, which this node stores anyway. The target pulls the record as it is at replay time, so
// one hint covers all missed writes of a key.
type Missed struct {
	Target    kv.NodeID
	Partition uint16
	Key       kv.Key
	Since     time.Time // time of the first missed write, with millisecond precision
	// Edition keeps a handoff from deleting a hint that was renewed in the meantime. The store assigns a new
	// Edition whenever it writes the hint, and scans return it. A request to remove the hint is ignored
	// unless it carries the current Edition.
	Edition uint64
}

// Store stores hints, and applies all changes in a single serial order.
type Store interface {
	// SubmitMissed stores the hints in add, replacing existing ones, and then removes the hints in remove. If
	// it returns nil, it calls done exactly once, in commit order. removed[i] reports whether remove[i] was
	// removed. done must not block.
	SubmitMissed(add, remove []Missed, done func(removed []bool, err error)) error
	// ScanMissed calls fn for each hint of target, in a stable order. If fn returns an error, the scan stops
	// and returns that error unwrapped.
	ScanMissed(target kv.NodeID, fn func(Missed) error) error
	// MissedTargets returns the sorted IDs of all replicas for which hints are stored.
	MissedTargets() ([]kv.NodeID, error)
	// Get returns the record at the given storage location, or the zero Record if there is none.
	Get(slot kv.Slot) (kv.Record, error)
}

// FallbackStore holds the records that this node stores in place of unreachable replicas. They must not be
// lost: an acknowledged write may have counted this node toward its write quorum.
type FallbackStore interface {
	// HintTargets returns the sorted IDs of the replicas on whose behalf this node stores records.
	HintTargets() ([]kv.NodeID, error)
	// ScanHints calls fn for each record that is stored on behalf of the replica target, in a stable order.
	// If fn returns an error, the scan stops and returns that error unwrapped.
	ScanHints(target kv.NodeID, fn func(kv.Slot, kv.Record) error) error
	// DropHint removes a record that is stored on behalf of another replica, but only if the record still has
	// the given digest. If it returns nil, it calls done exactly once. done must not block.
	DropHint(slot kv.Slot, digest uint64, done func(error)) error
}

// Peers sends repair requests to other nodes.
type Peers interface {
	// Connected reports whether there is an open connection to the node, and is always true for this node. It
	// must not block.
	Connected(id kv.NodeID) bool
	// RoundTrip returns the network's round-trip time to a node, or 0 if it is unknown. It must not block.
	RoundTrip(id kv.NodeID) time.Duration
	// RequestRepair asks the node "to" to fetch keys from the node "from" and merge them. If fallback is set,
	// the fetch includes the records that "from" holds for other replicas. If both nodes are this node, it
	// merges those records into its own.
	//
	// The results are:
	//
	//   - held[i]: whether the node has durably stored keys[i].
	//   - capacity: how many keys the node accepts in the next request.
	//   - pause: how long the caller should wait if capacity is 0.
	//
	// A busy node may instead return a [*kv.Error] with [kv.CodeOverloaded] and a retry delay.
	RequestRepair(ctx context.Context, to, from kv.NodeID, keys []kv.Key, fallback bool) (
		held []bool, capacity int, pause time.Duration, err error)
}

// Ownership reports the current replicas of each partition.
type Ownership interface {
	// Owners returns the first n replicas of a partition in every active ring layout, without duplicates. n
	// may exceed the number of replicas.
	Owners(partition uint16, n int) []kv.NodeID
	// Digest returns a value that changes whenever the results of Owners may have changed.
	Digest() uint64
}
