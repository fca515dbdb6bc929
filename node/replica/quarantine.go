package replica

import (
	"context"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// Quarantined is a replica's disk as quarantine works with it. It implements
// [quarantine.Records].
type Quarantined struct{ *Replica }

var _ quarantine.Records = Quarantined{}

// stepBytes is about how many bytes of records and values are put away in one
// step.
const stepBytes = 1 << 20

// Held implements [quarantine.Records].
func (q Quarantined) Held(fn func(kv.Slot) error) error { return q.store.ScanSlots(fn) }

// Get implements [quarantine.Records].
func (q Quarantined) Get(slot kv.Slot) (kv.Record, error) { return q.store.Get(slot) }

// Value implements [quarantine.Records].
func (q Quarantined) Value(slot kv.Slot, v kv.Version) ([]byte, error) {
	b, err := q.ValueOf(slot.Key, slot.Target, v)
	if errors.Is(err, storage.ErrCorrupt) {
		err = fmt.Errorf("%w: %w", quarantine.ErrDamaged, err)
	}
	return b, err
}

// Scan implements [quarantine.Records].
func (q Quarantined) Scan(partition uint16, fn func(kv.Key, kv.Record) error) error {
	return q.store.ScanQuarantine(partition, fn)
}

// ScanAfter implements [quarantine.Records].
func (q Quarantined) ScanAfter(after kv.Slot, fn func(kv.Slot, kv.Record) error) error {
	return q.store.ScanQuarantineAfter(after.Partition, after.Key, fn)
}

// PutAway implements [quarantine.Records].
func (q Quarantined) PutAway(ctx context.Context, slots []kv.Slot) error {
	most := len(slots) // in one step
	for len(slots) > 0 {
		n, err := q.putAway(ctx, slots[:min(most, len(slots))])
		damaged, isDamaged := errors.AsType[*damagedError](err)
		switch {
		case isDamaged:
			err = q.remove(ctx, damaged.slot)
		case errors.Is(err, storage.ErrTooLarge) && most > 1:
			most, err = most/2, nil
		}
		if err != nil {
			return err
		}
		slots = slots[n:]
	}
	return nil
}

// damagedError names a slot whose record or values cannot be read.
type damagedError struct {
	slot  kv.Slot
	cause error
}

func (e *damagedError) Error() string { return e.cause.Error() }

// blame names the slot in an error if that says that it is damaged.
func blame(slot kv.Slot, err error) error {
	if errors.Is(err, storage.ErrCorrupt) {
		return &damagedError{slot, err}
	}
	return err
}

// putAway moves as many of the slots as go into one step, at least one. If the
// first one is damaged, it moves none, and the error is a [damagedError].
func (q Quarantined) putAway(ctx context.Context, slots []kv.Slot) (int, error) {
	var moved int // of the step, which may still run once ctx has ended
	err := q.synced(ctx, func(tx *storage.Tx) error {
		for size := 0; moved < len(slots) && size < stepBytes; moved++ {
			bytes, err := q.move(tx, slots[moved])
			if err != nil && moved > 0 {
				return nil // it will be the first of the next step
			}
			if err != nil {
				return err
			}
			size += bytes
		}
		return nil
	})
	if err != nil {
		return 0, err
	}
	return moved, nil
}

// move moves one record, with its external values, and returns its size.
func (q Quarantined) move(tx *storage.Tx, slot kv.Slot) (size int, err error) {
	old, err := tx.Get(slot)
	if err != nil || old.Absent() {
		return 0, blame(slot, err)
	}
	away := kv.Slot{Target: kv.Quarantine, Partition: slot.Partition, Key: slot.Key}
	there, err := tx.Get(away)
	if err != nil {
		return 0, blame(away, err)
	}
	blobs, size, err := q.blobs(slot, old, there)
	if err != nil {
		return 0, blame(slot, err)
	}
	tx.Put(away, storage.Change{Record: there.Merge(old), Blobs: blobs})
	tx.Put(slot, storage.Change{Quiet: true})
	return size, nil
}

// blobs reads the external values of r that there does not hold.
func (q Quarantined) blobs(slot kv.Slot, r, there kv.Record) (blobs []kv.Blob, size int, err error) {
	size = len(kv.AppendRecord(nil, r))
	for _, v := range r.Live {
		if !v.Value.External || there.Holds(v.Dot) {
			continue
		}
		data, err := q.store.Value(slot, v.Dot, v.Value.Length, v.Value.Checksum)
		if err != nil {
			return nil, 0, fmt.Errorf("%w: %w", storage.ErrCorrupt, err)
		}
		blobs = append(blobs, kv.Blob{Dot: v.Dot, Data: data})
		size += len(data)
	}
	return blobs, size, nil
}

// remove takes out a record that is damaged. The other owners have the node's own;
// of one in quarantine nothing is left to judge.
func (q Quarantined) remove(ctx context.Context, slot kv.Slot) error {
	return storage.Wait(ctx, func(done func(error)) error {
		return q.store.Submit(storage.Update{
			Slot: slot, Sync: true, Mend: true, Done: done,
			Apply: func(kv.Record, uint64) (storage.Change, error) { return storage.Change{}, nil },
		})
	})
}

// Decide implements [quarantine.Records].
func (q Quarantined) Decide(
	ctx context.Context, partition uint16, keys []kv.Key, judge func(i int, old, present kv.Record, number uint64) quarantine.Verdict,
) ([]quarantine.Verdict, error) {
	verdicts := make([]quarantine.Verdict, 0, len(keys))
	most := len(keys) // in one step
	for len(verdicts) < len(keys) {
		var step []quarantine.Verdict
		err := q.synced(ctx, func(tx *storage.Tx) error {
			step = nil
			for size := 0; len(step) < min(most, len(keys)-len(verdicts)) && size < stepBytes; {
				i := len(verdicts) + len(step)
				verdict, bytes, err := q.decide(tx, partition, keys[i], func(old, present kv.Record, number uint64) quarantine.Verdict {
					return judge(i, old, present, number)
				})
				if err != nil && !errors.Is(err, storage.ErrCorrupt) {
					return err
				}
				step, size = append(step, verdict), size+bytes
			}
			return nil
		})
		switch {
		case errors.Is(err, storage.ErrTooLarge) && most > 1:
			most /= 2
		case err != nil:
			return verdicts, err
		default:
			verdicts = append(verdicts, step...)
		}
	}
	return verdicts, nil
}

// decide carries out what judge decides on one record, and returns how many bytes that
// moves. After an error it has changed nothing.
func (q Quarantined) decide(
	tx *storage.Tx, partition uint16, key kv.Key, judge func(old, present kv.Record, number uint64) quarantine.Verdict,
) (verdict quarantine.Verdict, size int, err error) {
	own, away := kv.Slot{Partition: partition, Key: key}, kv.Slot{Target: kv.Quarantine, Partition: partition, Key: key}
	old, err := tx.Get(away)
	if err != nil || old.Absent() {
		return quarantine.Keep, 0, err
	}
	present, err := tx.Get(own)
	if err != nil {
		return quarantine.Keep, 0, err
	}
	verdict = judge(old, present, q.Number(partition))
	if verdict == quarantine.Restore {
		var blobs []kv.Blob
		if blobs, size, err = q.blobs(away, old, present); err != nil {
			return quarantine.Keep, 0, err
		}
		tx.Put(own, storage.Change{Record: present.Merge(old), Blobs: blobs})
	}
	if verdict != quarantine.Keep {
		tx.Put(away, storage.Change{})
	}
	return verdict, size, nil
}

// Discard implements [quarantine.Records].
func (q Quarantined) Discard(ctx context.Context, away kv.Slot, digest uint64) error {
	return q.synced(ctx, func(tx *storage.Tx) error {
		old, err := tx.Get(away)
		if err != nil {
			return err
		}
		if kv.Digest(away.Key, kv.AppendRecord(nil, old)) != digest {
			return quarantine.ErrChanged
		}
		tx.Put(away, storage.Change{})
		return nil
	})
}

// synced runs fn in one step of the store, synced.
func (q Quarantined) synced(ctx context.Context, fn func(*storage.Tx) error) error {
	return storage.Wait(ctx, func(done func(error)) error {
		return q.store.SubmitStep(storage.Step{Sync: true, Run: fn, Done: done})
	})
}
