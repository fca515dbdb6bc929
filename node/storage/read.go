package storage

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/vclock"
)

// Get returns the record in slot, the zero Record if there is none. That there
// is none is what this disk says; whether it counts is for the caller to know.
// Damage is [ErrCorrupt]. The record is the caller's.
func (s *Store) Get(slot kv.Slot) (kv.Record, error) {
	if err := keys.CheckKey(slot.Key); err != nil {
		return kv.Record{}, err
	}
	at := keys.SlotAddress(slot)
	r, _, _, err := s.getRecord(at, at.Bytes())
	return r, err
}

// GetUnless returns the record in slot and its digest by [kv.Digest]. If the digest is
// known, the record is left out, which spares decoding it. Without a record both are zero.
func (s *Store) GetUnless(slot kv.Slot, known uint64) (r kv.Record, digest uint64, err error) {
	if err := keys.CheckKey(slot.Key); err != nil {
		return kv.Record{}, 0, err
	}
	at := keys.SlotAddress(slot)
	payload, _, err := s.loadCached(at, at.Bytes())
	if err != nil || payload == nil {
		return kv.Record{}, 0, err
	}
	if digest = kv.Digest(slot.Key, kv.Canonical(payload)); digest == known {
		return kv.Record{}, digest, nil
	}
	if r, err = decodeRecord(payload); err != nil {
		return kv.Record{}, 0, s.wrapReadError(at, err)
	}
	return r, digest, nil
}

// OnDisk is [Store.Get] without the record cache, whose records may be a moment
// behind the values that they refer to: for whoever looks for damage.
func (s *Store) OnDisk(slot kv.Slot) (kv.Record, error) {
	if err := keys.CheckKey(slot.Key); err != nil {
		return kv.Record{}, err
	}
	at := keys.SlotAddress(slot)
	r, _, _, err := s.readRecord(at, at.Bytes())
	return r, err
}

// getRecord returns the record stored at, whose key is given, its encoding as it is
// stored, and, if it has parts, where they are. A copy of it will do.
func (s *Store) getRecord(at keys.Address, key []byte) (kv.Record, []byte, keys.Reference, error) {
	if at.Space != keys.SpaceRecord {
		return s.readRecord(at, key)
	}
	payload, ref, err := s.loadCached(at, key)
	if err != nil || payload == nil {
		return kv.Record{}, nil, keys.Reference{}, err
	}
	r, err := decodeRecord(payload)
	if err != nil {
		return kv.Record{}, nil, keys.Reference{}, s.wrapReadError(at, err)
	}
	return r, payload, ref, nil
}

// loadCached is load through the record cache, of a record or a number of items.
func (s *Store) loadCached(at keys.Address, key []byte) ([]byte, keys.Reference, error) {
	isAbsent := func() bool { return s.trees.isAbsent(at.Slot.Partition, keys.LeafOf(key), xxhash.Sum64(key)) }
	if at.Space == keys.SpaceItems && isAbsent() { // of most keys
		return nil, keys.Reference{}, nil
	}
	if payload, ok := s.cache.Get(key); ok {
		return payload, keys.Reference{}, nil
	}
	if at.Space == keys.SpaceRecord && isAbsent() {
		return nil, keys.Reference{}, nil
	}
	commits := s.cache.BeginRead(key)
	payload, ref, err := s.loadPayload(at, key)
	if err != nil || s.cache.AddIfCurrent(key, commits, payload, ref) {
		return payload, ref, err
	}
	if payload, ok := s.cache.GetIfNewer(key, commits); ok {
		return payload, keys.Reference{}, nil
	}
	return payload, ref, nil
}

// readRecord is record without the cache.
func (s *Store) readRecord(at keys.Address, key []byte) (kv.Record, []byte, keys.Reference, error) {
	payload, ref, err := s.loadPayload(at, key)
	if err != nil || payload == nil {
		return kv.Record{}, nil, keys.Reference{}, err
	}
	r, err := decodeRecord(payload)
	if err != nil {
		return kv.Record{}, nil, keys.Reference{}, s.wrapReadError(at, err)
	}
	return r, payload, ref, nil
}

func decodeRecord(payload []byte) (kv.Record, error) {
	r, err := kv.DecodeLocal(payload)
	if err != nil {
		return kv.Record{}, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return r, nil
}

// Value returns the external value that the record in slot holds under dot,
// with the length in bytes and the checksum that the record states.
// [ErrNotFound] says that the value was replaced since the record was read:
// read it again. If the record still holds the value, its disk lost it. The
// bytes are the caller's.
func (s *Store) Value(slot kv.Slot, dot vclock.Dot, length, checksum uint64) ([]byte, error) {
	at := keys.ValueAddress(slot, dot)
	data, err := readValue(s.engine, at, length, checksum)
	if err != nil && s.tryRepair(err, at.Bytes(), at.PiecesEnd()) {
		data, err = readValue(s.engine, at, length, checksum)
	}
	if err != nil {
		return nil, s.wrapReadError(at, err)
	}
	return data, nil
}

func readValue(e engine.Getter, at keys.Address, length, checksum uint64) ([]byte, error) {
	data, err := keys.ReadPieces(e, at, length)
	if err == nil && xxhash.Sum64(data) != checksum {
		err = fmt.Errorf("%w: checksum %016x where the record states %016x", ErrCorrupt, xxhash.Sum64(data), checksum)
	}
	return data, err
}

// ScanPartition calls fn with every record of a partition, in the order of its
// storage keys, as they were at one moment; a record of more than 256 KiB may
// be newer. Damaged records are left out; if there are any, the error after the
// last call of fn is [ErrCorrupt]. An error of fn ends the scan and is returned
// as it is. The record is fn's to keep.
func (s *Store) ScanPartition(partition uint16, fn func(kv.Key, kv.Record) error) error {
	from, to := keys.PartitionRange(partition)
	return scanEntries(s, from, to, decodeRecord, func(at keys.Address, r kv.Record) error { return fn(at.Slot.Key, r) })
}

// GetMeta returns the fact stored under name, nil if there is none. The bytes
// are the caller's.
func (s *Store) GetMeta(name string) ([]byte, error) {
	payload, _, err := s.loadMeta(name)
	return payload, err
}

func (s *Store) loadMeta(name string) ([]byte, keys.Reference, error) {
	at := keys.MetaAddress(name)
	return s.loadPayload(at, at.Bytes())
}

// ScanMeta calls fn with every fact whose name begins with prefix, in the order
// of names, with the same promises as [Store.ScanPartition].
func (s *Store) ScanMeta(prefix string, fn func(name string, value []byte) error) error {
	from, to := keys.MetaRange(prefix)
	identity := func(payload []byte) ([]byte, error) { return payload, nil }
	return scanEntries(s, from, to, identity, func(at keys.Address, value []byte) error { return fn(at.Name, value) })
}

// loadPayload returns the payload stored at, nil if there is none. A part that is
// missing was deleted by a writer that replaced the entry, which is then read
// again; if the entry is still the same, it is damaged.
func (s *Store) loadPayload(at keys.Address, key []byte) ([]byte, keys.Reference, error) {
	var before []byte
	for repaired := false; ; {
		envelope, err := s.engine.Get(key)
		if errors.Is(err, ErrNotFound) {
			return nil, keys.Reference{}, nil
		}
		var payload []byte
		var ref keys.Reference
		if err == nil {
			payload, ref, err = keys.UnsealEntry(s.engine, key, envelope)
		}
		if err != nil && !repaired && s.tryRepair(err, key, keys.Successor(key)) {
			repaired = true
			continue
		}
		switch {
		case err == nil:
			return payload, ref, nil
		case !errors.Is(err, ErrNotFound):
			return nil, keys.Reference{}, s.wrapReadError(at, err)
		case bytes.Equal(envelope, before):
			return nil, keys.Reference{}, s.wrapReadError(at, fmt.Errorf("%w: a part is missing", ErrCorrupt))
		}
		before = envelope
	}
}

// scanEntries calls fn with every entry between from and to that can be decoded. If
// there are others, the error after the last call of fn is [ErrCorrupt].
func scanEntries[T any](s *Store, from, to []byte, decode func([]byte) (T, error), fn func(keys.Address, T) error) error {
	d, err := scanReadable(s, from, to, decode, fn)
	if err != nil {
		return err
	}
	return d.err()
}

// scanDamage is what a scan left out.
type scanDamage struct {
	keys  [][]byte
	first error
}

func (d scanDamage) err() error {
	if len(d.keys) == 0 {
		return nil
	}
	return fmt.Errorf("%d damaged entries were left out, the first: %w", len(d.keys), d.first)
}

// scanReadable calls fn with every entry between from and to that can be
// decoded and counts the others. An error says that the scan did not reach to.
func scanReadable[T any](s *Store, from, to []byte, decode func([]byte) (T, error), fn func(keys.Address, T) error) (scanDamage, error) {
	var d scanDamage
	last := from
	err := s.engine.Scan(from, to, func(key, envelope []byte) error {
		last = key
		at, payload, err := s.decodeEntry(key, envelope)
		if payload == nil && err == nil {
			return nil // removed since the scan began
		}
		var value T
		if err == nil {
			value, err = decode(payload)
		}
		switch {
		case err == nil:
			return fn(at, value)
		case !errors.Is(err, ErrCorrupt):
			return err
		case len(d.keys) == 0:
			d.first = err
		}
		d.keys = append(d.keys, key)
		return nil
	})
	if errors.Is(err, ErrCorrupt) {
		s.tryRepair(err, last, to) // for whoever reads it again
	}
	return d, err
}

// decodeEntry takes apart what a scan found under key.
func (s *Store) decodeEntry(key, envelope []byte) (keys.Address, []byte, error) {
	at, err := keys.ParseAddress(key)
	if err != nil {
		s.tryRepair(ErrCorrupt, key, keys.Successor(key))
		return at, nil, s.wrapReadError(at, fmt.Errorf("%w: %w", ErrCorrupt, err))
	}
	payload, _, err := keys.UnsealEntry(s.engine, key, envelope)
	switch {
	case errors.Is(err, ErrNotFound): // its parts were replaced since the scan began
		payload, _, err = s.loadPayload(at, key)
		return at, payload, err
	case errors.Is(err, ErrCorrupt): // the engine may be able to mend it
		reloaded, _, reloadErr := s.loadPayload(at, key)
		if reloaded == nil && reloadErr == nil { // it was never there: its key was another one
			return at, nil, s.wrapReadError(at, err)
		}
		return at, reloaded, reloadErr
	case err != nil:
		return at, nil, s.wrapReadError(at, err)
	}
	return at, payload, nil
}

// wrapReadError names the address in an error and counts damage.
func (s *Store) wrapReadError(at keys.Address, err error) error {
	if errors.Is(err, ErrCorrupt) || errors.Is(err, ErrFormat) {
		s.counts.corrupt.Add(1)
	}
	return fmt.Errorf("%v: %w", at, err)
}

// errNotEmpty ends a scan that has found what it was for.
var errNotEmpty = errors.New("there is an entry")

// Empty reports whether the store holds no record and no hint.
func (s *Store) Empty() (bool, error) {
	for _, sp := range []keys.Space{keys.SpaceRecord, keys.SpaceHint} {
		from, to := sp.Range()
		err := s.engine.Scan(from, to, func(_, _ []byte) error { return errNotEmpty })
		if errors.Is(err, errNotEmpty) {
			return false, nil
		}
		if err != nil {
			return false, err
		}
	}
	return true, nil
}

// ScanSlots calls fn with every slot that holds a record or a hint, damaged or
// not, those in quarantine left out, as they were at one moment. An error of fn
// ends the scan and is returned as it is.
func (s *Store) ScanSlots(fn func(kv.Slot) error) error {
	for _, sp := range []keys.Space{keys.SpaceRecord, keys.SpaceHint} {
		from, to := sp.Range()
		err := s.engine.Scan(from, to, func(key, _ []byte) error {
			at, err := keys.ParseAddress(key)
			if err != nil {
				return s.wrapReadError(at, err)
			}
			if at.Slot.Target == kv.Quarantine {
				return nil
			}
			return fn(at.Slot)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// ScanQuarantine calls fn with every record in quarantine of a partition, with
// the same promises as [Store.ScanPartition].
func (s *Store) ScanQuarantine(partition uint16, fn func(kv.Key, kv.Record) error) error {
	prefix, _ := keys.TargetRange(keys.SpaceHint, kv.Quarantine)
	from, to := keys.PrefixRange(binary.BigEndian.AppendUint16(prefix, partition))
	return scanEntries(s, from, to, decodeRecord, func(at keys.Address, r kv.Record) error { return fn(at.Slot.Key, r) })
}

// ScanQuarantineAfter calls fn with every record in quarantine of all
// partitions, ordered as in [Store.ScanPartition], that comes after the one of
// this partition and key, from the first if the key is zero. It makes the same
// promises.
func (s *Store) ScanQuarantineAfter(partition uint16, key kv.Key, fn func(kv.Slot, kv.Record) error) error {
	from, to := keys.TargetRange(keys.SpaceHint, kv.Quarantine)
	if key != (kv.Key{}) {
		if err := keys.CheckKey(key); err != nil {
			return err
		}
		after := keys.SlotAddress(kv.Slot{Target: kv.Quarantine, Partition: partition, Key: key})
		from = append(after.Bytes(), 0)
	}
	return scanEntries(s, from, to, decodeRecord, func(at keys.Address, r kv.Record) error { return fn(at.Slot, r) })
}
