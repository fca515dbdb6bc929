package storage

import (
	"errors"
	"maps"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/internal/keyfilter"
	"github.com/starling-kv/starling/node/storage/keys"
)

// appendHashes appends the hashes that represent a record in a Bloom filter. The first is the hash of the
// record's storage key. A collection item gets a second hash, which stands for the collection as a whole. Consecutive
// items of a collection share that hash.
func appendHashes(hashes []uint64, at keys.Address) []uint64 {
	if at.Slot.Key.Kind == 0 {
		return append(hashes, xxhash.Sum64(at.Bytes()))
	}
	collection := xxhash.Sum64(keys.ItemsAddress(at.Slot).Bytes())
	if last := len(hashes) - 1; last >= 0 && hashes[last] == collection {
		hashes = hashes[:last]
	}
	return append(hashes, xxhash.Sum64(at.Bytes()), collection)
}

// newKey identifies a new record that must be added to the Bloom filter of its Merkle leaf. If unknown is
// set, the key's hash is not available, so the filter must match every key from then on.
type newKey struct {
	partition uint16
	leaf      uint8
	unknown   bool
	hash      uint64
}

// addKeys adds new storage keys to the Bloom filters of their Merkle leaves. The Merkle trees must already be
// updated, and ts.mu must be held.
func (ts *trees) addKeys(added []newKey) {
	for _, k := range added {
		ts.noteScannedKey(k)
		filters := ts.filtersOf(k.partition)
		filters.added++
		if k.unknown {
			filters.ResetLeaf(k.leaf, keyfilter.MatchAll)
			continue
		}
		records, _ := ts.leafCountLocked(k.partition, k.leaf)
		filters.Add(k.leaf, k.hash, records)
	}
}

// partitionFilters holds the Bloom filters of one partition.
type partitionFilters struct {
	*keyfilter.Filters

	added int // keys added since the [filterBuilder] last examined the filters
}

func (ts *trees) filtersOf(partition uint16) *partitionFilters {
	filters := ts.filters[partition]
	if filters == nil {
		filters = &partitionFilters{Filters: keyfilter.NewFilters(ts.isKnownEmpty(partition), ts.filterBudget)}
		if ts.filters == nil {
			ts.filters = make(map[uint16]*partitionFilters)
		}
		ts.filters[partition] = filters
	}
	return filters
}

// leafCountLocked returns the number of records in a leaf, summed over all Merkle trees of the partition, and
// whether the leaf is empty in all of them. ts.mu must be held.
func (ts *trees) leafCountLocked(partition uint16, leaf uint8) (n int, empty bool) {
	empty = true
	for _, t := range ts.ofPartition(partition) {
		n += int(t.leaves[leaf].Count)
		empty = empty && t.leaves[leaf] == merkle.Leaf{}
	}
	return n, empty
}

// leafCount returns the number of records in a leaf, summed over all Merkle trees of the partition.
func (ts *trees) leafCount(partition uint16, leaf uint8) int {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	n, _ := ts.leafCountLocked(partition, leaf)
	return n
}

// setLeafKeys rebuilds the Bloom filter of a Merkle leaf from the hashes of its keys. The argument "was" is
// the leaf's state at the time the keys were read. If the leaf has changed since, setLeafKeys does nothing and
// returns false.
func (ts *trees) setLeafKeys(partition uint16, leaf uint8, was leafSet, hashes []uint64) bool {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if !maps.Equal(was, ts.getLeafLocked(partition, leaf)) {
		return false
	}
	ts.filtersOf(partition).ReplaceLeaf(leaf, hashes)
	return true
}

// mayHold reports whether, according to its Bloom filter, a Merkle leaf may ever have contained the storage
// key with the given hash. It also returns the number of records in the leaf.
func (ts *trees) mayHold(partition uint16, leaf uint8, hash uint64) (may bool, records int) {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	records, empty := ts.leafCountLocked(partition, leaf)
	return !empty && !ts.filterExcludes(partition, leaf, hash), records
}

// pendingKeys is a small Bloom filter of the keys that the commit in progress creates. The main Bloom filters
// are updated only after the commit, and until then would wrongly report these keys as absent.
type pendingKeys [256]uint64

// addPending records the keys that the commit in progress creates, so that readers do not treat them as
// absent. It must be called before the engine makes the keys visible.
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

// isAbsent reports whether the storage key with the given hash certainly does not exist: its Merkle leaf has
// never contained it, and the commit in progress does not add it. A reader can then skip the engine lookup.
func (ts *trees) isAbsent(partition uint16, leaf uint8, hash uint64) bool {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	return ts.isAbsentLocked(partition, leaf, hash)
}

// isAbsentLocked is like isAbsent, but ts.mu must be held.
func (ts *trees) isAbsentLocked(partition uint16, leaf uint8, hash uint64) bool {
	if ts.pending[hash>>6%uint64(len(ts.pending))]&(1<<(hash%64)) != 0 {
		return false
	}
	return ts.filterExcludes(partition, leaf, hash)
}

// filterExcludes reports whether a leaf's Bloom filter rules out the storage key with the given hash. ts.mu
// must be held.
func (ts *trees) filterExcludes(partition uint16, leaf uint8, hash uint64) bool {
	if filters := ts.filters[partition]; filters != nil {
		return !filters.Has(leaf, hash)
	}
	return ts.isKnownEmpty(partition)
}

// isKnownEmpty reports whether a partition without filters has no records.
//
// It must not be inlined. If Go 1.27.5 on amd64 has to repeat this comparison after a call, it keeps only 16 bits of emptyBelow.
//
//go:noinline
func (ts *trees) isKnownEmpty(partition uint16) bool { return int(partition) < ts.emptyBelow }

// mayHaveItems reports whether a local item's collection may be stored, or be in the batch. It does not read the disk.
func (r *round) mayHaveItems(item kv.Slot) bool {
	key := keys.ItemsAddress(item).Bytes()
	hash := xxhash.Sum64(key)
	return !r.s.trees.isAbsent(item.Partition, keys.LeafOf(key), hash) ||
		slices.ContainsFunc(r.newKeys, func(k newKey) bool { return k.unknown || k.hash == hash })
}

// MayHold reports whether a read that has just found no record in slot may have missed one that the disk has lost. If so,
// [Store.CheckLeaf] can tell. MayHold does not read the disk.
func (s *Store) MayHold(slot kv.Slot) bool {
	may, _ := s.mayHaveLost(slot.Partition, keys.SlotAddress(slot).Bytes())
	return may
}

// mayHaveLost is [Store.MayHold] for a storage key. If may is true, records is the size of the key's leaf.
func (s *Store) mayHaveLost(partition uint16, key []byte) (may bool, records int) {
	// The order matters: a loss is noted in the trees before the engine forgets its range.
	if s.checker != nil && !s.checker.IsUnverified(key) && !s.trees.hadLoss(leafID{partition, keys.LeafOf(key)}) {
		return false, 0
	}
	return s.trees.mayHold(partition, keys.LeafOf(key), xxhash.Sum64(key))
}

// loadSlotChecked loads a record that the caller may overwrite. If the record is missing, the disk may have
// lost it, and a new record would hide that loss. Unless [Store.MayHold] rules that out, loadSlotChecked checks that
// the key's Merkle leaf still matches the records on disk. A leaf that is too large for a quick check is reported to
// [Options.OnSuspect] instead.
func (r *round) loadSlotChecked(slot kv.Slot, key []byte, repair bool) (entryState, error) {
	found, err := r.loadSlot(slot, key, repair)
	if err != nil || slot.Target != 0 || !found.record.Absent() {
		return found, err
	}
	partition, leaf := slot.Partition, slot.Key.Leaf()
	may, records := r.s.mayHaveLost(partition, key)
	switch {
	case !may:
		return found, nil
	case records > keyfilter.LargeLeaf:
		r.s.reportSuspect(partition, leaf, false)
		return found, nil
	}
	err = r.s.checkLeaf(partition, leaf)
	if !errors.Is(err, ErrLeafMismatch) {
		return found, err
	}
	from, to := keys.LeafRange(partition, leaf)
	if !r.s.tryRepair(ErrCorrupt, from, to) || errors.Is(r.s.checkLeaf(partition, leaf), ErrLeafMismatch) {
		r.s.reportSuspect(partition, leaf, true)
		if err := r.rebuildLeaf(partition, leaf); err != nil {
			return entryState{}, err
		}
	}
	return r.loadSlot(slot, key, repair) // the repair may have restored the record
}

func (s *Store) reportSuspect(partition uint16, leaf uint8, lost bool) {
	if s.opts.OnSuspect != nil {
		s.opts.OnSuspect(partition, leaf, lost)
	}
}
