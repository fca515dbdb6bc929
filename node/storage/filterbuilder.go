package storage

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/internal/keyfilter"
	"github.com/starling-kv/starling/node/storage/keys"
)

const (
	// maxPartitions is the number of partitions that storage keys can name.
	maxPartitions = 1 << 16
	// Once per filterCheckInterval, the builder examines the partitions that have gained filterCheckKeys keys.
	filterCheckInterval = 5 * time.Second
	filterCheckKeys     = 64
	// filterStepRecords is about how many records of small leaves one scan reads.
	filterStepRecords = 2048
	// The builder pauses for as long as it has worked, and busyPauseFactor times as long on a busy node.
	busyPauseFactor = 4
)

// filterBuilder rebuilds the Bloom filters that match too many keys: all of them after Open, and later those that removed
// keys have filled. Without a useful filter, each request looks up collections and receipts that do not exist.
//
// A filter is replaced only if the scanned records match the Merkle trees. Otherwise a record that the disk has lost would
// pass for one that never existed.
type filterBuilder struct {
	backgroundJob

	damaged map[leafID]bool // leaves that did not match their trees; the scrub rebuilds their filters
	worked  time.Duration   // time spent on scans since the last pause
}

func (b *filterBuilder) start() {
	if b.s.opts.RebuildFilters {
		b.running.Go(b.run)
	}
}

func (b *filterBuilder) run() {
	for p := b.skipEmptyPartitions(0); p < maxPartitions && b.checkStopped() == nil; p = b.skipEmptyPartitions(p + 1) {
		b.rebuildPartition(uint16(p))
	}
	for b.sleepFor(filterCheckInterval) {
		for _, p := range b.s.trees.takeGrownPartitions() {
			b.rebuildPartition(p)
		}
	}
}

// skipEmptyPartitions returns the first partition from p on that may have records, or maxPartitions. It records that
// the skipped ones are empty. It asks the engine too, because the disk may have lost a partition's saved trees.
func (b *filterBuilder) skipEmptyPartitions(p int) int {
	stored, ok := b.findStoredPartition(p)
	ts := &b.s.trees
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if !ok && p >= len(ts.partitions) {
		return maxPartitions // the remaining partitions stay unknown
	}
	for p < stored && len(ts.ofPartition(uint16(p))) == 0 && ts.filters[uint16(p)] == nil {
		p++
	}
	if ts.emptyBelow = max(ts.emptyBelow, p); p < maxPartitions {
		ts.filtersOf(uint16(p)) // without filters, the partition would count as empty after the next call
	}
	return p
}

// findStoredPartition returns the first partition from p on in which the engine has a record, or maxPartitions. If that
// record is unreadable, it returns p and false.
func (b *filterBuilder) findStoredPartition(p int) (stored int, ok bool) {
	stored = maxPartitions
	from, _ := keys.PartitionRange(uint16(p))
	_, to := keys.SpaceRecord.Range()
	err := b.s.engine.Scan(from, to, func(key, envelope []byte) error {
		at, _, err := b.s.decodeEntry(key, envelope)
		stored = int(at.Slot.Partition)
		return cmp.Or(err, errStopScan)
	})
	if err != nil && !errors.Is(err, errStopScan) {
		return p, false
	}
	return stored, true
}

// takeGrownPartitions returns the partitions that have gained enough keys since it last returned them.
func (ts *trees) takeGrownPartitions() (grown []uint16) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	for p, filters := range ts.filters {
		if filters.added >= filterCheckKeys {
			grown, filters.added = append(grown, p), 0
		}
	}
	slices.Sort(grown)
	return grown
}

// rebuildPartition rebuilds those filters of a partition that need it.
func (b *filterBuilder) rebuildPartition(partition uint16) {
	for first := 0; first < merkle.Leaves && b.checkStopped() == nil; {
		leaves := b.chooseLeaves(partition, first)
		if len(leaves) == 0 {
			return
		}
		first = int(leaves[len(leaves)-1]) + 1
		begun := time.Now()
		if len(leaves) > 1 {
			leaves = b.rebuildTogether(partition, leaves)
		}
		for _, leaf := range leaves {
			if errors.Is(b.s.CheckLeaf(partition, leaf), ErrLeafMismatch) { // unlike a shared scan, it allows for concurrent writes
				b.damaged[leafID{partition, leaf}] = true
			}
		}
		b.pauseAfter(time.Since(begun))
	}
}

// chooseLeaves returns the next leaves whose filters need a rebuild. They are either one large
// leaf, or small ones that lie close enough together for one scan.
func (b *filterBuilder) chooseLeaves(partition uint16, first int) (leaves []uint8) {
	ts := &b.s.trees
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	for i, records, gap := first, 0, 0; i < merkle.Leaves && records < filterStepRecords; i++ {
		id := leafID{partition, uint8(i)}
		n, _ := ts.leafCountLocked(partition, id.leaf)
		switch {
		case !ts.filters[partition].NeedsRebuild(id.leaf, n):
			delete(b.damaged, id)
			gap += n
		case b.damaged[id]:
			gap += n
		case len(leaves) > 0 && (gap > seekRecords || n > keyfilter.LargeLeaf):
			return leaves
		case n > keyfilter.LargeLeaf:
			return []uint8{id.leaf}
		default:
			leaves, records, gap = append(leaves, id.leaf), records+n, 0
		}
	}
	return leaves
}

// rebuildTogether rebuilds the filters of several leaves with one scan. It returns the leaves for which that has failed,
// because of a concurrent write or damage.
func (b *filterBuilder) rebuildTogether(partition uint16, leaves []uint8) (failed []uint8) {
	from, _ := keys.LeafRange(partition, leaves[0])
	_, to := keys.LeafRange(partition, leaves[len(leaves)-1])
	var hashes [merkle.Leaves][]uint64
	found, damage, err := b.s.readLeaves(from, to, func(at keys.Address) error {
		leaf := at.Slot.Key.Leaf()
		hashes[leaf] = appendHashes(hashes[leaf], at)
		return nil
	})
	if err != nil || len(damage.keys) > 0 {
		return leaves
	}
	return slices.DeleteFunc(leaves, func(leaf uint8) bool { return b.s.trees.setLeafKeys(partition, leaf, found[leaf], hashes[leaf]) })
}

// pauseAfter leaves the processor and the disk to requests, in proportion to the time that the scans take.
func (b *filterBuilder) pauseAfter(scan time.Duration) {
	if b.worked += scan; b.worked < stepPause {
		return
	}
	if b.isNodeBusy() {
		b.worked *= busyPauseFactor
	}
	b.sleepFor(b.worked)
	b.worked = 0
}
