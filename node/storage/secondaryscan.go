package storage

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/node/storage/keys"
)

// Each change of an indexed value leaves a deleted entry, which scans must pass until a compaction drops it. A scan that has passed
// many builds a live index of its key group, and later scans read that. An index of the whole bucket counts as one group.

const (
	// deletedPerEntry is how many deleted entries a scan must pass for each existing one, before a live index is worth its memory.
	deletedPerEntry = 8
	// maxEntriesPerDeleted limits a live index, and thereby the time to build it, relative to the deleted entries that a scan has passed.
	maxEntriesPerDeleted = 16
	// liveEntriesBatch is how many entries a scan copies from a live index at a time. Commits wait meanwhile.
	liveEntriesBatch = 128
)

var errCorruptEntry = fmt.Errorf("%w: an entry is damaged", ErrCorrupt)

// scanEntryKeys calls fn with the storage keys in the [keys.EntriesRange] of r, until fn returns an error.
func (s *Store) scanEntryKeys(r *index.Range, fn func(key []byte) error) error {
	prefix := keys.EntriesPrefix(r.ID, r.Group)
	for from, to := keys.EntriesRange(r); bytes.Compare(from, to) < 0; {
		batch, ok := s.live.ListEntries(prefix, from, to, r.Reverse, liveEntriesBatch)
		if !ok {
			return s.scanStoredEntries(prefix, from, to, r.Reverse, fn)
		}
		var key []byte
		for _, p := range batch {
			key = append(key[:0], p.Name...)
			if err := fn(key); err != nil {
				return err
			}
		}
		switch {
		case len(batch) < liveEntriesBatch:
			return nil
		case r.Reverse:
			to = key
		default:
			from = keys.Successor(key)
		}
	}
	return nil
}

// scanStoredEntries is [Store.scanEntryKeys] on disk. It builds the live index of the entries with the prefix, if that pays off.
func (s *Store) scanStoredEntries(prefix, from, to []byte, back bool, fn func(key []byte) error) error {
	existing := 0
	deleted, err := s.scanCounting(from, to, back, checkSeals(func(key []byte) error { existing++; return fn(key) }))
	if deleted >= max(manyRemoved, deletedPerEntry*existing) {
		s.live.BuildEntries(prefix, maxEntriesPerDeleted*deleted, s.runBetweenCommits, func(add func([]byte) error) error {
			first, end := keys.PrefixRange(prefix)
			err := s.engine.Scan(first, end, checkSeals(add))
			if errors.Is(err, ErrCorrupt) { // or else each later scan would try again
				s.index.requestRebuild()
			}
			return err
		})
	}
	return err
}

// checkSeals returns a callback for a scan of entries, which passes the keys to fn, and fails at a damaged entry.
func checkSeals(fn func(key []byte) error) func(key, envelope []byte) error {
	return func(key, envelope []byte) error {
		if !keys.IsSealed(key, envelope) {
			return errCorruptEntry
		}
		return fn(key)
	}
}
