package storage

import (
	"bytes"
	"encoding/binary"
	"errors"
	"math"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// wipeIndex removes some entries of the index, and reports whether any may be left.
func (r *round) wipeIndex() (left bool, err error) {
	if r.flush(false); r.err != nil {
		return true, r.err
	}
	n, wiped := 0, r.s.index.wiped
	for _, sp := range []keys.Space{keys.SpaceIndex, keys.SpaceItems, keys.SpaceScore} {
		from, to := sp.Range()
		if bytes.Compare(wiped, from) > 0 {
			from = keys.Successor(wiped)
		}
		if bytes.Compare(from, to) >= 0 {
			continue
		}
		err := r.s.engine.Scan(from, to, func(key, _ []byte) error {
			if n == wipeStepEntries {
				return errStopScan
			}
			op := engine.Op{Key: key, Delete: true}
			r.makeRoom(op.Size())
			r.batch.Add(op)
			n, wiped = n+1, key
			return r.err
		})
		if err != nil && !errors.Is(err, errStopScan) {
			return true, err
		}
	}
	if r.flush(false); r.err == nil {
		r.s.index.wiped = wiped
	}
	return n == wipeStepEntries, r.err
}

// reindexLeaves makes the entries for the records of the leaves from first to last anew. An
// entry of a record that is not there stays: see [Store.removeStaleIndexEntry].
func (r *round) reindexLeaves(first, last leafID) error {
	if r.flush(false); r.err != nil { // so that the engine holds what the round has made
		return r.err
	}
	found, err := r.s.computeIndex(first, last)
	if err != nil {
		return err
	}
	from, to := leavesRange(keys.SpaceItems, first, last)
	noted, err := scanReadable(r.s, from, to, skipPayload, func(at keys.Address, _ struct{}) error {
		r.setItemCount(itemCount{slot: at.Slot}) // unless there are some
		return r.err
	})
	if err != nil {
		return err
	}
	for _, key := range noted.keys {
		r.batch.Delete(key)
	}
	for _, x := range found.items {
		r.setItemCount(x)
	}
	for _, x := range found.entries {
		r.makeRoom(x.op.Size() + deltasSize(1))
		r.batch.Add(x.op)
		r.journalLeaf(x.slot)
	}
	return r.err
}

// indexContents is what records make of the index.
type indexContents struct {
	entries []indexEntry // of keys with a record of their own, and of scores
	items   []itemCount
}

type indexEntry struct {
	slot kv.Slot
	op   engine.Op
}

// computeIndex returns what the records of the leaves from first to last make.
func (s *Store) computeIndex(first, last leafID) (found indexContents, err error) {
	from, to := leavesRange(keys.SpaceRecord, first, last)
	_, err = scanReadable(s, from, to, decodeDigested, func(at keys.Address, d digestedRecord) error {
		if at.Slot.Key.Kind == 0 {
			found.entries = append(found.entries, indexEntry{at.Slot, indexOp(at.Slot)})
			return nil
		}
		if score, ok := d.record.Score(); ok && at.Slot.Key.Kind == kv.ItemZSet {
			last, _ := d.record.LastShown()
			found.entries = append(found.entries, indexEntry{at.Slot, scoreOp(at.Slot, score, last)})
		}
		slot := keys.ItemsAddress(at.Slot).Slot
		if n := len(found.items); n == 0 || found.items[n-1].slot != slot { // those of one key and kind are side by side
			found.items = append(found.items, itemCount{slot: slot})
		}
		x := &found.items[len(found.items)-1]
		x.Items = x.Plus(itemsOf(entryState{record: d.record, digest: d.digest(at.Slot.Key)}))
		return nil
	})
	return found, err
}

// CheckIndex looks whether the index has the records of a leaf, and has them entered if
// not, in their turn among the updates. It must not be called by the committing
// goroutine.
func (s *Store) CheckIndex(partition uint16, leaf uint8) error {
	id := leafID{partition, leaf}
	want, err := s.computeIndex(id, id)
	if err != nil || s.index.readyError() != nil {
		return err
	}
	for _, x := range want.entries {
		if err = s.verifyEntry(x.op.Key); err != nil {
			break
		}
	}
	for _, x := range want.items {
		found, itemsErr := s.ItemsOf(x.slot, x.slot.Key.Kind)
		if err = errors.Join(err, itemsErr, s.verifyEntry(keys.IndexAddress(x.slot).Bytes())); err != nil || found.Sum != x.Sum {
			err = errors.Join(err, ErrCorrupt)
			break
		}
	}
	if errors.Is(err, ErrCorrupt) || errors.Is(err, ErrNotFound) {
		return s.runTask(task{run: func(r *round) (bool, error) { return true, r.reindexLeaves(id, id) }})
	}
	return err
}

// verifyEntry returns nil if there is an undamaged entry under key.
func (s *Store) verifyEntry(key []byte) error {
	envelope, err := s.engine.Get(key)
	if err == nil {
		_, err = keys.Unseal(key, envelope)
	}
	return err
}

// setItemCount notes what was found of a collection, whatever the index has of it.
func (r *round) setItemCount(x itemCount) {
	size := itemsSize([]itemsChange{{slot: x.slot}})
	r.makeRoom(size + deltasSize(1))
	r.itemsSize += size
	r.journalLeaf(x.slot)
	x.changed = true
	if i, ok := r.itemCountIndex[x.slot]; ok {
		*r.itemCounts[i] = x
		return
	}
	r.addItemCount(&x)
}

// journalLeaf lists the leaf of a slot in the journal: the index was given what a crash may
// take from the records.
func (r *round) journalLeaf(slot kv.Slot) {
	d := merkle.Replaced(merkle.ID{Partition: slot.Partition, NMax: 1}, slot.Key.Leaf(), 0, 0)
	if n := len(r.deltas); n == 0 || r.deltas[n-1] != d {
		r.deltas = append(r.deltas, d)
	}
}

// leavesRange returns the range of the leaves from first to last in a space that is
// ordered by them.
func leavesRange(s keys.Space, first, last leafID) (from, to []byte) {
	key := func(id leafID) []byte {
		return append(binary.BigEndian.AppendUint16([]byte{byte(s)}, id.partition), id.leaf)
	}
	_, to = keys.PrefixRange(key(last))
	return key(first), to
}

// next returns the next leaf. There is none after the last one of the last partition.
func (id leafID) next() leafID {
	if id.leaf++; id.leaf == 0 {
		id.partition++
	}
	return id
}

// recordCount returns how many there are in all trees.
func (ts *trees) recordCount() (n uint64) {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	for _, list := range ts.partitions {
		for _, t := range list {
			n += t.leaves.Count()
		}
	}
	return n
}

// nextSpan returns the last leaf up to which those from first on hold about so many records,
// and whether there may be records behind it.
func (ts *trees) nextSpan(first leafID, limit uint64) (last leafID, records uint64, more bool) {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	for last = first; int(last.partition) < len(ts.partitions); last = last.next() {
		for _, t := range ts.partitions[last.partition] {
			records += uint64(t.leaves[last.leaf].Count)
		}
		if records >= limit {
			return last, records, true
		}
		if last == (leafID{math.MaxUint16, merkle.Leaves - 1}) {
			break
		}
	}
	return leafID{math.MaxUint16, merkle.Leaves - 1}, records, false
}
