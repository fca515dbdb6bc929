package replica

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// In a linearizable bucket, one replica of each key, its home, orders the key's writes. Each new home takes a
// higher epoch number, and a replica accepts requests only from the home with the highest epoch that it
// knows. It stores that epoch on disk before it replies; otherwise a deposed home could continue after the
// replica restarts.

// HomeBuckets tracks which buckets are linearizable. Each key of such a bucket has a home: one replica that
// orders its writes. The methods are safe for concurrent use.
type HomeBuckets interface {
	// HasHomes reports whether a bucket is linearizable, so that each key has a home replica that orders its
	// writes. It does not block.
	HasHomes(bucket string) bool
	// EnableHomes durably records that a bucket is linearizable. It is called when a request from a key's
	// home (the replica that orders its writes) arrives before this node has received the bucket's new
	// properties.
	EnableHomes(bucket string) error
}

// HomeEpoch returns the highest epoch (leadership term) that this node knows for a partition's home, the
// replica that orders its writes.
//
// The epoch also rises when one of this node's commits as the home fails. That forces the node to start a new
// term and reread the data, because other replicas may have stored the failed write.
func (r *Replica) HomeEpoch(partition uint16) uint64 { return r.homeEpochs.get(partition).known }

// HomeEpochs returns the highest epoch (leadership term) that this node knows for each partition. Another
// node that has lost its epochs recovers them from this result.
func (r *Replica) HomeEpochs() map[uint16]uint64 { return r.homeEpochs.snapshot() }

// RaiseHomeEpoch durably raises a partition's epoch (leadership term) to at least the given value. This node
// then rejects requests from any home, the replica that orders writes, with a lower epoch.
func (r *Replica) RaiseHomeEpoch(ctx context.Context, partition uint16, to uint64) error {
	if r.homeEpochs.getStored(partition) >= to {
		return nil
	}
	return r.homeEpochs.raiseAndWait(ctx, partition, to)
}

// Stalled implements [message.Local].
func (r *Replica) Stalled() time.Duration { return r.store.Stalled() }

// errNoHome rejects a write to a linearizable bucket that bypassed the key's home, the replica that orders
// its writes.
var errNoHome = message.MarkNotRun(errors.New("the bucket is linearizable, and the write did not come from the key's home node"))

// checkHomeEpoch returns an error if a request comes from a deposed home, or bypasses the home in a
// linearizable bucket. The home is the replica that orders the key's writes. epoch is the sender's leadership
// term, or 0 if the sender is not a home.
func (r *Replica) checkHomeEpoch(slot kv.Slot, epoch uint64) error {
	if epoch == 0 {
		if r.homeBuckets != nil && slot.Target == 0 && r.homeBuckets.HasHomes(slot.Key.Bucket) {
			return errNoHome
		}
		return nil
	}
	if at := r.homeEpochs.get(slot.Partition); epoch < at.known {
		return &message.StaleHomeError{Epoch: at.known}
	}
	return nil
}

// hasPromised reports whether this node has durably promised to accept writes only from a home (the replica
// that orders the key's writes) with at least the given epoch.
func (r *Replica) hasPromised(slot kv.Slot, epoch uint64) bool {
	return epoch == 0 || r.homeEpochs.getStored(slot.Partition) >= epoch && r.isFenced(slot.Key.Bucket)
}

// isFenced reports whether fenceBucket has completed for the bucket. From then on, this node stores a
// client's write to the bucket only if it comes through the key's home, the replica that orders the key's
// writes.
func (r *Replica) isFenced(bucket string) bool {
	_, fenced := r.fencedBuckets.Load(bucket)
	return fenced || r.homeBuckets == nil
}

// fenceBucket switches this replica to linearizable mode for a bucket. From then on, client writes must come
// through the key's home, the replica that orders them. fenceBucket also waits until all queued writes are
// stored, because the bucket's first home must see every earlier write.
func (r *Replica) fenceBucket(bucket string) error {
	if !r.homeBuckets.HasHomes(bucket) {
		r.homesLearned.Store(bucket, r.clock.Time())
		if err := r.homeBuckets.EnableHomes(bucket); err != nil {
			return err
		}
	}
	if err := r.drainQueue(); err != nil {
		return err
	}
	r.fencedBuckets.Store(bucket, true)
	return nil
}

// HomesLearnedAt implements [message.Local].
func (r *Replica) HomesLearnedAt(bucket string) time.Time {
	stored, _ := r.homesLearned.Load(bucket)
	at, _ := stored.(time.Time)
	return at
}

// drainQueue returns once reads see every write that the store has accepted so far.
func (r *Replica) drainQueue() error {
	done := make(chan error, 1)
	step := storage.Step{FreesSpace: true, Run: func(*storage.Tx) error { return nil }, Done: func(err error) { done <- err }}
	if err := r.store.SubmitStep(step); err != nil {
		return clientError(err)
	}
	return clientError(<-done)
}

// RaiseHomeEpochs raises the epochs (leadership terms) of partitions to at least the given values.
//
// It then waits until all queued writes are stored. A replica that has lost its disk relies on this wait
// before it copies data from this node: the copy must include every write that the replica once acknowledged,
// and some may still be queued here.
func (r *Replica) RaiseHomeEpochs(ctx context.Context, atLeast map[uint16]uint64) error {
	for _, partition := range slices.Sorted(maps.Keys(atLeast)) {
		if err := r.RaiseHomeEpoch(ctx, partition, atLeast[partition]); err != nil {
			return err
		}
	}
	return r.drainQueue()
}

// promiseEpoch durably promises to reject any home (the replica that orders a key's writes) with a lower
// epoch than the given one. The new home can then read, knowing that its predecessors cannot write here
// anymore.
func (r *Replica) promiseEpoch(slot kv.Slot, epoch uint64) error {
	if r.hasPromised(slot, epoch) {
		return nil
	}
	if !r.isFenced(slot.Key.Bucket) {
		if err := r.fenceBucket(slot.Key.Bucket); err != nil {
			return err
		}
	}
	r.tryRaise(&r.homeEpochs, slot.Partition, epoch)
	if r.homeEpochs.getStored(slot.Partition) < epoch {
		return errNotRegistered()
	}
	return r.checkHomeEpoch(slot, epoch)
}

// submitForHome calls submit to store a write from the key's home, the replica that orders its writes. It
// first stores the home's epoch (leadership term) on disk. For epoch 0, which marks an ordinary write, it
// calls submit immediately.
//
// While this node recovers from data loss, submitForHome fails for any other epoch. The node may have
// forgotten the latest epoch, and so cannot recognize a deposed home.
func (r *Replica) submitForHome(slot kv.Slot, epoch uint64, submit func() error, done func(error)) error {
	if epoch == 0 {
		return clientError(submit())
	}
	if !r.isInSync(r.view(), slot) {
		return errNotRegistered()
	}
	return clientError(r.submitAfterEpoch(slot, epoch, submit, done))
}

// submitAfterEpoch stores a record's epoch (its writer's leadership term), and then calls submit to store the
// record. In the opposite order, this node could still acknowledge a write from a deposed leader. That write
// would be lost, because a merge keeps only the record with the higher epoch.
func (r *Replica) submitAfterEpoch(slot kv.Slot, epoch uint64, submit func() error, done func(error)) error {
	if r.homeEpochs.getStored(slot.Partition) >= epoch {
		return submit()
	}
	return r.homeEpochs.submitRaise(slot.Partition, epoch, func(err error) {
		if err == nil {
			err = clientError(submit())
		}
		if err != nil {
			done(err)
		}
	})
}
