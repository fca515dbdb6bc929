package check

import "slices"

// DiskLoss describes an occasion on which a node's disk lost data.
type DiskLoss struct {
	at         int
	Unsynced   bool  // only unsynced writes were lost
	Unnoticed  bool  // the node may be unable to detect the loss
	SnapshotAt int   // for a rollback, the sequence number at which the disk's snapshot was taken
	Hinted     IDSet // writes that fallback nodes still held for the node at the time of the loss
}

// RecordLoss records that the disk of the named node loses data now.
func (h *History) RecordLoss(node string, l DiskLoss) {
	l.at = h.NextSeq()
	h.losses[node] = append(h.losses[node], l)
}

// HasLostDiskSince reports whether the named node has lost synced data after the given sequence number.
func (h *History) HasLostDiskSince(node string, seq int) bool {
	return slices.ContainsFunc(h.losses[node], func(l DiskLoss) bool { return l.at > seq && !l.Unsynced })
}

// applyLosses updates r.lost and r.lostUnnoticed from the disk losses so far.
func (h *History) applyLosses(r *Operation) {
	hit := func(node string, unnoticedOnly bool) bool {
		return slices.ContainsFunc(h.losses[node], func(l DiskLoss) bool {
			return l.at > r.Begin && (!l.Unsynced || r.Async) && (l.Unnoticed || !unnoticedOnly)
		})
	}
	r.lostUnnoticed = slices.ContainsFunc(r.Acked, func(node string) bool { return hit(node, true) })
	r.lost = !slices.ContainsFunc(r.Acked, func(node string) bool { return !hit(node, false) && !h.lostAfterHandoff(r, node) })
	if h.layoutChanges && !r.lost { // rebalancing may have moved the copies to other nodes
		losers := 0
		for node := range h.losses {
			if hit(node, false) {
				losers++
			}
		}
		// The write may be lost if as many nodes have lost data as acknowledged it. If members can leave the
		// cluster, only r.W copies are guaranteed to remain, so r.W losses are enough.
		r.lost = losers >= len(r.Acked) || h.membersLeave && losers >= r.W
	}
}

// MayBeLost reports whether disk losses excuse a read that misses the acknowledged write r. They do if every
// node that acknowledged r has since lost data, or if one of them has lost data without noticing.
func (h *History) MayBeLost(r *Operation) bool {
	h.applyLosses(r)
	return r.lost || r.lostUnnoticed
}

// MayHaveLostWrites reports whether disk losses may have affected any write to key k.
func (h *History) MayHaveLostWrites(k int) (loses bool) {
	h.ForEachWrite(k, func(r *Operation) {
		loses = loses || h.MayBeLost(r) || len(h.losses) > 0 && r.Outcome != OK
	})
	return loses
}

// mayReappear reports whether an overwritten value is allowed to become visible again. replaced is the ID of
// the old write, and r is the write that replaced it. This is allowed only if a disk was undetectably rolled
// back to a snapshot that contains the old value. The run must also have garbage collection, or compact vector
// clocks faster than a node reports its progress. Either may have removed all evidence of r by then.
func (h *History) mayReappear(replaced int, r *Operation) bool {
	if !h.aging && !h.plan.CompactsBeforeCheckpoints() {
		return false
	}
	for _, losses := range h.losses {
		if slices.ContainsFunc(losses, func(l DiskLoss) bool {
			return l.Unnoticed && l.at > r.Begin && l.SnapshotAt > h.Ops[replaced].Begin
		}) {
			return true
		}
	}
	return false
}

// lostAfterHandoff reports whether a fallback node's copy of the write r was lost after hinted handoff. The
// fallback node deletes its copy once it has handed the write to the intended replica. The copy is therefore
// gone if that replica loses data afterwards.
func (h *History) lostAfterHandoff(r *Operation, node string) bool {
	return slices.ContainsFunc(h.losses[r.Fallbacks[node]], func(l DiskLoss) bool {
		return l.at > r.Begin && !l.Unsynced && !l.Hinted.Has(r.ID)
	})
}

// mayBeForgotten reports whether the cluster is allowed to have lost the acknowledged operation w. That is so
// if two nodes have lost synced data since w began. One node is enough if the cluster could not detect the
// loss, as after a very short disk rollback.
func (h *History) mayBeForgotten(w *Operation) bool {
	losers := 0
	for _, losses := range h.losses {
		since := func(l DiskLoss) bool { return l.at > w.Begin && !l.Unsynced }
		if slices.ContainsFunc(losses, since) {
			losers++
		}
		if slices.ContainsFunc(losses, func(l DiskLoss) bool { return since(l) && l.Unnoticed }) {
			return true
		}
	}
	return losers > 1
}

// awaitsOperator reports whether the write w is rightly left in a quarantine. A node whose rollback is detected late
// has acknowledged writes meanwhile. It cannot tell them from its old records, so it quarantines them too.
func (h *History) awaitsOperator(w *Operation) bool {
	return len(w.Acked) > 0 && !slices.ContainsFunc(w.Acked, func(node string) bool {
		isLate := slices.ContainsFunc(h.losses[node], func(l DiskLoss) bool { return l.Unnoticed && l.at < w.Begin })
		return !isLate || !h.accountsFor(w, h.Quarantined[NodeKey{node, w.Key}], false)
	})
}

// NodeKey identifies one node's record of a key.
type NodeKey struct {
	Node string
	Key  int
}
