package storage

import (
	"cmp"
	"errors"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/keys"
)

// This file finds changes through the key index. That costs time in proportion to the keys with the watched prefix, whereas
// [Store.ScanChanges] reads all records in the changed Merkle leaves, whatever their bucket and name.

// A prefix with up to minIndexSearch index entries is always searched through the index. One with more than maxIndexSearch
// never is, because a scan proceeds in the order of leaves, and so reads all entries again for each of its pages.
const (
	minIndexSearch = 1 << 10
	maxIndexSearch = 32 << 10
)

// ListChangeCandidates returns the index entries of the keys with a prefix that may have changed after since. ok is false
// if the index is not usable, or if it is cheaper to scan the changed leaves.
func (s *Store) ListChangeCandidates(bucket, prefix string, since kv.Moment) (entries []kv.Slot, ok bool) {
	if keys.CheckKey(kv.Key{Bucket: bucket, Name: "-"}) != nil || s.index.readyError() != nil {
		return nil, false
	}
	from, to := keys.IndexRange(bucket, prefix, "")
	limit := minIndexSearch
	err := scanEntries(s, from, to, skipPayload, func(at keys.Address, _ struct{}) error {
		if len(entries) == minIndexSearch {
			limit = s.countInChangedLeaves(since, maxIndexSearch)
		}
		if len(entries) >= limit {
			return errStopScan
		}
		entries = append(entries, at.Slot)
		return nil
	})
	if errors.Is(err, ErrCorrupt) {
		s.index.requestRebuild()
	}
	if cmp.Or(err, s.index.readyError()) != nil {
		return nil, false
	}
	s.changes.mu.RLock()
	defer s.changes.mu.RUnlock()
	return slices.DeleteFunc(entries, func(e kv.Slot) bool { return s.changes.isUnchanged(e.Partition, e.Key.Leaf(), since) }), true
}

// countInChangedLeaves counts the records in the leaves that may have changed after since, up to limit.
func (s *Store) countInChangedLeaves(since kv.Moment, limit int) (records int) {
	s.changes.mu.RLock()
	defer s.changes.mu.RUnlock()
	s.trees.mu.RLock()
	defer s.trees.mu.RUnlock()
	for p := 0; p < len(s.trees.partitions) && records < limit; p++ {
		for leaf := range merkle.Leaves {
			if !s.changes.isUnchanged(uint16(p), uint8(leaf), since) {
				n, _ := s.trees.leafCountLocked(uint16(p), uint8(leaf))
				records += n
			}
		}
	}
	return min(records, limit)
}

// ReadChanges returns what [Store.ScanChanges] would report for the record or the collection of one index entry. It stops
// after maxItems items, and then gives the last one the current sequence number, which covers the unread items too.
func (s *Store) ReadChanges(entry kv.Slot, since kv.Moment, maxItems int) (changes []kv.News, err error) {
	floor := s.Floor()
	add := func(at keys.Address, c scannedChange) error {
		if max(c.At, floor) > since {
			changes = append(changes, c.toNews(at.Slot.Key, floor))
		}
		if len(changes) == maxItems {
			changes[maxItems-1].At = max(c.At, s.Sequence())
			return errStopScan
		}
		return nil
	}
	if entry.Key.Kind == 0 {
		err = s.visitChange(keys.SlotAddress(entry), add)
	} else {
		from, to := keys.ItemsRange(entry.Partition, entry.Key.Own(), entry.Key.Kind, "")
		_, err = scanReadable(s, from, to, decodeChange, add)
	}
	if errors.Is(err, errStopScan) {
		err = nil
	}
	return changes, err
}

// visitChange calls fn for the record at an address, if there is one.
func (s *Store) visitChange(at keys.Address, fn func(keys.Address, scannedChange) error) error {
	payload, _, err := s.loadPayload(at, at.Bytes())
	if err != nil || payload == nil {
		return err
	}
	c, err := decodeChange(payload)
	if err != nil {
		return err
	}
	return fn(at, c)
}
