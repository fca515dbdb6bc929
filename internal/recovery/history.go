package recovery

import (
	"cmp"
	"slices"
)

// Start identifies one run of a node's process. The zero value means no start.
type Start struct {
	// Number is the number of times that the process has started on this disk, including this time. It is
	// durable before it is announced to other nodes.
	Number uint64
	// Nonce is chosen randomly by each process. A rolled-back disk reuses start numbers, and the nonce tells
	// those starts apart.
	Nonce uint64
}

// compare orders starts by number, then by nonce.
func (s Start) compare(t Start) int {
	return cmp.Or(cmp.Compare(s.Number, t.Number), cmp.Compare(s.Nonce, t.Nonce))
}

// Position says how far a node has progressed. Start identifies one run of the node's process. Checkpoint is
// a counter that begins at 0 in each run, and advances periodically while the node acknowledges writes. The
// counter reveals a disk rollback to an earlier time of the same run.
//
// The zero Position means that the node has never announced itself.
type Position struct {
	Start      Start
	Checkpoint uint64
}

// compare orders positions of the same history by start number, then by checkpoint.
func (p Position) compare(q Position) int {
	return cmp.Or(cmp.Compare(p.Start.Number, q.Start.Number), cmp.Compare(p.Checkpoint, q.Checkpoint))
}

// maxRecent limits the length of [History.Recent]. When the list is full, its oldest entry is dropped. A
// member that still remembers the dropped entry then mistakes its absence for a disk rollback. The false
// alarm makes this node fetch its data again.
const maxRecent = 64

// History is the sequence of starts and checkpoints that a disk remembers. Every position is durable on the
// disk before it is announced. So if another node remembers a position that the History does not contain, the
// disk has lost data.
//
// History is a value type: its operations return modified copies.
type History struct {
	// Base is the latest run of the process that a quorum of members has acknowledged, with that run's latest
	// progress counter. Earlier runs need not be listed. The quorum has already checked that the disk lost
	// none of them.
	Base Position
	// Recent lists the runs of the process after Base. A quorum may not know these runs yet. The list is
	// sorted, and its last element is the current run.
	//
	// Members report a disk rollback as long as they remember a run that the History lacks. Once the node has
	// handled the rollback, it therefore adds that run to this list.
	Recent []Position
}

// Tip returns the newest entry of the history, which says how far the node has progressed.
func (h History) Tip() Position {
	if n := len(h.Recent); n > 0 {
		return h.Recent[n-1]
	}
	return h.Base
}

// Contains reports whether p is part of the history.
func (h History) Contains(p Position) bool {
	return p.compare(h.Base) <= 0 ||
		slices.ContainsFunc(h.Recent, func(s Position) bool { return s.Start == p.Start && s.Checkpoint >= p.Checkpoint })
}

// InBase reports whether p is at or before h.Base, the last run of the process that a quorum has
// acknowledged. It returns false for the zero Position.
func (h History) InBase(p Position) bool { return p != (Position{}) && p.compare(h.Base) <= 0 }

// withStart returns a copy of h with s appended as a new run of the process.
func (h History) withStart(s Start) History { return h.withPosition(Position{Start: s}) }

// withRegistration returns a history that holds only the newest entry of h. Call it once a quorum of members
// has acknowledged that entry, which makes the older entries unnecessary.
func (h History) withRegistration() History { return History{Base: h.Tip()} }

// withCheckpoint returns a copy of h in which the progress counter of the newest entry is incremented.
func (h History) withCheckpoint() History {
	if n := len(h.Recent); n > 0 {
		h.Recent = slices.Clone(h.Recent)
		h.Recent[n-1].Checkpoint++
		return h
	}
	h.Base.Checkpoint++
	return h
}

// withRollback returns h updated for a node that has handled a rollback of its disk. It adds two positions:
//
//   - lost: the position that members remember, but that the rollback erased from the disk.
//   - s: a new start of the process, whose number must be higher.
//
// Other erased positions, older than the first argument, are not added. If a member remembers one of them, it
// may come from yet another copy of the disk, and the member must still report a data loss.
func (h History) withRollback(lost Position, s Start) History {
	if !h.Contains(lost) {
		h = h.withPosition(lost)
	}
	return h.withStart(s)
}

func (h History) withPosition(p Position) History {
	since := slices.Clone(h.Recent)
	i, found := slices.BinarySearchFunc(since, p, func(p, q Position) int { return p.Start.compare(q.Start) })
	if found {
		since[i] = p
	} else {
		since = slices.Insert(since, i, p)
	}
	return History{Base: h.Base, Recent: since[max(0, len(since)-maxRecent):]}
}

// CheckHistory detects whether a peer has lost data. It compares the history that the peer has just sent
// (announced) with the last position that this node saved for the peer (remembered). It returns the position
// to save from now on, and whether the peer's disk is intact.
//
// If the history contains the saved position, the disk is intact, and the history's newest position is
// returned.
//
// Otherwise the peer's disk was wiped, rolled back or copied. The saved position is returned unchanged, so
// the check fails again even if the peer never receives this result. The check passes once the peer has
// handled the loss and added that position to its history.
func CheckHistory(remembered Position, announced History) (Position, bool) {
	if !announced.Contains(remembered) {
		return remembered, false
	}
	return announced.Tip(), true
}
