package storage

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/node/storage/watermark"
)

const (
	// One step of rebuilding the key index either indexes about indexStepRecords records, or deletes up to
	// wipeStepEntries stale entries. Writes wait during a step.
	indexStepRecords = 256
	wipeStepEntries  = 1024
	// stepsPerMark is the number of steps after which the indexer saves its progress. At most that many steps
	// are repeated after a crash.
	stepsPerMark = 64
	// maxIndexedOnOpen is the largest number of records for which the index is built during Open rather than
	// in the background.
	maxIndexedOnOpen = 4096
)

// IndexError reports that the key index is still being built, and how far the build has come.
type IndexError struct{ Done, Records uint64 }

func (e *IndexError) Error() string {
	return fmt.Sprintf("the key index is being built: %d of about %d records are indexed", e.Done, e.Records)
}

// indexPhase is the state of the key index. Its values are stored on disk.
type indexPhase uint8

const (
	indexStale    indexPhase = 0 // the index is out of date, and its entries must be deleted first
	indexBuilding indexPhase = 1 // the index is being rebuilt; the Merkle leaves before indexMark.next are already indexed
	indexComplete indexPhase = 2
)

// indexMark is the saved state of the key index. It records how often the store had been opened when the
// index was last maintained. If the store was opened again since then by an old release that does not
// maintain the index, the two counts differ, and the index is known to be stale.
type indexMark struct {
	starts uint64 // value of [Store.Starts] when the index was last maintained
	phase  indexPhase
	next   leafID
}

// indexFormat is the format version of the index entries. An index of another version is rebuilt.
const indexFormat = 1

// indexMarkBytes is the number of bytes that every batch reserves for saving the state of the key index.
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

// indexer builds the key index in the background if it is missing or damaged. It indexes a few records at a
// time, each time as a task of the commit goroutine, so it cannot miss a concurrent write.
type indexer struct {
	backgroundJob

	wake        chan struct{} // signaled when the index may need to be rebuilt
	ready       atomic.Bool
	done, total atomic.Uint64 // number of records indexed so far, and total number to index

	// Only the commit goroutine uses the following fields.
	mark    indexMark
	unsaved bool   // x.mark has changed, and the next transaction must save it
	wiped   []byte // last storage key deleted from the stale index
	steps   int
}

// readyError returns an [IndexError] while the index is being built, and nil once it is complete.
func (x *indexer) readyError() error {
	if x.ready.Load() {
		return nil
	}
	return &IndexError{Done: x.done.Load(), Records: x.total.Load()}
}

// loadMark reads the saved state of the key index during Open, and returns the operation that saves it again.
// starts counts how often the store has been opened, including now. If the state was not saved during the
// previous run, the index may have missed writes, and is treated as stale.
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

// invalidate marks the key index as stale and wakes the indexer to rebuild it. The next transaction saves
// that state. Once the commit goroutine has started, only that goroutine may call invalidate.
func (x *indexer) invalidate() {
	x.ready.Store(false)
	x.done.Store(0)
	x.mark, x.unsaved, x.wiped = indexMark{starts: x.mark.starts}, true, nil
	select {
	case x.wake <- struct{}{}:
	default:
	}
}

// requestRebuild makes the key index unavailable and queues a task that triggers its rebuild. Readers call it
// when they find a damaged index entry.
func (x *indexer) requestRebuild() {
	x.ready.Store(false)
	_ = x.s.queue.put(task{done: func(error) {}, run: func(*round) (bool, error) {
		x.invalidate()
		return false, nil
	}})
}

// open builds the index immediately if the store has few records. Otherwise the build is left to the
// background goroutine.
func (x *indexer) open() error {
	x.total.Store(x.s.trees.recordCount())
	r := &round{s: x.s, written: newRoundCache()}
	for x.total.Load() <= maxIndexedOnOpen && x.mark.phase != indexComplete {
		err := x.runStep(r)
		if errors.Is(err, ErrDiskFull) {
			break // the background goroutine resumes the build once there is disk space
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

// start launches the goroutine that rebuilds the index whenever it is incomplete, until the store is closed.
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

// submitStep runs one step of building the key index in the commit goroutine, and waits for it.
func (x *indexer) submitStep() (err error) {
	defer func() { x.s.opts.OnIndexStep(err) }()
	if err := x.s.space.Admit(watermark.ForRecords); err != nil {
		return err
	}
	return x.s.runTask(task{run: func(r *round) (bool, error) { return true, x.runStep(r) }})
}

// runStep performs and commits one step of rebuilding the key index: it deletes some stale entries or indexes
// some records. If it fails, the next step repeats the work.
func (x *indexer) runStep(r *round) error {
	m := &x.mark
	switch m.phase {
	case indexStale:
		if err := r.dropSecondary(x.s.secondary.set.Load().byID); err != nil { // they may lack entries for the same reason
			return err
		}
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
		if r.flush(saves); r.err != nil { // index entries must be durable before the progress is saved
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

// wipeIndex deletes some entries of the stale key index, and reports whether more may be left.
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

// reindexLeaves rebuilds the entries of all indexes for the records in the Merkle leaves [first, last]. It does
// not delete the entries of missing records; [Store.removeStaleIndexEntry] does.
func (r *round) reindexLeaves(first, last leafID) error {
	if r.flush(false); r.err != nil { // commit first, so that the scans below see the pending writes
		return r.err
	}
	found, err := r.s.computeIndex(first, last)
	if err != nil {
		return err
	}
	from, to := leavesRange(keys.SpaceItems, first, last)
	noted, err := scanReadable(r.s, from, to, skipPayload, func(at keys.Address, _ struct{}) error {
		r.setItemCount(itemCount{slot: at.Slot}) // reset the count; it is set again below if items exist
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
	return cmp.Or(r.err, r.restoreEntries(first, last))
}

// indexContents holds the index entries and item counts that a set of records should have.
type indexContents struct {
	entries []indexEntry // entries for main records and for the scores of sorted set members
	items   []itemCount
}

type indexEntry struct {
	slot kv.Slot
	op   engine.Op
}

// computeIndex returns the key index entries and item counts that the records in the Merkle leaves [first,
// last] should have.
func (s *Store) computeIndex(first, last leafID) (found indexContents, err error) {
	from, to := leavesRange(keys.SpaceRecord, first, last)
	_, err = scanReadable(s, from, to, decodeDigested, func(at keys.Address, d digestedRecord) error {
		found.addRecord(at.Slot, d.record, d.digest(at.Slot.Key))
		return nil
	})
	return found, err
}

// addRecord adds what the index should hold for one record. Records must be added in storage order.
func (c *indexContents) addRecord(at kv.Slot, r kv.Record, digest uint64) {
	if at.Key.Kind == 0 {
		c.entries = append(c.entries, indexEntry{at, indexOp(at)})
		return
	}
	if score, ok := r.Score(); ok && at.Key.Kind == kv.ItemZSet {
		last, _ := r.LastShown()
		c.entries = append(c.entries, indexEntry{at, scoreOp(at, score, last)})
	}
	slot := keys.ItemsAddress(at).Slot
	if n := len(c.items); n == 0 || c.items[n-1].slot != slot { // the items of one collection are adjacent
		c.items = append(c.items, itemCount{slot: slot})
	}
	x := &c.items[len(c.items)-1]
	x.Items = x.Plus(kv.ItemsOf(r, digest))
}

// CheckIndex verifies that the key index has entries for all records in a Merkle leaf, and reindexes the leaf
// if it does not. The commit goroutine must not call it.
func (s *Store) CheckIndex(partition uint16, leaf uint8) error {
	id := leafID{partition, leaf}
	if s.trees.leafCount(partition, leaf) >= s.segments.Limits().LargeLeaf && s.isIndexedInSnapshot(id) {
		return nil
	}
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

// isIndexedInSnapshot reports whether the key index matches the records of a leaf at one point in time. A large leaf often
// changes while it is read. Without a snapshot that would look like damage, and reindexing it stops all writes for seconds.
func (s *Store) isIndexedInSnapshot(id leafID) bool {
	view, err := s.engine.Snapshot()
	if err != nil {
		return false
	}
	defer view.Release()
	var want indexContents
	snapshot := Snapshot{store: s, engine: view}
	err = snapshot.ScanLeaves(id.partition, id.leaf, id.leaf, kv.Key{}, func(key kv.Key, r kv.Record, digest uint64) (err error) {
		want.entries = want.entries[:0]
		if want.addRecord(kv.Slot{Partition: id.partition, Key: key}, r, digest); len(want.entries) > 0 {
			_, err = readEntry(view, want.entries[0].op.Key)
		}
		return err
	})
	return err == nil && !slices.ContainsFunc(want.items, func(x itemCount) bool {
		_, nameErr := readEntry(view, keys.IndexAddress(x.slot).Bytes())
		payload, countErr := readEntry(view, keys.ItemsAddress(x.slot).Bytes())
		found, err := decodeItems(payload)
		return errors.Join(nameErr, countErr, err) != nil || found.Sum != x.Sum
	})
}

// readEntry returns the payload of a small entry.
func readEntry(from engine.Getter, key []byte) ([]byte, error) {
	envelope, err := from.Get(key)
	if err != nil {
		return nil, err
	}
	return keys.Unseal(key, envelope)
}

// verifyEntry returns nil if an undamaged entry exists under key.
func (s *Store) verifyEntry(key []byte) error {
	_, err := readEntry(s.engine, key)
	return err
}

// setItemCount overwrites the item count of a collection with x, regardless of the stored count.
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

// journalLeaf makes sure that the key index is rebuilt for the Merkle leaf of slot if a crash loses writes.
// Such a crash could lose a record but keep its index entry. Recovery looks only at the leaves that the
// [journal] of Merkle tree changes mentions, so journalLeaf logs an empty change for the leaf.
func (r *round) journalLeaf(slot kv.Slot) {
	d := merkle.Replaced(merkle.ID{Partition: slot.Partition, NMax: 1}, slot.Key.Leaf(), 0, 0)
	if n := len(r.deltas); n == 0 || r.deltas[n-1] != d {
		r.deltas = append(r.deltas, d)
	}
}

// leavesRange returns the storage key range of the Merkle leaves [first, last]. The keys of the space s must
// begin with the partition and the leaf.
func leavesRange(s keys.Space, first, last leafID) (from, to []byte) {
	key := func(id leafID) []byte {
		return append(binary.BigEndian.AppendUint16([]byte{byte(s)}, id.partition), id.leaf)
	}
	_, to = keys.PrefixRange(key(last))
	return key(first), to
}
