package replica

import (
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// Fetch returns this node's record of a key. If the node is asked as a fallback in a sloppy quorum, the
// result includes the hinted copies that it keeps for other replicas.
func (r *Replica) Fetch(req message.FetchRequest) (message.FetchReply, error) {
	reply, waits, err := r.FetchNow(req)
	if !waits {
		return reply, err
	}
	v, err := r.checkFence(req.Fence.Digest)
	if err != nil {
		return message.FetchReply{}, err
	}
	own := slotOf(v, req.Key, 0)
	r.tryRaise(&r.reapNumbers, own.Partition, req.Reap)
	if err := r.promiseEpoch(own, req.Epoch); err != nil {
		return message.FetchReply{}, err
	}
	if reply, err = r.readKey(v, own, req, false); err != nil || !r.mayHaveLost(v, own, req, &reply) {
		return reply, err
	}
	// Read the record again after the check for data loss. The first read may have missed a lost record that a
	// repair has restored since. The check would pass, and the reply would wrongly say that the key does not exist.
	agrees := r.verifyLeaf(own)
	reply, err = r.readKey(v, own, req, false)
	reply.InSync = reply.InSync && (agrees || reply.HasRecord() && req.ItemQuery == nil)
	return reply, err
}

// FetchNow is the non-blocking form of [Replica.Fetch]. If it returns waits == true, the caller must call
// Fetch instead. That happens in these cases:
//
//   - This node must first write to disk, because the request has a newer leadership epoch or tombstone
//     garbage collection round.
//   - The request needs a scan, or data that is not in memory.
//   - The record is missing, and this node must verify its Merkle tree leaf to rule out data loss.
func (r *Replica) FetchNow(req message.FetchRequest) (reply message.FetchReply, waits bool, err error) {
	v, err := r.checkFence(req.Fence.Digest)
	if err != nil {
		return message.FetchReply{}, false, err
	}
	own := slotOf(v, req.Key, 0)
	if (r.reapNumbers.getStored(own.Partition) < req.Reap || !r.hasPromised(own, req.Epoch)) && r.tracker.Registered() {
		return message.FetchReply{}, true, nil
	}
	if req.Epoch != 0 {
		if err := r.checkHomeEpoch(own, req.Epoch); err != nil {
			return message.FetchReply{}, false, err
		}
	}
	reply, err = r.readKey(v, own, req, true)
	counts := err == nil && reply.InSync && !req.Fallback
	return reply, errors.Is(err, storage.ErrWouldBlock) || counts && r.mayHaveLost(v, own, req, &reply), err
}

// readRecords reads a key, and sets reply.InSync if the reply may count toward a quorum. It cannot tell a lost
// record from one that never existed, so the caller must check a missing record with verifyLeaf. If noWait is
// set, it fails with storage.ErrWouldBlock instead of doing a slow read.
func (r *Replica) readRecords(v ring.View, own kv.Slot, req message.FetchRequest, noWait bool) (reply message.FetchReply, err error) {
	// The reply says how many rounds of tombstone garbage collection its record reflects. Read that count
	// before the record, so that the count is never too high. Check that the node is in sync both before and
	// after the read, because a repair or a data loss may happen in between.
	reply.Reap = r.reapNumbers.getStored(own.Partition)
	inSync := r.isInSync(v, own)
	var log logSnapshot
	summarize := req.WantsLogSummary() && r.hasHomes(req.Key.Bucket)
	if summarize {
		if log, err = r.readLog(slotOf(v, req.Key.Log(), 0), log, noWait); err != nil {
			return message.FetchReply{}, clientError(err)
		}
	}
	if err = r.readOwn(v, own, &req, &reply, noWait); err != nil {
		return message.FetchReply{}, clientError(err)
	}
	if req.ItemQuery != nil {
		if reply.ItemResult, err = r.queryItems(v, req.Key, reply.Same || reply.Record.Shows(0), req.ItemQuery, noWait); err == nil {
			err = r.excludeHiddenItems(own, req.ItemQuery, &reply, noWait)
		}
		if err != nil {
			return message.FetchReply{}, clientError(err)
		}
	}
	if summarize {
		slot := slotOf(v, req.Key.Log(), 0)
		after, err := r.readLog(slot, log, noWait)
		if err != nil {
			return message.FetchReply{}, clientError(err)
		}
		reply.ItemResult.Items = append(reply.ItemResult.Items, kv.LogSummary(req.Key, log.record, after.record))
		inSync = inSync && !r.tracker.IsSuspect(slot.Partition, slot.Key.Leaf())
	}
	reply.InSync = inSync && r.isInSync(v, own)
	err = r.reportUnproven(own, &req, &reply, noWait)
	return reply, clientError(err)
}

// readOwn reads the record of the key itself into reply.
func (r *Replica) readOwn(v ring.View, own kv.Slot, req *message.FetchRequest, reply *message.FetchReply, noWait bool) (err error) {
	switch {
	case !req.Fallback:
		reply.Record, reply.Digest, err = r.getIfChanged(own, req.KnownDigest, noWait)
		reply.Same = reply.Digest != 0 && reply.Digest == req.KnownDigest
	case !noWait:
		reply.Record, err = r.readMerged(v, req.Key, true)
	case len(r.slotsOf(v, req.Key, true)) > 1: // there may be hinted copies, which are not cached
		err = storage.ErrWouldBlock
	default:
		reply.Record, _, err = r.getIfChanged(own, 0, true)
	}
	return err
}

// getIfChanged calls [storage.Store.GetIfChanged] or, with noWait, its non-blocking form.
func (r *Replica) getIfChanged(slot kv.Slot, known uint64, noWait bool) (rec kv.Record, digest uint64, err error) {
	if noWait {
		rec, digest, err = r.store.GetIfChangedNow(slot, known)
	} else {
		rec, digest, err = r.store.GetIfChanged(slot, known)
	}
	r.noteCorruption(slot, err)
	return rec, digest, err
}

// logSnapshot caches a decoded log record, with its digest to detect changes. In a linearizable bucket, a log
// record holds an atomic change to several keys until each of those keys is updated.
type logSnapshot struct {
	record kv.Record
	digest uint64
}

// readLog reads the record that holds the unfinished atomic changes to a group of linearizable keys.
//
// That record is read twice per request, and can be costly to decode. So the caller may pass an earlier
// result as known, which readLog returns if the record is unchanged. By default, readLog tries the result
// that it cached last.
func (r *Replica) readLog(slot kv.Slot, known logSnapshot, noWait bool) (logSnapshot, error) {
	if last := r.busyLog.Load(); last != nil && known.digest == 0 {
		known = *last
	}
	record, digest, err := r.getIfChanged(slot, known.digest, noWait)
	if digest != 0 && digest == known.digest {
		return known, nil
	}
	if len(record.Pending()) > 0 && kv.SizeHint(record) <= pageBytes { // do not cache a huge record, which would pin its memory
		r.busyLog.Store(&logSnapshot{record, digest})
	}
	return logSnapshot{record, digest}, err
}

// readMerged returns this node's record of a key. If fallback is set, it merges in the hinted copies that the
// node keeps for other replicas.
func (r *Replica) readMerged(v ring.View, key kv.Key, fallback bool) (kv.Record, error) {
	var merged kv.Record
	for i, slot := range r.slotsOf(v, key, fallback) {
		rec, err := r.getRecord(slot)
		switch {
		case err != nil:
			return kv.Record{}, err
		case i == 0:
			merged = rec
		default:
			merged = merged.Merge(rec)
		}
	}
	return merged, nil
}

func (r *Replica) getRecord(slot kv.Slot) (kv.Record, error) {
	rec, err := r.store.Get(slot)
	r.noteCorruption(slot, err)
	return rec, err
}

// noteCorruption marks the Merkle tree leaf of a damaged record as suspect, so that it is repaired from the
// other replicas.
func (r *Replica) noteCorruption(slot kv.Slot, err error) {
	if slot.Target == 0 && errors.Is(err, storage.ErrCorrupt) {
		r.tracker.MarkSuspect(slot.Partition, slot.Key.Leaf())
	}
}

// isInSync reports whether this node's reply for a record counts toward a quorum. Besides a completed
// startup, that requires two things:
//
//   - This node has caught up with every replica that may hold the bucket's keys: see hasCaughtUp.
//   - No data loss is suspected in the record's Merkle tree leaf. After a loss, even a readable record may
//     lack some writes.
func (r *Replica) isInSync(v ring.View, slot kv.Slot) bool {
	return r.tracker.Registered() && r.hasCaughtUp(v, slot.Key.Bucket, slot.Partition) && !r.tracker.IsSuspect(slot.Partition, slot.Key.Leaf())
}

// hasCaughtUp reports whether this node has merged a partition, since its last data loss, from all owners that may hold records of a
// bucket. The bucket's n replicas are not enough, because a record may have been written with a larger n.
func (r *Replica) hasCaughtUp(v ring.View, bucket string, partition uint16) bool {
	return r.tracker.InSync(partition, v.Owners(ring.Partition(partition), kv.MaxN)) ||
		r.listHolders != nil && r.tracker.InSync(partition, r.listHolders(v, bucket, ring.Partition(partition)))
}

// verifyLeaf reports whether the stored records in a key's Merkle tree leaf match the leaf's hash, and marks
// the leaf as damaged if not. A damaged disk block hides its records, so a missing key counts as absent only
// after this check.
func (r *Replica) verifyLeaf(slot kv.Slot) bool {
	err := r.store.CheckLeaf(slot.Partition, slot.Key.Leaf())
	if errors.Is(err, storage.ErrLeafMismatch) {
		r.tracker.MarkSuspect(slot.Partition, slot.Key.Leaf())
	}
	return err == nil
}

// Inspect returns this node's own record of a key, and the hinted copies that it keeps for other replicas, by
// node. It is meant for diagnostics, and does not check the caller's ring layout.
func (r *Replica) Inspect(key kv.Key) (kv.Record, map[kv.NodeID]kv.Record, error) {
	v := r.view()
	own, err := r.store.Get(slotOf(v, key, 0))
	if err != nil {
		return kv.Record{}, nil, err
	}
	hints := make(map[kv.NodeID]kv.Record)
	for _, slot := range r.slotsOf(v, key, true)[1:] {
		rec, err := r.store.Get(slot)
		if err != nil {
			return kv.Record{}, nil, err
		}
		if !rec.Absent() {
			hints[slot.Target] = rec
		}
	}
	return own, hints, nil
}

// ValueOf returns the bytes of a sibling that this node stores. It is meant for diagnostics, and does not
// check the caller's ring layout.
func (r *Replica) ValueOf(key kv.Key, target kv.NodeID, s kv.Version) ([]byte, error) {
	if !s.Value.External {
		return s.Value.Inline, nil
	}
	return r.store.Value(slotOf(r.view(), key, target), s.Dot, s.Value.Length, s.Value.Checksum)
}

// Value returns one large value, which is stored outside its record. If the value is missing or damaged on
// disk, Value schedules a repair; see [Config.ScheduleCheck].
func (r *Replica) Value(req message.ValueRequest) ([]byte, error) {
	v, err := r.checkFence(req.Fence.Digest)
	if err != nil {
		return nil, err
	}
	for _, slot := range r.slotsOf(v, req.Key, req.Fallback) {
		var b []byte
		if b, err = r.store.Value(slot, req.Dot, req.Length, req.Checksum); err == nil {
			return b, nil
		}
		r.noteValueError(slot, req.Dot, err)
	}
	return nil, clientError(err)
}

// noteValueError handles a failed read of a large value. If the stored record refers to that value, it
// schedules a check of the record's Merkle tree leaf. Other failures are normal, because a peer may request a
// value that this node never had or has replaced.
func (r *Replica) noteValueError(slot kv.Slot, dot vclock.Dot, err error) {
	if slot.Target != 0 || !errors.Is(err, storage.ErrCorrupt) && !errors.Is(err, storage.ErrNotFound) {
		return
	}
	if rec, err := r.store.GetUncached(slot); err == nil && rec.Holds(dot) {
		r.scheduleCheck(slot.Partition, slot.Key.Leaf())
	}
}

// RepairValue overwrites the stored copy of the large value of v with data, and returns once it is durable.
// It does nothing if v is not in the record anymore.
func (r *Replica) RepairValue(ctx context.Context, key kv.Key, v kv.Version, data []byte) error {
	done := make(chan error, 1)
	err := r.store.Submit(storage.Update{
		Slot: slotOf(r.view(), key, 0), Sync: true, Size: len(data), Done: func(err error) { done <- err },
		Apply: func(old kv.Record, _ uint64) (storage.Change, error) {
			held := slices.ContainsFunc(old.Live, func(o kv.Version) bool { return o.Dot == v.Dot && o.Value.External })
			return storage.Change{Unchanged: !held, Record: old, Blobs: []kv.Blob{{Dot: v.Dot, Data: data}}}, nil
		},
	})
	if err != nil {
		return clientError(err)
	}
	select {
	case err := <-done:
		return clientError(err)
	case <-ctx.Done():
		return ctx.Err()
	}
}
