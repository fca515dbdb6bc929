package storage

import (
	"cmp"
	"errors"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// The key index lists the keys of a bucket in name order, across all partitions. An entry is written by the
// transaction that creates the first record under a key, and deleted by the transaction that removes the
// last. Entries have no payload, so overwriting a record does not touch the index. [indexer] builds the index
// if it is missing.

// ListEntry is one key in the result of [Store.List]: a key for which this node stores a record or collection
// items.
type ListEntry struct {
	Slot    kv.Slot
	Record  kv.Record // the key's main record; absent if the key has only collection items, or the disk lost the record
	Digest  uint64    // digest of Record
	Damaged bool      // the key's main record is unreadable because of disk damage
	Items   []Collection
}

// Collection summarizes the items that this node stores for one collection, such as the members of a set.
type Collection struct {
	kv.Items

	Kind kv.ItemKind
}

// List returns up to limit keys of a bucket in bytewise order. It lists only names that begin with prefix and
// are greater than the argument after. The result more reports whether further keys follow. A key that is
// created or removed during the call may be missed. While the key index is being built, the error is an
// [IndexError].
func (s *Store) List(bucket, prefix, after string, limit int) (entries []ListEntry, more bool, err error) {
	return s.ListRange(NameRange{Bucket: bucket, Prefix: prefix, After: after}, limit)
}

// NameRange selects the keys of a bucket that have a prefix and lie between two exclusive bounds. An empty bound is open.
type NameRange struct {
	Bucket, Prefix, After, Before string
	Reverse                       bool // begin with the highest name
}

// ListRange is like [Store.List], with an upper bound and in either order.
func (s *Store) ListRange(r NameRange, limit int) (entries []ListEntry, more bool, err error) {
	if err := keys.CheckKey(kv.Key{Bucket: r.Bucket, Name: "-"}); err != nil {
		return nil, false, err
	}
	if err := s.index.readyError(); err != nil {
		return nil, false, err
	}
	found, more, err := s.scanIndex(r, limit)
	for i := 0; i < len(found) && err == nil; i++ {
		err = s.appendListEntry(&entries, found[i])
	}
	if errors.Is(err, ErrCorrupt) {
		s.index.requestRebuild()
		return nil, false, errors.Join(s.index.readyError(), err)
	}
	if err != nil {
		return nil, false, err
	}
	return entries, more, nil
}

// scanIndex reads the key index for [Store.List], and returns the entries of up to limit key names. A name
// can have several adjacent entries: one for its record, and one for each kind of collection.
func (s *Store) scanIndex(r NameRange, limit int) (found []kv.Slot, more bool, err error) {
	from, to := keys.IndexRange(r.Bucket, r.Prefix, r.After)
	if r.Before != "" {
		to = slices.MinFunc([][]byte{to, keys.IndexStart(r.Bucket, r.Before)}, slices.Compare)
	}
	names := 0
	damage, err := scanInOrder(s, from, to, r.Reverse, skipPayload, func(at keys.Address, _ struct{}) error {
		if len(found) == 0 || found[len(found)-1].Key.Name != at.Slot.Key.Name {
			if names++; names > limit {
				return errStopScan
			}
		}
		found = append(found, at.Slot)
		return nil
	})
	if errors.Is(err, errStopScan) {
		return found, true, damage.err()
	}
	return found, false, cmp.Or(err, damage.err())
}

// ScanAddresses calls fn with the address of every entry in [from, to), and skips damaged entries. If fn
// returns an error, the scan stops and returns it. While the key index is being built, the error is an
// [IndexError].
func (s *Store) ScanAddresses(from, to []byte, fn func(keys.Address) error) error {
	if err := s.index.readyError(); err != nil {
		return err
	}
	_, err := scanReadable(s, from, to, skipPayload, func(at keys.Address, _ struct{}) error { return fn(at) })
	return err
}

func skipPayload([]byte) (struct{}, error) { return struct{}{}, nil }

// appendListEntry reads the record or item count that an index entry points to, and adds it to entries.
func (s *Store) appendListEntry(entries *[]ListEntry, entry kv.Slot) error {
	own := kv.Slot{Partition: entry.Partition, Key: entry.Key.Own()}
	if n := len(*entries); n == 0 || (*entries)[n-1].Slot != own {
		*entries = append(*entries, ListEntry{Slot: own})
	}
	l := &(*entries)[len(*entries)-1]
	if kind := entry.Key.Kind; kind != 0 {
		items, err := s.ItemsOf(own, kind)
		if items.Records > 0 {
			l.Items = append(l.Items, Collection{Kind: kind, Items: items})
		}
		return err
	}
	slot := keys.SlotAddress(own)
	record, payload, _, err := s.getRecord(slot, slot.Bytes())
	switch {
	case errors.Is(err, ErrCorrupt):
		l.Damaged = true
		return nil
	case err != nil:
		return err
	case payload == nil:
		s.removeStaleIndexEntry(own)
		return nil
	}
	l.Record, l.Digest = record, kv.Digest(own.Key, kv.Canonical(payload))
	return nil
}

// removeStaleIndexEntry queues the removal of a key index entry whose record is missing. That happens when a
// crash loses the record but not the entry, or when a damaged record was dropped. The entry is kept as long
// as a repair of disk damage might still restore the record. If the removal fails, the next listing tries
// again.
func (s *Store) removeStaleIndexEntry(own kv.Slot) {
	_ = s.queue.put(task{done: func(error) {}, run: func(r *round) (bool, error) {
		r.flush(false) // commit the pending batch, so that the Merkle trees match the engine
		found, err := r.loadSlot(own, keys.SlotAddress(own).Bytes(), true)
		if err != nil || !found.record.Absent() || s.checkLeaf(own.Partition, own.Key.Leaf()) != nil {
			return false, nil //nolint:nilerr // a reader of the record will get the error
		}
		r.batch.Delete(keys.IndexAddress(own).Bytes())
		return true, nil
	}})
}

// addIndexChange adds the index updates that are needed when the record in slot changes.
func (p *writePlan) addIndexChange(slot kv.Slot, old, next entryState) {
	was, is := !old.record.Absent(), !next.record.Absent()
	if slot.Key.Kind == 0 {
		p.addCut(slot, &old.record, &next.record)
	}
	switch {
	case slot.Key.Kind != 0:
		p.items = appendItems(p.items, slot, itemsOf(old), itemsOf(next))
		if slot.Key.Kind == kv.ItemZSet {
			p.addScoreChange(slot, old.record, next.record)
		}
	// The record is being removed. Delete its index entry even if the record was already absent, because a
	// crash can leave an entry without a record.
	case !is:
		p.entry = append(p.entry, engine.Op{Key: keys.IndexAddress(slot).Bytes(), Delete: true})
	case !was:
		p.entry = append(p.entry, indexOp(slot))
	}
}

func indexOp(slot kv.Slot) engine.Op {
	key := keys.IndexAddress(slot).Bytes()
	return engine.Op{Key: key, Value: keys.Seal(key, keys.NewEnvelope(0))}
}
