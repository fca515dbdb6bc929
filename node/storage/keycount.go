package storage

import (
	"errors"
	"fmt"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/keys"
)

// This file reads a snapshot by key name, so that a bucket's keys can be counted at one point in time.

// ScanKeys calls fn with the entries of the key index that follow the name after, in name order. A key has one entry for its
// own record, which fn receives in any case, and one for each kind of collection. If fn returns an error, the scan stops and
// returns it.
func (s *Snapshot) ScanKeys(bucket, after string, fn func(entry kv.Slot, own *kv.Record) error) error {
	if s.indexErr != nil {
		return s.indexErr
	}
	var own kv.Record
	var loaded kv.Slot
	from, to := keys.IndexRange(bucket, "", after)
	return s.engine.Scan(from, to, func(key, envelope []byte) error {
		if _, err := keys.Unseal(key, envelope); err != nil {
			return err
		}
		at, err := keys.ParseAddress(key)
		if slot := (kv.Slot{Partition: at.Slot.Partition, Key: at.Slot.Key.Own()}); err == nil && slot != loaded {
			own, err = s.Get(slot)
			loaded = slot
		}
		if err != nil {
			return err
		}
		return fn(at.Slot, &own)
	})
}

// ScanIndex is like [Snapshot.ScanKeys], but reads no records, and skips damaged entries.
func (s *Snapshot) ScanIndex(bucket, after string, fn func(entry kv.Slot) error) error {
	if s.indexErr != nil {
		return s.indexErr
	}
	from, to := keys.IndexRange(bucket, "", after)
	return s.engine.Scan(from, to, func(key, _ []byte) error {
		if at, err := keys.ParseAddress(key); err == nil {
			return fn(at.Slot)
		}
		return nil
	})
}

// ScanLeafKeys is like [Snapshot.ScanIndex] for the keys of a bucket in one Merkle leaf, in no particular order.
func (s *Snapshot) ScanLeafKeys(bucket string, partition uint16, leaf uint8, fn func(entry kv.Slot)) error {
	if s.indexErr != nil {
		return s.indexErr
	}
	visit := func(key, _ []byte) error {
		if at, err := keys.ParseAddress(key); err == nil && at.Slot.Key.Bucket == bucket {
			fn(at.Slot)
		}
		return nil
	}
	from, to := keys.BucketLeafRange(partition, leaf, bucket)
	if err := s.engine.Scan(from, to, visit); err != nil {
		return err
	}
	counts, _ := keys.LeafRange(partition, leaf)
	counts[0] = byte(keys.SpaceItems) // the item counts have the same keys as the records, in another space
	from, to = keys.PrefixRange(counts)
	return s.engine.Scan(from, to, visit)
}

// ItemsOf is [Store.ItemsOf] in the snapshot.
func (s *Snapshot) ItemsOf(own kv.Slot, kind kv.ItemKind) (kv.Items, error) {
	if s.indexErr != nil {
		return kv.Items{}, s.indexErr
	}
	key := keys.ItemsAddress(kv.Slot{Partition: own.Partition, Key: own.Key.Of(kind, "")}).Bytes()
	payload, err := s.engine.Get(key)
	if errors.Is(err, ErrNotFound) {
		return kv.Items{}, nil
	}
	if err == nil {
		payload, err = keys.Unseal(key, payload)
	}
	if err != nil {
		return kv.Items{}, err
	}
	return decodeItems(payload)
}

// ScanItems calls fn with all items of a collection in name order. It stops with [ErrCorrupt] at a damaged record. If fn
// returns an error, the scan stops and returns it.
func (s *Snapshot) ScanItems(own kv.Slot, kind kv.ItemKind, fn func(item string, r kv.Record) error) error {
	from, to := keys.ItemsRange(own.Partition, own.Key, kind, "")
	return s.engine.Scan(from, to, func(key, envelope []byte) error {
		at, err := keys.ParseAddress(key)
		if err != nil {
			return s.store.wrapReadError(at, fmt.Errorf("%w: %w", ErrCorrupt, err))
		}
		r, err := s.decodeRecord(at, key, envelope)
		if err != nil {
			return err
		}
		return fn(at.Slot.Key.Item, r.record)
	})
}

// Get returns the record in slot, or the zero Record if there is none.
func (s *Snapshot) Get(slot kv.Slot) (kv.Record, error) {
	at := keys.SlotAddress(slot)
	key := at.Bytes()
	envelope, err := s.engine.Get(key)
	if errors.Is(err, ErrNotFound) {
		return kv.Record{}, nil
	}
	if err != nil {
		return kv.Record{}, s.store.wrapReadError(at, err)
	}
	r, err := s.decodeRecord(at, key, envelope)
	return r.record, err
}

// ShowsItems reports whether the collection of an entry from [Snapshot.ScanKeys] has an item that was written at or after since.
func (s *Snapshot) ShowsItems(entry kv.Slot, since kv.HLC) (bool, error) {
	own := kv.Slot{Partition: entry.Partition, Key: entry.Key.Own()}
	summary, err := s.ItemsOf(own, entry.Key.Kind)
	if err == nil && summary.Records == 0 { // the disk has lost the summary that the index entry refers to
		return false, ErrNotFound
	}
	if n, known := summary.Count(since); known || err != nil {
		return n > 0, err
	}
	if n, ok := s.store.CountLive(own, entry.Key.Kind, summary, since); ok {
		return n > 0, nil // the collection has not changed since the snapshot
	}
	err = s.ScanItems(own, entry.Key.Kind, func(_ string, r kv.Record) error {
		if r.Shows(since) {
			return errFound
		}
		return nil
	})
	if errors.Is(err, errFound) {
		return true, nil
	}
	return false, err
}
