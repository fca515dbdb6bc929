package replica

import (
	"errors"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
)

// Fetch returns this node's record of a key. If the request addresses this node as a fallback node, the
// result includes the copies that it keeps for other replicas.
func (r *Replica) Fetch(req message.FetchRequest) (message.FetchReply, error) {
	reply, waits, err := r.FetchNow(req)
	if !waits {
		return reply, err
	}
	v, err := r.fenced(req.Fence.Digest)
	if err != nil {
		return message.FetchReply{}, err
	}
	own := slotOf(v, req.Key, 0)
	r.heed(&r.numbers, own.Partition, req.Reap)
	if err := r.promise(own, req.Home); err != nil {
		return message.FetchReply{}, err
	}
	// Check the Merkle tree leaf before reading the record, so that a record repaired between the two steps
	// is found.
	agrees := req.Under != nil || r.leafAgrees(own)
	reply, err = r.look(v, own, req, false)
	if err == nil && req.Under != nil && r.lacks(v, own, req, &reply) {
		agrees = r.leafAgrees(own)
		reply, err = r.look(v, own, req, false)
	}
	reply.Standing = reply.Standing && (agrees || reply.Holds() && req.Under == nil)
	return reply, err
}

// FetchNow is the non-blocking form of [Replica.Fetch]. It returns waits if a reap number or home epoch must
// be stored first, if the request needs a scan, or if the record is missing and its leaf must be read to rule
// out data loss.
func (r *Replica) FetchNow(req message.FetchRequest) (reply message.FetchReply, waits bool, err error) {
	v, err := r.fenced(req.Fence.Digest)
	if err != nil {
		return message.FetchReply{}, false, err
	}
	own := slotOf(v, req.Key, 0)
	if (r.numbers.stored(own.Partition) < req.Reap || !r.promised(own, req.Home)) && r.standing.Registered() {
		return message.FetchReply{}, true, nil
	}
	if req.Home != 0 {
		if err := r.heeds(own, req.Home); err != nil {
			return message.FetchReply{}, false, err
		}
	}
	reply, err = r.look(v, own, req, true)
	counts := err == nil && reply.Standing && !req.StandIn
	return reply, errors.Is(err, errReadsMuch) || counts && r.lacks(v, own, req, &reply), err
}

// readKey reads a key and sets whether the reply counts toward a quorum, provided that the record was found.
// If noWait is set, it fails with errWouldBlock instead of doing a slow read.
func (r *Replica) look(v ring.View, own kv.Slot, req message.FetchRequest, atOnce bool) (reply message.FetchReply, err error) {
	// Read the reap number before the record, so that the record contains nothing that was garbage-collected
	// under that number. The node must be in sync both before and after the read, because the read misses
	// data that is merged or lost meanwhile.
	reply.Reap = r.numbers.stored(own.Partition)
	stands := r.stands(v, own)
	var log kv.Record
	summarize := req.WantsLogSummary() && r.homed != nil && r.homed.Homed(req.Key.Bucket)
	if summarize {
		if log, err = r.get(slotOf(v, req.Key.Log(), 0)); err != nil {
			return message.FetchReply{}, told(err)
		}
	}
	if req.StandIn {
		reply.Record, err = r.held(v, req.Key, true)
	} else {
		reply.Record, reply.Digest, err = r.store.GetUnless(own, req.Known)
		reply.Same = reply.Digest != 0 && reply.Digest == req.Known
		r.notice(own, err)
	}
	if err != nil {
		return message.FetchReply{}, told(err)
	}
	if req.Under != nil {
		if reply.Under, err = r.under(v, req.Key, reply.Same || reply.Record.Shows(0), req.Under, atOnce); err != nil {
			return message.FetchReply{}, told(err)
		}
	}
	if summarize {
		slot := slotOf(v, req.Key.Log(), 0)
		after, err := r.get(slot)
		if err != nil {
			return message.FetchReply{}, told(err)
		}
		reply.Under.Items = append(reply.Under.Items, kv.LogSummary(req.Key, log, after))
		stands = stands && !r.standing.Doubted(slot.Partition, slot.Key.Leaf())
	}
	reply.Standing = stands && r.stands(v, own)
	reply.Record.Mine = kv.Mine{}
	return reply, nil
}

// readMerged returns this node's record of a key. If fallback is set, it merges in the copies kept for other
// replicas.
func (r *Replica) held(v ring.View, key kv.Key, standIn bool) (kv.Record, error) {
	var merged kv.Record
	for i, slot := range r.slots(v, key, standIn) {
		rec, err := r.get(slot)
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

func (r *Replica) get(slot kv.Slot) (kv.Record, error) {
	rec, err := r.store.Get(slot)
	r.notice(slot, err)
	return rec, err
}

// noteCommit counts a successful write. If the write failed on a damaged record, it marks the leaf suspect.
func (r *Replica) stored(slot kv.Slot, err error) {
	if err == nil {
		r.acked.Add(1)
	}
	r.notice(slot, err)
}

// noteCorruption marks the Merkle tree leaf of a damaged record as suspect, so that it is repaired from the
// other replicas.
func (r *Replica) notice(slot kv.Slot, err error) {
	if slot.Target == 0 && errors.Is(err, storage.ErrCorrupt) {
		r.standing.Doubt(slot.Partition, slot.Key.Leaf())
	}
}

// isInSync reports whether this node's reply for a slot counts toward a quorum. The node must have merged
// from all replicas of the partition, however few the request reads, because a record may have been written
// with a larger n. No record in a suspect leaf counts, because the replacement for a damaged record may lack
// data that only the damaged one held.
func (r *Replica) stands(v ring.View, slot kv.Slot) bool {
	return r.standing.Registered() && r.standing.Standing(slot.Partition, v.Owners(ring.Partition(slot.Partition), kv.MaxN)) &&
		!r.standing.Doubted(slot.Partition, slot.Key.Leaf())
}

// verifyLeaf reports whether the records in a key's leaf match the Merkle tree, and marks the leaf suspect if
// they differ. A missing key counts as absent only if they match, because a damaged disk block hides its
// records.
func (r *Replica) leafAgrees(slot kv.Slot) bool {
	err := r.store.CheckLeaf(slot.Partition, slot.Key.Leaf())
	if errors.Is(err, storage.ErrLeaf) {
		r.standing.Doubt(slot.Partition, slot.Key.Leaf())
	}
	return err == nil
}

// Inspect returns this node's own record of a key, and the copies that it keeps for other replicas, by node.
// It checks no fence and is meant for diagnostics.
func (r *Replica) Holds(key kv.Key) (kv.Record, map[kv.NodeID]kv.Record, error) {
	v := r.view()
	own, err := r.store.Get(slotOf(v, key, 0))
	if err != nil {
		return kv.Record{}, nil, err
	}
	hints := make(map[kv.NodeID]kv.Record)
	for _, slot := range r.slots(v, key, true)[1:] {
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

// ValueOf returns the bytes of a sibling that this node stores. It checks no fence and is meant for
// diagnostics.
func (r *Replica) ValueOf(key kv.Key, target kv.NodeID, s kv.Version) ([]byte, error) {
	if !s.Value.External {
		return s.Value.Inline, nil
	}
	return r.store.Value(slotOf(r.view(), key, target), s.Dot, s.Value.Length, s.Value.Checksum)
}
