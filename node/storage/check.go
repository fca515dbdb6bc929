package storage

import (
	"errors"
	"time"

	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// tryRepair has the engine check what it keeps of a range in which a read met damage,
// and reports whether the read is worth another try.
func (s *Store) tryRepair(err error, from, to []byte) bool {
	c, ok := s.engine.(engine.Checker)
	return ok && errors.Is(err, ErrCorrupt) && c.Check(from, to) == nil
}

// Patrol has the engine check some of its files, if it can, so that each is read
// once in a time: it is to be called every second, by one goroutine. It calls lost
// with each leaf of which the files have lost records, whenever that was found.
func (s *Store) Patrol(every time.Duration, lost func(partition uint16, leaf uint8)) error {
	c, ok := s.engine.(engine.Checker)
	if !ok {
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
			if errors.Is(s.CheckLeaf(id.partition, id.leaf), ErrLeaf) {
				lost(id.partition, id.leaf)
			}
		}
	}
	return err
}

// emptyCache empties the record cache: while a record was hidden, an older
// version of it may have been found.
func (s *Store) emptyCache() error {
	return s.runTask(task{run: func(r *round) (bool, error) {
		r.flush(false)
		r.written.reset()
		s.cache.Reset()
		s.live.Reset()
		return false, r.err
	}})
}

// leavesIn returns the leaves whose records a range of storage keys may hold.
func (s *Store) leavesIn(r engine.Range) []leafID {
	s.trees.mu.RLock()
	partitions := len(s.trees.partitions)
	s.trees.mu.RUnlock()
	var ids []leafID
	for partition := range partitions {
		if from, to := keys.PartitionRange(uint16(partition)); !r.Overlaps(engine.Range{from, to}) {
			continue
		}
		for leaf := range merkle.Leaves {
			if from, to := keys.LeafRange(uint16(partition), uint8(leaf)); r.Overlaps(engine.Range{from, to}) {
				ids = append(ids, leafID{uint16(partition), uint8(leaf)})
			}
		}
	}
	return ids
}

// markLostLeaves notes the leaves of which the engine lost records before the store was
// opened. If it lost a part of the trees too, nothing tells whether it did.
func (s *Store) markLostLeaves(lost []engine.Range) error {
	treesToo := overlapsTrees(lost)
	var b engine.Batch
	for _, r := range lost {
		for _, id := range s.leavesIn(r) {
			if !treesToo && !errors.Is(s.checkLeaf(id.partition, id.leaf), ErrLeaf) {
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

// overlapsTrees reports whether one of the ranges may hold a part of the trees or of
// their journal.
func overlapsTrees(lost []engine.Range) bool {
	return overlapsAnySpace(lost, keys.SpaceJournal, keys.SpacePage)
}

// overlapsIndex reports whether one of the ranges may hold a part of the index of keys.
func overlapsIndex(lost []engine.Range) bool {
	return overlapsAnySpace(lost, keys.SpaceIndex, keys.SpaceItems, keys.SpaceScore)
}

func overlapsAnySpace(lost []engine.Range, spaces ...keys.Space) bool {
	for _, r := range lost {
		for _, sp := range spaces {
			if from, to := sp.Range(); r.Overlaps(engine.Range{from, to}) {
				return true
			}
		}
	}
	return false
}
