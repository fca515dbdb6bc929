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

// Change describes how an update modifies a record.
type Change struct {
	// Record replaces the stored record. An absent record deletes it.
	Record kv.Record
	// Encoded optionally holds the result of [kv.AppendRecord] for Record, which saves encoding it again. The
	// store does not retain the slice.
	Encoded []byte
	// Blobs holds the contents of large values, which are stored outside the record. It must include every
	// large value that is new in Record. Including an already stored value rewrites it, which repairs any
	// damage. A blob that Record does not refer to is ignored.
	Blobs []kv.Blob
	// Quiet marks a change that clients cannot observe. Watchers are not notified of it.
	Quiet bool
	// AfterDamage marks a change that may bring back a record which disk damage had made unreadable.
	AfterDamage bool
	// MayBeOlder lets an earlier version of a linearizable record replace a later one, as it may on a standby.
	MayBeOlder bool
	// Unchanged says that the stored record is already correct, so nothing is written. Record and Blobs are
	// ignored.
	Unchanged bool
}

// MissingBlobError lists the large values that a record refers to but that are neither supplied nor already
// stored. It wraps [ErrMissingBlob].
type MissingBlobError struct {
	Slot kv.Slot
	Dots []vclock.Dot
}

func (e *MissingBlobError) Error() string {
	return fmt.Sprintf("%v: %v of %v", ErrMissingBlob, e.Dots, keys.SlotAddress(e.Slot))
}

// Unwrap returns [ErrMissingBlob].
func (e *MissingBlobError) Unwrap() error { return ErrMissingBlob }

// writePlan holds the engine operations for one or more changes. After a method has returned an error, the
// plan must be reset.
type writePlan struct {
	// pieces holds the operations that write large values and large entries, split into immutable pieces. The
	// pieces must become durable no later than the records that refer to them.
	pieces []engine.Op
	// entry holds the operations that write the records. It also holds the deletions of large values that the
	// records no longer refer to.
	entry []engine.Op
	// stale holds the storage keys of the secondary index entries to delete, no earlier than the records are written.
	stale [][]byte
	// reusesPieces is set if a record refers to large values that earlier commits wrote.
	reusesPieces bool
	// The following fields are committed together with the records: the changes to the Merkle trees, the
	// newly created keys, and the changes to the item counts of collections.
	deltas  []merkle.Delta
	newKeys []newKey
	items   []itemsChange

	envelopes envelopeBuffer
}

// envelopeBufferBytes is enough for a round of a few hundred small records.
const envelopeBufferBytes = 64 << 10

// envelopeBuffer holds the encoded records of one round. Only the operations in the round's batch refer to it,
// and the engine copies their values, so the next round can reuse it.
type envelopeBuffer struct{ used []byte }

// newEnvelope is like [keys.NewEnvelope]. It allocates memory only if the buffer has no room left.
func (b *envelopeBuffer) newEnvelope(size int) []byte {
	start := len(b.used)
	end := start + keys.EnvelopeBytes + size
	if end > envelopeBufferBytes {
		return keys.NewEnvelope(size)
	}
	if b.used == nil {
		b.used = make([]byte, 0, envelopeBufferBytes)
	}
	b.used = b.used[:end]
	return b.used[start : start+keys.EnvelopeBytes : end]
}

// endRound makes the buffer available to the next round. After a failed commit the engine may still read the
// buffer, so the next round gets a new one.
func (b *envelopeBuffer) endRound(commitErr error) {
	if b.used = b.used[:0]; commitErr != nil {
		b.used = nil
	}
}

// reset empties the plan and keeps its memory for reuse. The envelopes stay valid, because the batch may hold them.
func (p *writePlan) reset() {
	clear(p.pieces)
	clear(p.entry)
	clear(p.stale)
	*p = writePlan{
		pieces: p.pieces[:0], entry: p.entry[:0], deltas: p.deltas[:0], newKeys: p.newKeys[:0], items: p.items[:0], envelopes: p.envelopes,
		stale: p.stale[:0],
	}
}

// addChange adds the operations that apply c to the record in slot, whose storage key is key. It returns the
// new state of the entry. It fails with [ErrBadBlob], [ErrMissingBlob] or [ErrTooLarge].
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
		envelope := c.encode(&p.envelopes)
		next.record = c.Record
		if slot.Target == 0 {
			next.digest = kv.Digest(slot.Key, kv.Canonical(envelope[keys.EnvelopeBytes:]))
		}
		parts, entry, ref := keys.SealEntry(key, envelope, id)
		entry.Compressible = ref.IsZero() && isWorthCompressing(c.Record)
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

// minCompressedBytes is the size from which a value is compressed. With a smaller one, most of a key's space
// goes to its name, its clock and its index entry.
const minCompressedBytes = 256

func isWorthCompressing(r kv.Record) bool {
	for i := range r.Live {
		if len(r.Live[i].Value.Inline) >= minCompressedBytes {
			return true
		}
	}
	return false
}

// maxLocalHeaderBytes is the largest size of the header that precedes a stored record. The header holds the
// fields that are private to this replica ([kv.Mine]).
const maxLocalHeaderBytes = 25

// encode returns the new record encoded for storage, in an envelope whose checksum is not filled in yet.
func (c *Change) encode(b *envelopeBuffer) []byte {
	if c.Encoded == nil {
		return kv.AppendLocal(b.newEnvelope(maxLocalHeaderBytes+kv.SizeHint(c.Record)), c.Record)
	}
	return append(kv.AppendMine(b.newEnvelope(maxLocalHeaderBytes+len(c.Encoded)), c.Record.Mine), c.Encoded...)
}

// appendDeltas appends the changes to the Merkle trees for replacing old with next. It appends at least one
// delta even if the digest is unchanged, because crash recovery must know every leaf that was written; see
// [journal].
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

// addValues adds the operations that write a change's new large values and delete those that it drops.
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
		return fmt.Errorf("%w: got %d bytes with checksum %016x, want %d bytes with checksum %016x",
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

// addMeta adds the operations that store a metadata value under key, or delete the entry if value is nil. It
// returns the new state of the entry.
func (p *writePlan) addMeta(key, value []byte, oldRef keys.Reference, id func() uint64) (next entryState) {
	if !oldRef.IsZero() {
		p.entry = append(p.entry, keys.DeletePieces(keys.PartAddress(oldRef.ID), oldRef.Length)...)
	}
	if value == nil {
		p.entry = append(p.entry, engine.Op{Key: key, Delete: true})
		return entryState{}
	}
	parts, entry, ref := keys.SealEntry(key, append(keys.NewEnvelope(len(value)), value...), id)
	for i := range parts {
		parts[i].Compressible = false // no other node has this metadata, so it must not depend on a dictionary
	}
	p.pieces, p.entry = append(p.pieces, parts...), append(p.entry, entry)
	return entryState{payload: value, ref: ref}
}
