package storage

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/node/storage/watermark"
)

const (
	// indexStepRecords is how many records are indexed, and wipeStepEntries how many entries are
	// removed, in one turn among the updates, which wait for it.
	indexStepRecords = 256
	wipeStepEntries  = 1024
	// stepsPerMark is after how many steps it is noted how far the index is: a crash
	// repeats no more.
	stepsPerMark = 64
	// maxIndexedOnOpen is the number of records that are indexed before the store opens.
	maxIndexedOnOpen = 4096
)

// IndexError says that the index of keys is being made, and how far that is.
type IndexError struct{ Done, Records uint64 }

func (e *IndexError) Error() string {
	return fmt.Sprintf("the index of keys is being made: %d of about %d records are in it", e.Done, e.Records)
}

// indexPhase is what is to be done for the index. It is stored.
type indexPhase uint8

const (
	indexStale    indexPhase = 0 // what there is must go
	indexBuilding indexPhase = 1 // the records of leaves before next are in it
	indexComplete indexPhase = 2
)

// indexMark says what holds of the index on this disk. A version that knows of no index
// leaves the mark as it is and counts its starts: so the next one that does finds out.
type indexMark struct {
	starts uint64 // the last start that kept the index
	phase  indexPhase
	next   leafID
}

// indexFormat is that of the entries. Those of another one are made anew.
const indexFormat = 1

// indexMarkBytes is what the mark counts towards a batch.
const indexMarkBytes = engine.OpOverhead + 64

var indexMarkAddress = keys.Address{Space: keys.SpaceStore, Name: "index"}

func (m indexMark) writeOp() engine.Op {
	key := indexMarkAddress.Bytes()
	b := binary.AppendUvarint(append(keys.NewEnvelope(16), indexFormat), m.starts)
	b = binary.BigEndian.AppendUint16(append(b, byte(m.phase)), m.next.partition)
	return engine.Op{Key: key, Value: keys.Seal(key, append(b, m.next.leaf))}
}

func decodeIndexMark(payload []byte) (indexMark, bool) {
	r := wire.NewReader(payload)
	format := r.Byte()
	m := indexMark{starts: r.Uvarint(), phase: indexPhase(r.Byte()), next: leafID{r.Uint16(), r.Byte()}}
	return m, r.Close() == nil && format == indexFormat && m.phase <= indexComplete
}

// indexer makes the index of keys where it is missing or wrong, in the background, a
// few records at a time, each in a turn of the committing goroutine: so it can miss no
// update.
type indexer struct {
	backgroundJob

	wake        chan struct{} // holds a token when the index may have become incomplete
	ready       atomic.Bool
	done, total atomic.Uint64 // records

	// Of the committing goroutine:
	mark    indexMark
	unsaved bool   // the next transaction takes the mark along
	wiped   []byte // entries up to here are gone
	steps   int
}

// readyError returns why the index cannot be read, nil if it can.
func (x *indexer) readyError() error {
	if x.ready.Load() {
		return nil
	}
	return &IndexError{Done: x.done.Load(), Records: x.total.Load()}
}

// loadMark reads what earlier starts left and returns how that is to be noted with the
// count of this one.
func (x *indexer) loadMark(starts uint64) (engine.Op, error) {
	key := indexMarkAddress.Bytes()
	payload, _, err := x.s.loadPayload(indexMarkAddress, key)
	if err != nil && !errors.Is(err, ErrCorrupt) {
		return engine.Op{}, err
	}
	m, ok := decodeIndexMark(payload)
	if !ok || m.starts+1 != starts {
		m = indexMark{}
	}
	m.starts = starts
	x.mark = m
	return m.writeOp(), nil
}

// invalidate makes the index incomplete. The next transaction notes that, whatever it is
// for. It is called by the committing goroutine, or before that runs.
func (x *indexer) invalidate() {
	x.ready.Store(false)
	x.done.Store(0)
	x.mark, x.unsaved, x.wiped = indexMark{starts: x.mark.starts}, true, nil
	select {
	case x.wake <- struct{}{}:
	default:
	}
}

// requestRebuild makes the index incomplete in its turn among the updates: an entry is damaged.
func (x *indexer) requestRebuild() {
	x.ready.Store(false)
	_ = x.s.queue.put(task{done: func(error) {}, run: func(*round) (bool, error) {
		x.invalidate()
		return false, nil
	}})
}

// open indexes a small number of records before the store opens, and has the others
// indexed once it is.
func (x *indexer) open() error {
	x.total.Store(x.s.trees.recordCount())
	r := &round{s: x.s, written: newRoundCache()}
	for x.total.Load() <= maxIndexedOnOpen && x.mark.phase != indexComplete {
		err := x.runStep(r)
		if errors.Is(err, ErrDiskFull) {
			break // later, when there is room
		}
		if err != nil {
			return err
		}
		r.reset()
	}
	if x.unsaved {
		r.flush(true)
	}
	if r.err != nil && !errors.Is(r.err, ErrDiskFull) {
		return r.err
	}
	x.ready.Store(x.mark.phase == indexComplete)
	return nil
}

// start has the index completed in the background whenever it is not, until the end.
func (x *indexer) start() {
	x.running.Go(func() {
		for {
			for !x.ready.Load() {
				if !x.pauseBetweenSteps() || errors.Is(x.submitStep(), ErrFailed) {
					return
				}
			}
			select {
			case <-x.wake:
			case <-x.stopped:
				return
			}
		}
	})
}

// submitStep does one step between the updates.
func (x *indexer) submitStep() error {
	if err := x.s.space.Admit(watermark.ForRecords); err != nil {
		return err
	}
	return x.s.runTask(task{run: func(r *round) (bool, error) { return true, x.runStep(r) }})
}

// runStep removes some entries, or indexes some records. It is on its way to the disk then;
// what failed is done again by the next one.
func (x *indexer) runStep(r *round) error {
	m := &x.mark
	switch m.phase {
	case indexStale:
		left, err := r.wipeIndex()
		if err != nil || left {
			return err
		}
		m.phase, x.unsaved = indexBuilding, true
	case indexBuilding:
		last, records, more := x.s.trees.nextSpan(m.next, indexStepRecords)
		if err := r.reindexLeaves(m.next, last); err != nil {
			return err
		}
		x.steps++
		saves := !more || x.steps%stepsPerMark == 0
		if r.flush(saves); r.err != nil { // what the mark says is on the disk before it
			return r.err
		}
		x.done.Add(records)
		m.next = last.next()
		x.unsaved = saves
		if !more {
			m.phase = indexComplete
			x.ready.Store(true)
		}
	case indexComplete:
		x.ready.Store(true)
	}
	return nil
}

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
