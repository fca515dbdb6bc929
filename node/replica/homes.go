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
// replica that orders its writes. If a commit fails while this node is the home, the node raises the epoch to
// end its own term. It must then catch up, because other replicas may have stored the failed write.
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

// isFenced reports whether this node rejects writes to a bucket that bypass the key's home (the replica that
// orders its writes), and has stored all such writes that it accepted earlier.
func (r *Replica) isFenced(bucket string) bool {
	_, fenced := r.fencedBuckets.Load(bucket)
	return fenced || r.homeBuckets == nil
}

// fenceBucket makes this node reject writes to a bucket that bypass the key's home, the replica that orders
// its writes. It also waits until those already accepted are stored, because the first home of a newly
// linearizable bucket must see all earlier writes.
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

// RaiseHomeEpochs raises the epochs (leadership terms) of partitions to at least the given values, and then
// waits until all queued writes are stored. A replica that lost its disk requests this before copying from
// this node. Before the loss, that replica may have acknowledged a write that is still queued here, and the
// copy must include it.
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

// submitForHome handles a write from a key's home, the replica that orders its writes. It calls submit once
// the home's epoch (leadership term) is on disk. A node that is still catching up may have forgotten a higher
// epoch, so it rejects the writes of all homes. Epoch 0 means that the sender is not a home; submit is then
// called immediately.
func (r *Replica) submitForHome(slot kv.Slot, epoch uint64, submit func() error, done func(error)) error {
	if epoch == 0 {
		return clientError(submit())
	}
	if !r.isInSync(r.view(), slot) {
		return errNotRegistered()
	}
	return clientError(r.submitAfterEpoch(slot, epoch, submit, done))
}

// submitAfterEpoch calls submit, which stores a record, once the record's epoch (its writer's leadership
// term) is on disk. If the record were stored first, this node could still accept a write from a deposed
// leader, and the record would hide that write.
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
