package quarantine

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// Records gives access to the records on the node's disk. Methods that change records return after the change
// is synced.
type Records interface {
	// ScanActive calls fn with the storage address of every record outside quarantine, including hints for
	// other replicas and damaged records. fn may move them to quarantine.
	ScanActive(fn func(kv.Slot) error) error
	// MoveToQuarantine moves the records at the given storage addresses to quarantine, atomically per record.
	// It merges each with any quarantined record of the same key. Addresses without a record are skipped.
	// Damaged records are deleted, because the other replicas have them.
	MoveToQuarantine(ctx context.Context, slots []kv.Slot) error
	// Get returns the record at a storage address.
	Get(slot kv.Slot) (kv.Record, error)
	// Value returns the bytes of v, a sibling of the record at the given storage address. The error matches
	// [ErrDamaged] if the disk has lost them.
	Value(slot kv.Slot, v kv.Version) ([]byte, error)
	// Scan calls fn for every quarantined record of a partition. fn may modify the quarantine.
	Scan(partition uint16, fn func(kv.Key, kv.Record) error) error
	// ScanAfter calls fn for every quarantined record beyond the given storage address, ordered by partition
	// and key. If the address has a zero key, it starts at the first record.
	ScanAfter(after kv.Slot, fn func(kv.Slot, kv.Record) error) error
	// Decide keeps, drops or merges back the quarantined record of each key, as the callback decides. It
	// commits several records at a time, and returns the verdicts that it applied. Unreadable records are
	// kept.
	//
	// The callback receives the index in keys, the quarantined record, the node's current record, and the
	// number of the partition's latest garbage collection round. It may be called again if a commit is
	// retried.
	Decide(
		ctx context.Context, partition uint16, keys []kv.Key, decide func(i int, quarantined, present kv.Record, number uint64) Verdict,
	) ([]Verdict, error)
	// Discard removes a record from quarantine if it still has the given digest. Otherwise the error matches
	// [ErrChanged].
	Discard(ctx context.Context, slot kv.Slot, digest uint64) error
	// ReapNumber returns the number of the partition's latest round of tombstone garbage collection.
	ReapNumber(partition uint16) uint64
}

// Implementations of [Records] return these errors.
var (
	ErrDamaged = errors.New("the disk has lost a value")
	ErrChanged = errors.New("the quarantined record has changed")
)

// SyncTracker reports the node's progress in catching up after a disk rollback.
type SyncTracker interface {
	// Registered reports whether enough members have recorded the node's latest restart for it to take part
	// in the cluster.
	Registered() bool
	// PendingSources returns the replicas from which the node must still merge a partition, and the sequence
	// number of the node's latest data loss.
	PendingSources(partition uint16, owners []kv.NodeID) (missing []kv.NodeID, epoch uint64)
}

// Requests performs reads and writes on the cluster, as a client would.
type Requests interface {
	Get(ctx context.Context, req coordinator.Get) (coordinator.GetResult, error)
	Put(ctx context.Context, req coordinator.Put) (coordinator.PutResult, error)
	Query(ctx context.Context, req coordinator.Query) (coordinator.QueryResult, error)
	Mutate(ctx context.Context, req coordinator.Mutation) (coordinator.MutationResult, error)
}

// Config configures a [Quarantine]. All fields are required.
type Config struct {
	Self     kv.NodeID
	Records  Records
	Metadata MetadataStore
	Tracker  SyncTracker
	Requests Requests
	// Partition returns the partition of a key. Owners returns the first n replicas of a partition in every
	// active ring layout.
	Partition func(kv.Key) uint16
	Owners    func(partition uint16, n int) []kv.NodeID
	// LastWriteWins reports whether a bucket shows only the latest value of each key, instead of all
	// siblings.
	LastWriteWins func(bucket string) bool
	// IsLinked reports whether other clusters write a bucket too, or have ever done so.
	IsLinked func(bucket string) bool
	// IsMember reports whether this node is a member of its cluster.
	IsMember func() bool
	// Name returns the name of a member.
	Name   func(kv.NodeID) string
	Now    func() time.Time
	Random func() uint64
	Log    *zap.Logger
}

// Quarantine manages the quarantined records of one node. Its exported methods are safe for concurrent use.
type Quarantine struct {
	Config

	wake  chan struct{} // signals Run that there may be new records to review
	moves atomic.Uint64 // incremented whenever records may have entered quarantine, to force a recount
	held  atomic.Uint64 // number of records in quarantine

	mu           sync.Mutex
	needsRecount map[uint16]struct{} // partitions from which an operator removed records since the last count

	operatorLock chan struct{} // a semaphore of size 1, held during Restore and Discard
	// retryIDs remembers the write IDs of restores whose outcome is unknown, by record digest. If the
	// operator retries soon, the retry uses the same ID, so that the values are not written twice.
	retryIDs map[uint64]kv.WriteID
}

// New returns a Quarantine. It reviews no records until [Quarantine.Run] is called.
func New(c Config) *Quarantine {
	return &Quarantine{
		Config: c, wake: make(chan struct{}, 1), needsRecount: make(map[uint16]struct{}),
		operatorLock: make(chan struct{}, 1), retryIDs: make(map[uint64]kv.WriteID),
	}
}

// Len returns the number of records in quarantine.
func (q *Quarantine) Len() uint64 { return q.held.Load() }

// batchLen is the number of records that are quarantined or reviewed in one call to the store.
const batchLen = 256

// QuarantineAll moves all records on the disk to quarantine, including hints for other replicas, and returns
// the number of moved records. After a failure or an interruption, the caller must call it again.
//
// For each partition, QuarantineAll first saves the number of the latest round of tombstone garbage
// collection. If no further round has run, the records can later be merged back without reviving deleted
// data.
func (q *Quarantine) QuarantineAll(ctx context.Context) (moved int, err error) {
	noted := make(map[uint16]bool)
	batch := make([]kv.Slot, 0, batchLen)
	move := func() error {
		if len(batch) == 0 || ctx.Err() != nil {
			return ctx.Err()
		}
		if err := q.Records.MoveToQuarantine(ctx, batch); err != nil {
			return err
		}
		moved += len(batch)
		batch = batch[:0]
		return nil
	}
	err = q.Records.ScanActive(func(slot kv.Slot) error {
		if !noted[slot.Partition] {
			if err := q.recordPartitionInfo(slot.Partition); err != nil {
				return err
			}
			noted[slot.Partition] = true
		}
		if batch = append(batch, slot); len(batch) < batchLen {
			return nil
		}
		return move()
	})
	if err == nil {
		err = move()
	}
	if err != nil {
		return moved, fmt.Errorf("quarantine the records of a rolled-back disk: %w", err)
	}
	q.moves.Add(1)
	q.Wake()
	return moved, nil
}

// recordPartitionInfo notes when a partition's records enter quarantine, and the number of its latest
// tombstone garbage collection round. The records may be merged back automatically only if no further round
// has run.
//
// If the partition already has such a note, the earlier time and the lower number are kept. That is the
// cautious choice, because it can only keep more records in quarantine.
func (q *Quarantine) recordPartitionInfo(partition uint16) error {
	name, now := metadataKey(partition), partitionInfo{reapNumber: q.Records.ReapNumber(partition), since: q.Now()}
	return q.Metadata.Update(name, func(old []byte) ([]byte, error) {
		if old != nil {
			before, err := decodePartitionInfo(old)
			if err != nil {
				return nil, wrapDamaged(name, err)
			}
			now.reapNumber, now.since = min(now.reapNumber, before.reapNumber), before.since
		}
		return encodePartitionInfo(now), nil
	})
}

// Reason explains why a record is still in quarantine.
type Reason string

// These values appear in the JSON of the admin API.
const (
	// AwaitingMerge means that the record will be reviewed automatically, once its partition has been merged
	// from all other replicas.
	AwaitingMerge Reason = "waits"
	// MaybeDeleted means that no other replica has the record, and tombstones have been garbage-collected
	// since. It is either the only copy of a write or a value that was deleted.
	MaybeDeleted Reason = "maybe_deleted"
	// NotOwner means that this node is not a replica of the record, so merging it here would not make it
	// readable.
	NotOwner Reason = "not_owner"
)

// Entry describes a record in quarantine.
type Entry struct {
	kv.Slot

	Record kv.Record
	Since  time.Time // when the record's partition was quarantined; zero if unknown
	Reason Reason
}

// errPageFull stops the scan in List when the page is full.
var errPageFull = errors.New("the page is full")

// List returns one page of up to limit quarantined records, and reports whether there are more. To get the
// first page, pass a zero [kv.Slot]. To get the next page, pass the slot of the last record returned.
func (q *Quarantine) List(ctx context.Context, after kv.Slot, limit int) (page []Entry, more bool, err error) {
	err = q.Records.ScanAfter(after, func(slot kv.Slot, r kv.Record) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		if len(page) == limit {
			return errPageFull
		}
		e, err := q.newEntry(slot, r)
		if err == nil {
			page = append(page, e)
		}
		return err
	})
	if errors.Is(err, errPageFull) {
		return page, true, nil
	}
	return page, false, err
}

func (q *Quarantine) newEntry(slot kv.Slot, r kv.Record) (Entry, error) {
	e := Entry{Slot: slot, Record: r}
	noted, _, err := loadPartitionInfo(q.Metadata, slot.Partition)
	if err != nil {
		return e, err
	}
	present, err := q.Records.Get(kv.Slot{Partition: slot.Partition, Key: slot.Key})
	if err != nil {
		return e, err
	}
	e.Since, e.Reason = noted.since, q.reasonFor(slot, r, present, noted.reapNumber)
	return e, nil
}

// reasonFor returns why a record is still in quarantine. present is the node's current record of the key.
// oldReapNumber is the number of the partition's latest garbage collection round at the time the record was
// quarantined.
func (q *Quarantine) reasonFor(slot kv.Slot, quarantined, present kv.Record, oldReapNumber uint64) Reason {
	missing, _ := q.pendingSources(slot.Partition)
	reapNumber := q.Records.ReapNumber(slot.Partition)
	switch {
	case !q.ownsPartition(slot.Partition):
		return NotOwner
	case len(missing) > 0 || q.decideLocally(slot.Partition, slot.Key, quarantined, present, oldReapNumber, reapNumber) != Keep:
		return AwaitingMerge
	case oldReapNumber != reapNumber:
		return MaybeDeleted
	}
	return NotOwner
}
