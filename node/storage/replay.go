package storage

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/keys"
)

// loadTrees restores the Merkle trees from their last checkpoint and the [journal] of later changes. It runs
// before the commit goroutine starts.
//
// It reads records only to rebuild what it cannot restore. If a journal entry is missing, it rebuilds the
// leaves that may be affected. It rebuilds all trees if the checkpoint or journal is damaged, uses another
// hash version, or was partly lost by the engine (the argument lost).
func (s *Store) loadTrees(lost bool) error {
	l := treeLoader{s: s, pageEntry: make(map[merkle.ID]uint64), suspect: make(map[leafID]struct{})}
	if err := l.readAll(); err != nil {
		return err
	}
	if lost {
		l.damage = cmp.Or(l.damage, ErrCorrupt)
	}
	switch {
	case l.damage != nil:
		if err := l.rebuildAll(); err != nil {
			return err
		}
		s.index.invalidate() // the transactions that write the Merkle trees also write the key index, so rebuild it too
	case l.gap:
		if err := l.rebuildSuspect(); err != nil {
			return err
		}
	default:
		return nil
	}
	// Save the rebuilt Merkle trees now, or every later startup would have to repeat the rebuild, for more
	// leaves each time. If the disk is too full to save them, start anyway.
	err := s.checkpointAll()
	if err == nil {
		r := round{s: s}
		r.flush(true)
		err = r.err
	}
	if errors.Is(err, ErrDiskFull) {
		return nil
	}
	return err
}

// treeLoader holds the state of restoring the Merkle trees during Open.
type treeLoader struct {
	s         *Store
	mark      uint64               // all checkpointed trees include the journal entries up to this number
	pageEntry map[merkle.ID]uint64 // for each checkpointed tree, the last journal entry that it includes

	expected uint64 // expected number of the next journal entry to replay
	damage   error  // why the checkpoint and the journal cannot be used, or nil
	gap      bool   // a journal entry is missing
	suspect  map[leafID]struct{}
}

func (l *treeLoader) readAll() error {
	if err := l.readMark(); err != nil {
		return err
	}
	if err := l.scanSpace(keys.SpacePage, l.loadPage); err != nil {
		return err
	}
	j := &l.s.journal
	j.next = l.mark + 1
	for _, lastEntry := range l.pageEntry {
		j.next = max(j.next, lastEntry+1)
	}
	j.first, l.expected = j.next, l.mark+1
	return l.scanSpace(keys.SpaceJournal, l.replayEntry)
}

func (l *treeLoader) readMark() error {
	payload, _, err := l.s.loadPayload(journalMarkAddress, journalMarkAddress.Bytes())
	if err == nil && payload != nil {
		l.mark, err = decodeJournalMark(payload)
	}
	switch {
	case errors.Is(err, ErrCorrupt):
		l.damage = err
		return nil
	case err != nil:
		return fmt.Errorf("%v: %w", journalMarkAddress, err)
	}
	return nil
}

// scanSpace calls fn with every entry of a key space. An unreadable entry, or an error from fn, is recorded
// in l.damage.
func (l *treeLoader) scanSpace(space keys.Space, fn func(keys.Address, []byte) error) error {
	from, to := space.Range()
	return l.s.engine.Scan(from, to, func(key, envelope []byte) error {
		payload, err := keys.Unseal(key, envelope)
		if err != nil {
			l.s.counts.corrupt.Add(1)
			l.noteDamage(key, err)
			return nil
		}
		at, err := keys.ParseAddress(key)
		if err == nil {
			err = fn(at, payload)
		}
		if err != nil {
			l.damage = cmp.Or(l.damage, err)
		}
		return nil
	})
}

// noteDamage records that a saved Merkle tree, or an entry in the journal of tree changes, failed its
// checksum. The next checkpoint cleans up: it overwrites a damaged tree, and deletes a damaged entry.
func (l *treeLoader) noteDamage(key []byte, err error) {
	l.damage = cmp.Or(l.damage, err)
	if at, err := keys.ParseAddress(key); err == nil && at.Space == keys.SpacePage {
		l.s.trees.mutableTree(at.TreeID())
		return
	}
	l.s.journal.damagedKeys = append(l.s.journal.damagedKeys, key)
}

func (l *treeLoader) loadPage(at keys.Address, payload []byte) error {
	lastEntry, leaves, err := decodePage(payload)
	*l.s.trees.mutableTree(at.TreeID()).leaves, l.pageEntry[at.TreeID()] = leaves, lastEntry
	return err
}

// replayEntry applies one journal entry to the trees. It is called in the order of entry numbers.
func (l *treeLoader) replayEntry(at keys.Address, payload []byte) error {
	j := &l.s.journal
	j.first, j.next = min(j.first, at.ID), max(j.next, at.ID+1)
	j.entries++
	j.bytes += len(payload)
	if at.ID > l.mark {
		l.gap = l.gap || at.ID != l.expected
		l.expected = at.ID + 1
	}
	deltas, err := merkle.DecodeDeltas(payload)
	for _, d := range deltas {
		if l.gap {
			l.suspect[leafID{d.Tree.Partition, d.Leaf}] = struct{}{}
		}
		if at.ID > l.pageEntry[d.Tree] {
			l.s.trees.applyDeltas([]merkle.Delta{d})
		}
	}
	return err
}

// rebuildAll recomputes all Merkle trees from the readable records.
func (l *treeLoader) rebuildAll() error {
	ts := &l.s.trees
	ts.clear()
	from, to := keys.SpaceRecord.Range()
	_, err := scanReadable(l.s, from, to, decodeDigested, func(at keys.Address, r digestedRecord) error {
		id := merkle.ID{Partition: at.Slot.Partition, NMax: r.record.NMax}
		ts.applyDeltas([]merkle.Delta{merkle.Added(id, at.Slot.Key.Leaf(), r.digest(at.Slot.Key))})
		return nil
	})
	for _, list := range ts.partitions {
		l.s.counts.rebuilt.Add(uint64(len(list) * merkle.Leaves))
	}
	return err
}

// rebuildSuspect recomputes Merkle leaves from their records after a crash has left a gap in the journal. The
// entries after the gap cannot be replayed safely, so it recomputes every leaf that they mention.
func (l *treeLoader) rebuildSuspect() error {
	ids := slices.SortedFunc(maps.Keys(l.suspect), leafID.compare)
	for len(ids) > 0 {
		n := l.scanGroupLen(ids)
		if err := l.rebuildLeaves(ids[:n]); err != nil {
			return err
		}
		ids = ids[n:]
	}
	return nil
}

// seekRecords is the cost of starting a new scan, expressed as the number of records that a running scan
// reads in the same time.
const seekRecords = 32

// scanGroupLen returns how many of the Merkle leaves at the start of ids lie close enough together on disk to
// be read with one scan.
func (l *treeLoader) scanGroupLen(ids []leafID) int {
	n := 1
	for n < len(ids) && ids[n].partition == ids[0].partition {
		between := uint64(0)
		for leaf := int(ids[n-1].leaf) + 1; leaf < int(ids[n].leaf); leaf++ {
			for _, t := range l.s.trees.ofPartition(ids[0].partition) {
				between += uint64(t.leaves[leaf].Count)
			}
		}
		if between > seekRecords {
			break
		}
		n++
	}
	return n
}

// rebuildLeaves recomputes and reindexes leaves with one scan. The leaves must be sorted and belong to one
// partition.
func (l *treeLoader) rebuildLeaves(ids []leafID) error {
	partition := ids[0].partition
	from, _ := keys.LeafRange(partition, ids[0].leaf)
	_, to := keys.LeafRange(partition, ids[len(ids)-1].leaf)
	found, _, err := l.s.readLeaves(from, to, ignoreAddress)
	if err != nil {
		return err
	}
	for _, id := range ids {
		l.s.trees.applyDeltas(correctionDeltas(partition, id.leaf, l.s.trees.getLeaf(partition, id.leaf), found[id.leaf]))
		l.s.counts.rebuilt.Add(1)
	}
	r := &round{s: l.s, written: newRoundCache()}
	if r.reindexLeaves(ids[0], ids[len(ids)-1]) != nil {
		l.s.index.invalidate()
	}
	if r.flush(false); r.err != nil {
		l.s.index.invalidate()
	}
	return nil
}
