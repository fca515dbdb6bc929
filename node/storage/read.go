package storage

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/internal/bufpool"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/readcache"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/vclock"
)

// Get returns the record in slot, or the zero Record if this disk has none. A missing record may have been
// lost by the disk; see [Store.MayHold]. A damaged record yields [ErrCorrupt]. The caller owns the returned
// record.
func (s *Store) Get(slot kv.Slot) (kv.Record, error) {
	if err := keys.CheckKey(slot.Key); err != nil {
		return kv.Record{}, err
	}
	at := keys.SlotAddress(slot)
	r, _, _, err := s.getRecord(at, at.Bytes())
	return r, err
}

// GetIfChanged returns the record in slot and its [kv.Digest]. If that equals the digest that the caller
// already knows, it decodes only the record's field Mine. If there is no record, both results are zero.
func (s *Store) GetIfChanged(slot kv.Slot, known uint64) (r kv.Record, digest uint64, err error) {
	return s.getIfChanged(slot, known, s.loadPayload)
}

// GetIfChangedNow is like [Store.GetIfChanged], but returns [ErrWouldBlock] instead of waiting for the disk.
func (s *Store) GetIfChangedNow(slot kv.Slot, known uint64) (r kv.Record, digest uint64, err error) {
	return s.getIfChanged(slot, known, s.loadPayloadNow)
}

func (s *Store) getIfChanged(slot kv.Slot, known uint64, load payloadLoader) (r kv.Record, digest uint64, err error) {
	if err := keys.CheckKey(slot.Key); err != nil {
		return kv.Record{}, 0, err
	}
	at := keys.SlotAddress(slot)
	var scratch []byte
	if known != 0 { // the record is probably unchanged, and its copy can then be reused
		scratch = bufpool.Get(readcache.MaxRecordBytes)
		defer bufpool.Put(scratch)
	}
	payload, _, err := s.loadCached(scratch, at, at.Bytes(), load)
	if err != nil || payload == nil {
		return kv.Record{}, 0, err
	}
	if digest = kv.Digest(slot.Key, kv.Canonical(payload)); digest == known {
		return kv.Record{Mine: kv.MineOf(payload)}, digest, nil
	}
	if scratch != nil && len(payload) <= cap(scratch) {
		payload = bytes.Clone(payload) // the decoded record refers to these bytes
	}
	if r, err = decodeRecord(payload); err != nil {
		return kv.Record{}, 0, s.wrapReadError(at, err)
	}
	return r, digest, nil
}

// GetUncached is like [Store.Get], but bypasses the record cache. Checks for damage use it, because a cached
// record may briefly refer to large values that a commit has already deleted, and these would look lost.
func (s *Store) GetUncached(slot kv.Slot) (kv.Record, error) {
	if err := keys.CheckKey(slot.Key); err != nil {
		return kv.Record{}, err
	}
	at := keys.SlotAddress(slot)
	r, _, _, err := s.readRecord(at, at.Bytes())
	return r, err
}

// getRecord returns the record at an address, and its encoding. If the record is stored in pieces because of
// its size, the Reference locates them. key must be at.Bytes(). Local records are read through the cache.
func (s *Store) getRecord(at keys.Address, key []byte) (kv.Record, []byte, keys.Reference, error) {
	if at.Space != keys.SpaceRecord {
		return s.readRecord(at, key)
	}
	payload, ref, err := s.loadCached(nil, at, key, s.loadPayload)
	if err != nil || payload == nil {
		return kv.Record{}, nil, keys.Reference{}, err
	}
	r, err := decodeRecord(payload)
	if err != nil {
		return kv.Record{}, nil, keys.Reference{}, s.wrapReadError(at, err)
	}
	return r, payload, ref, nil
}

// A payloadLoader is loadPayload or loadPayloadNow.
type payloadLoader func(at keys.Address, key []byte) ([]byte, keys.Reference, error)

// loadCached calls load unless the Bloom filters or the record cache have the result. The address must be in
// [keys.SpaceRecord] or [keys.SpaceItems]. A cached payload is appended to dst.
func (s *Store) loadCached(dst []byte, at keys.Address, key []byte, load payloadLoader) ([]byte, keys.Reference, error) {
	isAbsent := func() bool { return s.trees.isAbsent(at.Slot.Partition, keys.LeafOf(key), xxhash.Sum64(key)) }
	if at.Space == keys.SpaceItems && isAbsent() { // most keys have no collection items, so try the Bloom filter first
		return nil, keys.Reference{}, nil
	}
	if payload, ok := s.cache.Get(dst, key); ok {
		return payload, keys.Reference{}, nil
	}
	if at.Space == keys.SpaceRecord && isAbsent() {
		return nil, keys.Reference{}, nil
	}
	commits, begun := s.cache.BeginRead(key), time.Now()
	payload, ref, err := load(at, key)
	if !errors.Is(err, ErrWouldBlock) {
		s.prefetch.observeLookup(time.Since(begun))
	}
	if err != nil || s.cache.AddIfCurrent(key, commits, payload, ref) {
		return payload, ref, err
	}
	if payload, ok := s.cache.GetIfNewer(key, commits); ok {
		return payload, keys.Reference{}, nil
	}
	return payload, ref, nil
}

// readRecord is like getRecord, but bypasses the cache.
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

// Value returns a large value of the record in slot. dot identifies the value, and length and checksum are
// those stated in the record. The caller owns the returned bytes.
//
// [ErrNotFound] usually means that the value was replaced after the record was read, so read the record
// again. If the record still refers to the value, the disk has lost it.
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
		err = fmt.Errorf("%w: value has checksum %016x, want %016x", ErrCorrupt, xxhash.Sum64(data), checksum)
	}
	return data, err
}

// ScanPartition calls fn with every local record of a partition, in storage key order. The scan sees a
// snapshot, except that a record larger than 256 KiB may reflect later writes. fn may retain the record.
//
// Damaged records are skipped, and make the scan return [ErrCorrupt] afterwards. If fn returns an error, the
// scan stops and returns it unwrapped.
func (s *Store) ScanPartition(partition uint16, fn func(kv.Key, kv.Record) error) error {
	from, to := keys.PartitionRange(partition)
	return scanEntries(s, from, to, decodeRecord, func(at keys.Address, r kv.Record) error { return fn(at.Slot.Key, r) })
}

// GetMeta returns the metadata value stored under name, or nil if there is none. The caller owns the returned
// bytes.
func (s *Store) GetMeta(name string) ([]byte, error) {
	payload, _, err := s.loadMeta(name)
	return payload, err
}

func (s *Store) loadMeta(name string) ([]byte, keys.Reference, error) {
	at := keys.MetaAddress(name)
	return s.loadPayload(at, at.Bytes())
}

// ScanMeta calls fn with every metadata entry whose name begins with prefix, in name order. It gives the same
// guarantees as [Store.ScanPartition].
func (s *Store) ScanMeta(prefix string, fn func(name string, value []byte) error) error {
	from, to := keys.MetaRange(prefix)
	identity := func(payload []byte) ([]byte, error) { return payload, nil }
	return scanEntries(s, from, to, identity, func(at keys.Address, value []byte) error { return fn(at.Name, value) })
}

// loadPayload reads the payload at an address from the engine, or returns nil if there is none. A large
// payload is stored in parts. If one is missing, a writer has probably replaced the entry, so loadPayload
// reads it again. An entry that is unchanged and still lacks a part is damaged.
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

// loadPayloadNow is like loadPayload, but returns [ErrWouldBlock] if the entry is not in memory, is stored in parts,
// or needs a repair.
func (s *Store) loadPayloadNow(at keys.Address, key []byte) ([]byte, keys.Reference, error) {
	e, ok := s.engine.(engine.NonBlocking)
	if !ok {
		return s.loadPayload(at, key)
	}
	envelope, err := e.GetNow(key)
	if errors.Is(err, ErrNotFound) {
		return nil, keys.Reference{}, nil
	}
	if err == nil {
		if payload, ref, err := keys.UnsealEntry(noParts{}, key, envelope); err == nil {
			return payload, ref, nil
		}
	}
	return nil, keys.Reference{}, ErrWouldBlock
}

// noParts refuses to read the parts of a large entry.
type noParts struct{}

func (noParts) Get([]byte) ([]byte, error) { return nil, ErrWouldBlock }

// scanEntries calls fn with every entry in [from, to) that can be decoded. If it skipped any entries, it
// returns [ErrCorrupt] at the end.
func scanEntries[T any](s *Store, from, to []byte, decode func([]byte) (T, error), fn func(keys.Address, T) error) error {
	d, err := scanReadable(s, from, to, decode, fn)
	if err != nil {
		return err
	}
	return d.err()
}

// scanDamage lists the damaged entries that a scan skipped, with the error of the first.
type scanDamage struct {
	keys  [][]byte
	first error
}

func (d scanDamage) err() error {
	if len(d.keys) == 0 {
		return nil
	}
	return fmt.Errorf("skipped %d damaged entries; first error: %w", len(d.keys), d.first)
}

// scanReadable calls fn with every entry in [from, to) that can be decoded, and returns the keys of the
// others. An error means that the scan stopped early.
func scanReadable[T any](s *Store, from, to []byte, decode func([]byte) (T, error), fn func(keys.Address, T) error) (scanDamage, error) {
	return scanInOrder(s, from, to, false, decode, fn)
}

// scanInOrder is like scanReadable, but visits the entries in descending order if reverse is set.
func scanInOrder[T any](
	s *Store, from, to []byte, reverse bool, decode func([]byte) (T, error), fn func(keys.Address, T) error,
) (scanDamage, error) {
	var d scanDamage
	scan, reached := s.engine.Scan, &from // the range shrinks to its unread part
	if reverse {
		scan, reached = s.engine.ScanBack, &to
	}
	err := scan(from, to, func(key, envelope []byte) error {
		*reached = key
		at, payload, err := s.decodeEntry(key, envelope)
		if payload == nil && err == nil {
			return nil // the entry was removed after the scan began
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
		s.tryRepair(err, from, to) // repair the damage, so that the next read of the range can succeed
	}
	return d, err
}

// decodeEntry decodes a key-value pair from a scan: it parses the key, verifies the value's checksum, and
// returns the payload. The payload is nil if a concurrent write has deleted the entry.
func (s *Store) decodeEntry(key, envelope []byte) (keys.Address, []byte, error) {
	at, err := keys.ParseAddress(key)
	if err != nil {
		s.tryRepair(ErrCorrupt, key, keys.Successor(key))
		return at, nil, s.wrapReadError(at, fmt.Errorf("%w: %w", ErrCorrupt, err))
	}
	payload, _, err := keys.UnsealEntry(s.engine, key, envelope)
	switch {
	case errors.Is(err, ErrNotFound): // the entry is stored in pieces, and a concurrent write has deleted them
		payload, _, err = s.loadPayload(at, key)
		return at, payload, err
	case errors.Is(err, ErrCorrupt): // read the entry again with loadPayload, which asks the engine to repair it
		reloaded, _, reloadErr := s.loadPayload(at, key)
		// If the key does not exist after the engine's repair, the key itself was corrupt. Report the damage.
		if reloaded == nil && reloadErr == nil {
			return at, nil, s.wrapReadError(at, err)
		}
		return at, reloaded, reloadErr
	case err != nil:
		return at, nil, s.wrapReadError(at, err)
	}
	return at, payload, nil
}

// wrapReadError adds the address to err, and counts the error in the statistics if it reports damage.
func (s *Store) wrapReadError(at keys.Address, err error) error {
	if errors.Is(err, ErrCorrupt) || errors.Is(err, ErrFormat) {
		s.counts.corrupt.Add(1)
	}
	return fmt.Errorf("%v: %w", at, err)
}

// errNotEmpty stops a scan at its first entry.
var errNotEmpty = errors.New("the store is not empty")

// Empty reports whether the store contains neither local records nor hint records.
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

// ScanSlots calls fn with the slot of every local record and then of every hint record, including damaged
// records but excluding quarantined ones. Each of the two scans sees a consistent state. If fn returns an
// error, the scan stops and returns it unwrapped.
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

// ScanQuarantine calls fn with every record of a partition that is quarantined, that is, kept on disk but not
// served (see [kv.Quarantine]). It gives the same guarantees as [Store.ScanPartition].
func (s *Store) ScanQuarantine(partition uint16, fn func(kv.Key, kv.Record) error) error {
	prefix, _ := keys.TargetRange(keys.SpaceHint, kv.Quarantine)
	from, to := keys.PrefixRange(binary.BigEndian.AppendUint16(prefix, partition))
	return scanEntries(s, from, to, decodeRecord, func(at keys.Address, r kv.Record) error { return fn(at.Slot.Key, r) })
}

// ScanQuarantineAfter calls fn with the quarantined records of all partitions, starting after the given
// partition and key, or at the beginning if key is zero. It has the same order and guarantees as
// [Store.ScanPartition].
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
