package recovery

import (
	"cmp"
	"slices"
)

// Start identifies one run of a node's process. The zero value means no start.
type Start struct {
	// Number counts the starts on this disk, including this one. It is durable before it is announced to
	// other nodes.
	Number uint64
	// Nonce is chosen randomly by each process. A rolled-back disk reuses start numbers, and the nonce tells
	// those starts apart.
	Nonce uint64
}

// compare orders starts by number, then by nonce.
func (s Start) compare(t Start) int {
	return cmp.Or(cmp.Compare(s.Number, t.Number), cmp.Compare(s.Nonce, t.Nonce))
}

// Position is a point in a node's history: a start, and a checkpoint number within that start, counted from
// 0. Checkpoints make it possible to detect a rollback to an earlier time of the same start. The zero
// Position means that the node has never announced itself.
type Position struct {
	Start      Start
	Checkpoint uint64
}

// compare orders positions of the same history by start number, then by checkpoint.
func (p Position) compare(q Position) int {
	return cmp.Or(cmp.Compare(p.Start.Number, q.Start.Number), cmp.Compare(p.Checkpoint, q.Checkpoint))
}

// maxRecent limits the length of [History.Recent]. Beyond it, the oldest position is dropped. If another node
// still remembers that position, it reports a false rollback, which costs this node a catch-up.
const maxRecent = 64

// History is the sequence of starts and checkpoints that a disk remembers. Every position is durable on the
// disk before it is announced. So if another node remembers a position that the History does not contain, the
// disk has lost data.
//
// History is a value type: its operations return modified copies.
type History struct {
	// Base is the last position of the latest registered start. All earlier positions count as part of the
	// history: if a registered one had been lost, the quorum that registered Base would have detected it.
	Base Position
	// Recent holds the starts after Base, which are not known to have been registered, and the lost positions
	// for which a data loss has been recorded. It is sorted by start, and its last element is the current
	// start.
	Recent []Position
}

// Tip returns the latest position, which belongs to the current start.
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

// withStart returns a copy of h with the new start s.
func (h History) withStart(s Start) History { return h.withPosition(Position{Start: s}) }

// withRegistration returns the history after its latest start has been registered: the tip becomes the base.
func (h History) withRegistration() History { return History{Base: h.Tip()} }

// withCheckpoint returns a copy of h with a new checkpoint in its latest start.
func (h History) withCheckpoint() History {
	if n := len(h.Recent); n > 0 {
		h.Recent = slices.Clone(h.Recent)
		h.Recent[n-1].Checkpoint++
		return h
	}
	h.Base.Checkpoint++
	return h
}

// withRollback returns the history after a rollback has been handled. It adds the position lost, and the new
// start s, whose number must be higher. Only that exact position is added. Lower positions may come from
// another copy of the disk, and their loss must still be detected.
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
