package replica

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// Keys in a linearizable bucket, unlike other keys, have a leader: one replica, called the key's home, orders
// the key's writes. Each new home takes a higher term number, called its epoch. A replica accepts requests
// only from the home with the highest epoch that it knows. The replica stores that epoch on disk before it
// replies, so that a former home is still rejected after a restart.

// HomeBuckets tracks which buckets are linearizable. Each key of such a bucket has a home: one replica that
// orders its writes. The methods are safe for concurrent use.
type HomeBuckets interface {
	// HasHomes reports whether a bucket is linearizable, so that each key has a home replica that orders its
	// writes. It does not block.
	HasHomes(bucket string) bool
	// EnableHomes durably records that a bucket is linearizable. Only such buckets have leaders (homes). So a
	// request from a leader triggers this call, if the bucket's new properties have not reached this node
	// yet.
	EnableHomes(bucket string) error
}

// HomeEpoch returns the term number (epoch) of the latest known leader of a partition's linearizable keys.
//
// The number also rises when this node is the leader and fails to commit a write. Other replicas may have
// stored that write, so the node must start a new term and reread the data.
func (r *Replica) HomeEpoch(partition uint16) uint64 { return r.homeEpochs.get(partition).known }

// RaiseHomeEpoch makes this node reject former leaders of a partition's linearizable keys: those with a term
// number (epoch) below the given one. The number is stored durably, and never decreases.
func (r *Replica) RaiseHomeEpoch(ctx context.Context, partition uint16, to uint64) error {
	if r.homeEpochs.getStored(partition) >= to {
		return nil
	}
	return r.homeEpochs.raiseAndWait(ctx, partition, to)
}

// IsInSync implements [message.Local].
func (r *Replica) IsInSync(slot kv.Slot) bool { return r.isInSync(r.view(), slot) }

// Stalled implements [message.Local].
func (r *Replica) Stalled() time.Duration { return r.store.Stalled() }

// errNoHome rejects a write to a linearizable bucket that did not come through the key's leader.
var errNoHome = message.MarkNotRun(errors.New("the bucket is linearizable, and the write did not come from the key's home node"))

// checkHomeEpoch enforces that only a key's current leader writes to a linearizable bucket. It returns an
// error for a request from a former leader, and for one that bypasses the leader. epoch is the sender's term
// number, or 0 if the sender is not a leader.
func (r *Replica) checkHomeEpoch(slot kv.Slot, epoch uint64) error {
	if epoch == 0 {
		if r.hasHomes(slot.Key.Bucket) { // also as a fallback node, where no home would find the write
			return errNoHome
		}
		return nil
	}
	if at := r.homeEpochs.get(slot.Partition); epoch < at.known {
		return &message.StaleHomeError{Epoch: at.known}
	}
	return nil
}

// hasPromised reports whether this node can serve the leader of a linearizable key without first writing to
// disk. That is the case once it has durably promised to reject leaders with a lower term number than epoch.
func (r *Replica) hasPromised(slot kv.Slot, epoch uint64) bool {
	return epoch == 0 || r.homeEpochs.getStored(slot.Partition) >= epoch && r.isFenced(slot.Key.Bucket)
}

// isFenced reports whether this replica has finished switching a bucket to linearizable mode, in which it
// accepts client writes only through each key's leader.
func (r *Replica) isFenced(bucket string) bool {
	_, fenced := r.fencedBuckets.Load(bucket)
	return fenced || r.homeBuckets == nil
}

// fenceBucket switches a bucket to linearizable mode, in which this replica accepts client writes only
// through each key's leader. It also waits until all queued writes are stored, because the first leader must
// see every earlier write.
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
func (r *Replica) drainQueue() error { return clientError(r.store.DrainQueue()) }

// RaiseHomeEpochs makes this node reject former leaders of linearizable keys. atLeast gives the lowest term
// number (epoch) to accept for each partition.
//
// It then waits until all queued writes are stored. That matters to a replica that has lost its disk and is
// about to copy this node's data. Writes that the replica once acknowledged may still be queued here, and the
// copy must include them.
func (r *Replica) RaiseHomeEpochs(ctx context.Context, atLeast map[uint16]uint64) error {
	for _, partition := range slices.Sorted(maps.Keys(atLeast)) {
		if err := r.RaiseHomeEpoch(ctx, partition, atLeast[partition]); err != nil {
			return err
		}
	}
	return r.drainQueue()
}

// promiseEpoch durably promises to reject leaders of a linearizable key whose term number is below epoch. The
// new leader can then read, knowing that its predecessors cannot write here anymore.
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

// submitForHome calls submit to store a write. If the write comes from the leader of a linearizable key, the
// leader's term number (epoch) is saved to disk first. Ordinary writes have epoch 0.
//
// A node that is recovering from data loss rejects all writes from leaders. It may have forgotten the latest
// epoch, and so cannot tell the current leader from a former one.
func (r *Replica) submitForHome(slot kv.Slot, epoch uint64, submit func() error, done func(error)) error {
	if epoch == 0 {
		return clientError(submit())
	}
	if !r.isInSync(r.view(), slot) {
		return errNotRegistered()
	}
	return clientError(r.submitAfterEpoch(slot, epoch, submit, done))
}

// submitAfterEpoch saves the term number (epoch) of the leader that wrote a linearizable record, and then
// calls submit to store the record. In the opposite order, this node could acknowledge a former leader's
// write in between. That write would be lost, because a merge keeps only the record with the higher epoch.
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
