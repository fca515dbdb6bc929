package storage

import (
	"errors"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// The index lists the keys of a bucket in the order of their names, whatever their
// partitions. Its entries are written by the transactions that create the first record
// under a key, or remove the last, and hold nothing: to overwrite a record leaves the
// index as it is. [indexer] makes it for data that have none.

// Listed is a key under which the node holds something of its own.
type Listed struct {
	Slot    kv.Slot
	Record  kv.Record // absent if there are items alone, or if the disk has lost it
	Digest  uint64    // of the record
	Damaged bool      // the record cannot be read
	Items   []Collection
}

// Collection is what a node holds of the items of one kind under a key.
type Collection struct {
	kv.Items

	Kind kv.ItemKind
}

// List returns the first keys of a bucket whose names begin with prefix and come after
// one, at most so many, in bytewise order, with what the node holds of each; more says
// that others follow. A key that comes or goes meanwhile may be missed. While the index
// is not complete, the error is an [IndexError].
func (s *Store) List(bucket, prefix, after string, limit int) (entries []Listed, more bool, err error) {
	if err := keys.CheckKey(kv.Key{Bucket: bucket, Name: "-"}); err != nil {
		return nil, false, err
	}
	if err := s.index.readyError(); err != nil {
		return nil, false, err
	}
	found, more, err := s.scanIndex(bucket, prefix, after, limit)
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

// scanIndex returns the entries of the first names, those of one name side by side.
func (s *Store) scanIndex(bucket, prefix, after string, limit int) (found []kv.Slot, more bool, err error) {
	from, to := keys.IndexRange(bucket, prefix, after)
	names := 0
	err = scanEntries(s, from, to, skipPayload, func(at keys.Address, _ struct{}) error {
		if len(found) == 0 || found[len(found)-1].Key.Name != at.Slot.Key.Name {
			if names++; names > limit {
				return errStopScan
			}
		}
		found = append(found, at.Slot)
		return nil
	})
	if errors.Is(err, errStopScan) {
		return found, true, nil
	}
	return found, false, err
}

func skipPayload([]byte) (struct{}, error) { return struct{}{}, nil }

// appendListEntry adds to keys what the node holds where the index has an entry.
func (s *Store) appendListEntry(entries *[]Listed, entry kv.Slot) error {
	own := kv.Slot{Partition: entry.Partition, Key: entry.Key.Own()}
	if n := len(*entries); n == 0 || (*entries)[n-1].Slot != own {
		*entries = append(*entries, Listed{Slot: own})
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

// removeStaleIndexEntry removes the entry of a record that is not there: a crash took the record alone,
// or it was lost to damage and its leaf made anew. While the disk hides the record, the
// entry stays. If it cannot be removed now, the next listing tries again.
func (s *Store) removeStaleIndexEntry(own kv.Slot) {
	_ = s.queue.put(task{done: func(error) {}, run: func(r *round) (bool, error) {
		r.flush(false) // so that trees and engine are of one moment
		found, err := r.loadSlot(own, keys.SlotAddress(own).Bytes(), true)
		if err != nil || !found.record.Absent() || s.checkLeaf(own.Partition, own.Key.Leaf()) != nil {
			return false, nil //nolint:nilerr // who reads the record is told
		}
		r.batch.Delete(keys.IndexAddress(own).Bytes())
		return true, nil
	}})
}

// addIndexChange adds what a change of a record does to the index.
func (p *writePlan) addIndexChange(slot kv.Slot, old, next entryState) {
	was, is := !old.record.Absent(), !next.record.Absent()
	switch {
	case slot.Key.Kind != 0:
		p.items = appendItems(p.items, slot, itemsOf(old), itemsOf(next))
		if slot.Key.Kind == kv.ItemZSet {
			p.addScoreChange(slot, old.record, next.record)
		}
	case !is: // also if it was not there: a crash may have taken its creation, or an earlier removal
		p.entry = append(p.entry, engine.Op{Key: keys.IndexAddress(slot).Bytes(), Delete: true})
	case !was:
		p.entry = append(p.entry, indexOp(slot))
	}
}

func indexOp(slot kv.Slot) engine.Op {
	key := keys.IndexAddress(slot).Bytes()
	return engine.Op{Key: key, Value: keys.Seal(key, keys.NewEnvelope(0))}
}
