package storage

import (
	"errors"
	"fmt"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/recent"
	"github.com/starling-kv/starling/node/storage/keys"
)

// Snapshot is a consistent, point-in-time view of a store's records and their values. It does not block
// writes, but the disk keeps replaced data until the snapshot is released. It is safe for concurrent use.
type Snapshot struct {
	store  *Store
	engine engine.Snapshot
	// indexErr is set if the key index was incomplete when the snapshot was taken.
	indexErr error
	// newest locates each partition's last change before the snapshot, in the list of recent changes.
	newest map[uint16]recent.Offset
}

// Snapshot returns a snapshot, together with the Merkle trees of the given partitions at the same point in
// time. The commit goroutine must not call it.
func (s *Store) Snapshot(partitions []uint16) (*Snapshot, []merkle.Tree, error) {
	var newest map[uint16]recent.Offset
	trees := make([]merkle.Tree, len(partitions))
	snapshot, err := s.SnapshotWith(func() {
		for i, p := range partitions {
			trees[i] = s.Tree(p, 0)
		}
		newest = s.recent.findNewest(partitions)
	})
	if err != nil {
		return nil, nil, err
	}
	snapshot.newest = newest
	return snapshot, trees, nil
}

// SnapshotWith returns a snapshot, and has the commit goroutine call fn at the same point in time. The Merkle trees then
// match the snapshot, and [Options.OnCommit] has reported exactly the changes that it includes. fn must not block.
func (s *Store) SnapshotWith(fn func()) (*Snapshot, error) {
	snapshot := &Snapshot{store: s}
	var failed error
	err := s.runTask(task{run: func(*round) (bool, error) { // runs between two commits
		fn()
		snapshot.indexErr = s.index.readyError()
		snapshot.engine, failed = s.engine.Snapshot()
		return false, nil
	}})
	if err = errors.Join(err, failed); err != nil {
		if snapshot.engine != nil {
			snapshot.Release()
		}
		return nil, err
	}
	return snapshot, nil
}

// Release frees the snapshot. Reads that begin later return [ErrClosed].
func (s *Snapshot) Release() { s.engine.Release() }

// ScanLeaves is [Store.ScanLeaves] in the snapshot. It stops
// with [ErrCorrupt] at a damaged record. If fn returns an error, the scan stops and returns it.
func (s *Snapshot) ScanLeaves(partition uint16, first, last uint8, after kv.Key, fn digestVisitor) error {
	from, to, err := findLeavesRange(partition, first, last, after)
	if err != nil {
		return err
	}
	err = s.engine.Scan(from, to, func(key, envelope []byte) error {
		at, err := keys.ParseAddress(key)
		if err != nil {
			return s.store.wrapReadError(at, fmt.Errorf("%w: %w", ErrCorrupt, err))
		}
		r, err := s.decodeRecord(at, key, envelope)
		if err != nil {
			return err
		}
		return fn(at.Slot.Key, r.record, r.digest(at.Slot.Key))
	})
	s.store.tryRepair(err, from, to) // repair the damage, so that the next snapshot can read the range
	return err
}

// Digest returns the digest of the record in slot, or 0 if there is none.
func (s *Snapshot) Digest(slot kv.Slot) (uint64, error) {
	at := keys.SlotAddress(slot)
	_, digest, err := s.readRecord(at, at.Bytes())
	return digest, err
}

// readRecord returns a record and its digest, which are zero if there is none. key must be at.Bytes().
func (s *Snapshot) readRecord(at keys.Address, key []byte) (kv.Record, uint64, error) {
	envelope, err := s.engine.Get(key)
	if errors.Is(err, ErrNotFound) {
		return kv.Record{}, 0, nil
	}
	if err != nil {
		return kv.Record{}, 0, s.store.wrapReadError(at, err)
	}
	r, err := s.decodeRecord(at, key, envelope)
	return r.record, r.digest(at.Slot.Key), err
}

func (s *Snapshot) decodeRecord(at keys.Address, key, envelope []byte) (r digestedRecord, err error) {
	payload, _, err := keys.UnsealEntry(s.engine, key, envelope)
	if errors.Is(err, ErrNotFound) {
		err = fmt.Errorf("%w: a part is missing", ErrCorrupt)
	}
	if err == nil {
		r, err = decodeDigested(payload)
	}
	if err != nil {
		return r, s.store.wrapReadError(at, err)
	}
	return r, nil
}

// Value returns the contents of v, a version of the record in slot.
func (s *Snapshot) Value(slot kv.Slot, v kv.Version) ([]byte, error) {
	if !v.Value.External {
		return v.Value.Inline, nil
	}
	return readValue(s.engine, keys.ValueAddress(slot, v.Dot), v.Value.Length, v.Value.Checksum)
}
