package storage

import (
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/merkle/segment"
	"github.com/starling-kv/starling/node/storage/internal/recent"
	"github.com/starling-kv/starling/node/storage/keys"
)

const (
	// recentBytes limits the list of recent changes. That is about 300,000 changes of records with short keys.
	recentBytes = 16 << 20
	// recentIdleTime is how long the list is kept after the last sign of a backup, which may stall for five minutes while it
	// waits for an object store.
	recentIdleTime = 10 * time.Minute
)

// recentChanges holds the list of recent changes, which exists only while backups run.
type recentChanges struct {
	mu    sync.Mutex // also held while a commit updates the Merkle trees, so that they match the list
	list  *recent.List
	until time.Time // when to stop listing; zero if changes are not listed
}

// KeepRecentChanges makes the store list its changes in memory for the next ten minutes. It does not wait for the disk.
func (s *Store) KeepRecentChanges() {
	s.recent.mu.Lock()
	defer s.recent.mu.Unlock()
	s.recent.until = s.opts.Now().Add(recentIdleTime)
}

// updateTrees applies a committed batch to the Merkle trees and to the list of recent changes.
func (r *round) updateTrees() {
	c := &r.s.recent
	c.mu.Lock()
	defer c.mu.Unlock()
	r.s.trees.applyDeltas(r.deltas, r.newKeys...)
	switch {
	case c.until.IsZero():
	case r.s.opts.Now().After(c.until):
		c.until = time.Time{}
		c.list.Clear()
	default:
		for _, change := range r.segmentChanges {
			c.list.Add(change)
		}
	}
}

// forgetAll empties the list after disk damage, which changes records without a write.
func (c *recentChanges) forgetAll() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.list.Clear()
}

func (c *recentChanges) findNewest(partitions []uint16) map[uint16]recent.Offset {
	c.mu.Lock()
	defer c.mu.Unlock()
	newest := make(map[uint16]recent.Offset, len(partitions))
	for _, p := range partitions {
		newest[p] = c.list.FindNewest(p)
	}
	return newest
}

func (c *recentChanges) openHistory(newest recent.Offset) recent.History {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.list.OpenHistory(newest)
}

// FindCoveredLeaves reports in which leaves a replica with the given hashes is known to have nothing that this store lacks. The
// hashes cover the records whose replication factor is at least minN. It does not read the disk.
func (s *Store) FindCoveredLeaves(partition uint16, minN uint8, hashes map[uint8]merkle.Node) [merkle.Leaves]bool {
	s.recent.mu.Lock()
	tree, history := s.Tree(partition, minN), s.recent.list.OpenHistory(s.recent.list.FindNewest(partition))
	s.recent.mu.Unlock()
	return history.FindCovered(tree, minN, hashes)
}

// ScanChanges calls fn with the records in which some leaves of the snapshot differ from an earlier state, in the order of
// [Snapshot.ScanLeaves]. A removed record is absent, with the digest 0. diffs holds, for each leaf, the XOR of its two sums. If
// after is set, the scan begins behind that key of the first leaf.
//
// It returns the leaves that it has passed without finding all their changes, also if fn stops the scan with an error.
func (s *Snapshot) ScanChanges(
	partition uint16, leaves []uint8, diffs []uint64, after kv.Key, fn digestVisitor,
) (unknown []uint8, err error) {
	var position []byte
	if after != (kv.Key{}) {
		if err := keys.CheckKey(after); err != nil {
			return nil, err
		}
		position = []byte(PositionOf(after))
	}
	history := s.store.recent.openHistory(s.newest[partition])
	found := history.FindChanges(leaves, diffs)
	for _, leaf := range leaves {
		isIntact, err := s.readChanged(partition, leaf, history.CombineChanges(found[leaf], position), fn)
		if err != nil {
			return unknown, err
		}
		if !isIntact || len(found[leaf]) == 0 {
			unknown = append(unknown, leaf)
		}
		position = nil
	}
	return unknown, nil
}

// readChanged calls fn with the record of each change. It returns false if the disk has lost one, which must not pass for a removal.
func (s *Snapshot) readChanged(partition uint16, leaf uint8, changes []segment.Change, fn digestVisitor) (isIntact bool, err error) {
	prefix, _ := keys.LeafRange(partition, leaf)
	for _, c := range changes {
		key := slices.Concat(prefix, c.Position)
		at, err := keys.ParseAddress(key)
		if err != nil {
			return false, err
		}
		r, digest, err := s.readVersion(at, key, c.New.Digest)
		if errors.Is(err, ErrCorrupt) || (err == nil && digest != c.New.Digest) {
			s.store.reportSuspect(partition, leaf, false)
			return false, nil
		}
		if err == nil {
			err = fn(at.Slot.Key, r, digest)
		}
		if err != nil {
			return false, err
		}
	}
	return true, nil
}

// readVersion is like readRecord, but uses the record cache if that holds the version with the expected digest, as it usually does
// for a recent write.
func (s *Snapshot) readVersion(at keys.Address, key []byte, expected uint64) (kv.Record, uint64, error) {
	if payload, _ := s.store.cache.Get(nil, key); len(payload) > 0 && kv.Digest(at.Slot.Key, kv.Canonical(payload)) == expected {
		r, err := decodeRecord(payload)
		return r, expected, err
	}
	return s.readRecord(at, key)
}
