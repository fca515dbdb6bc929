package storage

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// One step of a [mirror] copies up to mirrorStepEntries entries, or about mirrorStepBytes. Writes wait during a step.
const (
	mirrorStepEntries = 256
	mirrorStepBytes   = 1 << 20
)

// mirroredSpaces returns the key spaces that a [mirror] copies, in ascending order. The entries of the other spaces are pieces of
// these, or follow from the records.
func mirroredSpaces() []keys.Space {
	return []keys.Space{keys.SpaceHint, keys.SpaceMeta, keys.SpaceMissed, keys.SpaceRecord, keys.SpaceStore}
}

// isMirrored reports whether an entry is copied. The second engine has its own marks for its journal and its indexes.
func isMirrored(key []byte) bool {
	if keys.Space(key[0]) == keys.SpaceStore {
		name := string(key[1:])
		return name != journalMarkAddress.Name && name != indexMarkAddress.Name
	}
	return slices.Contains(mirroredSpaces(), keys.Space(key[0]))
}

// mirror copies a store's entries to the second engine of a [BulkLoad]. It scans them in small steps, and repeats each commit to an
// entry that the scan has passed. Both happen in the commit goroutine, so nothing is left to copy once the scan has ended, however
// long that took.
type mirror struct {
	live *Store
	to   *round // of the second engine

	cursor   []byte // the entries before this key have been copied
	sum      uint64 // XOR of the digests of the local records before the cursor
	followed int    // the commits' entries since the last step; the scan must outrun the new ones
	bytes    int    // copied since the last step
	err      error
}

// Finish makes the loaded records part of the store, after all writers are closed. It calls check often, and gives up if that
// fails. The last call is by the commit goroutine, right before the records become visible.
//
// [Options.OnChange] and [Options.OnCommit] are not called for the records, so [Store.UnreportedChanges] rises.
func (l *BulkLoad) Finish(check func() error) (err error) {
	live, next := l.live, l.next
	l.expected = 0
	if next.engine, err = l.loader.Finish(check); err != nil {
		return err
	}
	if err := next.checkpointAll(); err != nil {
		return err
	}
	m := &mirror{live: live, to: &round{s: next, written: newRoundCache()}, cursor: []byte{0}}
	defer live.mirror.Store(nil)
	for done := false; !done && err == nil; {
		if err := cmp.Or(check(), l.checkSpace()); err != nil {
			return err
		}
		err = live.runTask(task{run: func(r *round) (_ bool, err error) {
			done, err = l.runStep(r, m, check)
			return false, err
		}})
	}
	return err
}

// runStep runs one step of the mirror, and switches engines if that was the last.
func (l *BulkLoad) runStep(r *round, m *mirror, check func() error) (done bool, err error) {
	l.live.mirror.Store(m)
	if r.flush(false); r.err != nil {
		return false, r.err
	}
	// The builder of secondary indexes keeps a position in the old engine while it deletes one, which does not take long.
	if copied, err := m.copyStep(); err != nil || !copied || len(l.live.secondary.set.Load().dropped) > 0 {
		return false, err
	}
	defer l.live.mirror.Store(nil)
	r.flush(true)
	if err := cmp.Or(r.err, m.checkComplete(), check()); err != nil {
		return false, err
	}
	return true, l.switchEngines(r, m.to)
}

// copyStep copies the next entries, and reports whether the scan has ended.
func (m *mirror) copyStep() (done bool, err error) {
	left := mirrorStepEntries + 2*m.followed
	m.followed, m.bytes = 0, 0
	for _, space := range mirroredSpaces() {
		from, to := space.Range()
		if bytes.Compare(m.cursor, to) >= 0 {
			continue
		}
		from = slices.MaxFunc([][]byte{from, m.cursor}, bytes.Compare)
		err := m.live.engine.Scan(from, to, func(key, _ []byte) error {
			if left--; left < 0 || m.bytes >= mirrorStepBytes || m.err != nil {
				return errStopScan
			}
			m.sum ^= m.copyEntry(key)
			m.cursor = keys.Successor(key)
			return nil
		})
		if errors.Is(err, errStopScan) {
			return false, m.commit()
		}
		if err != nil {
			return false, err
		}
		m.cursor = to
	}
	return true, m.commit()
}

// follow repeats the batch that r has just committed, as far as the scan has passed it.
func (m *mirror) follow(r *round) {
	for _, c := range r.segmentChanges {
		if leaf, _ := keys.LeafRange(c.Leaf.Partition, c.Leaf.Leaf); bytes.Compare(append(leaf, c.Position...), m.cursor) < 0 {
			m.sum ^= c.Old.Digest ^ c.New.Digest
		}
	}
	m.followed += len(r.segmentChanges)
	for _, op := range r.batch.Ops() {
		if bytes.Compare(op.Key, m.cursor) < 0 {
			m.copyEntry(op.Key)
		}
	}
	_ = m.commit() // an error ends the load at its next step, and does not concern this batch
}

// copyEntry makes an entry of the second engine equal to the store's. For a local record, it returns the digest.
func (m *mirror) copyEntry(key []byte) (digest uint64) {
	if m.err != nil || !isMirrored(key) {
		return 0
	}
	m.to.s.setSchema(kv.Schema(m.live.schema.Load()))
	at, err := keys.ParseAddress(key)
	switch {
	case err != nil:
	case at.Space == keys.SpaceRecord || at.Space == keys.SpaceHint:
		digest, err = m.copyRecord(at, key)
	default:
		var payload []byte
		if payload, _, err = m.live.loadPayload(at, key); err == nil {
			m.bytes += len(payload)
			_, err = m.to.applyEntry(at, func([]byte) ([]byte, error) { return payload, nil })
		}
	}
	m.err = err
	return digest
}

// copyRecord writes a record through the ordinary plan, which keeps the second engine's trees and indexes right.
func (m *mirror) copyRecord(at keys.Address, key []byte) (digest uint64, err error) {
	record, payload, _, err := m.live.readRecord(at, key)
	old, oldErr := m.to.loadSlot(at.Slot, key, false)
	if err := cmp.Or(err, oldErr); err != nil {
		return 0, err
	}
	c := Change{Record: record}
	for _, v := range record.Live {
		if v.Value.External && !holdsExternal(old.record, v.Dot) {
			data, err := m.live.Value(at.Slot, v.Dot, v.Value.Length, v.Value.Checksum)
			if err != nil {
				return 0, err
			}
			c.Blobs = append(c.Blobs, kv.Blob{Dot: v.Dot, Data: data})
		}
	}
	m.bytes += len(payload) + kv.BlobBytes(c.Blobs)
	r := m.to
	r.plan.reset()
	next, err := r.plan.addChange(at.Slot, key, old, c, r.s.opts.Random)
	if err != nil {
		return 0, err
	}
	r.planEntries(&stagedSlot{slot: at.Slot, old: old, change: c})
	r.written.put(key, next)
	err = r.addPlan(&r.plan)
	r.deleteStale(r.plan.stale)
	return next.digest, err
}

// commit ends a round of the second engine, and returns the mirror's first error.
func (m *mirror) commit() error {
	if m.err == nil {
		m.to.finishRound()
		m.err = m.to.err
		m.to.reset()
		m.to.s.maybeCheckpoint()
	}
	return m.err
}

// checkComplete fails unless the copied records match the store's Merkle trees. Damage can hide a record from a scan. The loss
// would go unnoticed in the second engine, whose trees never had the record.
func (m *mirror) checkComplete() error {
	sum := m.sum
	for _, list := range m.live.trees.partitions {
		for _, t := range list {
			for i := range t.leaves {
				sum ^= t.leaves[i].Sum
			}
		}
	}
	if m.err == nil && sum != 0 {
		return fmt.Errorf("the store's own records: %w", ErrLeafMismatch)
	}
	return m.err
}

// switchEngines makes the store use the second engine, in which the round "to" has stored all of the store's entries.
func (l *BulkLoad) switchEngines(r, to *round) error {
	s, next := l.live, l.next
	if r.nextSeq() >= l.seq {
		return errors.New("the store's sequence numbers have passed those of the loaded records")
	}
	indexes := next.secondary.set.Load().byID // the store's builder later adds and drops those that have changed since
	for _, id := range slices.Sorted(maps.Keys(indexes)) {
		to.addOps([]engine.Op{indexes[id].markOp("", true)})
	}
	next.index.mark.starts, next.index.unsaved = s.index.mark.starts, true
	if to.flush(true); to.err != nil {
		return to.err
	}
	if err := s.trees.replaceAfter(l.loader.Adopt, &next.trees); err != nil {
		if errors.Is(err, engine.ErrUndecided) {
			r.err = err
		}
		return err
	}
	r.forgetCached()
	r.itemCounts, r.itemCountIndex = nil, nil
	s.journal, s.index.mark = next.journal, next.index.mark
	if s.index.ready.Store(true); s.index.mark.phase != indexComplete {
		s.index.invalidate()
	}
	s.secondary.publish(indexes, nil)
	s.SyncIndexes()
	s.bulkLoads.Add(1)
	s.recordWrites.Add(l.added.Load())
	s.changes.skipTo(l.seq, len(s.trees.partitions))
	return nil
}

// replaceAfter takes over the trees and filters of next if adopt succeeds. Readers wait meanwhile, so that none combines the new
// records with the old filters.
func (ts *trees) replaceAfter(adopt func() error, next *trees) error {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if err := adopt(); err != nil {
		return err
	}
	ts.partitions, ts.summaries, ts.emptyBelow = next.partitions, next.summaries, next.emptyBelow
	ts.filters, ts.filterBudget = next.filters, next.filterBudget
	for id, since := range ts.scans { // these scans read the old engine, so their filters would lack the loaded keys
		ts.scans[id] = append(since, newKey{unknown: true})
	}
	return nil
}

// skipTo publishes a sequence number at which records in any leaf may have changed. The logs lack those changes, so watchers must scan
// the records.
func (t *changeTracker) skipTo(seq kv.Moment, partitions int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.assigned = seq
	t.committed.Store(uint64(seq))
	for p := range partitions {
		for leaf := range merkle.Leaves {
			*t.newestSlot(uint16(p), uint8(leaf)) = seq
		}
	}
	for _, log := range t.logs {
		log.from, log.changes = seq, nil
		log.wakeReaders()
	}
}
