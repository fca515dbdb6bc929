// Package replica serves reads and writes from one node's own store. It fetches records, merges the records
// of other replicas, and runs the coordinator's read-modify-write steps.
//
// It maintains these invariants:
//
//   - The sender of a request must know the same ring layouts as the replica. Each request carries a digest
//     of the layouts, called the fence. A write is checked again when it commits, so nothing is written under
//     old layouts once new ones are acknowledged.
//   - Deleted data cannot return. After tombstones are garbage-collected (reaped), the replica rejects any
//     record that was read before the collection.
//   - In a linearizable bucket, only the key's current leader (its home) may write. The replica recognizes
//     that leader by the highest epoch, or leadership term.
//   - After a start, the replica accepts no writes until the cluster has ruled out a rollback of its disk.
//   - A reply counts toward a quorum only if the replica has caught up and suspects no data loss in the key's
//     Merkle tree leaf.
package replica

import (
	"cmp"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/session"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
)

// Replica serves the records of one node. It is safe for concurrent use.
type Replica struct {
	self          kv.NodeID
	store         *storage.Store
	view          func() ring.View
	pendingView   func() ring.View
	sync          bool
	tracker       SyncTracker
	scheduleCheck func(partition uint16, leaf uint8)
	refuses       func(kv.Slot) bool
	listHolders   func(ring.View, string, ring.Partition) []kv.NodeID
	sessions      *session.Tracker
	stableN       func(bucket string) int
	hasSmallN     func(bucket string) bool
	clock         *kv.Clock
	log           *zap.Logger

	reapNumbers   numberTable // last tombstone garbage collection round of each partition
	reapReserved  numberTable // highest number that is reserved for such rounds
	homeEpochs    numberTable
	homeBuckets   HomeBuckets
	lastItems     lastItems
	reused        atomic.Uint64
	abortedWrites atomic.Uint64

	fencedBuckets sync.Map // buckets known to accept only linearizable writes; see [Replica.isFenced]
	homesLearned  sync.Map // time.Time by bucket: when a leader's request revealed that it is linearizable

	busyLog atomic.Pointer[logSnapshot] // the last decoded record that listed unfinished multi-key writes

	assignCalls sync.Pool // reuses *assignCall values, since every write needs one at its coordinator
	storeCalls  sync.Pool // reuses *storeCall values, since every replicated write needs one

	unindexed unindexedScans
}

// SyncTracker tracks whether this node's data is complete enough to count toward quorums. Its methods are
// safe for concurrent use, and only BeforeUnsynced may block.
type SyncTracker interface {
	// Registered reports whether the cluster has recorded the node's latest process start, which rules out an
	// unnoticed rollback of its disk. Until then the node accepts no writes, and its replies do not count
	// toward quorums.
	Registered() bool
	// InSync reports whether this node has merged everything that the given replicas of a partition hold.
	// owners includes this node.
	InSync(partition uint16, owners []kv.NodeID) bool
	// IsSuspect reports whether the disk has lost data in a Merkle tree leaf, and the leaf has not yet been
	// merged from all other replicas.
	IsSuspect(partition uint16, leaf uint8) bool
	// SuspectCount returns the number of Merkle tree leaves that have lost data and await repair.
	SuspectCount() int
	// MarkSuspect marks a Merkle tree leaf as having lost data. It must be called before anything in the leaf
	// is repaired.
	MarkSuspect(partition uint16, leaf uint8)
	// BeforeUnsynced stores a marker that tells the node, after a crash, that it may have lost acknowledged
	// writes. It must succeed before any write is acknowledged without an fsync. Only the first call in a
	// process waits for the disk.
	BeforeUnsynced() error
}

// Config holds the dependencies of a [Replica]. All fields except HomeBuckets and Refuses are required.
type Config struct {
	Self  kv.NodeID
	Store *storage.Store
	// View returns the cluster layouts that the node currently knows.
	View func() ring.View
	// PendingView returns the ring layouts that repairs use. They include a proposed layout, so that joining
	// nodes can copy their data before that layout is active.
	PendingView func() ring.View
	// Sync makes writes with the default durability reach the disk before they are acknowledged.
	Sync    bool
	Tracker SyncTracker
	// ScheduleCheck schedules a check of the records and large values in a Merkle tree leaf, after one of its
	// values was unreadable. It must not block.
	ScheduleCheck func(partition uint16, leaf uint8)
	// HomeBuckets tracks which buckets are linearizable. If it is nil, none is.
	HomeBuckets HomeBuckets
	// Refuses reports whether garbage collection relies on this node not to store a record. It must not block.
	Refuses func(kv.Slot) bool
	// ListHolders returns the owners of a partition that may hold records of a bucket. It must not block. If it is nil, all may.
	ListHolders func(v ring.View, bucket string, p ring.Partition) []kv.NodeID
	// Sessions and StableN are needed only for the requests of sessions. StableN returns the replication factor of a bucket
	// whose replicas may serve sessions by themselves, and otherwise 0.
	Sessions *session.Tracker
	StableN  func(bucket string) int
	// HasSmallN supplies [message.ListReply.HasSmallN]. It must not block, and may be nil.
	HasSmallN func(bucket string) bool
	// Clock is the node's hybrid logical clock.
	Clock *kv.Clock
	Log   *zap.Logger
}

// New returns a replica for c.Store. It loads each partition's garbage collection round and leadership epoch
// from that store.
func New(c Config) (*Replica, error) {
	r := &Replica{
		self: c.Self, store: c.Store, view: c.View, pendingView: c.PendingView, sync: c.Sync, tracker: c.Tracker, scheduleCheck: c.ScheduleCheck,
		homeBuckets: c.HomeBuckets, refuses: c.Refuses, clock: c.Clock, log: c.Log, sessions: c.Sessions, stableN: c.StableN,
		hasSmallN: c.HasSmallN, listHolders: c.ListHolders,
	}
	if err := cmp.Or(
		r.reapNumbers.load(c.Store, reapPrefix), r.reapReserved.load(c.Store, reservedPrefix), r.homeEpochs.load(c.Store, homePrefix),
	); err != nil {
		return nil, err
	}
	return r, nil
}

// ReusedDots counts the writes received since startup that bear one of this node's version vector ids, but
// that this node never made. A nonzero count means that another process is running on a copy of this node's
// data directory.
func (r *Replica) ReusedDots() uint64 { return r.reused.Load() }

// needsSync reports whether a write must reach the disk before it is acknowledged. Before returning false, it
// stores a marker that tells the node, after a crash, that acknowledged writes may have been lost.
func (r *Replica) needsSync(d message.Durability) (bool, error) {
	if d == message.DurabilitySync || d == message.DurabilityDefault && r.sync {
		return true, nil
	}
	return false, clientError(r.tracker.BeforeUnsynced())
}

// clientError converts a store error into an error for clients. The errors for a full queue or a full disk
// guarantee that the write was not applied.
func clientError(err error) error {
	refuse := func(code kv.Code, remedy string) error {
		return &kv.Error{Code: code, Outcome: kv.NotApplied, Message: fmt.Sprintf("%v: %s", err, remedy), RetryAfter: time.Second}
	}
	switch {
	case err == nil:
		return nil
	case errors.Is(err, storage.ErrBusy), errors.Is(err, storage.ErrShortage):
		return refuse(kv.CodeOverloaded, "try again later")
	case errors.Is(err, storage.ErrDiskFull):
		return refuse(kv.CodeDiskFull, "free some space on the node's disk")
	}
	return err
}

// checkFence returns this node's view of the ring layout, or an error if its digest differs from the one in
// the request.
func (r *Replica) checkFence(digest uint64) (ring.View, error) {
	v := r.view()
	if v.Digest() != digest {
		return v, &message.StaleViewError{View: v}
	}
	return v, nil
}

// admitWrite checks a write's ring layout digest, like checkFence. It also rejects all writes until the
// cluster has acknowledged this node's startup. Only the other members can tell whether this node's disk was
// rolled back while it was down.
func (r *Replica) admitWrite(digest uint64) (ring.View, error) {
	if !r.tracker.Registered() {
		return ring.View{}, errNotRegistered()
	}
	return r.checkFence(digest)
}

// StartAdvice is the remedy in the errors of a node that has not reached a majority of the members since it started.
const StartAdvice = "try again, or use another node; if this lasts, start or reconnect the other members, " +
	"or see starling cluster confirm-start --help"

func errNotRegistered() error {
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
		Message: "the node is starting and has not yet registered with a majority of the members: " + StartAdvice,
	}
}

// errPledged rejects a record that garbage collection would not look for on this node. It concerns only that record, so
// unlike the error of a node that is not ready, it does not end a repair.
var errPledged = errors.New("the node does not accept this bucket's records in this partition until the other replicas know that it does")

// checkPledge must pass inside every transaction that adds a record to this node.
func (r *Replica) checkPledge(slot kv.Slot) error {
	if r.refuses != nil && r.refuses(slot) {
		return errPledged
	}
	return nil
}

// ownsKey reports whether a node is among the first n replicas of a key in any active ring layout.
func ownsKey(v ring.View, key kv.Key, n uint8, id kv.NodeID) bool {
	return v.Owns(id, v.Partition(key.Hash()), int(n))
}

// slotsOf returns the storage addresses (slots) at which this node may hold a key. The first slot is for the
// node's own record. If fallback is set, slotsOf adds a slot for each node for which this node keeps hinted
// copies, even if that node no longer owns the key.
func (r *Replica) slotsOf(v ring.View, key kv.Key, fallback bool) []kv.Slot {
	list := []kv.Slot{slotOf(v, key, 0)}
	if !fallback {
		return list
	}
	own := list[0]
	for _, id := range r.store.FallbackTargets() {
		list = append(list, kv.Slot{Target: id, Partition: own.Partition, Key: key})
	}
	return list
}

func slotOf(v ring.View, key kv.Key, target kv.NodeID) kv.Slot {
	return kv.Slot{Target: target, Partition: uint16(v.Partition(key.Hash())), Key: key}
}
