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

// Records are those that the disk of a node holds. Methods that change them
// return once that is synced.
type Records interface {
	// Held calls fn with every record of the node and every hint that it holds
	// for another, damaged ones too, none in quarantine. fn may put them away.
	Held(fn func(kv.Slot) error) error
	// PutAway moves what the slots hold into the quarantine slots of their keys,
	// each at once, merging it with what is there. A slot that is empty is left
	// out; one that is damaged is removed: the other owners have the record.
	PutAway(ctx context.Context, slots []kv.Slot) error
	// Get returns what a slot holds.
	Get(slot kv.Slot) (kv.Record, error)
	// Value returns the bytes of a sibling that a slot holds. The error matches
	// [ErrDamaged] if the disk has lost them.
	Value(slot kv.Slot, v kv.Version) ([]byte, error)
	// Scan calls fn with every record in quarantine of a partition. fn may change
	// them.
	Scan(partition uint16, fn func(kv.Key, kv.Record) error) error
	// ScanAfter calls fn with every record in quarantine, in the order of
	// partitions and keys, that comes after the one of a slot, from the first if
	// its key is zero.
	ScanAfter(after kv.Slot, fn func(kv.Slot, kv.Record) error) error
	// Decide carries out what judge decides on the records in quarantine of some keys,
	// many in one step, given the node's own record and the reap number of the partition.
	// It calls judge with the place of a key among keys, again if a step is repeated. It
	// returns what was carried out: what the disk cannot read is kept.
	Decide(
		ctx context.Context, partition uint16, keys []kv.Key, decide func(i int, quarantined, present kv.Record, number uint64) Verdict,
	) ([]Verdict, error)
	// Discard removes a record from quarantine if it still has that digest.
	// Otherwise the error matches [ErrChanged].
	Discard(ctx context.Context, slot kv.Slot, digest uint64) error
	// Number returns the reap number of a partition.
	Number(partition uint16) uint64
}

// The errors of [Records].
var (
	ErrDamaged = errors.New("the disk has lost a value")
	ErrChanged = errors.New("another record is in quarantine")
)

// SyncTracker says what a node has merged since its disk was set back.
type SyncTracker interface {
	// Registered reports whether the node takes part in its cluster.
	Registered() bool
	// Sources returns which owners of a partition are still to be merged, and the
	// number of the fall that this makes up for.
	Sources(partition uint16, owners []kv.NodeID) (missing []kv.NodeID, epoch uint64)
}

// Requests are those of a client of the cluster.
type Requests interface {
	Get(ctx context.Context, req coordinator.Get) (coordinator.Got, error)
	Put(ctx context.Context, req coordinator.Put) (coordinator.PutDone, error)
	Look(ctx context.Context, req coordinator.Look) (coordinator.Looked, error)
	Edit(ctx context.Context, req coordinator.Edit) (coordinator.Edited, error)
}

// Config says what a [Quarantine] works with. All fields are needed.
type Config struct {
	Self     kv.NodeID
	Records  Records
	Facts    MetadataStore
	Standing SyncTracker
	Requests Requests
	// Partition returns the partition of a key, and Owners its first n owners in
	// every active layout.
	Partition func(kv.Key) uint16
	Owners    func(partition uint16, n int) []kv.NodeID
	// Latest reports whether of each key of a bucket the latest value alone is shown.
	Latest func(bucket string) bool
	// Member reports whether the node is a member of its cluster.
	Member func() bool
	// Name returns the name of a member.
	Name   func(kv.NodeID) string
	Now    func() time.Time
	Random func() uint64
	Log    *zap.Logger
}

// Quarantine is that of one node. Its exported methods are safe for concurrent
// use.
type Quarantine struct {
	Config

	wake  chan struct{} // holds a token when there may be something new to judge
	moves atomic.Uint64 // how often all of the disk was put away
	held  atomic.Uint64 // records in quarantine

	mu           sync.Mutex
	needsRecount map[uint16]struct{} // partitions from which records were taken since they were counted

	operatorLock chan struct{} // held by who restores or discards a record, one at a time
	// retryIDs are the write ids of restores that may have written something, by the
	// digests of their records: what is tried again soon is the same write.
	retryIDs map[uint64]kv.WriteID
}

// New returns the quarantine of a node.
func New(c Config) *Quarantine {
	return &Quarantine{
		Config: c, wake: make(chan struct{}, 1), needsRecount: make(map[uint16]struct{}),
		operatorLock: make(chan struct{}, 1), retryIDs: make(map[uint64]kv.WriteID),
	}
}

// Len returns how many records are in quarantine.
func (q *Quarantine) Len() uint64 { return q.held.Load() }

// batchLen is how many records are put away in one call.
const batchLen = 256

// PutAway moves all that the disk holds into quarantine and returns how many
// records and hints that were. The reap number that a partition has then is
// noted before the first of its records is moved. If it fails or is interrupted,
// call it again.
func (q *Quarantine) PutAway(ctx context.Context) (moved int, err error) {
	noted := make(map[uint16]bool)
	batch := make([]kv.Slot, 0, batchLen)
	move := func() error {
		if len(batch) == 0 || ctx.Err() != nil {
			return ctx.Err()
		}
		if err := q.Records.PutAway(ctx, batch); err != nil {
			return err
		}
		moved += len(batch)
		batch = batch[:0]
		return nil
	}
	err = q.Records.Held(func(slot kv.Slot) error {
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
		return moved, fmt.Errorf("put the records of a disk that was set back into quarantine: %w", err)
	}
	q.moves.Add(1)
	q.Wake()
	return moved, nil
}

// recordPartitionInfo keeps the reap number of a partition, and the time, for what is put away. If the
// partition has a note already, the lower reap number is kept. A lower number makes the
// quarantine keep more records, never fewer.
func (q *Quarantine) recordPartitionInfo(partition uint16) error {
	name, now := metadataKey(partition), partitionInfo{reapNumber: q.Records.Number(partition), since: q.Now()}
	return q.Facts.Update(name, func(old []byte) ([]byte, error) {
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

// Reason says why a record is in quarantine still.
type Reason string

// The reasons.
const (
	// Waits: the partition is not merged from all other owners yet; then the
	// record is judged.
	Waits Reason = "waits"
	// MaybeDeleted: nobody else has it, and deletes were reaped since: it may be a
	// write that only this disk had, or one that was deleted.
	MaybeDeleted Reason = "maybe_deleted"
	// NotOwner: this node does not own it, so that it would be served by nobody here.
	NotOwner Reason = "not_owner"
)

// Entry is a record in quarantine.
type Entry struct {
	kv.Slot

	Record kv.Record
	Since  time.Time // zero: unknown
	Why    Reason
}

// errPageFull ends a scan.
var errPageFull = errors.New("the page is full")

// List returns up to limit of the records in quarantine that come after a slot,
// from the first if it is zero, and whether there are more.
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
	noted, _, err := loadPartitionInfo(q.Facts, slot.Partition)
	if err != nil {
		return e, err
	}
	present, err := q.Records.Get(kv.Slot{Partition: slot.Partition, Key: slot.Key})
	if err != nil {
		return e, err
	}
	e.Since, e.Why = noted.since, q.reasonFor(slot, r, present, noted.reapNumber)
	return e, nil
}

// reasonFor says why a record is in quarantine still, beside the present one of its
// key and with the reap number of the partition when it was put away.
func (q *Quarantine) reasonFor(slot kv.Slot, quarantined, present kv.Record, oldReapNumber uint64) Reason {
	missing, _ := q.pendingSources(slot.Partition)
	now := q.Records.Number(slot.Partition)
	switch {
	case !q.ownsPartition(slot.Partition):
		return NotOwner
	case len(missing) > 0 || q.decideLocally(slot.Partition, slot.Key, quarantined, present, oldReapNumber, now) != Keep:
		return Waits
	case oldReapNumber != now:
		return MaybeDeleted
	}
	return NotOwner
}
