package storage

import (
	"bytes"
	"errors"
	"maps"
	"sort"
	"time"

	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// An [engine.Checker] knows the key ranges in which it may have lost entries. Only there must a request that misses a key
// scan the key's leaf. This file compares those ranges with the Merkle trees, so that the engine can forget them.

const (
	// openVerifyTime limits how long Open verifies. It is reached only if a large store was last opened by release 0.4.
	openVerifyTime = 30 * time.Second
	// scrubVerifyTime is the same limit for each call of [Store.CheckFiles].
	scrubVerifyTime = 250 * time.Millisecond
	// verifyStepRecords is about how many records one scan reads.
	verifyStepRecords = 8192
)

// verifyRanges verifies the engine's unverified ranges until none is left or the time is up. It durably marks each leaf that
// has lost records as damaged, and passes it to lost in the commit goroutine.
func (s *Store) verifyRanges(limit time.Duration, lost func(leafID)) (err error) {
	verify := func(r engine.Range) ([]byte, error) { return s.verifyFirstLeaves(r, lost) }
	for begun, more := time.Now(), s.checker != nil; more && err == nil && time.Since(begun) < limit; {
		more, err = s.checker.VerifyNext(verify)
	}
	return err
}

// verifyFirstLeaves verifies the beginning of r. It returns the key at which to continue, or nil at the end of r.
func (s *Store) verifyFirstLeaves(r engine.Range, lost func(leafID)) (next []byte, err error) {
	ids := s.trees.firstLeavesIn(r)
	if len(ids) == 0 {
		return nil, s.markDamagedLeaves(nil, lost)
	}
	partition := ids[0].partition
	from, _ := keys.LeafRange(partition, ids[0].leaf)
	_, next = keys.LeafRange(partition, ids[len(ids)-1].leaf)
	found, _, _ := s.readLeaves(from, next, ignoreAddress) // an error causes a mismatch, and CheckLeaf then meets it again
	var damaged []leafID
	for _, id := range ids {
		if maps.Equal(found[id.leaf], s.trees.getLeaf(partition, id.leaf)) {
			continue
		}
		if err := s.CheckLeaf(partition, id.leaf); errors.Is(err, ErrLeafMismatch) { // unlike the scan, it allows for concurrent writes
			damaged = append(damaged, id)
		} else if err != nil {
			return nil, err
		}
	}
	if !r.Contains(next) {
		next = nil
	}
	return next, s.markDamagedLeaves(damaged, lost)
}

// markDamagedLeaves marks leaves as damaged, and makes all marks durable. That includes the marks of leaves which match
// their records only because they have just been rebuilt.
func (s *Store) markDamagedLeaves(ids []leafID, lost func(leafID)) error {
	if !s.trees.noteLosses(ids) {
		return nil
	}
	return s.runTask(task{sync: true, run: func(r *round) (bool, error) {
		r.flush(false) // make room in the batch
		for _, id := range ids {
			lost(id)
			r.markDamaged(id.partition, id.leaf)
		}
		return len(ids) > 0, nil
	}})
}

// firstLeavesIn returns the first non-empty leaves that overlap r. They belong to one partition, and hold about
// verifyStepRecords records at most.
func (ts *trees) firstLeavesIn(r engine.Range) (ids []leafID) {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	leafAt := func(i int) (partition uint16, leaf uint8) { return uint16(i / merkle.Leaves), uint8(i % merkle.Leaves) }
	end := sort.Search(len(ts.partitions)*merkle.Leaves, func(i int) bool {
		from, _ := keys.LeafRange(leafAt(i))
		return r.To != nil && bytes.Compare(from, r.To) >= 0
	})
	first := sort.Search(end, func(i int) bool {
		_, to := keys.LeafRange(leafAt(i))
		return bytes.Compare(to, r.From) > 0
	})
	for i, records := first, 0; i < end && records < verifyStepRecords; i++ {
		partition, leaf := leafAt(i)
		if len(ids) > 0 && partition != ids[0].partition {
			break
		}
		if n, empty := ts.leafCountLocked(partition, leaf); !empty {
			ids, records = append(ids, leafID{partition, leaf}), records+n
		}
	}
	return ids
}

// noteLosses records that leaves have lost records, and reports whether any leaf has since the store was opened.
func (ts *trees) noteLosses(ids []leafID) (some bool) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	for _, id := range ids {
		if ts.losses == nil {
			ts.losses = make(map[leafID]bool)
		}
		ts.losses[id] = true
	}
	return len(ts.losses) > 0
}

func (ts *trees) hadLoss(id leafID) bool {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	return ts.losses[id]
}
