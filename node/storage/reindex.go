package storage

import (
	"bytes"
	"encoding/binary"
	"errors"
	"math"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// wipeIndex removes some entries of the index, and reports whether any may be left.
func (r *round) wipeIndex() (left bool, err error) {
	if r.flush(false); r.err != nil {
		return true, r.err
	}
	n, wiped := 0, r.s.index.wiped
	for _, sp := range []space{spaceIndex, spaceItems, spaceScore} {
		from, to := sp.Range()
		if bytes.Compare(wiped, from) > 0 {
			from = behind(wiped)
		}
		if bytes.Compare(from, to) >= 0 {
			continue
		}
		err := r.s.engine.Scan(from, to, func(key, _ []byte) error {
			if n == indexWipe {
				return errStep
			}
			op := Op{Key: key, Delete: true}
			r.makeRoom(op.size())
			r.batch.add(op)
			n, wiped = n+1, key
			return r.err
		})
		if err != nil && !errors.Is(err, errStep) {
			return true, err
		}
	}
	if r.flush(false); r.err == nil {
		r.s.index.wiped = wiped
	}
	return n == indexWipe, r.err
}

// reindex makes the entries for the records of the leaves from first to last anew. An
// entry of a record that is not there stays: see [Store.unlist].
func (r *round) reindex(first, last leafID) error {
	if r.flush(false); r.err != nil { // so that the engine holds what the round has made
		return r.err
	}
	found, err := r.s.toIndex(first, last)
	if err != nil {
		return err
	}
	from, to := leavesRange(spaceItems, first, last)
	noted, err := scanReadable(r.s, from, to, nothing, func(at address, _ struct{}) error {
		r.recount(counted{slot: at.slot}) // unless there are some
		return r.err
	})
	if err != nil {
		return err
	}
	for _, key := range noted.keys {
		r.batch.Delete(key)
	}
	for _, x := range found.items {
		r.recount(x)
	}
	for _, x := range found.entries {
		r.makeRoom(x.op.size() + deltasSize(1))
		r.batch.add(x.op)
		r.touch(x.slot)
	}
	return r.err
}

// toIndex is what records make of the index.
type toIndex struct {
	entries []indexEntry // of keys with a record of their own, and of scores
	items   []counted
}

type indexEntry struct {
	slot kv.Slot
	op   Op
}

// toIndex returns what the records of the leaves from first to last make.
func (s *Store) toIndex(first, last leafID) (found toIndex, err error) {
	from, to := leavesRange(spaceRecord, first, last)
	_, err = scanReadable(s, from, to, decodeDigested, func(at address, d digestedRecord) error {
		if at.slot.Key.Kind == 0 {
			found.entries = append(found.entries, indexEntry{at.slot, indexOp(at.slot)})
			return nil
		}
		if score, ok := d.record.Score(); ok && at.slot.Key.Kind == kv.ItemZSet {
			last, _ := d.record.LastShown()
			found.entries = append(found.entries, indexEntry{at.slot, scoreOp(at.slot, score, last)})
		}
		slot := itemsAddress(at.slot).slot
		if n := len(found.items); n == 0 || found.items[n-1].slot != slot { // those of one key and kind are side by side
			found.items = append(found.items, counted{slot: slot})
		}
		x := &found.items[len(found.items)-1]
		x.Items = x.Plus(itemsOf(result{record: d.record, digest: d.digest(at.slot.Key)}))
		return nil
	})
	return found, err
}

// CheckIndex looks whether the index has the records of a leaf, and has them entered if
// not, in their turn among the updates. It must not be called by the committing
// goroutine.
func (s *Store) CheckIndex(partition uint16, leaf uint8) error {
	id := leafID{partition, leaf}
	made, err := s.toIndex(id, id)
	if err != nil || s.index.err() != nil {
		return err
	}
	for _, x := range made.entries {
		if err = s.sealed(x.op.Key); err != nil {
			break
		}
	}
	for _, x := range made.items {
		found, itemsErr := s.ItemsOf(x.slot, x.slot.Key.Kind)
		if err = errors.Join(err, itemsErr, s.sealed(indexAddress(x.slot).bytes())); err != nil || found.Sum != x.Sum {
			err = errors.Join(err, ErrCorrupt)
			break
		}
	}
	if errors.Is(err, ErrCorrupt) || errors.Is(err, ErrNotFound) {
		return s.wait(task{run: func(r *round) (bool, error) { return true, r.reindex(id, id) }})
	}
	return err
}

// sealed returns nil if there is an undamaged entry under key.
func (s *Store) sealed(key []byte) error {
	envelope, err := s.engine.Get(key)
	if err == nil {
		_, err = Unseal(key, envelope)
	}
	return err
}

// recount notes what was found of a collection, whatever the index has of it.
func (r *round) recount(x counted) {
	size := itemsSize([]itemsChange{{slot: x.slot}})
	r.makeRoom(size + deltasSize(1))
	r.itemsSize += size
	r.touch(x.slot)
	x.changed = true
	if i, ok := r.countedAt[x.slot]; ok {
		*r.counts[i] = x
		return
	}
	r.keepCounted(&x)
}

// touch lists the leaf of a slot in the journal: the index was given what a crash may
// take from the records.
func (r *round) touch(slot kv.Slot) {
	d := merkle.Replaced(merkle.ID{Partition: slot.Partition, NMax: 1}, slot.Key.Leaf(), 0, 0)
	if n := len(r.deltas); n == 0 || r.deltas[n-1] != d {
		r.deltas = append(r.deltas, d)
	}
}

// leavesRange returns the range of the leaves from first to last in a space that is
// ordered by them.
func leavesRange(s space, first, last leafID) (from, to []byte) {
	key := func(id leafID) []byte {
		return append(binary.BigEndian.AppendUint16([]byte{byte(s)}, id.partition), id.leaf)
	}
	_, to = prefixRange(key(last))
	return key(first), to
}

// after returns the next leaf. There is none after the last one of the last partition.
func (id leafID) after() leafID {
	if id.leaf++; id.leaf == 0 {
		id.partition++
	}
	return id
}

// records returns how many there are in all trees.
func (ts *trees) records() (n uint64) {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	for _, list := range ts.partitions {
		for _, t := range list {
			n += t.leaves.Count()
		}
	}
	return n
}

// upTo returns the last leaf up to which those from first on hold about so many records,
// and whether there may be records behind it.
func (ts *trees) upTo(first leafID, most uint64) (last leafID, records uint64, more bool) {
	ts.mu.RLock()
	defer ts.mu.RUnlock()
	for last = first; int(last.partition) < len(ts.partitions); last = last.after() {
		for _, t := range ts.partitions[last.partition] {
			records += uint64(t.leaves[last.leaf].Count)
		}
		if records >= most {
			return last, records, true
		}
		if last == (leafID{math.MaxUint16, merkle.Leaves - 1}) {
			break
		}
	}
	return leafID{math.MaxUint16, merkle.Leaves - 1}, records, false
}
