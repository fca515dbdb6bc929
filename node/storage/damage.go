package storage

import (
	"errors"
	"fmt"
	"maps"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// tryRepair asks the engine to verify and repair a key range, if err reports damage. It reports whether the
// failed read is worth retrying.
func (s *Store) tryRepair(err error, from, to []byte) bool {
	return s.checker != nil && errors.Is(err, ErrCorrupt) && s.checker.Check(from, to) == nil
}

// CheckFiles does one step of a continuous scrub of the engine's files, if the engine supports that. One
// goroutine must call it once a second. The steps are paced so that a full pass takes the duration "every".
// CheckFiles calls lost for each Merkle leaf that has lost records, however the engine discovered the loss.
func (s *Store) CheckFiles(every time.Duration, lost func(partition uint16, leaf uint8)) error {
	c := s.checker
	if c == nil {
		return nil
	}
	err := c.Patrol(every)
	if found := c.Damage(); found != s.lastDamage {
		s.lastDamage = found
		err = errors.Join(err, s.emptyCache())
	}
	ranges := c.Lost()
	if overlapsIndex(ranges) {
		s.index.requestRebuild()
	}
	for _, r := range ranges {
		for _, id := range s.leavesIn(r) {
			if errors.Is(s.CheckLeaf(id.partition, id.leaf), ErrLeafMismatch) {
				lost(id.partition, id.leaf)
			}
		}
	}
	return errors.Join(err, s.verifyRanges(scrubVerifyTime, func(id leafID) { s.reportSuspect(id.partition, id.leaf, true) }))
}

// emptyCache empties the record cache and the in-memory indexes of collections. They may be stale: if disk
// damage hid the newest version of a record, a reader may have cached an older one.
func (s *Store) emptyCache() error {
	return s.runTask(task{run: func(r *round) (bool, error) {
		r.flush(false)
		r.written.reset()
		s.cache.Reset()
		s.live.Reset()
		s.segments.Reset()
		s.unreported.Add(1)
		return false, r.err
	}})
}

// leavesIn returns the Merkle leaves whose records may lie in a key range.
func (s *Store) leavesIn(r engine.Range) []leafID {
	s.trees.mu.RLock()
	partitions := len(s.trees.partitions)
	s.trees.mu.RUnlock()
	var ids []leafID
	for partition := range partitions {
		if from, to := keys.PartitionRange(uint16(partition)); !r.Overlaps(engine.Range{From: from, To: to}) {
			continue
		}
		for leaf := range merkle.Leaves {
			if from, to := keys.LeafRange(uint16(partition), uint8(leaf)); r.Overlaps(engine.Range{From: from, To: to}) {
				ids = append(ids, leafID{uint16(partition), uint8(leaf)})
			}
		}
	}
	return ids
}

// markLostLeaves marks the Merkle leaves that lost records to disk damage found at startup, so that they get
// repaired. It checks each leaf in the damaged key ranges against the records on disk. If the saved Merkle
// trees were damaged too, there is nothing to check against, and it marks all those leaves.
func (s *Store) markLostLeaves(lost []engine.Range) error {
	treesToo := overlapsTrees(lost)
	var b engine.Batch
	for _, r := range lost {
		for _, id := range s.leavesIn(r) {
			if !treesToo && !errors.Is(s.checkLeaf(id.partition, id.leaf), ErrLeafMismatch) {
				continue
			}
			key := damagedAddress(id.partition, id.leaf).Bytes()
			b.Set(key, keys.Seal(key, keys.NewEnvelope(0)))
			if b.Size() > s.engine.MaxBatch()/2 {
				if err := s.engine.Commit(&b, false); err != nil {
					return err
				}
				b.Reset()
			}
		}
	}
	if b.Len() == 0 {
		return nil
	}
	return s.engine.Commit(&b, true)
}

// overlapsTrees reports whether any of the ranges may contain checkpointed Merkle trees or their journal.
func overlapsTrees(lost []engine.Range) bool {
	return overlapsAnySpace(lost, keys.SpaceJournal, keys.SpacePage)
}

// overlapsIndex reports whether any of the ranges may contain entries of the key index or of a secondary index.
func overlapsIndex(lost []engine.Range) bool {
	return overlapsAnySpace(lost, keys.SpaceIndex, keys.SpaceItems, keys.SpaceScore, keys.SpaceSecondary, keys.SpaceBuild)
}

func overlapsAnySpace(lost []engine.Range, spaces ...keys.Space) bool {
	for _, r := range lost {
		for _, sp := range spaces {
			if from, to := sp.Range(); r.Overlaps(engine.Range{From: from, To: to}) {
				return true
			}
		}
	}
	return false
}

// damagedPrefix begins the name of a metadata entry that marks a Merkle leaf as damaged. The partition (2
// bytes) and the leaf (1 byte) complete the name. Rebuilding a leaf from the surviving records erases the
// evidence that records were lost, so the same commit writes this mark.
const damagedPrefix = "damaged/"

func damagedAddress(partition uint16, leaf uint8) keys.Address {
	return keys.Address{Space: keys.SpaceStore, Name: damagedPrefix + string([]byte{byte(partition >> 8), byte(partition), leaf})}
}

// ScanDamagedLeaves calls fn for each Merkle leaf that is marked as damaged. A leaf is marked when it is
// rebuilt from its readable records, and stays marked across restarts until [Store.TrustLeaf] is called.
func (s *Store) ScanDamagedLeaves(fn func(partition uint16, leaf uint8)) error {
	from, to := keys.PrefixRange(append([]byte{byte(keys.SpaceStore)}, damagedPrefix...))
	identity := func(payload []byte) ([]byte, error) { return payload, nil }
	return scanEntries(s, from, to, identity, func(at keys.Address, _ []byte) error {
		if name := at.Name[len(damagedPrefix):]; len(name) == 3 {
			fn(uint16(name[0])<<8|uint16(name[1]), name[2])
		}
		return nil
	})
}

// TrustLeaf queues a task that removes the damage mark from a Merkle leaf, after its repair from other
// replicas. The task also deletes the leaf's records that are still damaged, since no replica had a
// replacement for them. If the task fails, the leaf is still marked after a restart, which is harmless.
func (s *Store) TrustLeaf(partition uint16, leaf uint8) error {
	return s.queue.put(task{
		run:  func(r *round) (bool, error) { return r.trustLeaf(partition, leaf) },
		done: func(error) {},
	})
}

func (r *round) trustLeaf(partition uint16, leaf uint8) (wrote bool, err error) {
	r.flush(false) // commit the pending batch, so that the Merkle trees match the engine
	found, d, err := r.s.readLeaf(partition, leaf, ignoreAddress)
	if err != nil {
		return false, err
	}
	if maps.Equal(found, r.s.trees.getLeaf(partition, leaf)) {
		for _, key := range d.keys {
			r.batch.Delete(key)
		}
	}
	forget := func([]byte) ([]byte, error) { return nil, nil }
	wrote, err = r.applyEntry(damagedAddress(partition, leaf), forget)
	return wrote || len(d.keys) > 0, err
}

// isMarkedDamaged reports whether a Merkle leaf is already marked as having damaged or lost records.
func (r *round) isMarkedDamaged(partition uint16, leaf uint8) (bool, error) {
	at := damagedAddress(partition, leaf)
	noted, err := r.loadEntry(at, at.Bytes())
	return noted.payload != nil, err
}

// markDamaged adds to the batch the metadata entry that marks a Merkle leaf as having damaged or lost
// records.
func (r *round) markDamaged(partition uint16, leaf uint8) {
	key := damagedAddress(partition, leaf).Bytes()
	r.plan.reset()
	next := r.plan.addMeta(key, []byte{}, keys.Reference{}, r.s.opts.Random)
	r.batch.Add(r.plan.entry...)
	r.written.put(key, next)
}

// CheckValues reads the large, separately stored values of the records in a Merkle leaf. It calls the
// function lost for each value that is damaged or missing, and returns the number of values checked. Damaged
// records are left to [Store.CheckLeaf]. It is safe during writes.
func (s *Store) CheckValues(partition uint16, leaf uint8, lost func(kv.Key, kv.Version)) (checked int, err error) {
	if s.LeafEmpty(partition, leaf) {
		return 0, nil
	}
	if e, ok := s.engine.(engine.Evicter); ok { // this is the scrub's last read of the leaf
		defer e.Evict(keys.LeafRange(partition, leaf))
	}
	type external struct {
		key     kv.Key
		version kv.Version
	}
	var all []external
	err = s.ScanLeaf(partition, leaf, func(key kv.Key, r kv.Record, _ uint64) error {
		for _, v := range r.Live {
			if v.Value.External {
				all = append(all, external{key, v})
			}
		}
		return nil
	})
	if err != nil && !errors.Is(err, ErrCorrupt) {
		return 0, err
	}
	for i, e := range all {
		switch is, err := s.isValueIntact(kv.Slot{Partition: partition, Key: e.key}, e.version); {
		case err != nil:
			return i, err
		case !is:
			lost(e.key, e.version)
		}
	}
	return len(all), nil
}

// isValueIntact reports whether the large value v of the record in slot is readable. A value that has been
// replaced in the meantime counts as intact.
func (s *Store) isValueIntact(slot kv.Slot, v kv.Version) (bool, error) {
	_, err := s.Value(slot, v.Dot, v.Value.Length, v.Value.Checksum)
	if at := keys.ValueAddress(slot, v.Dot); errors.Is(err, ErrNotFound) && s.tryRepair(ErrCorrupt, at.Bytes(), at.PiecesEnd()) {
		// read the value again, because the first read may have missed it in a damaged block that is now
		// repaired
		_, err = s.Value(slot, v.Dot, v.Value.Length, v.Value.Checksum)
	}
	if err == nil || !errors.Is(err, ErrNotFound) && !errors.Is(err, ErrCorrupt) && !errors.Is(err, ErrFormat) {
		return err == nil, err
	}
	r, err := s.GetUncached(slot)
	switch {
	case errors.Is(err, ErrCorrupt):
		return true, nil // the record itself is damaged, and its repair will restore its values
	case err != nil:
		return false, fmt.Errorf("value %v: %w", v.Dot, err)
	}
	return !holdsExternal(r, v.Dot), nil
}
