package check

import "slices"

// DiskLoss is a moment at which a node's disk lost something.
type DiskLoss struct {
	at         int
	Unsynced   bool  // only what had not been synced
	Unnoticed  bool  // the node cannot have noticed
	SnapshotAt int   // of a disk that was set back: when its backup was made
	Hinted     IDSet // the writes that stand-ins were still holding for the node
}

func (h *History) RecordLoss(node string, l DiskLoss) {
	l.at = h.NextSeq()
	h.losses[node] = append(h.losses[node], l)
}

// applyLosses sets what the losses so far mean for r.
func (h *History) applyLosses(r *Operation) {
	hit := func(node string, silent bool) bool {
		return slices.ContainsFunc(h.losses[node], func(l DiskLoss) bool {
			return l.at > r.Begin && (!l.Unsynced || r.Async) && (l.Unnoticed || !silent)
		})
	}
	r.lostUnnoticed = slices.ContainsFunc(r.Acked, func(node string) bool { return hit(node, true) })
	r.lost = !slices.ContainsFunc(r.Acked, func(node string) bool { return !hit(node, false) && !h.lostAfterHandoff(r, node) })
	if h.layoutChanges && !r.lost { // others may have the copies by now
		losers := 0
		for node := range h.losses {
			if hit(node, false) {
				losers++
			}
		}
		r.lost = losers >= len(r.Acked) || h.membersLeave && losers >= r.W // a member that has gone may have had a copy beyond w
	}
}

// MayBeLost reports whether disk losses excuse a read that misses the acknowledged write r.
func (h *History) MayBeLost(r *Operation) bool {
	h.applyLosses(r)
	return r.lost || r.lostUnnoticed
}

// MayHaveLostWrites reports whether disks may have lost what they had of a key.
func (h *History) MayHaveLostWrites(k int) (loses bool) {
	h.ForEachWrite(k, func(r *Operation) {
		loses = loses || h.MayBeLost(r) || len(h.losses) > 0 && r.Outcome != OK
	})
	return loses
}

// mayReappear reports whether what the write r replaced may show again: it was on a
// backup to which a disk was set back since without anybody knowing, and all that
// told of its replacement may have been folded or reaped before.
func (h *History) mayReappear(replaced int, r *Operation) bool {
	if !h.aging {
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

// lostAfterHandoff reports whether a stand-in had given the write to its owner when that
// one lost it: it keeps it no longer than until then.
func (h *History) lostAfterHandoff(r *Operation, node string) bool {
	return slices.ContainsFunc(h.losses[r.Fallbacks[node]], func(l DiskLoss) bool {
		return l.at > r.Begin && !l.Unsynced && !l.Hinted.Has(r.ID)
	})
}

// mayBeForgotten reports whether what was answered may be lost: a quorum of disks has lost something
// since, or one did that cannot have noticed.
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
