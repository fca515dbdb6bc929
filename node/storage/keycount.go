package storage

import (
	"errors"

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
			own, err = s.getRecord(slot)
			loaded = slot
		}
		if err != nil {
			return err
		}
		return fn(at.Slot, &own)
	})
}

func (s *Snapshot) getRecord(slot kv.Slot) (kv.Record, error) {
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
	key := keys.ItemsAddress(entry).Bytes()
	payload, err := s.engine.Get(key)
	if err == nil {
		payload, err = keys.Unseal(key, payload)
	}
	if err != nil {
		return false, err
	}
	summary, err := decodeItems(payload)
	if n, known := summary.Count(since); known || err != nil {
		return n > 0, err
	}
	if n, ok := s.store.CountLive(kv.Slot{Partition: entry.Partition, Key: entry.Key.Own()}, entry.Key.Kind, summary, since); ok {
		return n > 0, nil // the collection has not changed since the snapshot
	}
	from, to := keys.ItemsRange(entry.Partition, entry.Key.Own(), entry.Key.Kind, "")
	err = s.engine.Scan(from, to, func(key, envelope []byte) error {
		at, err := keys.ParseAddress(key)
		if err != nil {
			return err
		}
		r, err := s.decodeRecord(at, key, envelope)
		if err == nil && r.record.Shows(since) {
			return errFound
		}
		return err
	})
	if errors.Is(err, errFound) {
		return true, nil
	}
	return false, err
}
