package replica

import (
	"context"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// QuarantineStore gives the replica's store to package quarantine, which sets aside the records of a
// rolled-back disk for review. It implements [quarantine.Records].
type QuarantineStore struct{ *Replica }

var _ quarantine.Records = QuarantineStore{}

// stepBytes is the approximate number of bytes that one store transaction moves into or out of quarantine,
// where the records of a rolled-back disk await review.
const stepBytes = 1 << 20

// ScanActive implements [quarantine.Records].
func (q QuarantineStore) ScanActive(fn func(kv.Slot) error) error { return q.store.ScanSlots(fn) }

// Get implements [quarantine.Records].
func (q QuarantineStore) Get(slot kv.Slot) (kv.Record, error) { return q.store.Get(slot) }

// Value implements [quarantine.Records].
func (q QuarantineStore) Value(slot kv.Slot, v kv.Version) ([]byte, error) {
	b, err := q.ValueOf(slot.Key, slot.Target, v)
	if errors.Is(err, storage.ErrCorrupt) {
		err = fmt.Errorf("%w: %w", quarantine.ErrDamaged, err)
	}
	return b, err
}

// Scan implements [quarantine.Records].
func (q QuarantineStore) Scan(partition uint16, fn func(kv.Key, kv.Record) error) error {
	return q.store.ScanQuarantine(partition, fn)
}

// ScanAfter implements [quarantine.Records].
func (q QuarantineStore) ScanAfter(after kv.Slot, fn func(kv.Slot, kv.Record) error) error {
	return q.store.ScanQuarantineAfter(after.Partition, after.Key, fn)
}

// MoveToQuarantine implements [quarantine.Records].
func (q QuarantineStore) MoveToQuarantine(ctx context.Context, slots []kv.Slot) error {
	limit := len(slots) // maximum number of records per transaction
	for len(slots) > 0 {
		n, err := q.moveBatch(ctx, slots[:min(limit, len(slots))])
		damaged, isDamaged := errors.AsType[*damagedError](err)
		switch {
		case isDamaged:
			err = q.removeDamaged(ctx, damaged.slot)
		case errors.Is(err, storage.ErrTooLarge) && limit > 1:
			limit, err = limit/2, nil
		}
		if err != nil {
			return err
		}
		slots = slots[n:]
	}
	return nil
}

// damagedError reports that a record or its values are unreadable, and holds the record's storage address
// (slot).
type damagedError struct {
	slot  kv.Slot
	cause error
}

func (e *damagedError) Error() string { return e.cause.Error() }

// wrapDamaged wraps a corruption error in a [damagedError] that names the affected record. It returns other
// errors unchanged.
func wrapDamaged(slot kv.Slot, err error) error {
	if errors.Is(err, storage.ErrCorrupt) {
		return &damagedError{slot, err}
	}
	return err
}

// moveBatch moves as many records into quarantine as fit into one transaction, at least one, and returns
// their number. If the first record is damaged, it moves none and returns a [damagedError].
func (q QuarantineStore) moveBatch(ctx context.Context, slots []kv.Slot) (int, error) {
	var moved int // written by the transaction, which may still run after ctx is done
	err := q.runSynced(ctx, func(tx *storage.Tx) error {
		for size := 0; moved < len(slots) && size < stepBytes; moved++ {
			bytes, err := q.moveRecord(tx, slots[moved])
			if err != nil && moved > 0 {
				return nil // commit the records moved so far; the failed record is retried first in the next batch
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

// moveRecord moves one record and its large values into quarantine, and returns their size in bytes.
func (q QuarantineStore) moveRecord(tx *storage.Tx, slot kv.Slot) (size int, err error) {
	old, err := tx.Get(slot)
	if err != nil || old.Absent() {
		return 0, wrapDamaged(slot, err)
	}
	quarantined := kv.Slot{Target: kv.Quarantine, Partition: slot.Partition, Key: slot.Key}
	dest, err := tx.Get(quarantined)
	if err != nil {
		return 0, wrapDamaged(quarantined, err)
	}
	blobs, size, err := q.readMissingValues(slot, old, dest)
	if err != nil {
		return 0, wrapDamaged(slot, err)
	}
	tx.Put(quarantined, storage.Change{Record: dest.Merge(old), Blobs: blobs})
	tx.Put(slot, storage.Change{Quiet: true})
	return size, nil
}

// readMissingValues reads the large values of r that dest lacks. size is the total size of r and those
// values.
func (q QuarantineStore) readMissingValues(slot kv.Slot, r, dest kv.Record) (blobs []kv.Blob, size int, err error) {
	size = len(kv.AppendRecord(nil, r))
	for _, v := range r.Live {
		if !v.Value.External || dest.Holds(v.Dot) {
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

// removeDamaged deletes a damaged record that was to be moved into or out of quarantine. That loses nothing.
// An ordinary record has copies on the other replicas. A quarantined record is kept only so that it can be
// reviewed, which the damage makes impossible.
func (q QuarantineStore) removeDamaged(ctx context.Context, slot kv.Slot) error {
	return storage.Wait(ctx, func(done func(error)) error {
		return q.store.Submit(storage.Update{
			Slot: slot, Sync: true, Repair: true, Done: done,
			Apply: func(kv.Record, uint64) (storage.Change, error) { return storage.Change{}, nil },
		})
	})
}

// Decide implements [quarantine.Records].
func (q QuarantineStore) Decide(
	ctx context.Context, partition uint16, keys []kv.Key, decide func(i int, old, present kv.Record, number uint64) quarantine.Verdict,
) ([]quarantine.Verdict, error) {
	verdicts := make([]quarantine.Verdict, 0, len(keys))
	limit := len(keys) // maximum number of keys per transaction
	for len(verdicts) < len(keys) {
		var step []quarantine.Verdict
		err := q.runSynced(ctx, func(tx *storage.Tx) error {
			step = nil
			for size := 0; len(step) < min(limit, len(keys)-len(verdicts)) && size < stepBytes; {
				i := len(verdicts) + len(step)
				verdict, bytes, err := q.applyVerdict(tx, partition, keys[i], func(old, present kv.Record, number uint64) quarantine.Verdict {
					return decide(i, old, present, number)
				})
				if err != nil && !errors.Is(err, storage.ErrCorrupt) {
					return err
				}
				step, size = append(step, verdict), size+bytes
			}
			return nil
		})
		switch {
		case errors.Is(err, storage.ErrTooLarge) && limit > 1:
			limit /= 2
		case err != nil:
			return verdicts, err
		default:
			verdicts = append(verdicts, step...)
		}
	}
	return verdicts, nil
}

// applyVerdict asks decide what to do with one quarantined record, does it, and returns the number of bytes
// moved. If it returns an error, it has changed nothing.
func (q QuarantineStore) applyVerdict(
	tx *storage.Tx, partition uint16, key kv.Key, decide func(old, present kv.Record, number uint64) quarantine.Verdict,
) (verdict quarantine.Verdict, size int, err error) {
	own, quarantined := kv.Slot{Partition: partition, Key: key}, kv.Slot{Target: kv.Quarantine, Partition: partition, Key: key}
	old, err := tx.Get(quarantined)
	if err != nil || old.Absent() {
		return quarantine.Keep, 0, err
	}
	present, err := tx.Get(own)
	if err != nil {
		return quarantine.Keep, 0, err
	}
	verdict = decide(old, present, q.ReapNumber(partition))
	if verdict == quarantine.Restore {
		if err := q.checkPledge(own); err != nil {
			return quarantine.Keep, 0, err
		}
		var blobs []kv.Blob
		if blobs, size, err = q.readMissingValues(quarantined, old, present); err != nil {
			return quarantine.Keep, 0, err
		}
		tx.Put(own, storage.Change{Record: present.Merge(old), Blobs: blobs})
	}
	if verdict != quarantine.Keep {
		tx.Put(quarantined, storage.Change{})
	}
	return verdict, size, nil
}

// Discard implements [quarantine.Records].
func (q QuarantineStore) Discard(ctx context.Context, quarantined kv.Slot, digest uint64) error {
	return q.runSynced(ctx, func(tx *storage.Tx) error {
		old, err := tx.Get(quarantined)
		if err != nil {
			return err
		}
		if kv.Digest(quarantined.Key, kv.AppendRecord(nil, old)) != digest {
			return quarantine.ErrChanged
		}
		tx.Put(quarantined, storage.Change{})
		return nil
	})
}

// runSynced runs fn in one store transaction and waits until the transaction is on disk.
func (q QuarantineStore) runSynced(ctx context.Context, fn func(*storage.Tx) error) error {
	return storage.Wait(ctx, func(done func(error)) error {
		return q.store.SubmitStep(storage.Step{Sync: true, Run: fn, Done: done})
	})
}
