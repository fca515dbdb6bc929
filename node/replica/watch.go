package replica

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"runtime"
	"slices"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"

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
	reply.Floor, reply.Gap = r.store.Floor(), r.store.LatestGap(req.Bucket)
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
	reply, err = r.scanRecords(ctx, req)
	if err == nil && req.WantHistory { // read last, so that it covers the records that were removed during the scan
		reply.History = r.readHistory(req.Bucket, req.Prefix, req.Since)
	}
	return reply, err
}

// readHistory returns the part of a prefix's removal history that comes after since.
func (r *Replica) readHistory(bucket, prefix string, since kv.Moment) (h watch.RemovalHistory) {
	h.Floor, h.Reaped = r.store.RemovalHistory(bucket, prefix)
	maps.DeleteFunc(h.Reaped, func(_ uint16, mark kv.Moment) bool { return mark <= since })
	if h.Gaps = r.store.ListGaps(bucket, since); since == 0 || since < h.Floor {
		for p := range r.Numbers() {
			h.Gaps[p] = max(h.Gaps[p], h.Floor)
		}
	}
	return h
}

func (r *Replica) scanRecords(ctx context.Context, req watch.ScanRequest) (reply watch.ScanReply, err error) {
	reply.Next, reply.Until = req.Next, r.store.Sequence()
	if news, next, ok := r.scanIndex(req); ok {
		reply.Changes, reply.Next = news, next
		return reply, nil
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

// unindexedScans holds hashes of the latest scans for which the key index was of no use, so that their later pages do not
// try it again. A collision costs only time.
type unindexedScans [64]atomic.Uint64

// scanIndex serves a scan from the key index, without reading the records of other prefixes. It returns the changes in the
// leaves from req.Next up to next. ok is false if the caller must scan the leaves instead.
func (r *Replica) scanIndex(req watch.ScanRequest) (news []kv.News, next watch.Leaf, ok bool) {
	began, end := time.Now(), watch.Leaf(r.view().Partitions()*merkle.Leaves)
	id := xxhash.Sum64String(req.Bucket+"/"+req.Prefix) + uint64(req.Since)
	unindexed := &r.unindexed[id%uint64(len(r.unindexed))]
	if req.Next >= end || (req.Next > 0 && unindexed.Load() == id) {
		return nil, 0, false
	}
	entries, ok := r.store.ListChangeCandidates(req.Bucket, req.Prefix, req.Since)
	if !ok {
		unindexed.Store(id)
		return nil, 0, false
	}
	unindexed.CompareAndSwap(id, 0)
	sorted := sortByLeaf(entries, req.Next)
	limit := max(maxScanTime, 4*time.Since(began)) // the next page reads the index again, which must not dominate
	for i, e := range sorted {
		if i > 0 && e.leaf != sorted[i-1].leaf && (len(news) >= maxScanChanges || time.Since(began) >= limit) {
			return news, e.leaf, true
		}
		changes, err := r.store.ReadChanges(entries[e.index], req.Since, watch.MaxReportedItems)
		if err != nil { // a scan of the leaves skips a damaged record
			return nil, 0, false
		}
		news = append(news, changes...)
	}
	return news, end, true
}

// entryInLeaf refers to an element of a list of index entries.
type entryInLeaf struct {
	leaf  watch.Leaf
	index int
}

// sortByLeaf returns the index entries that watchers can see in the order of their leaves, starting at the leaf first.
func sortByLeaf(entries []kv.Slot, first watch.Leaf) (sorted []entryInLeaf) {
	for i, e := range entries {
		if leaf := watch.LeafOf(e.Partition, e.Key); leaf >= first && e.Key.Kind != kv.ItemReceipt {
			sorted = append(sorted, entryInLeaf{leaf, i})
		}
	}
	slices.SortFunc(sorted, func(a, b entryInLeaf) int { return cmp.Or(cmp.Compare(a.leaf, b.leaf), a.index-b.index) })
	return sorted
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
