package storage

import (
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/keyfilter"
	"github.com/starling-kv/starling/node/storage/keys"
)

// BulkLoad adds many records to a nearly empty store, and writes each of them only once. It fills a second engine, while the store
// keeps serving from its own. [BulkLoad.Finish] copies the store's entries over the loaded ones, and switches engines.
//
// The loaded records are invisible until then, and a crash discards them. If the store has a record of the same key, the loaded one
// is dropped. So a bulk load may omit any record, and proves nothing about the store's completeness.
type BulkLoad struct {
	live *Store
	// next holds the trees, filters, indexes and journal of the second engine. It has no goroutines, and its engine is nil until Finish.
	next     *Store
	loader   engine.Loader
	expected uint64 // number of records
	added    atomic.Uint64
	// seq is the sequence number of all loaded records. It lies far ahead, because watchers and links must not pass it before the
	// records are visible.
	seq kv.Moment
}

// seqReserve is more changes than a store commits during any bulk load, and a sixteenth of those that one start can number.
const seqReserve = 1 << 38

// BeginBulkLoad starts a load of about the given number of records. The caller must close it before the next one, and before
// the store.
func (s *Store) BeginBulkLoad(records uint64) (*BulkLoad, error) {
	e, ok := s.engine.(engine.Replaceable)
	if !ok {
		return nil, fmt.Errorf("the storage engine cannot load records in bulk: %w", errors.ErrUnsupported)
	}
	if err := s.CheckSpace(); err != nil {
		return nil, err
	}
	loader, err := e.NewLoader()
	if err != nil {
		return nil, err
	}
	o := s.opts
	next := newStore(Options{Random: o.Random, Now: o.Now, HeapBytes: o.HeapBytes, JournalLen: o.JournalLen}.withDefaults())
	next.trees.emptyBelow, next.journal = maxPartitions, journal{first: 1, next: 1}
	next.index.mark.phase = indexComplete
	wanted, _ := o.Indexes()
	indexes := make(map[index.ID]*secondaryIndex)
	for _, d := range wanted {
		indexes[d.ID] = &secondaryIndex{Definition: d}
		indexes[d.ID].isComplete.Store(true)
	}
	next.secondary.publish(indexes, nil)
	seq := max(s.Sequence(), kv.FirstMoment(s.Starts())) + seqReserve
	return &BulkLoad{live: s, next: next, loader: loader, expected: records, seq: seq}, nil
}

// Close frees the disk space of the engine that the store does not use. All writers must be closed.
func (l *BulkLoad) Close() error { return l.loader.Close() }

// The rest of a load is estimated from what has arrived, once that is minSampleBytes, and one in minSampleShare of the records.
// A few large values at the beginning would otherwise suggest a size that no disk has.
const (
	minSampleBytes = 16 << 20
	minSampleShare = 20
)

// bulkUsage describes a load in progress.
type bulkUsage struct {
	stored, temporary uint64 // see [engine.Loader.Usage]
	added, expected   uint64 // numbers of records
	live              uint64 // size of the engine that is in use
}

// estimate returns the final size of the loaded records, and how much more disk space the load needs at its peak. At that time, the
// temporary files exist beside the tables that are made of them, and the store's own entries exist twice.
func (u bulkUsage) estimate() (final, needed uint64) {
	used, growth := u.stored+u.temporary, max(float64(u.expected)/float64(max(u.added, 1)), 1)
	final = uint64(growth * float64(used))
	if used < minSampleBytes || growth > minSampleShare {
		return final, u.temporary + u.live
	}
	return final, final - used + uint64(growth*float64(u.temporary)) + u.live
}

// checkSpace fails unless the disk has room for the rest of the load, above the space that writes need.
func (l *BulkLoad) checkSpace() error {
	u := bulkUsage{added: l.added.Load(), expected: l.expected}
	u.stored, u.temporary = l.loader.Usage()
	if sized, ok := l.live.engine.(engine.Sizer); ok {
		u.live = sized.Size()
	}
	final, needed := u.estimate()
	if err := l.loader.Expect(final); err != nil || l.live.opts.Free == nil {
		return err
	}
	free, err := l.live.opts.Free()
	if needed += l.live.opts.HighWater; err == nil && free < needed {
		return fmt.Errorf("%w: the rest of the copy needs %s, but %s are free", ErrDiskFull, humanize.IBytes(needed), humanize.IBytes(free))
	}
	return err
}

// BulkRecord is a record for a [BulkWriter].
type BulkRecord struct {
	Key    kv.Key
	Change Change
}

// BulkWriter adds the records of consecutive partitions to a [BulkLoad], in storage order. It is not safe for concurrent use.
type BulkWriter struct {
	load   *BulkLoad
	stream engine.Stream
	round  round // only plans the writes, and commits nothing

	items  itemCount // of the collection that is being added
	leaf   leafID    // that is being added
	hashes []uint64  // of the leaf's keys, up to maxLoadedHashes
	deltas []merkle.Delta
}

// maxLoadedHashes bounds a writer's memory. A larger leaf gets its Bloom filter later, from the [filterBuilder].
const maxLoadedHashes = 1 << 18

// NewWriter may be called concurrently. The writers' ranges of partitions must not overlap.
func (l *BulkLoad) NewWriter() *BulkWriter {
	return &BulkWriter{load: l, stream: l.loader.NewStream(), round: round{s: l.next, written: newRoundCache()}}
}

// AddPage adds some records of a partition. After an error, the load can only be closed.
func (w *BulkWriter) AddPage(partition uint16, page []BulkRecord) error {
	live, schema := w.load.live, kv.SchemaPlain
	for i := range page {
		schema = max(schema, live.findSchema(page[i].Key, &page[i].Change))
	}
	err := live.RaiseSchema(schema)
	for i := 0; i < len(page) && err == nil; i++ {
		err = w.addRecord(kv.Slot{Partition: partition, Key: page[i].Key}, page[i].Change)
	}
	if err != nil {
		return err
	}
	w.load.next.trees.applyDeltas(w.deltas)
	w.deltas = w.deltas[:0]
	w.load.added.Add(uint64(len(page)))
	return w.load.checkSpace()
}

// addRecord writes the entries that a commit of the record would write.
func (w *BulkWriter) addRecord(slot kv.Slot, c Change) error {
	if err := keys.CheckKey(slot.Key); err != nil {
		return err
	}
	p, key := &w.round.plan, keys.SlotAddress(slot).Bytes()
	c.Record.Mine.At = w.load.seq
	p.reset()
	p.envelopes.endRound(nil)
	// Options.Random belongs to the commit goroutine. The digest is just as unique.
	if _, err := p.addChange(slot, key, entryState{}, c, func() uint64 { return kv.Digest(slot.Key, c.Encoded) }); err != nil {
		return err
	}
	if !w.load.next.secondary.isEmpty() {
		w.round.planEntries(&stagedSlot{slot: slot, change: c})
		w.round.written.reset()
	}
	w.deltas = append(w.deltas, p.deltas...)
	w.addHashes(leafID{slot.Partition, keys.LeafOf(key)}, p.newKeys)
	for _, change := range p.items {
		if change.cut == 0 {
			if err := w.countItems(change); err != nil {
				return err
			}
		}
	}
	if err := w.addOps(p.pieces); err != nil {
		return err
	}
	return w.addOps(p.entry)
}

func (w *BulkWriter) addOps(ops []engine.Op) (err error) {
	for i := 0; i < len(ops) && err == nil; i++ {
		switch op := ops[i]; {
		case op.Delete:
		case keys.Space(op.Key[0]) == keys.SpaceRecord:
			err = w.stream.AddSorted(op)
		default:
			err = w.stream.Add(op)
		}
	}
	return err
}

// countItems adds an item to its collection's count, and writes the count of the previous collection.
func (w *BulkWriter) countItems(c itemsChange) (err error) {
	if c.slot != w.items.slot {
		if w.items.Records > 0 {
			err = w.addOps([]engine.Op{w.items.writeOp(), indexOp(w.items.slot)})
		}
		w.items = itemCount{slot: c.slot}
	}
	w.items.Items = w.items.Plus(c.delta)
	return err
}

// addHashes collects the keys of a leaf, and builds the Bloom filter of the previous leaf.
func (w *BulkWriter) addHashes(id leafID, added []newKey) {
	if id != w.leaf {
		w.endLeaf()
		w.leaf = id
	}
	for _, k := range added {
		if len(w.hashes) < maxLoadedHashes {
			w.hashes = append(w.hashes, k.hash)
		}
	}
}

func (w *BulkWriter) endLeaf() {
	if len(w.hashes) == 0 {
		return
	}
	ts := &w.load.next.trees
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if filters := ts.filtersOf(w.leaf.partition); len(w.hashes) < maxLoadedHashes {
		filters.ReplaceLeaf(w.leaf.leaf, w.hashes)
	} else {
		filters.ResetLeaf(w.leaf.leaf, keyfilter.MatchAll)
		filters.added = filterCheckKeys
	}
	w.hashes = w.hashes[:0]
}

// Close must be called even after an error.
func (w *BulkWriter) Close() error {
	w.endLeaf()
	return errors.Join(w.countItems(itemsChange{}), w.stream.Close())
}
