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

// leafSet is one leaf of the trees of a partition, by n_max, without those that
// are empty.
type leafSet map[uint8]merkle.Leaf

// digestedRecord is a record with what its digest is made of.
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

// ScanLeaf calls fn with every record of a leaf and with its digest, with the
// same promises as [Store.ScanPartition].
func (s *Store) ScanLeaf(partition uint16, leaf uint8, fn func(key kv.Key, r kv.Record, digest uint64) error) error {
	return s.ScanLeaves(partition, leaf, leaf, kv.Key{}, fn)
}

// ScanLeaves does so with the leaves from first to last, whose records are
// contiguous, from the record that comes after a key of theirs; from their first
// one if that is zero. If damaged records were left out before fn failed, the
// error matches [ErrCorrupt] as well as fn's, and [DamagedLeaves] tells where they are.
func (s *Store) ScanLeaves(partition uint16, first, last uint8, after kv.Key, fn digestVisitor) error {
	return s.scanLeaves(partition, first, last, after, decodeDigested, fn)
}

// ScanOutlines is ScanLeaves for who compares replicas: of the records fn gets NMax and
// Clock alone.
func (s *Store) ScanOutlines(partition uint16, first, last uint8, fn digestVisitor) error {
	return s.scanLeaves(partition, first, last, kv.Key{}, decodeOutlined, fn)
}

type digestVisitor = func(key kv.Key, r kv.Record, digest uint64) error

func (s *Store) scanLeaves(
	partition uint16, first, last uint8, after kv.Key, decode func([]byte) (digestedRecord, error), fn digestVisitor,
) error {
	from, _ := keys.LeafRange(partition, first)
	_, to := keys.LeafRange(partition, last)
	if after != (kv.Key{}) {
		if err := keys.CheckKey(after); err != nil {
			return err
		}
		from = append(keys.SlotAddress(kv.Slot{Partition: partition, Key: after}).Bytes(), 0)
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

// leavesError says in which leaves records are damaged.
type leavesError struct {
	error

	leaves []uint8
}

func (e *leavesError) Unwrap() error { return e.error }

// DamagedLeaves returns the leaves in which records were left out, according to an error
// of [Store.ScanLeaves].
func DamagedLeaves(err error) []uint8 {
	if e, ok := errors.AsType[*leavesError](err); ok {
		return e.leaves
	}
	return nil
}

// LeafEmpty reports whether the trees have no record in a leaf, without a look
// at the disk.
func (s *Store) LeafEmpty(partition uint16, leaf uint8) bool {
	return len(s.trees.getLeaf(partition, leaf)) == 0
}

// CheckLeaf compares the records of a leaf with the trees. It returns nil if
// they agree, [ErrLeaf] if they do not or if a record is damaged, and any other
// error if that could not be found out. It is safe beside writes: only where
// they interfere it begins in its turn among them, so that it must not be
// called by the committing goroutine.
func (s *Store) CheckLeaf(partition uint16, leaf uint8) error {
	if s.trees.leafCount(partition, leaf) <= keyfilter.LargeLeaf {
		// The trees follow a commit a moment after the engine shows it: what differs is
		// looked at again.
		if err := s.checkLeaf(partition, leaf); !errors.Is(err, ErrLeaf) {
			return err
		}
	}
	return s.leafChecks.runShared(leafID{partition, leaf}, func() error {
		err := s.checkLeafConcurrently(partition, leaf)
		if from, to := keys.LeafRange(partition, leaf); errors.Is(err, ErrLeaf) && s.tryRepair(ErrCorrupt, from, to) {
			return s.checkLeafConcurrently(partition, leaf)
		}
		return err
	})
}

func (s *Store) checkLeaf(partition uint16, leaf uint8) error {
	r := leafScan{want: s.trees.getLeaf(partition, leaf)}
	r.got, r.damage, r.err = s.readLeaf(partition, leaf, func(at keys.Address) { r.hashes = appendHashes(r.hashes, at) })
	if err := r.verify(partition, leaf); err != nil {
		return err
	}
	s.trees.setLeafKeys(partition, leaf, r.want, r.hashes)
	return nil
}

// readLeaf makes a leaf of all trees of a partition from the records that can
// be read, and calls met with each.
func (s *Store) readLeaf(partition uint16, leaf uint8, visit func(keys.Address)) (leafSet, scanDamage, error) {
	from, to := keys.LeafRange(partition, leaf)
	sets, d, err := s.readLeaves(from, to, visit)
	return sets[leaf], d, err
}

func ignoreAddress(keys.Address) {}

// readLeaves does so for all leaves in a range of storage keys that does not
// leave a partition.
func (s *Store) readLeaves(from, to []byte, visit func(keys.Address)) (map[uint8]leafSet, scanDamage, error) {
	sets := make(map[uint8]leafSet)
	d, err := scanReadable(s, from, to, decodeDigested, func(at keys.Address, r digestedRecord) error {
		visit(at)
		leaf, nmax := at.Slot.Key.Leaf(), r.record.NMax
		if sets[leaf] == nil {
			sets[leaf] = make(leafSet)
		}
		sets[leaf][nmax] = sets[leaf][nmax].Apply(merkle.Delta{Sum: r.digest(at.Slot.Key), Count: 1})
		return nil
	})
	return sets, d, err
}

// RebuildLeaf makes a leaf of all trees of a partition anew from the records
// that can be read, and removes what has no key of a record: a damaged one became
// that, which nobody would ever replace. An error says that nothing will happen; done is called once
// otherwise, as that of an [Update] is.
func (s *Store) RebuildLeaf(partition uint16, leaf uint8, done func(error)) error {
	run := func(r *round) (bool, error) { return true, r.rebuildLeaf(partition, leaf) }
	return s.queue.put(task{run: run, done: done})
}

// rebuildLeaf adds to the round what is wrong with a leaf of the trees.
func (r *round) rebuildLeaf(partition uint16, leaf uint8) error {
	r.flush(false) // so that trees and engine are of one moment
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
	lost := !known || !maps.Equal(found, r.s.trees.getLeaf(partition, leaf)) // since it was noted
	if lost {
		// What was read from the cache may be what the disk has lost.
		r.losses++
		r.written.reset()
		r.s.cache.Reset()
		r.s.live.Reset()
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
	r.markDamaged(partition, leaf)
	r.newKeys = append(r.newKeys, newKey{partition: partition, leaf: leaf, unknown: true})
	r.deltas = append(r.deltas, correctionDeltas(partition, leaf, r.s.trees.getLeaf(partition, leaf), found)...)
	return nil
}

// correctionDeltas returns the deltas that turn what the trees have of a leaf into
// what was found.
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

// A leaf that holds a large collection takes long to read: writes neither wait for that
// nor keep it from an end, and whoever else wants to know waits for the one who reads.

// leafChecks are the leaves that are being compared with their records. It is safe for
// concurrent use.
type leafChecks struct {
	mu      sync.Mutex
	running map[leafID]*leafCheck
}

// leafCheck is one comparison.
type leafCheck struct {
	done chan struct{}
	err  error // once that is closed
}

// runShared runs check unless it is under way, and returns what it came to.
func (c *leafChecks) runShared(id leafID, check func() error) error {
	c.mu.Lock()
	c2, joins := c.running[id]
	if !joins {
		if c.running == nil {
			c.running = make(map[leafID]*leafCheck)
		}
		c2 = &leafCheck{done: make(chan struct{})}
		c.running[id] = c2
	}
	c.mu.Unlock()
	if joins {
		<-c2.done
		return c2.err
	}
	c2.err = check()
	c.mu.Lock()
	delete(c.running, id)
	c.mu.Unlock()
	close(c2.done)
	return c2.err
}

// leafScan is a scan of a leaf, and what its trees had when it began.
type leafScan struct {
	want, got leafSet
	hashes    []uint64
	damage    scanDamage
	err       error
}

// checkLeafConcurrently compares a leaf with its records as both were at one moment, while writes go
// on.
func (s *Store) checkLeafConcurrently(partition uint16, leaf uint8) error {
	var r leafScan
	ended := make(chan struct{})
	err := s.runTask(task{run: func(*round) (bool, error) {
		// Between two commits trees and engine agree, and a scan shows the moment of its
		// beginning.
		r.want = s.trees.beginLeafScan(partition, leaf)
		begun := make(chan struct{})
		begin := sync.OnceFunc(func() { close(begun) })
		go func() {
			defer close(ended)
			defer begin()
			r.got, r.damage, r.err = s.readLeaf(partition, leaf, func(at keys.Address) {
				begin()
				r.hashes = appendHashes(r.hashes, at)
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

// verify returns [ErrLeaf] if the records are not what the trees say.
func (r *leafScan) verify(partition uint16, leaf uint8) error {
	name := fmt.Sprintf("leaf %d of partition %d", leaf, partition)
	switch {
	case errors.Is(r.err, ErrCorrupt) || errors.Is(r.err, ErrFormat):
		return fmt.Errorf("%s: %w: %w", name, ErrLeaf, r.err)
	case r.err != nil:
		return fmt.Errorf("%s: %w", name, r.err)
	case len(r.damage.keys) > 0:
		return fmt.Errorf("%s: %w: %w", name, ErrLeaf, r.damage.err())
	case !maps.Equal(r.got, r.want):
		return fmt.Errorf("%s: %w: the tree has %v by n_max, the records make %v", name, ErrLeaf, r.want, r.got)
	}
	return nil
}

// beginLeafScan returns a leaf of the trees, and has the keys noted that it gets from then on,
// until studied is called.
func (ts *trees) beginLeafScan(partition uint16, leaf uint8) leafSet {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if ts.scans == nil {
		ts.scans = make(map[leafID][]newKey)
	}
	ts.scans[leafID{partition, leaf}] = nil
	return ts.getLeafLocked(partition, leaf)
}

// endLeafScan makes known the keys that were in a leaf when its study began, by their hashes,
// and those that came since. None says that it is not known which there were.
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

// noteScannedKey notes new keys of leaves that are being read. mu is held.
func (ts *trees) noteScannedKey(k newKey) {
	id := leafID{k.partition, k.leaf}
	if since, ok := ts.scans[id]; ok {
		ts.scans[id] = append(since, k)
	}
}
