package storage

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/keys"
)

// A secondary index has an entry for each indexed value of each local record. The commit that changes a record also changes its
// entries. A complete index lacks no entry, but a crash can leave stale ones, so readers must check the record.
//
// A commit must not read large values. It therefore keeps a summary of each, from which it finds the entries to delete.

// indexSummary is what one stored value, or a whole record, contributes to an index.
type indexSummary struct {
	values    []index.Value
	isSkipped bool // a value exceeds the limits of indexes, or is unreadable
}

func summarize(d *index.Definition, document []byte) indexSummary {
	values, err := d.Extract(document)
	return indexSummary{values, err != nil}
}

func (m indexSummary) with(o indexSummary) indexSummary {
	if m.isSkipped = m.isSkipped || o.isSkipped; m.values == nil {
		m.values = o.values
		return m
	}
	m.values = slices.Concat(m.values, o.values)
	slices.Sort(m.values)
	m.values = slices.Compact(m.values)
	return m
}

// without returns the part of m that o lacks.
func (m indexSummary) without(o indexSummary) indexSummary {
	out := indexSummary{isSkipped: m.isSkipped && !o.isSkipped}
	for _, v := range m.values {
		if _, found := slices.BinarySearch(o.values, v); !found {
			out.values = append(out.values, v)
		}
	}
	return out
}

// appendKeys appends the storage keys that an index has for the record in slot, of which m is the summary.
func (m indexSummary) appendKeys(dst [][]byte, d *index.Definition, slot kv.Slot) [][]byte {
	group, _ := d.GroupOf(slot.Key.Name)
	for _, v := range m.values {
		dst = append(dst, keys.EntryKey(d.ID, group, index.Entry{Value: v, Slot: slot}))
	}
	if m.isSkipped {
		dst = append(dst, keys.SkippedKey(d.ID, slot))
	}
	return dst
}

// appendOps appends the operations that write the result of [indexSummary.appendKeys].
func (m indexSummary) appendOps(dst []engine.Op, d *index.Definition, slot kv.Slot) []engine.Op {
	for _, key := range m.appendKeys(make([][]byte, 0, 1), d, slot) {
		dst = append(dst, engine.Op{Key: key, Value: keys.Seal(key, keys.NewEnvelope(0))})
	}
	return dst
}

// writeOp returns the operation that stores m as the summary of the large value v.
func (m indexSummary) writeOp(d *index.Definition, slot kv.Slot, v *kv.Version) engine.Op {
	key := keys.SummaryAddress(d.ID, slot.Partition, v.Dot).Bytes()
	b := wire.AppendList(wire.AppendBool(keys.NewEnvelope(64), m.isSkipped), m.values, func(dst []byte, v index.Value) []byte {
		return wire.AppendString(dst, string(v))
	})
	return engine.Op{Key: key, Value: keys.Seal(key, b)}
}

// loadSummary returns the stored summary of the large value v. ok is false if the build has not reached it, or if it is unreadable.
func (r *round) loadSummary(d *index.Definition, slot kv.Slot, v *kv.Version) (m indexSummary, ok bool) {
	at := keys.SummaryAddress(d.ID, slot.Partition, v.Dot)
	found, err := r.loadEntry(at, at.Bytes())
	m, ok = decodeSummary(found.payload)
	return m, ok && err == nil
}

func decodeSummary(payload []byte) (m indexSummary, ok bool) {
	rd := wire.NewReader(payload)
	m.isSkipped = rd.Bool()
	m.values = wire.ReadList(rd, 1, index.MaxEntries, func() index.Value { return index.Value(rd.String(index.MaxValueBytes)) })
	return m, rd.Close() == nil
}

// summarizeRecord combines the summaries of all values of a record, whether or not clients can see them. Another replica may have
// deleted the value that hides one here, or extended its expiry. summarizeLarge supplies the summaries of large values.
func summarizeRecord(d *index.Definition, r *kv.Record, summarizeLarge func(*kv.Version) indexSummary) (all indexSummary) {
	for i := range r.Live {
		switch v := &r.Live[i]; {
		case v.Value.Kind != kv.KindValue:
		case v.Value.External:
			all = all.with(summarizeLarge(v))
		default:
			all = all.with(summarize(d, v.Value.Inline))
		}
	}
	return all
}

// planEntries adds the changes of secondary indexes that a changed record needs to the plan.
//
// A record with many siblings can have more entries than a transaction holds, and no repair may fail for that reason. New entries
// are therefore planned like pieces, which may be committed before the record, and stale ones may be deleted after it.
func (r *round) planEntries(x *stagedSlot) {
	for _, b := range r.s.secondary.listFor(x.slot) {
		if b.changed != nil {
			b.changed[x.slot.Key.Name] = true
		}
		d, p, slot := &b.Definition, &r.plan, x.slot
		was := summarizeRecord(d, &x.old.record, func(v *kv.Version) indexSummary {
			if !holdsExternal(x.change.Record, v.Dot) {
				p.stale = append(p.stale, keys.SummaryAddress(d.ID, slot.Partition, v.Dot).Bytes())
			}
			m, _ := r.loadSummary(d, slot, v)
			return m
		})
		is := summarizeRecord(d, &x.change.Record, func(v *kv.Version) indexSummary {
			i := slices.IndexFunc(x.change.Blobs, func(b kv.Blob) bool { return b.Dot == v.Dot })
			if i < 0 {
				m, _ := r.loadSummary(d, slot, v)
				return m
			}
			m := summarize(d, x.change.Blobs[i].Data)
			p.pieces = append(p.pieces, r.rememberSummary(m.writeOp(d, slot, v)))
			return m
		})
		if p.stale = was.without(is).appendKeys(p.stale, d, slot); len(x.change.Blobs) == 0 {
			is = is.without(was) // not with blobs, because "was" may include a summary that a failed step has remembered
		}
		p.pieces = is.appendOps(p.pieces, d, slot)
	}
}

// rememberSummary lets later steps of the round read the summary that op stores. It returns op.
func (r *round) rememberSummary(op engine.Op) engine.Op {
	r.written.put(op.Key, entryState{payload: op.Value[keys.EnvelopeBytes:]})
	return op
}

// deleteStale adds the deletions of stale entries to the batch. If they need another transaction, it first makes the earlier ones
// durable. Otherwise a crash could keep a deletion, and lose the write that has made the entry stale.
func (r *round) deleteStale(stale [][]byte) {
	for _, key := range stale {
		op := engine.Op{Key: key, Delete: true}
		if !r.hasRoom(op.Size()) {
			r.flush(true)
		}
		r.batch.Add(op)
	}
}

// appendEntryOps appends the operations that write all that an index needs for a stored record. It reads the large values, unless
// the round r has their summaries. Callers other than the commit goroutine must pass nil.
func (s *Store) appendEntryOps(dst []engine.Op, r *round, d *index.Definition, slot kv.Slot, record *kv.Record) []engine.Op {
	all := summarizeRecord(d, record, func(v *kv.Version) indexSummary {
		if r != nil {
			if m, ok := r.loadSummary(d, slot, v); ok {
				return m
			}
		}
		m := indexSummary{isSkipped: true} // until a repair supplies the value
		if data, err := s.Value(slot, v.Dot, v.Value.Length, v.Value.Checksum); err == nil {
			m = summarize(d, data)
		}
		if dst = append(dst, m.writeOp(d, slot, v)); r != nil {
			r.rememberSummary(dst[len(dst)-1])
		}
		return m
	})
	return all.appendOps(dst, d, slot)
}

// addOps adds operations that need not share a transaction to the batch.
func (r *round) addOps(ops []engine.Op) {
	for _, op := range ops {
		r.makeRoom(op.Size())
		r.batch.Add(op)
	}
}

// restoreEntries writes the secondary index entries of the records in the Merkle leaves [first, last] again. A crash or damage may have
// lost some of them. The batch must hold no uncommitted record.
func (r *round) restoreEntries(first, last leafID) error {
	if r.s.secondary.isEmpty() {
		return nil
	}
	from, to := leavesRange(keys.SpaceRecord, first, last)
	_, err := scanReadable(r.s, from, to, decodeRecord, func(at keys.Address, record kv.Record) error {
		for _, b := range r.s.secondary.listFor(at.Slot) {
			r.addOps(r.s.appendEntryOps(nil, r, &b.Definition, at.Slot, &record))
		}
		return r.err
	})
	return err
}

// SecondaryError reports that this store cannot use a secondary index yet.
type SecondaryError struct{ Progress float64 }

func (e *SecondaryError) Error() string {
	return fmt.Sprintf("the index is being built (%.0f%% done)", 100*e.Progress)
}

// ScanEntries returns up to limit entries of a secondary index, and reports whether more follow. It includes every value that was
// committed before the call. An entry may be stale, or belong to a hidden or expired value, so the caller must check the record.
// Unless the index is complete, the error is a [SecondaryError]. A [Step] must not call it.
func (s *Store) ScanEntries(r index.Range, limit int) (found []index.Entry, more bool, err error) {
	b, err := s.secondary.findComplete(r.ID)
	if err != nil {
		return nil, false, err
	}
	err = s.scanEntryKeys(&r, func(key []byte) error {
		e, err := keys.ParseEntryKey(key, b.Bucket, r.Group)
		switch {
		case err != nil:
			return errCorruptEntry
		case !strings.HasPrefix(e.Slot.Key.Name, r.Prefix):
		case len(found) == limit:
			return errStopScan
		default:
			found = append(found, e)
		}
		return nil
	})
	if errors.Is(err, ErrCorrupt) {
		s.index.requestRebuild()
		err = fmt.Errorf("index %s: %w", b.Name, err)
	}
	if now, _ := s.secondary.findComplete(r.ID); now != b { // its entries may have been deleted during the scan
		return nil, false, &SecondaryError{}
	}
	if errors.Is(err, errStopScan) {
		return found, true, nil
	}
	return found, false, err
}

// ReadEntry returns the record to which an entry of a secondary index points.
func (s *Store) ReadEntry(e *index.Entry) (ListEntry, error) {
	found := make([]ListEntry, 0, 1)
	err := s.appendListEntry(&found, e.Slot)
	return found[0], err
}

// MatchesEntry reports whether v, a value of the entry's record, has the entry's indexed value. It reads no large value. isKnown is
// false if such a value has just been replaced, or has not been indexed.
func (s *Store) MatchesEntry(d *index.Definition, e *index.Entry, v *kv.Version) (matches, isKnown bool) {
	if !v.Value.External {
		return d.Matches(v.Value.Inline, e.Value), true
	}
	payload, _ := readEntry(s.engine, keys.SummaryAddress(d.ID, e.Slot.Partition, v.Dot).Bytes())
	m, ok := decodeSummary(payload)
	return slices.Contains(m.values, e.Value), ok && !m.isSkipped
}

// RemoveStaleEntry queues the removal of an entry that no value of its record has. If that fails, the next query tries again.
func (s *Store) RemoveStaleEntry(id index.ID, e index.Entry) {
	_ = s.queue.put(task{done: func(error) {}, run: func(r *round) (bool, error) {
		b, err := s.secondary.findComplete(id)
		if err != nil {
			return false, err
		}
		found, err := r.loadSlot(e.Slot, keys.SlotAddress(e.Slot).Bytes(), true)
		all := summarizeRecord(&b.Definition, &found.record, func(v *kv.Version) indexSummary {
			m, ok := r.loadSummary(&b.Definition, e.Slot, v)
			m.isSkipped = m.isSkipped || !ok
			return m
		})
		if err != nil || all.isSkipped || slices.Contains(all.values, e.Value) {
			return false, err
		}
		group, _ := b.GroupOf(e.Slot.Key.Name)
		op := engine.Op{Key: keys.EntryKey(id, group, e), Delete: true}
		r.makeRoom(op.Size() + deltasSize(1))
		r.batch.Add(op)
		r.journalLeaf(e.Slot)
		return true, nil
	}})
}

// maxCountedSkips bounds the work of [Store.CountSkipped].
const maxCountedSkips = 1 << 20

// CountSkipped returns, for each partition, the number of keys with a value that a secondary index has skipped. Such a value exceeds
// the limits of indexes, or is unreadable.
func (s *Store) CountSkipped(id index.ID) (map[uint16]uint64, error) {
	counts, total := make(map[uint16]uint64), 0
	from, to := keys.SkippedRange(id)
	err := s.engine.Scan(from, to, func(key, envelope []byte) error {
		if total++; total > maxCountedSkips {
			return errStopScan
		}
		if keys.IsSealed(key, envelope) {
			counts[keys.SkippedPartition(key)]++
		}
		return nil
	})
	if errors.Is(err, errStopScan) {
		err = nil
	}
	return counts, err
}
