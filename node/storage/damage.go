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

// damagedPrefix begins the names of the store's own facts that a leaf of the
// trees was made anew: partition u16, leaf u8 follow. Such a fact goes with the
// commit that hides the damage: from then on nothing else on the disk tells of
// it, and what takes the place of a lost record need not be all that it held.
const damagedPrefix = "damaged/"

func damagedAddress(partition uint16, leaf uint8) keys.Address {
	return keys.Address{Space: keys.SpaceStore, Name: damagedPrefix + string([]byte{byte(partition >> 8), byte(partition), leaf})}
}

// Damaged calls fn with each leaf that was made anew from what could be read, in
// this start or an earlier one, unless [Store.Trust] was called for it since.
func (s *Store) Damaged(fn func(partition uint16, leaf uint8)) error {
	from, to := keys.PrefixRange(append([]byte{byte(keys.SpaceStore)}, damagedPrefix...))
	identity := func(payload []byte) ([]byte, error) { return payload, nil }
	return scanEntries(s, from, to, identity, func(at keys.Address, _ []byte) error {
		if name := at.Name[len(damagedPrefix):]; len(name) == 3 {
			fn(uint16(name[0])<<8|uint16(name[1]), name[2])
		}
		return nil
	})
}

// Trust forgets that a leaf was made anew, in its turn among the updates, and
// removes what is damaged in it still: no other owner had anything to put in its
// place. If that fails the next start knows of the leaf again, which does no harm.
func (s *Store) Trust(partition uint16, leaf uint8) error {
	return s.queue.put(task{
		run:  func(r *round) (bool, error) { return r.trustLeaf(partition, leaf) },
		done: func(error) {},
	})
}

func (r *round) trustLeaf(partition uint16, leaf uint8) (wrote bool, err error) {
	r.flush(false) // so that trees and engine are of one moment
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

// isMarkedDamaged reports whether it is noted already.
func (r *round) isMarkedDamaged(partition uint16, leaf uint8) (bool, error) {
	at := damagedAddress(partition, leaf)
	noted, err := r.loadEntry(at, at.Bytes())
	return noted.payload != nil, err
}

// markDamaged adds to the round that a leaf is made anew.
func (r *round) markDamaged(partition uint16, leaf uint8) {
	key := damagedAddress(partition, leaf).Bytes()
	r.plan.reset()
	next := r.plan.addMeta(key, []byte{}, keys.Reference{}, r.s.opts.Random)
	r.batch.Add(r.plan.entry...)
	r.written.put(key, next)
}

// CheckValues reads the external values of the records of a leaf, and calls lost
// with each that is damaged or missing while its record refers to it. checked is
// how many were read. Damaged records are left to [Store.CheckLeaf]. It is safe
// beside writes.
func (s *Store) CheckValues(partition uint16, leaf uint8, lost func(kv.Key, kv.Version)) (checked int, err error) {
	if s.LeafEmpty(partition, leaf) {
		return 0, nil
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

// isValueIntact reports whether a value can be read that a record refers to. One
// that was replaced since counts as held.
func (s *Store) isValueIntact(slot kv.Slot, v kv.Version) (bool, error) {
	_, err := s.Value(slot, v.Dot, v.Value.Length, v.Value.Checksum)
	if at := keys.ValueAddress(slot, v.Dot); errors.Is(err, ErrNotFound) && s.tryRepair(ErrCorrupt, at.Bytes(), at.PiecesEnd()) {
		_, err = s.Value(slot, v.Dot, v.Value.Length, v.Value.Checksum) // a damaged block may have hidden it
	}
	if err == nil || !errors.Is(err, ErrNotFound) && !errors.Is(err, ErrCorrupt) && !errors.Is(err, ErrFormat) {
		return err == nil, err
	}
	r, err := s.OnDisk(slot)
	switch {
	case errors.Is(err, ErrCorrupt):
		return true, nil // it is repaired as a whole
	case err != nil:
		return false, fmt.Errorf("value %v: %w", v.Dot, err)
	}
	return !holdsExternal(r, v.Dot), nil
}
