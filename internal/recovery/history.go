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

// Position is a point in a node's history: one run of its process, and a checkpoint within that run, counted
// from 0. Checkpoints make it possible to detect that the disk was rolled back to an earlier time of the same
// run. The zero Position means that the node has never announced itself.
type Position struct {
	Start      Start
	Checkpoint uint64
}

// compare orders positions of the same history by start number, then by checkpoint.
func (p Position) compare(q Position) int {
	return cmp.Or(cmp.Compare(p.Start.Number, q.Start.Number), cmp.Compare(p.Checkpoint, q.Checkpoint))
}

// maxRecent limits the length of [History.Recent]. Beyond it, the oldest entry is dropped. If another node
// still remembers that entry, it wrongly reports a disk rollback, and this node must then resynchronize its
// data.
const maxRecent = 64

// History is the sequence of starts and checkpoints that a disk remembers. Every position is durable on the
// disk before it is announced. So if another node remembers a position that the History does not contain, the
// disk has lost data.
//
// History is a value type: its operations return modified copies.
type History struct {
	// Base is the latest run of the process that a quorum of members has stored, with the last checkpoint of
	// that run. All earlier positions count as part of the history without being listed: if the disk had lost
	// one that a quorum knew, the quorum that stored Base would have detected the loss.
	Base Position
	// Recent holds the process starts after Base, which a quorum may not have stored yet. It also holds the
	// positions that were lost in a rollback that has already been handled. It is sorted, and its last
	// element is the current start.
	Recent []Position
}

// Tip returns the latest position in the history: the current run of the process and its latest checkpoint.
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

// InBase reports whether p is a non-zero position at or before h.Base.
func (h History) InBase(p Position) bool { return p != (Position{}) && p.compare(h.Base) <= 0 }

// withStart returns a copy of h with s appended as a new run of the process.
func (h History) withStart(s Start) History { return h.withPosition(Position{Start: s}) }

// withRegistration returns the history after a quorum has stored its latest process start. That start becomes
// Base, and Recent is emptied.
func (h History) withRegistration() History { return History{Base: h.Tip()} }

// withCheckpoint returns a copy of h in which the current run of the process has one more checkpoint.
func (h History) withCheckpoint() History {
	if n := len(h.Recent); n > 0 {
		h.Recent = slices.Clone(h.Recent)
		h.Recent[n-1].Checkpoint++
		return h
	}
	h.Base.Checkpoint++
	return h
}

// withRollback returns the history after a disk rollback has been handled. It adds the position that the disk
// lost, and the new process start s, whose number must be higher. Only that exact position is added. Lower
// positions may come from another copy of the disk, and their loss must still be detected.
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

// CheckHistory compares the position that this node remembers for another node with the history that the
// other node announced. If the history contains the position, CheckHistory returns the history's tip and
// true.
//
// Otherwise the other node's disk was wiped, rolled back or copied, and CheckHistory returns the old position
// and false. The old position must be kept until the other node has added it to its history. If it were
// overwritten and the reply got lost, the evidence would be gone.
func CheckHistory(remembered Position, announced History) (Position, bool) {
	if !announced.Contains(remembered) {
		return remembered, false
	}
	return announced.Tip(), true
}
