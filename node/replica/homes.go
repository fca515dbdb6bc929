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

// An owner heeds the home with the highest number that it has heard of: it refuses all others.
// It has that number on its disk before it answers, or a former home could go on after the owner
// has started again.

// Homed tells which buckets have homes. Its methods are safe for concurrent use.
type Homed interface {
	// Homed reports whether the keys of a bucket have homes, at once.
	Homed(bucket string) bool
	// NoteHomed makes it so, durably: a home has asked before the properties of the bucket came.
	NoteHomed(bucket string) error
}

// HomeNumber returns the number of the latest home of a partition that the node has heard of. It
// is a higher one after a commit of this node as the home has failed: others may have stored what
// this node then lacks, so it must learn its keys again.
func (r *Replica) HomeNumber(partition uint16) uint64 { return r.homes.get(partition).known }

// HomeNumbers returns the numbers of the latest homes, by partition, for a node that has lost
// its own.
func (r *Replica) HomeNumbers() map[uint16]uint64 { return r.homes.all() }

// RaiseHome has the node heed homes from a number on, durably.
func (r *Replica) RaiseHome(ctx context.Context, partition uint16, to uint64) error {
	if r.homes.stored(partition) >= to {
		return nil
	}
	return r.homes.raiseNow(ctx, partition, to)
}

// Stalled implements [message.Local].
func (r *Replica) Stalled() time.Duration { return r.store.Stalled() }

// errNoHome refuses what did not go through the home of the key.
var errNoHome = message.MarkNotRun(errors.New("the bucket has homes, and the request comes from none"))

// heeds returns the refusal of a request that does not come from the latest home. number is 0 if
// the request comes from none.
func (r *Replica) heeds(slot kv.Slot, number uint64) error {
	if number == 0 {
		if r.homed != nil && slot.Target == 0 && r.homed.Homed(slot.Key.Bucket) {
			return errNoHome
		}
		return nil
	}
	if at := r.homes.get(slot.Partition); number < at.known {
		return &message.StaleHomeError{Number: at.known}
	}
	return nil
}

// promised reports whether the node heeds a home, and none before it.
func (r *Replica) promised(slot kv.Slot, number uint64) bool {
	return number == 0 || r.homes.stored(slot.Partition) >= number && r.isFenced(slot.Key.Bucket)
}

// isFenced reports whether this node refuses writes without a home in a bucket, and has stored all that it accepted before.
func (r *Replica) isFenced(bucket string) bool {
	_, fenced := r.fencedBuckets.Load(bucket)
	return fenced || r.homed == nil
}

// fenceBucket makes [Replica.isFenced] true. The home of a bucket that was just switched on must see every write
// that this node acknowledges without a home, including those that are still in the store's queue.
func (r *Replica) fenceBucket(bucket string) error {
	if !r.homed.Homed(bucket) {
		if err := r.homed.NoteHomed(bucket); err != nil {
			return err
		}
	}
	if err := r.drain(); err != nil {
		return err
	}
	r.fencedBuckets.Store(bucket, true)
	return nil
}

// drain returns once reads see every write that the store has accepted so far.
func (r *Replica) drain() error {
	done := make(chan error, 1)
	step := storage.Step{Frees: true, Run: func(*storage.Tx) error { return nil }, Done: func(err error) { done <- err }}
	if err := r.store.SubmitStep(step); err != nil {
		return told(err)
	}
	return told(<-done)
}

// HeedHomes raises the home numbers of partitions to at least the given ones.
//
// A replica that lost its disk calls it before it copies from this node. That replica may have acknowledged a write which this
// node, as the home, has sent but not yet stored. HeedHomes waits for such writes, so that the copy includes them.
func (r *Replica) HeedHomes(ctx context.Context, atLeast map[uint16]uint64) error {
	for _, partition := range slices.Sorted(maps.Keys(atLeast)) {
		if err := r.RaiseHome(ctx, partition, atLeast[partition]); err != nil {
			return err
		}
	}
	return r.drain()
}

// promise has the node heed a home from now on. A read for a home relies on the promise.
func (r *Replica) promise(slot kv.Slot, number uint64) error {
	if r.promised(slot, number) {
		return nil
	}
	if !r.isFenced(slot.Key.Bucket) {
		if err := r.fenceBucket(slot.Key.Bucket); err != nil {
			return err
		}
	}
	r.heed(&r.homes, slot.Partition, number)
	if r.homes.stored(slot.Partition) < number {
		return errNotRegistered()
	}
	return r.heeds(slot, number)
}

// beforeHome submits what a home has stored once its number is on the disk. A node that is still
// catching up may have forgotten a later home, and stores for none.
func (r *Replica) beforeHome(slot kv.Slot, number uint64, submit func() error, done func(error)) error {
	if number == 0 {
		return told(submit())
	}
	if !r.stands(r.view(), slot) {
		return errNotRegistered()
	}
	return told(r.afterNumber(slot, number, submit, done))
}

// afterNumber submits a record that a home has written once the node heeds that home. Otherwise an
// earlier one could store beside the record, which outranks all that it writes.
func (r *Replica) afterNumber(slot kv.Slot, number uint64, submit func() error, done func(error)) error {
	if r.homes.stored(slot.Partition) >= number {
		return submit()
	}
	return r.homes.raise(slot.Partition, number, func(err error) {
		if err == nil {
			err = told(submit())
		}
		if err != nil {
			done(err)
		}
	})
}
