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

// In a linearizable bucket, one replica of each key, its home, orders the key's writes. A replica accepts
// requests only from the home with the highest epoch that it knows. It stores that epoch on disk before it
// replies; otherwise a deposed home could continue after the replica restarts.

// HomeBuckets tracks which buckets have homes, that is, are linearizable. Its methods are safe for concurrent
// use.
type HomeBuckets interface {
	// HasHomes reports whether the keys of a bucket have homes. It does not block.
	HasHomes(bucket string) bool
	// EnableHomes durably records that a bucket has homes. It is called when a request from a home arrives
	// before the bucket's new properties do.
	EnableHomes(bucket string) error
}

// HomeEpoch returns the highest home epoch that this node knows for a partition. The epoch also rises when a
// commit fails while this node is the home: other replicas may have stored that write, so this node must
// catch up on its keys again.
func (r *Replica) HomeEpoch(partition uint16) uint64 { return r.homeEpochs.get(partition).known }

// HomeEpochs returns the highest known home epoch of each partition, for a node that has lost its own epochs.
func (r *Replica) HomeEpochs() map[uint16]uint64 { return r.homeEpochs.snapshot() }

// RaiseHomeEpoch durably makes this node reject the homes of a partition whose epoch is below to.
func (r *Replica) RaiseHomeEpoch(ctx context.Context, partition uint16, to uint64) error {
	if r.homeEpochs.getStored(partition) >= to {
		return nil
	}
	return r.homeEpochs.raiseAndWait(ctx, partition, to)
}

// Stalled implements [message.Local].
func (r *Replica) Stalled() time.Duration { return r.store.Stalled() }

// errNoHome rejects a write that bypassed the key's home node.
var errNoHome = message.MarkNotRun(errors.New("the bucket is linearizable, and the write did not come from the key's home node"))

// checkHomeEpoch returns an error unless a request comes from the latest home of the key, or the key needs no
// home. epoch is 0 for a request that does not come from a home.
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

// hasPromised reports whether this node has durably promised to reject both homes below the given epoch and
// writes without a home.
func (r *Replica) hasPromised(slot kv.Slot, epoch uint64) bool {
	return epoch == 0 || r.homeEpochs.getStored(slot.Partition) >= epoch && r.isFenced(slot.Key.Bucket)
}

// isFenced reports whether this node rejects writes without a home in a bucket, and has stored all such
// writes that it accepted earlier.
func (r *Replica) isFenced(bucket string) bool {
	_, fenced := r.fencedBuckets.Load(bucket)
	return fenced || r.homeBuckets == nil
}

// fenceBucket makes this node reject writes without a home in a bucket, and waits for those that it has
// already accepted. When homes are enabled, the first home must see every such write, including the ones
// still in the store's queue.
func (r *Replica) fenceBucket(bucket string) error {
	if !r.homeBuckets.HasHomes(bucket) {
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

// drainQueue returns once reads see every write that the store has accepted so far.
func (r *Replica) drainQueue() error {
	done := make(chan error, 1)
	step := storage.Step{FreesSpace: true, Run: func(*storage.Tx) error { return nil }, Done: func(err error) { done <- err }}
	if err := r.store.SubmitStep(step); err != nil {
		return clientError(err)
	}
	return clientError(<-done)
}

// RaiseHomeEpochs raises the home epochs of partitions to at least the given values.
//
// A replica that lost its disk calls it before copying from this node. That replica may have acknowledged a
// write which this node, as the home, has sent but not yet stored. RaiseHomeEpochs waits for such writes, so
// that the copy includes them.
func (r *Replica) RaiseHomeEpochs(ctx context.Context, atLeast map[uint16]uint64) error {
	for _, partition := range slices.Sorted(maps.Keys(atLeast)) {
		if err := r.RaiseHomeEpoch(ctx, partition, atLeast[partition]); err != nil {
			return err
		}
	}
	return r.drainQueue()
}

// promiseEpoch durably promises to reject homes below the given epoch from now on. A read by a home relies on
// this promise.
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

// submitForHome calls submit for a write from a home once that home's epoch is on disk. A node that is still
// catching up may have forgotten a higher epoch, so it rejects the writes of all homes. Epoch 0 means a write
// without a home, which is submitted immediately.
func (r *Replica) submitForHome(slot kv.Slot, epoch uint64, submit func() error, done func(error)) error {
	if epoch == 0 {
		return clientError(submit())
	}
	if !r.isInSync(r.view(), slot) {
		return errNotRegistered()
	}
	return clientError(r.submitAfterEpoch(slot, epoch, submit, done))
}

// submitAfterEpoch calls submit once the epoch of the home that wrote a record is on disk. Otherwise an older
// home could still store writes, which that record would always supersede.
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
