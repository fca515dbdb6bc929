package replica

import (
	"context"
	"errors"
	"runtime"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage"
)

const (
	maxScanChanges = 1024 // approximate maximum number of changed keys in one scan reply
	leavesPerBatch = 16
	maxScanTime    = 20 * time.Millisecond // approximate limit on the duration of one scan request
)

// Changes returns the recent changes to a bucket on this node. If there are none, it waits for up to req.Wait.
func (r *Replica) Changes(ctx context.Context, req watch.ChangesRequest) (reply watch.ChangesReply, err error) {
	if err := r.enableWatch(); err != nil {
		return reply, err
	}
	ctx, cancel := context.WithTimeout(ctx, req.Wait)
	defer cancel()
	reply.Changes, reply.Until, reply.Complete, err = r.store.Changes(ctx, req.Bucket, req.Since)
	reply.Floor = r.store.Floor()
	if errors.Is(err, storage.ErrTooManyWatches) {
		return reply, &kv.Error{Code: kv.CodeOverloaded, Message: err.Error(), RetryAfter: time.Minute}
	}
	return reply, clientError(err)
}

// enableWatch turns on the store's change tracking, which the change feed needs. It fails while the node is
// still starting.
func (r *Replica) enableWatch() error {
	if !r.tracker.Registered() {
		return errNotRegistered()
	}
	return clientError(r.store.EnableWatch())
}

// Now implements [watch.Store].
func (r *Replica) Now() time.Time { return r.clock.Time() }

func (r *Replica) slotOf(key kv.Key) kv.Slot {
	return kv.Slot{Partition: uint16(r.view().Partition(key.Hash())), Key: key}
}

// Record implements [watch.Store].
func (r *Replica) Record(key kv.Key) (kv.Record, error) { return r.store.Get(r.slotOf(key)) }

// ListRecords implements [watch.Store].
func (r *Replica) ListRecords(bucket, after string, limit int, fn func(name string, r kv.Record)) (more bool, err error) {
	keys, more, err := r.store.List(bucket, "", after, limit)
	for i := range keys {
		fn(keys[i].Slot.Key.Name, keys[i].Record)
	}
	return more, err
}

// Touch implements [watch.Store]. It makes expired keys appear in the change feed, by rewriting their records
// unchanged under new sequence numbers. Even a watcher that is disconnected now will thus find them later.
// The writes are not synced, because package watch repeats them after a crash.
func (r *Replica) Touch(ctx context.Context, keys []kv.Key) error {
	done := make(chan error, len(keys))
	for _, key := range keys {
		slot := r.slotOf(key)
		err := r.store.SubmitStep(storage.Step{
			FreesSpace: true, // allow the step on a nearly full disk, because it does not enlarge the record
			Run: func(tx *storage.Tx) error {
				record, err := tx.Get(slot)
				if err == nil && !record.Absent() {
					tx.Put(slot, storage.Change{Record: record})
				}
				return err
			},
			Done: func(err error) { done <- err },
		})
		if err != nil {
			return clientError(err)
		}
	}
	for range keys {
		select {
		case err := <-done:
			if err != nil && !errors.Is(err, storage.ErrCorrupt) { // ignore a damaged record: watchers get the key from other replicas
				return clientError(err)
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// Scan searches this node's records for changes after req.Since. It returns after a bounded amount of work,
// with the Merkle tree leaf at which to continue.
func (r *Replica) Scan(ctx context.Context, req watch.ScanRequest) (reply watch.ScanReply, err error) {
	if err := r.enableWatch(); err != nil {
		return reply, err
	}
	reply.Next, reply.Until = req.Next, r.store.Sequence()
	if req.WantHistory {
		reply.History.Floor, reply.History.Reaped = r.store.RemovalHistory(req.Bucket)
	}
	if req.Since == 0 && req.Next == 0 {
		if news, ok := r.listSmallBucket(req); ok {
			reply.Changes, reply.Next = news, watch.Leaf(r.view().Partitions()*merkle.Leaves)
			return reply, nil
		}
	}
	emit := func(n kv.News) error {
		reply.Changes = watch.AppendChange(reply.Changes, n)
		return ctx.Err()
	}
	v := r.view()
	first, limit := bucket.PartitionRange(req.Bucket, v.Partitions(), v.Partition)
	end := watch.Leaf(limit * merkle.Leaves)
	reply.Next = max(reply.Next, watch.Leaf(first*merkle.Leaves))
	for began := time.Now(); reply.Next < end && len(reply.Changes) < maxScanChanges && time.Since(began) < maxScanTime; {
		if reply.Next, err = r.scanLeaves(req, reply.Next, emit); err != nil {
			return watch.ScanReply{}, clientError(err)
		}
		runtime.Gosched()
	}
	if reply.Next >= end { // the remaining partitions have no keys of the bucket
		reply.Next = max(reply.Next, watch.Leaf(v.Partitions()*merkle.Leaves))
	}
	return reply, nil
}

// listSmallBucket serves a watcher that starts from the beginning, to which every existing key is a change.
// It lists the keys from the key index, which avoids scanning a large store for a small bucket. ok is false
// if the bucket has too many keys or cannot be listed completely.
func (r *Replica) listSmallBucket(req watch.ScanRequest) (news []kv.News, ok bool) {
	keys, more, err := r.store.List(req.Bucket, req.Prefix, "", maxScanChanges)
	if err != nil || more {
		return nil, false
	}
	for _, l := range keys {
		if l.Damaged {
			return nil, false
		}
		news = append(news, kv.News{
			Key: l.Slot.Key, At: max(l.Record.Mine.At, r.store.Floor()), Digest: l.Digest, NMax: l.Record.NMax, Clock: l.Record.Clock,
		})
	}
	return news, true
}

// scanLeaves scans a few changed Merkle tree leaves of one partition, and returns the leaf at which to
// continue.
func (r *Replica) scanLeaves(req watch.ScanRequest, next watch.Leaf, emit func(kv.News) error) (watch.Leaf, error) {
	partition, first := next.Split()
	leaves := r.store.ChangedLeaves(partition, first, req.Since)
	for _, leaf := range leaves[:min(len(leaves), leavesPerBatch)] {
		if err := r.store.ScanChanges(partition, leaf, req.Bucket, req.Prefix, req.Since, emit); err != nil {
			return next, err
		}
	}
	if len(leaves) > leavesPerBatch {
		return next - watch.Leaf(first) + watch.Leaf(leaves[leavesPerBatch]), nil
	}
	return next - watch.Leaf(first) + merkle.Leaves, nil
}
