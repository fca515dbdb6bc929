package storage

import (
	"fmt"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// CheckSize returns an error that wraps [ErrTooLarge] if a step with only the given changes would fail with it, or would exceed
// [Options.SharedBatchBytes]. It stages nothing, so a step can ask before it sends the changes to other replicas. Each change must
// have Encoded set.
//
// Most steps are far below the limit, which an upper bound proves. The others are measured exactly, by planning their writes.
func (tx *Tx) CheckSize(count int, changeAt func(int) (kv.Slot, Change)) error {
	s := tx.round.s
	limit := s.engine.MaxBatch()
	if s.opts.SharedBatchBytes > 0 {
		limit = min(limit, s.opts.SharedBatchBytes)
	}
	limit -= indexMarkBytes
	size, err := tx.boundSize(count, changeAt)
	if err == nil && size > limit {
		size, err = tx.measureSize(count, changeAt)
	}
	if err == nil && size > limit {
		return fmt.Errorf("%w: %d bytes", ErrTooLarge, size)
	}
	return err
}

// maxOpBytes bounds the size of an operation, apart from the names in its key and from an encoded record.
const maxOpBytes = engine.OpOverhead + keys.EnvelopeBytes + maxLocalHeaderBytes + 32

// boundSize returns an upper bound of the result of [Tx.measureSize].
func (tx *Tx) boundSize(count int, changeAt func(int) (kv.Slot, Change)) (int, error) {
	size, previous := deltasSize(1), kv.Key{}
	for i := range count {
		slot, c := changeAt(i)
		x, err := tx.loadStaged(slot)
		if err != nil {
			return 0, err
		}
		entries := 1
		if slot.Key.Kind == 0 || slot.Key.Kind == kv.ItemZSet { // an escaped name in the key index, or an old and a new score
			entries = 3
		}
		size += entries*(maxOpBytes+slot.Key.Size()) + len(c.Encoded) + 2*merkle.MaxDeltaBytes + countPieces(&x.old)*maxOpBytes
		if collection := slot.Key.Of(slot.Key.Kind, ""); collection != previous {
			size, previous = size+itemCountBytes+3*collection.Size(), collection
		}
	}
	return size, nil
}

// countPieces returns how many pieces a change deletes if it replaces all values of the record.
func countPieces(x *entryState) int {
	n := keys.PieceCount(x.ref.Length)
	for i := range x.record.Live {
		if v := &x.record.Live[i].Value; v.External {
			n += keys.PieceCount(v.Length)
		}
	}
	return int(n)
}

// measureSize returns how many bytes the changes need in one transaction.
func (tx *Tx) measureSize(count int, changeAt func(int) (kv.Slot, Change)) (int, error) {
	var plan writePlan
	for i := range count {
		slot, c := changeAt(i)
		x, err := tx.loadStaged(slot)
		if err != nil {
			return 0, err
		}
		if x.old.record.Covers(c.Record) {
			continue
		}
		if c.Record.Mine.At = 0; tx.round.s.HasSchema(kv.SchemaTimes) {
			c.Record.Mine.At = 1 // takes the room of the sequence number
		}
		if _, err := plan.addChange(slot, x.key, x.old, c, func() uint64 { return 1 }); err != nil {
			return 0, err
		}
	}
	return plan.measureEntry(), nil
}

// loadStaged returns the transaction's state of a slot, and reads its record if necessary.
func (tx *Tx) loadStaged(slot kv.Slot) (*stagedSlot, error) {
	i := tx.findSlot(slot)
	if i < 0 || !tx.slots[i].read {
		if _, err := tx.Get(slot); err != nil {
			return nil, err
		}
		i = tx.findSlot(slot)
	}
	return &tx.slots[i], nil
}
