package storage

import (
	"errors"
	"maps"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/internal/keyfilter"
	"github.com/starling-kv/starling/node/storage/keys"
)

// appendHashes appends those of the storage keys that come with a record.
func appendHashes(hashes []uint64, at keys.Address) []uint64 {
	hashes = append(hashes, xxhash.Sum64(at.Bytes()))
	if at.Slot.Key.Kind != 0 {
		hashes = append(hashes, xxhash.Sum64(keys.ItemsAddress(at.Slot).Bytes()))
	}
	return hashes
}

// newKey is a record of the node's own where there was none, by the hash of its
// storage key; or it is not known which ones are new.
type newKey struct {
	partition uint16
	leaf      uint8
	unknown   bool
	hash      uint64
}

// addKeys is called once the trees show new keys. The caller holds mu, as that of the next
// functions does.
func (ts *trees) addKeys(added []newKey) {
	for _, k := range added {
		ts.noteScannedKey(k)
		known := ts.filtersOf(k.partition)
		if k.unknown {
			known.ResetLeaf(k.leaf, keyfilter.MatchAll)
			continue
		}
		records, _ := ts.leafCountLocked(k.partition, k.leaf)
		known.Add(k.leaf, k.hash, records)
	}
}

func (ts *trees) filtersOf(partition uint16) *keyfilter.Filters {
	known := ts.filters[partition]
	if known == nil {
		known = keyfilter.NewFilters(ts.fresh)
		if ts.filters == nil {
			ts.filters = make(map[uint16]*keyfilter.Filters)
		}
		ts.filters[partition] = known
	}
	return known
}

// leafCountLocked returns how many records all trees have in a leaf, and whether they have
// nothing there.
func (ts *trees) leafCountLocked(partition uint16, leaf uint8) (n int, empty bool) {
	empty = true
	for _, t := range ts.ofPartition(partition) {
		n += int(t.leaves[leaf].Count)
		empty = empty && t.leaves[leaf] == merkle.Leaf{}
	}
	return n, empty
}

// leafCount returns how many records all trees have in a leaf.
func (ts *trees) leafCount(partition uint16, leaf uint8) int {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	n, _ := ts.leafCountLocked(partition, leaf)
	return n
}

// setLeafKeys notes the keys of a leaf, by their hashes, if it is as it was when they were read.
func (ts *trees) setLeafKeys(partition uint16, leaf uint8, was leafSet, hashes []uint64) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if maps.Equal(was, ts.getLeafLocked(partition, leaf)) {
		ts.filtersOf(partition).ReplaceLeaf(leaf, hashes)
	}
}

// mayHold reports whether a leaf may have had a record, by the hash of its storage key,
// and how many it has.
func (ts *trees) mayHold(partition uint16, leaf uint8, hash uint64) (may bool, records int) {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	records, empty := ts.leafCountLocked(partition, leaf)
	return !empty && !ts.filterExcludes(partition, leaf, hash), records
}

// pendingKeys are the keys of a commit that is under way, which the trees do not show yet.
type pendingKeys [256]uint64

// addPending is called before the engine shows new keys to readers.
func (ts *trees) addPending(added []newKey) {
	if len(added) == 0 {
		return
	}
	ts.mu.Lock()
	defer ts.mu.Unlock()
	for _, k := range added {
		ts.pending[k.hash>>6%uint64(len(ts.pending))] |= 1 << (k.hash % 64)
	}
}

// isAbsent reports whether a leaf surely never had a record, by the hash of its storage key,
// and is not about to get one: then there is no need to look for it.
func (ts *trees) isAbsent(partition uint16, leaf uint8, hash uint64) bool {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	return ts.isAbsentLocked(partition, leaf, hash)
}

// isAbsentLocked is never for who holds mu.
func (ts *trees) isAbsentLocked(partition uint16, leaf uint8, hash uint64) bool {
	if ts.pending[hash>>6%uint64(len(ts.pending))]&(1<<(hash%64)) != 0 {
		return false
	}
	return ts.filterExcludes(partition, leaf, hash)
}

// filterExcludes reports whether it is known that a leaf never had a record, by the hash of its
// storage key. The caller holds mu.
func (ts *trees) filterExcludes(partition uint16, leaf uint8, hash uint64) bool {
	if known := ts.filters[partition]; known != nil {
		return !known.Has(leaf, hash)
	}
	return ts.fresh
}

// MayHold reports whether the node may have had a record of its own in a slot in which
// none is found: then [Store.CheckLeaf] tells whether the disk has lost one. It reads
// memory only.
func (s *Store) MayHold(slot kv.Slot) bool {
	may, _ := s.trees.mayHold(slot.Partition, slot.Key.Leaf(), xxhash.Sum64(keys.SlotAddress(slot).Bytes()))
	return may
}

// loadSlotChecked is stored for whoever may fill a slot that is empty. What took the place of a
// record that the disk has lost would pass for all that the node had of the key: so it is
// made sure first that there was none. In a wide leaf that takes too long, and is left to
// [Options.Suspect].
func (r *round) loadSlotChecked(slot kv.Slot, key []byte, repair bool) (entryState, error) {
	found, err := r.loadSlot(slot, key, repair)
	if err != nil || slot.Target != 0 || !found.record.Absent() {
		return found, err
	}
	partition, leaf := slot.Partition, slot.Key.Leaf()
	may, records := r.s.trees.mayHold(partition, leaf, xxhash.Sum64(key))
	switch {
	case !may:
		return found, nil
	case records > keyfilter.LargeLeaf:
		r.s.reportSuspect(partition, leaf, false)
		return found, nil
	}
	err = r.s.checkLeaf(partition, leaf)
	if !errors.Is(err, ErrLeaf) {
		return found, err
	}
	if from, to := keys.LeafRange(partition, leaf); !r.s.tryRepair(ErrCorrupt, from, to) || errors.Is(r.s.checkLeaf(partition, leaf), ErrLeaf) {
		r.s.reportSuspect(partition, leaf, true)
		if err := r.rebuildLeaf(partition, leaf); err != nil {
			return entryState{}, err
		}
	}
	return r.loadSlot(slot, key, repair) // it may be there again
}

func (s *Store) reportSuspect(partition uint16, leaf uint8, lost bool) {
	if s.opts.Suspect != nil {
		s.opts.Suspect(partition, leaf, lost)
	}
}
