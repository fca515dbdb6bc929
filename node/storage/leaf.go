package storage

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/internal/keyfilter"
	"github.com/starling-kv/starling/node/storage/keys"
)

// leafSet holds the hashes of one key range (Merkle leaf) of a partition. Records with different replication
// factors are in separate trees, so there is one leaf per factor. Empty leaves are omitted.
type leafSet map[uint8]merkle.Leaf

// digestedRecord is a record together with the canonical encoding from which its digest is computed.
type digestedRecord struct {
	record    kv.Record
	canonical []byte
}

func decodeDigested(payload []byte) (digestedRecord, error) {
	r, err := decodeRecord(payload)
	return digestedRecord{record: r, canonical: kv.Canonical(payload)}, err
}

func decodeOutlined(payload []byte) (digestedRecord, error) {
	canonical := kv.Canonical(payload)
	r, err := kv.DecodeOutline(canonical)
	if err != nil {
		return digestedRecord{}, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return digestedRecord{record: r, canonical: canonical}, nil
}

func (d digestedRecord) digest(key kv.Key) uint64 { return kv.Digest(key, d.canonical) }

// ScanLeaf calls fn with every record of a Merkle leaf and its digest. It gives the same guarantees as
// [Store.ScanPartition].
func (s *Store) ScanLeaf(partition uint16, leaf uint8, fn func(key kv.Key, r kv.Record, digest uint64) error) error {
	return s.ScanLeaves(partition, leaf, leaf, kv.Key{}, fn)
}

// ScanLeaves is like [Store.ScanLeaf] for the Merkle leaves [first, last]. If the key "after" is not zero,
// the scan starts just past it; that key must belong to one of the leaves. If the scan skipped damaged
// records, the error matches [ErrCorrupt] in addition to any error of fn, and [DamagedLeaves] returns their
// leaves.
func (s *Store) ScanLeaves(partition uint16, first, last uint8, after kv.Key, fn digestVisitor) error {
	return s.scanLeaves(partition, first, last, after, decodeDigested, fn)
}

// ScanOutlines is like [Store.ScanLeaves], but decodes only each record's replication factor (NMax) and
// version vector (Clock), which is enough to compare replicas.
func (s *Store) ScanOutlines(partition uint16, first, last uint8, fn digestVisitor) error {
	return s.scanLeaves(partition, first, last, kv.Key{}, decodeOutlined, fn)
}

// ScanEncoded is like [Store.ScanLeaves], but passes the result of [kv.AppendRecord] instead of the digest. fn may retain only that.
func (s *Store) ScanEncoded(partition uint16, first, last uint8, after kv.Key, fn func(kv.Key, *kv.Record, []byte) error) error {
	from, to, err := findLeavesRange(partition, first, last, after)
	if err != nil {
		return err
	}
	var record kv.Record
	decode := func(payload []byte) (encoded []byte, err error) {
		record, err = decodeRecord(payload)
		return kv.Canonical(payload), err
	}
	d, err := scanReadable(s, from, to, decode, func(at keys.Address, encoded []byte) error { return fn(at.Slot.Key, &record, encoded) })
	return errors.Join(err, d.err())
}

type digestVisitor = func(key kv.Key, r kv.Record, digest uint64) error

// findLeavesRange returns the storage keys of the leaves [first, last]. If after is set, they begin behind its record.
func findLeavesRange(partition uint16, first, last uint8, after kv.Key) (from, to []byte, err error) {
	from, _ = keys.LeafRange(partition, first)
	_, to = keys.LeafRange(partition, last)
	if after != (kv.Key{}) {
		if err := keys.CheckKey(after); err != nil {
			return nil, nil, err
		}
		from = append(keys.SlotAddress(kv.Slot{Partition: partition, Key: after}).Bytes(), 0)
	}
	return from, to, nil
}

func (s *Store) scanLeaves(
	partition uint16, first, last uint8, after kv.Key, decode func([]byte) (digestedRecord, error), fn digestVisitor,
) error {
	from, to, err := findLeavesRange(partition, first, last, after)
	if err != nil {
		return err
	}
	d, err := scanReadable(s, from, to, decode, func(at keys.Address, r digestedRecord) error {
		return fn(at.Slot.Key, r.record, r.digest(at.Slot.Key))
	})
	if len(d.keys) == 0 {
		return err
	}
	damaged := &leavesError{error: d.err()}
	for _, key := range d.keys {
		if leaf := keys.LeafOf(key); !slices.Contains(damaged.leaves, leaf) {
			damaged.leaves = append(damaged.leaves, leaf)
		}
	}
	return errors.Join(err, damaged)
}

// leavesError is a scan error that lists the leaves with damaged records.
type leavesError struct {
	error

	leaves []uint8
}

func (e *leavesError) Unwrap() error { return e.error }

// DamagedLeaves returns the leaves in which [Store.ScanLeaves] skipped damaged records, given the error that
// it returned.
func DamagedLeaves(err error) []uint8 {
	if e, ok := errors.AsType[*leavesError](err); ok {
		return e.leaves
	}
	return nil
}

// LeafEmpty reports whether a leaf has no records according to the Merkle trees. It does not read the disk.
func (s *Store) LeafEmpty(partition uint16, leaf uint8) bool {
	return len(s.trees.getLeaf(partition, leaf)) == 0
}

// CheckLeaf compares the records of a leaf with the Merkle trees. It returns nil if they match,
// [ErrLeafMismatch] if they differ or a record is damaged, and another error if the check failed. It is safe
// during writes. It may wait for the commit goroutine, which therefore must not call it.
func (s *Store) CheckLeaf(partition uint16, leaf uint8) error {
	if s.trees.leafCount(partition, leaf) <= keyfilter.LargeLeaf {
		// The trees are updated shortly after a commit becomes visible in the engine, so a mismatch may be
		// transient. It is checked again below.
		if err := s.checkLeaf(partition, leaf); !errors.Is(err, ErrLeafMismatch) {
			return err
		}
	}
	return s.leafChecks.runShared(leafID{partition, leaf}, func() error {
		err := s.checkLeafConcurrently(partition, leaf)
		if from, to := keys.LeafRange(partition, leaf); errors.Is(err, ErrLeafMismatch) && s.tryRepair(ErrCorrupt, from, to) {
			return s.checkLeafConcurrently(partition, leaf)
		}
		return err
	})
}

func (s *Store) checkLeaf(partition uint16, leaf uint8) error {
	r := leafScan{want: s.trees.getLeaf(partition, leaf)}
	r.got, r.damage, r.err = s.readLeaf(partition, leaf, func(at keys.Address) error {
		r.hashes = appendHashes(r.hashes, at)
		return nil
	})
	if err := r.verify(partition, leaf); err != nil {
		return err
	}
	s.trees.setLeafKeys(partition, leaf, r.want, r.hashes)
	return nil
}

// readLeaf recomputes one leaf of each of a partition's Merkle trees from the readable records on disk, and
// calls visit for each record. An error of visit ends the scan.
func (s *Store) readLeaf(partition uint16, leaf uint8, visit func(keys.Address) error) (leafSet, scanDamage, error) {
	from, to := keys.LeafRange(partition, leaf)
	sets, d, err := s.readLeaves(from, to, visit)
	return sets[leaf], d, err
}

func ignoreAddress(keys.Address) error { return nil }

// readLeaves is like readLeaf for all leaves in a key range, which must lie within one partition.
func (s *Store) readLeaves(from, to []byte, visit func(keys.Address) error) (map[uint8]leafSet, scanDamage, error) {
	sets := make(map[uint8]leafSet)
	d, err := scanReadable(s, from, to, decodeDigested, func(at keys.Address, r digestedRecord) error {
		leaf, nmax := at.Slot.Key.Leaf(), r.record.NMax
		if sets[leaf] == nil {
			sets[leaf] = make(leafSet)
		}
		sets[leaf][nmax] = sets[leaf][nmax].Apply(merkle.Delta{Sum: r.digest(at.Slot.Key), Count: 1})
		return visit(at)
	})
	return sets, d, err
}

// RebuildLeaf queues a task that recomputes a leaf of the Merkle trees from its readable records. The task
// also deletes entries whose storage key is damaged, because no write would ever replace them. If RebuildLeaf
// returns nil, done is called exactly once, as for an [Update]. Otherwise nothing happens.
func (s *Store) RebuildLeaf(partition uint16, leaf uint8, done func(error)) error {
	run := func(r *round) (bool, error) { return true, r.rebuildLeaf(partition, leaf) }
	return s.queue.put(task{run: run, done: done})
}

// rebuildLeaf recomputes and reindexes a leaf from its readable records, marks it as damaged, and adds the
// corrections of the Merkle trees to the round.
func (r *round) rebuildLeaf(partition uint16, leaf uint8) error {
	r.flush(false) // commit the pending batch, so that the Merkle trees match the engine
	if r.err != nil {
		return r.err
	}
	found, d, err := r.s.readLeaf(partition, leaf, ignoreAddress)
	if err != nil {
		return err
	}
	known, err := r.isMarkedDamaged(partition, leaf)
	if err != nil {
		return err
	}
	// Decide whether this is newly found damage. It is not if the leaf is already marked as damaged and has
	// lost no further records since its last rebuild.
	lost := !known || !maps.Equal(found, r.s.trees.getLeaf(partition, leaf))
	if lost {
		r.forgetCached() // the caches may still hold records that the disk has lost
	}
	if err := r.reindexLeaves(leafID{partition, leaf}, leafID{partition, leaf}); err != nil || !lost {
		return err
	}
	for _, key := range d.keys {
		if _, err := keys.ParseAddress(key); err != nil {
			r.batch.Delete(key)
		}
	}
	r.s.counts.rebuilt.Add(1)
	r.s.trees.noteLosses([]leafID{{partition, leaf}})
	r.markDamaged(partition, leaf)
	r.newKeys = append(r.newKeys, newKey{partition: partition, leaf: leaf, unknown: true})
	r.deltas = append(r.deltas, correctionDeltas(partition, leaf, r.s.trees.getLeaf(partition, leaf), found)...)
	return nil
}

// forgetCached empties the caches after records have changed without a commit.
func (r *round) forgetCached() {
	r.losses++
	r.s.unreported.Add(1)
	r.written.reset()
	r.s.cache.Reset()
	r.s.live.Reset()
	r.s.segments.Reset()
	r.s.recent.forgetAll()
}

// correctionDeltas returns the changes that make a Merkle leaf match its records. It takes the leaf's current
// state in the trees (have) and the state computed from the records (found).
func correctionDeltas(partition uint16, leaf uint8, have, found leafSet) []merkle.Delta {
	all := make(leafSet)
	maps.Copy(all, have)
	maps.Copy(all, found)
	var out []merkle.Delta
	for _, nmax := range slices.Sorted(maps.Keys(all)) {
		if have[nmax] != found[nmax] {
			out = append(out, merkle.Between(merkle.ID{Partition: partition, NMax: nmax}, leaf, have[nmax], found[nmax]))
		}
	}
	return out
}

// Reading a Merkle leaf that holds a large collection takes a long time. The code below compares such a leaf
// with its records while writes continue, without mistaking those writes for damage. Concurrent checks of one
// leaf share one scan.

// leafChecks tracks the Merkle leaves that are being compared with their records on disk, so that concurrent
// callers can share one scan. It is safe for concurrent use.
type leafChecks struct {
	mu      sync.Mutex
	running map[leafID]*leafCheck
}

// leafCheck is a running comparison of one Merkle leaf with its records on disk.
type leafCheck struct {
	done chan struct{}
	err  error // result of the comparison; valid once done is closed
}

// runShared runs check and returns its result. If the leaf is already being checked, it waits for that
// check's result instead.
func (c *leafChecks) runShared(id leafID, check func() error) error {
	c.mu.Lock()
	running, shared := c.running[id]
	if !shared {
		if c.running == nil {
			c.running = make(map[leafID]*leafCheck)
		}
		running = &leafCheck{done: make(chan struct{})}
		c.running[id] = running
	}
	c.mu.Unlock()
	if shared {
		<-running.done
		return running.err
	}
	running.err = check()
	c.mu.Lock()
	delete(c.running, id)
	c.mu.Unlock()
	close(running.done)
	return running.err
}

// leafScan holds the result of scanning a leaf's records (got), and the state of the leaf in the Merkle trees
// when the scan began (want).
type leafScan struct {
	want, got leafSet
	hashes    []uint64
	damage    scanDamage
	err       error
}

// checkLeafConcurrently compares a leaf of the Merkle trees with its records, taking both from the same point
// in time. Writes continue during the scan.
func (s *Store) checkLeafConcurrently(partition uint16, leaf uint8) error {
	var r leafScan
	ended := make(chan struct{})
	err := s.runTask(task{run: func(*round) (bool, error) {
		// This task runs in the commit goroutine, so no commit is in progress and the trees match the disk.
		// The scan reads a snapshot, so commits can resume as soon as the scan has started.
		r.want = s.trees.beginLeafScan(partition, leaf)
		begun := make(chan struct{})
		begin := sync.OnceFunc(func() { close(begun) })
		go func() {
			defer close(ended)
			defer begin()
			r.got, r.damage, r.err = s.readLeaf(partition, leaf, func(at keys.Address) error {
				begin()
				r.hashes = appendHashes(r.hashes, at)
				return s.filters.checkStopped() // Close must not wait for millions of records
			})
		}()
		<-begun
		return false, nil
	}})
	if err != nil {
		return err
	}
	<-ended
	if err = r.verify(partition, leaf); err != nil {
		r.hashes = nil
	}
	s.trees.endLeafScan(partition, leaf, r.hashes)
	return err
}

// verify returns [ErrLeafMismatch] if the scanned records are damaged or do not match the Merkle trees.
func (r *leafScan) verify(partition uint16, leaf uint8) error {
	var err error
	switch {
	case errors.Is(r.err, ErrCorrupt) || errors.Is(r.err, ErrFormat):
		err = fmt.Errorf("%w: %w", ErrLeafMismatch, r.err)
	case r.err != nil:
		err = r.err
	case len(r.damage.keys) > 0:
		err = fmt.Errorf("%w: %w", ErrLeafMismatch, r.damage.err())
	case !maps.Equal(r.got, r.want):
		err = fmt.Errorf("%w: by n_max, the tree has %v but the records give %v", ErrLeafMismatch, r.want, r.got)
	default:
		return nil
	}
	return fmt.Errorf("leaf %d of partition %d: %w", leaf, partition, err)
}

// beginLeafScan returns the current state of a Merkle leaf. Until endLeafScan, the keys that writes add to
// the leaf are collected for its new Bloom filter.
func (ts *trees) beginLeafScan(partition uint16, leaf uint8) leafSet {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if ts.scans == nil {
		ts.scans = make(map[leafID][]newKey)
	}
	ts.scans[leafID{partition, leaf}] = nil
	return ts.getLeafLocked(partition, leaf)
}

// endLeafScan rebuilds the Bloom filter of a leaf from the key hashes that the scan found, plus the keys
// added during the scan. If hashes is empty, the leaf's keys are unknown and the filter is left as it is.
func (ts *trees) endLeafScan(partition uint16, leaf uint8, hashes []uint64) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	id := leafID{partition, leaf}
	since := ts.scans[id]
	delete(ts.scans, id)
	if len(hashes) == 0 {
		return
	}
	for _, k := range since {
		if k.unknown {
			return
		}
		hashes = append(hashes, k.hash)
	}
	ts.filtersOf(partition).ReplaceLeaf(leaf, hashes)
}

// noteScannedKey remembers a new key if its Merkle leaf is being scanned, so that the Bloom filter built from
// the scan includes it. ts.mu must be held.
func (ts *trees) noteScannedKey(k newKey) {
	id := leafID{k.partition, k.leaf}
	if since, ok := ts.scans[id]; ok {
		ts.scans[id] = append(since, k)
	}
}
