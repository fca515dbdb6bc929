package standby

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// The undo log lets a node return to its recent restore points without the repository. Nodes poll independently, so they often hold
// different points, and each has only its share of the records. If the repository is lost, no node can advance. Without the log, there
// might then be no point of which every partition has a replica.
//
// The log has one entry for each step, and is stored as metadata. An entry consists of a header and numbered chunks. Chunk 0 is an
// undoState. The others hold the records as they were before the step, as written by [backup.AppendSent].
const (
	metadataUndo       = "standby/undo/"
	metadataUndoHeader = metadataUndo + "header/"

	undoChunkBytes = 1 << 20
	// These limits apply while the members have no recent point in common, as when one is down. The newest entry is always kept.
	maxUndoBytes, maxUndoEntries = 1 << 30, 20_000
	// minUndoAge keeps a point while a promotion may be voting on it, even if all members have moved on.
	minUndoAge = time.Minute
	// maxRuns limits the size of a report.
	maxRuns = 32
)

// undoEntry is the header of an entry. It is written after the chunks, and removed before them.
type undoEntry struct {
	Number uint64      `json:"number"`
	From   Point       `json:"from"`
	To     backup.Link `json:"to"`
	Chunks int         `json:"chunks"`
	Bytes  int64       `json:"bytes"`

	since time.Time // when this process wrote or loaded the entry
}

type undoState struct {
	Parts   []mirroredPart  `json:"partitions"`
	Catalog *backup.Catalog `json:"catalog,omitempty"` // nil if the step does not change it
}

func (e undoEntry) nameHeader() string { return fmt.Sprintf("%s%020d", metadataUndoHeader, e.Number) }

func (e undoEntry) nameChunk(i int) string {
	return fmt.Sprintf("%srecords/%d/%d", metadataUndo, e.Number, i)
}

// storeUnsynced sets a metadata entry, or removes it if value is nil.
func storeUnsynced(ctx context.Context, store *storage.Store, name string, value []byte) error {
	return storage.Wait(ctx, func(done func(error)) error {
		return store.SubmitStep(storage.Step{Size: len(value), FreesSpace: value == nil, Done: done, Run: func(tx *storage.Tx) error {
			tx.SetMeta(name, value)
			return nil
		}})
	})
}

// loadUndoLog reads the headers. It removes a log that is damaged, or that release 0.6 has outdated by taking steps without it.
func (m *mirror) loadUndoLog(ctx context.Context) error {
	err := m.core.Store().ScanMeta(metadataUndoHeader, func(_ string, text []byte) error {
		m.undo = append(m.undo, undoEntry{since: time.Now()})
		return json.Unmarshal(text, &m.undo[len(m.undo)-1])
	})
	isValid := err == nil
	if isValid && len(m.undo) > 0 && m.hasPosition() {
		last := m.undo[len(m.undo)-1]
		isValid = m.at.Link == last.From.Link || m.at.Link == last.To
	}
	if isValid {
		return nil
	}
	return m.clearUndo(ctx)
}

// saveUndo must precede every step. If the store holds a point, the step must have been downloaded.
func (m *mirror) saveUndo(ctx context.Context, step *repository.Step) error {
	if !m.isExact {
		return m.dropUndo(ctx, len(m.undo))
	}
	if err := m.appendUndo(ctx, step); err != nil {
		if ctx.Err() != nil {
			return err
		}
		// The log must not stop a node whose disk has just enough space for the data.
		m.log.Warn("cannot keep the earlier restore points, which a promotion without the repository may need", zap.Error(err))
		return m.clearUndo(ctx)
	}
	return m.dropUndo(ctx, countExcessEntries(m.undo))
}

// countExcessEntries returns the number of old entries that exceed the limits of a log, which must not be empty.
func countExcessEntries(log []undoEntry) int {
	first := len(log) - 1
	for size := log[first].Bytes; first > 0 && len(log)-first < maxUndoEntries; first-- {
		if size += log[first-1].Bytes; size > maxUndoBytes {
			break
		}
	}
	return first
}

func (m *mirror) appendUndo(ctx context.Context, step *repository.Step) error {
	w := undoWriter{store: m.core.Store(), entry: undoEntry{From: *m.describePoint(), To: step.Link, since: time.Now()}}
	if len(m.undo) > 0 {
		w.entry.Number = m.undo[len(m.undo)-1].Number + 1
	}
	before := undoState{Parts: m.parts}
	if step.Catalog != nil {
		before.Catalog = &m.catalog
	}
	var err error
	if w.chunk, err = json.Marshal(before); err != nil {
		return err
	}
	if err := w.flushChunk(ctx); err != nil {
		return err
	}
	if err := w.saveRecords(ctx, step); err != nil {
		return err
	}
	if err := storeJSON(ctx, w.store, map[string]any{w.entry.nameHeader(): w.entry}); err != nil {
		return err
	}
	m.undo = append(m.undo, w.entry)
	return nil
}

// undoWriter writes the chunks of one entry.
type undoWriter struct {
	store *storage.Store
	entry undoEntry
	chunk []byte
}

// saveRecords saves every record that a step would replace or remove, and a removal for every record that it would add.
func (w *undoWriter) saveRecords(ctx context.Context, step *repository.Step) error {
	save := func(key kv.Key) error {
		return w.saveRecord(ctx, kv.Slot{Partition: uint16(step.Partitions.Partition(key)), Key: key})
	}
	for _, c := range step.Changes {
		for _, leaf := range c.Replaced {
			if err := scanLeaf(ctx, w.store, leafID{uint16(c.Partition), leaf}, func(key kv.Key, _ uint64) error { return save(key) }); err != nil {
				return err
			}
		}
	}
	if err := step.VisitKeys(save); err != nil {
		return err
	}
	return w.flushChunk(ctx)
}

func (w *undoWriter) saveRecord(ctx context.Context, slot kv.Slot) error {
	r, digest, err := w.store.GetIfChanged(slot, 0)
	values := make([][]byte, len(r.Live))
	for i, v := range r.Live {
		if values[i] = v.Value.Inline; v.Value.External && err == nil {
			values[i], err = w.store.Value(slot, v.Dot, v.Value.Length, v.Value.Checksum)
		}
	}
	var raw []byte
	if err == nil && !r.Absent() {
		raw, err = backup.AppendRecord(nil, slot.Key, int(slot.Partition), r, values)
	}
	if w.chunk = backup.AppendSent(w.chunk, slot.Key, digest, raw); err != nil || len(w.chunk) < undoChunkBytes {
		return err
	}
	return w.flushChunk(ctx)
}

func (w *undoWriter) flushChunk(ctx context.Context) error {
	if len(w.chunk) == 0 {
		return nil
	}
	err := storeUnsynced(ctx, w.store, w.entry.nameChunk(w.entry.Chunks), w.chunk)
	w.entry.Chunks, w.entry.Bytes, w.chunk = w.entry.Chunks+1, w.entry.Bytes+int64(len(w.chunk)), nil
	return err
}

var errUndoMismatch = errors.New("the records do not match their earlier Merkle roots")

// undoStep takes the store back to the point before the last step, whether or not that step was finished. It can be repeated after a
// crash. If it fails, the node has no point and no log.
func (m *mirror) undoStep(ctx context.Context) error {
	e := m.undo[len(m.undo)-1]
	if err := m.forgetPosition(ctx); err != nil {
		return err
	}
	before, err := m.restoreRecords(ctx, e)
	if err == nil && !m.matchesStore(before.Parts) {
		err = errUndoMismatch
	}
	if err != nil {
		return cmp.Or(ctx.Err(), m.clearUndo(ctx), fmt.Errorf("return to the restore point of %s: %w", e.From.Ended.Format(time.RFC3339), err))
	}
	entries := map[string]any{metadataPosition: e.From.Position, metadataPartitions: before.Parts}
	if before.Catalog != nil {
		entries[metadataCatalog] = before.Catalog
	}
	if err := storeJSON(ctx, m.core.Store(), entries); err != nil {
		return err
	}
	m.at, m.parts, m.catalog, m.isExact = e.From.Position, before.Parts, *cmp.Or(before.Catalog, &m.catalog), true
	m.undo = m.undo[:len(m.undo)-1]
	return m.removeEntry(ctx, e)
}

func (m *mirror) restoreRecords(ctx context.Context, e undoEntry) (before undoState, err error) {
	store := m.core.Store()
	state, err := store.GetMeta(e.nameChunk(0))
	if err = cmp.Or(err, json.Unmarshal(state, &before)); err != nil {
		return before, err
	}
	w := newWriter(store)
	for i := 1; i < e.Chunks && err == nil; i++ {
		var chunk []byte
		if chunk, err = store.GetMeta(e.nameChunk(i)); err == nil {
			err = backup.NewReader(bytes.NewReader(chunk)).VisitSent(repository.ParseRecords(func(r backup.Record) error {
				m.onWrite()
				return w.replaceRecord(ctx, e.From.Partitions.Partition(r.Key), r)
			}))
		}
	}
	return before, cmp.Or(err, w.flush())
}

// findUndoEntry returns the index of the entry that leads back to a point, or -1.
func (m *mirror) findUndoEntry(p repository.Position) int {
	return slices.IndexFunc(m.undo, func(e undoEntry) bool { return e.From.Link == p.Link })
}

// trimUndo removes the entries that lead to points before one that all members can reach. That point may be nil.
func (m *mirror) trimUndo(ctx context.Context, common *Point) error {
	if common == nil {
		return nil
	}
	count := max(0, m.findUndoEntry(common.Position))
	if m.holds(common.Position) {
		count = len(m.undo)
	}
	for count > 0 && time.Since(m.undo[count-1].since) < minUndoAge {
		count--
	}
	return m.dropUndo(ctx, count)
}

// dropUndo removes the oldest entries.
func (m *mirror) dropUndo(ctx context.Context, count int) error {
	for range count {
		if err := m.removeEntry(ctx, m.undo[0]); err != nil {
			return err
		}
		m.undo = m.undo[1:]
	}
	return nil
}

func (m *mirror) removeEntry(ctx context.Context, e undoEntry) error {
	err := storeUnsynced(ctx, m.core.Store(), e.nameHeader(), nil)
	for i := 0; i < e.Chunks && err == nil; i++ {
		err = storeUnsynced(ctx, m.core.Store(), e.nameChunk(i), nil)
	}
	return err
}

// clearUndo removes the whole log, including chunks that a crash has left without a header.
func (m *mirror) clearUndo(ctx context.Context) error {
	err := m.dropUndo(ctx, len(m.undo))
	if m.undo = nil; err != nil {
		return err
	}
	var names []string
	_ = m.core.Store().ScanMeta(metadataUndo, func(name string, _ []byte) error { // a damaged chunk only wastes space
		names = append(names, name)
		return nil
	})
	for _, name := range names {
		if err := storeUnsynced(ctx, m.core.Store(), name, nil); err != nil {
			return err
		}
	}
	return nil
}

// listRuns returns the points that the node holds or can go back to, starting with the latest.
func (m *mirror) listRuns() (runs []pointRun) {
	if m.isExact {
		runs = append(runs, pointRun{Last: *m.describePoint(), First: m.at.Link.Number})
	}
	for _, e := range slices.Backward(m.undo) {
		if len(runs) > 0 && runs[len(runs)-1].extendTo(e.From.Link) {
			continue
		}
		if len(runs) == maxRuns {
			break
		}
		runs = append(runs, pointRun{Last: e.From, First: e.From.Link.Number})
	}
	return runs
}
