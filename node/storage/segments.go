package storage

import (
	"cmp"
	"errors"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/merkle/segment"
	"github.com/starling-kv/starling/node/storage/keys"
)

// leafPrefixBytes is the length of the space, the partition and the leaf at the start of a record's storage key.
const leafPrefixBytes = 4

// PositionOf returns the position of a record in its Merkle leaf, which is the rest of its storage key. Nodes send positions to
// each other, so a new layout of storage keys would need a new [merkle.HashVersion].
func PositionOf(key kv.Key) string {
	return string(keys.SlotAddress(kv.Slot{Key: key}).Bytes()[leafPrefixBytes:])
}

// Segments returns the index that subdivides the store's large Merkle leaves.
func (s *Store) Segments() *segment.Index { return s.segments }

// ScanSpan is like [Store.ScanOutlines] for a part of one leaf.
func (s *Store) ScanSpan(id segment.LeafID, span segment.Span, fn digestVisitor) error {
	from, to := spanRange(id, span)
	return scanEntries(s, from, to, decodeOutlined, func(at keys.Address, r digestedRecord) error {
		return fn(at.Slot.Key, r.record, r.digest(at.Slot.Key))
	})
}

func spanRange(id segment.LeafID, span segment.Span) (from, to []byte) {
	prefix, to := keys.LeafRange(id.Partition, id.Leaf)
	if span.To != "" {
		to = append(slices.Clone(prefix), span.To...)
	}
	return append(prefix, span.From...), to
}

// noteSegmentChange adds a local record that the batch writes to the changes for the segment index and the list of recent changes.
func (r *round) noteSegmentChange(x *stagedSlot) {
	if x.slot.Target == 0 {
		r.segmentChanges = append(r.segmentChanges, segment.Change{
			Leaf: segment.LeafID{Partition: x.slot.Partition, Leaf: keys.LeafOf(x.key)}, Position: x.key[leafPrefixBytes:],
			Old: segment.State{Digest: x.old.digest, NMax: x.old.record.NMax},
			New: segment.State{Digest: x.next.digest, NMax: x.next.record.NMax},
		})
	}
}

// endSegmentCommit reports the result of a commit to the segment index.
func (r *round) endSegmentCommit() {
	if r.err != nil {
		r.s.segments.Reset()
	} else {
		r.s.segments.EndCommit()
	}
	r.segmentChanges = slices.Delete(r.segmentChanges, 0, len(r.segmentChanges))
}

// segmentSource implements [segment.Source].
type segmentSource struct{ store *Store }

func (s segmentSource) SumLeaf(id segment.LeafID) merkle.Leaf {
	return s.store.Tree(id.Partition, 0)[id.Leaf]
}

func (s segmentSource) ScanStates(id segment.LeafID, span segment.Span, fn func([]byte, segment.State, int) bool) error {
	from, to := spanRange(id, span)
	var damage error
	err := s.store.engine.Scan(from, to, func(key, envelope []byte) error {
		at, payload, err := s.store.decodeEntry(key, envelope)
		var r digestedRecord
		if err == nil && payload != nil {
			r, err = decodeOutlined(payload)
		}
		switch {
		case errors.Is(err, ErrCorrupt):
			damage = err
		case err != nil || payload == nil:
			return err
		case !fn(key[leafPrefixBytes:], segment.State{Digest: r.digest(at.Slot.Key), NMax: r.record.NMax}, len(key)+len(payload)):
			return errStopScan
		}
		return nil
	})
	if errors.Is(err, errStopScan) {
		return damage
	}
	s.store.tryRepair(err, from, to)
	return cmp.Or(err, damage)
}
