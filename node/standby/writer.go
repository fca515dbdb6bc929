package standby

import (
	"cmp"
	"context"
	"errors"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
)

// These limits on the writes in flight are far below those of the store's queue, which therefore refuses none.
const maxQueuedRecords, maxQueuedBytes = 2048, 8 << 20

// writer replaces and removes records. Its writes are durable only after a later sync.
type writer struct {
	store         *storage.Store
	results       chan error
	queued, bytes int
}

func newWriter(store *storage.Store) *writer {
	return &writer{store: store, results: make(chan error, maxQueuedRecords)}
}

// replaceRecord must not merge. A restore point may include a write that the primary then discards in a failover, or lack the
// tombstone that has deleted a value. A merge would keep both.
func (w *writer) replaceRecord(ctx context.Context, partition int, r backup.Record) error {
	if w.queued == maxQueuedRecords || w.bytes+len(r.Raw) > maxQueuedBytes {
		if err := cmp.Or(w.flush(), ctx.Err()); err != nil {
			return err
		}
	}
	slot := kv.Slot{Partition: uint16(partition), Key: r.Key}
	err := w.store.SubmitStep(storage.Step{
		Size: len(r.Raw), FreesSpace: r.Record.Absent(), Reads: &slot, Done: func(err error) { w.results <- err },
		Run: func(tx *storage.Tx) error {
			old, err := tx.GetForRepair(slot)
			if err == nil && (!old.Absent() || !r.Record.Absent()) {
				tx.Put(slot, storage.Change{Record: r.Record, Blobs: r.Blobs, MayBeOlder: true})
			}
			return err
		},
	})
	if err == nil {
		w.queued, w.bytes = w.queued+1, w.bytes+len(r.Raw)
	}
	return err
}

// flush waits for all queued writes. The store always completes a write, or fails it.
func (w *writer) flush() (err error) {
	for w.bytes = 0; w.queued > 0; w.queued-- {
		err = cmp.Or(err, <-w.results)
	}
	return err
}

var errPageFull = errors.New("the page is full")

func (w *writer) emptyLeaf(ctx context.Context, partition int, leaf uint8) error {
	return scanLeaf(ctx, w.store, leafID{uint16(partition), leaf}, func(key kv.Key, _ uint64) error {
		return w.replaceRecord(ctx, partition, backup.Record{Key: key})
	})
}

// scanLeaf calls fn with the readable records of a Merkle leaf. It reads one page at a time, so fn may write to the store.
func scanLeaf(ctx context.Context, store *storage.Store, id leafID, fn func(key kv.Key, digest uint64) error) error {
	for after, more := (kv.Key{}), !store.LeafEmpty(id.partition, id.leaf); more; {
		var page []backup.Entry
		err := store.ScanLeaves(id.partition, id.leaf, id.leaf, after, func(key kv.Key, _ kv.Record, digest uint64) error {
			if page = append(page, backup.Entry{Key: key, Digest: digest}); len(page) == maxQueuedRecords {
				return errPageFull
			}
			return nil
		})
		if more = errors.Is(err, errPageFull); errors.Is(err, storage.ErrCorrupt) {
			err = rebuildLeaf(ctx, store, id)
		} else if more {
			err = nil
		}
		for i := 0; i < len(page) && err == nil; i++ {
			after, err = page[i].Key, fn(page[i].Key, page[i].Digest)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

type leafID struct {
	partition uint16
	leaf      uint8
}

// rebuildLeaf takes a leaf's unreadable records out of the Merkle tree, and marks the leaf as damaged.
func rebuildLeaf(ctx context.Context, store *storage.Store, id leafID) error {
	return storage.Wait(ctx, func(done func(error)) error { return store.RebuildLeaf(id.partition, id.leaf, done) })
}
