package storage

import (
	"fmt"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/vclock"
)

// Change is what an update makes of a record.
type Change struct {
	// Record replaces what is stored; an absent one removes it.
	Record kv.Record
	// Encoded is what [kv.AppendRecord] makes of Record, where that is known; nil
	// elsewhere. It is not kept.
	Encoded []byte
	// Blobs are the external values that Record holds live and the old record
	// did not. Others are ignored, save that a blob of a value held before is
	// written again, which repairs a damaged one.
	Blobs []kv.Blob
	// Quiet says that clients are shown what they were shown before: who watches is not told.
	Quiet bool
	// Same says that there is nothing to write: what is stored is as it should
	// be. Record and Blobs are ignored.
	Same bool
}

// MissingBlobError says which external values a record refers to that were
// neither supplied nor kept. It wraps [ErrMissingBlob].
type MissingBlobError struct {
	Slot kv.Slot
	Dots []vclock.Dot
}

func (e *MissingBlobError) Error() string {
	return fmt.Sprintf("%v: %v of %v", ErrMissingBlob, e.Dots, keys.SlotAddress(e.Slot))
}

// Unwrap returns [ErrMissingBlob].
func (e *MissingBlobError) Unwrap() error { return ErrMissingBlob }

// writePlan is one or several changes turned into operations. After an error it is of
// no use.
type writePlan struct {
	// pieces are new and immutable. They must be durable no later than entry.
	pieces []engine.Op
	// entry holds the record and the deletion of what it no longer refers to.
	entry []engine.Op
	// reusesPieces is set if the record refers to values that earlier commits wrote.
	reusesPieces bool
	// deltas are the changes of the trees that go with entry, keys what is new in them, and
	// items the changes of the numbers of items.
	deltas  []merkle.Delta
	newKeys []newKey
	items   []itemsChange
}

// reset empties the plan and keeps its memory.
func (p *writePlan) reset() {
	clear(p.pieces)
	clear(p.entry)
	*p = writePlan{pieces: p.pieces[:0], entry: p.entry[:0], deltas: p.deltas[:0], newKeys: p.newKeys[:0], items: p.items[:0]}
}

// addChange adds the change of what slot holds under its storage key, and returns
// what it holds then. The errors are [ErrBadBlob] and [ErrMissingBlob].
func (p *writePlan) addChange(slot kv.Slot, key []byte, old entryState, c Change, id func() uint64) (next entryState, err error) {
	if err := p.addValues(slot, old.record, c); err != nil {
		return entryState{}, err
	}
	if !old.ref.IsZero() {
		p.entry = append(p.entry, keys.DeletePieces(keys.PartAddress(old.ref.ID), old.ref.Length)...)
	}
	if c.Record.Absent() {
		p.entry = append(p.entry, engine.Op{Key: key, Delete: true})
	} else {
		envelope := c.encode()
		next.record = c.Record
		if slot.Target == 0 {
			next.digest = kv.Digest(slot.Key, kv.Canonical(envelope[keys.EnvelopeBytes:]))
		}
		parts, entry, ref := keys.SealEntry(key, envelope, id)
		p.pieces, next.ref = append(p.pieces, parts...), ref
		p.entry = append(p.entry, entry)
	}
	if slot.Target == 0 {
		p.deltas = appendDeltas(p.deltas, slot, old, next)
		p.addIndexChange(slot, old, next)
		if old.record.Absent() && !next.record.Absent() {
			for _, hash := range appendHashes(nil, keys.SlotAddress(slot)) {
				p.newKeys = append(p.newKeys, newKey{partition: slot.Partition, leaf: slot.Key.Leaf(), hash: hash})
			}
		}
	}
	return next, nil
}

// maxLocalHeaderBytes is the largest size of the node-local header that precedes a stored record.
const maxLocalHeaderBytes = 25

// encode returns an envelope with the record in it.
func (c *Change) encode() []byte {
	if c.Encoded == nil {
		return kv.AppendLocal(keys.NewEnvelope(maxLocalHeaderBytes+kv.SizeHint(c.Record)), c.Record)
	}
	return append(kv.AppendMine(keys.NewEnvelope(maxLocalHeaderBytes+len(c.Encoded)), c.Record.Mine), c.Encoded...)
}

// appendDeltas appends how the trees change when old in slot becomes next. There
// is at least one, if it changes nothing: what else becomes of the leaf may depend
// on this record having been written, see [trees].
func appendDeltas(dst []merkle.Delta, slot kv.Slot, old, next entryState) []merkle.Delta {
	leaf := slot.Key.Leaf()
	from := merkle.ID{Partition: slot.Partition, NMax: old.record.NMax}
	to := merkle.ID{Partition: slot.Partition, NMax: next.record.NMax}
	was, is := !old.record.Absent(), !next.record.Absent()
	switch {
	case was && is && from != to:
		return append(dst, merkle.Removed(from, leaf, old.digest), merkle.Added(to, leaf, next.digest))
	case was && !is:
		return append(dst, merkle.Removed(from, leaf, old.digest))
	case !was && is:
		return append(dst, merkle.Added(to, leaf, next.digest))
	}
	return append(dst, merkle.Replaced(to, leaf, old.digest, next.digest))
}

// addValues adds the external values of a change.
func (p *writePlan) addValues(slot kv.Slot, old kv.Record, c Change) error {
	var missing []vclock.Dot
	for _, v := range c.Record.Live {
		i := slices.IndexFunc(c.Blobs, func(b kv.Blob) bool { return b.Dot == v.Dot })
		switch {
		case !v.Value.External:
		case i >= 0:
			if err := checkBlob(v, c.Blobs[i]); err != nil {
				return fmt.Errorf("%v of %v: %w", v.Dot, keys.SlotAddress(slot), err)
			}
			p.pieces = append(p.pieces, keys.SetPieces(keys.ValueAddress(slot, v.Dot), c.Blobs[i].Data)...)
		case holdsExternal(old, v.Dot):
			p.reusesPieces = true
		default:
			missing = append(missing, v.Dot)
		}
	}
	if missing != nil {
		return &MissingBlobError{Slot: slot, Dots: missing}
	}
	for _, v := range old.Live {
		if v.Value.External && !holdsExternal(c.Record, v.Dot) {
			p.entry = append(p.entry, keys.DeletePieces(keys.ValueAddress(slot, v.Dot), v.Value.Length)...)
		}
	}
	return nil
}

func checkBlob(v kv.Version, b kv.Blob) error {
	if uint64(len(b.Data)) != v.Value.Length || xxhash.Sum64(b.Data) != v.Value.Checksum {
		return fmt.Errorf("%w: %d bytes with checksum %016x, the record states %d with %016x",
			ErrBadBlob, len(b.Data), xxhash.Sum64(b.Data), v.Value.Length, v.Value.Checksum)
	}
	if keys.PieceCount(v.Value.Length) > keys.MaxPieces {
		return fmt.Errorf("%w: %d bytes", ErrTooLarge, v.Value.Length)
	}
	return nil
}

func holdsExternal(r kv.Record, d vclock.Dot) bool {
	i, ok := slices.BinarySearchFunc(r.Live, d, func(v kv.Version, d vclock.Dot) int { return v.Dot.Compare(d) })
	return ok && r.Live[i].Value.External
}

// addMeta adds storing fact under key, or removing it if it is nil, and returns what
// the entry holds then.
func (p *writePlan) addMeta(key, value []byte, oldRef keys.Reference, id func() uint64) (next entryState) {
	if !oldRef.IsZero() {
		p.entry = append(p.entry, keys.DeletePieces(keys.PartAddress(oldRef.ID), oldRef.Length)...)
	}
	if value == nil {
		p.entry = append(p.entry, engine.Op{Key: key, Delete: true})
		return entryState{}
	}
	parts, entry, ref := keys.SealEntry(key, append(keys.NewEnvelope(len(value)), value...), id)
	p.pieces, p.entry = append(p.pieces, parts...), append(p.entry, entry)
	return entryState{payload: value, ref: ref}
}
