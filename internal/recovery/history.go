package recovery

import (
	"cmp"
	"slices"
)

// Start is one run of a node's process. The zero Start is none.
type Start struct {
	// Number counts the starts of the node's disk, this one included. It is
	// durable before another node hears of the start.
	Number uint64
	// Nonce is drawn anew by every process: a disk that was set back counts to
	// the same number again, but not under the same nonce.
	Nonce uint64
}

// compare orders starts by number, then by nonce.
func (s Start) compare(t Start) int {
	return cmp.Or(cmp.Compare(s.Number, t.Number), cmp.Compare(s.Nonce, t.Nonce))
}

// Position is how far a node has come: the time after a start is cut into
// chapters, from 0, so that a disk which is set back to an earlier moment of the
// same start is noticed too. The zero Position is that of a node never heard of.
type Position struct {
	Start      Start
	Checkpoint uint64
}

// compare orders the positions of one past: by start, then by chapter.
func (p Position) compare(q Position) int {
	return cmp.Or(cmp.Compare(p.Start.Number, q.Start.Number), cmp.Compare(p.Checkpoint, q.Checkpoint))
}

// maxRecent bounds the positions in a history since the last start that
// registered. Beyond it the oldest is forgotten; if another node still remembers
// that one, this node is taken for one that was set back, which costs it a
// catch-up.
const maxRecent = 64

// History is the past that a disk remembers. Every position in it was durable
// on the disk before another node heard of it. So a position of which another
// node has heard, and which is not in it, was lost by the disk.
//
// Histories are values: operations return new ones.
type History struct {
	// Sure is the last position of the last start that registered. All that comes
	// before it is past, whoever remembers it: what had registered, the members
	// that were enough for Sure had found out.
	Sure Position
	// Recent are the starts after it, which are not known to have registered, and
	// the positions that the disk lost and has answered for by falling. They are in
	// the order of their starts; the last one is the present start.
	Recent []Position
}

// Tip returns the last position, which is that of the present start.
func (h History) Tip() Position {
	if n := len(h.Recent); n > 0 {
		return h.Recent[n-1]
	}
	return h.Sure
}

// Contains reports whether p is in the past of the disk.
func (h History) Contains(p Position) bool {
	return p.compare(h.Sure) <= 0 ||
		slices.ContainsFunc(h.Recent, func(s Position) bool { return s.Start == p.Start && s.Checkpoint >= p.Checkpoint })
}

// InBase reports whether p is a position up to which the past is sure.
func (h History) InBase(p Position) bool { return p != (Position{}) && p.compare(h.Sure) <= 0 }

// withStart returns the history with a new start.
func (h History) withStart(s Start) History { return h.withPosition(Position{Start: s}) }

// withRegistration returns the history once its last start has registered.
func (h History) withRegistration() History { return History{Sure: h.Tip()} }

// withCheckpoint returns the history with a new chapter of its last start.
func (h History) withCheckpoint() History {
	if n := len(h.Recent); n > 0 {
		h.Recent = slices.Clone(h.Recent)
		h.Recent[n-1].Checkpoint++
		return h
	}
	h.Sure.Checkpoint++
	return h
}

// withRollback returns the history of a disk that lost lost, has been emptied for it,
// and goes on as s, whose number is higher than that of lost. What else it lost is
// not answered for with it: that may be from another copy of the disk, which has
// started less often.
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
	return History{Sure: h.Sure, Recent: since[max(0, len(since)-maxRecent):]}
}

// CheckHistory compares the position that this node remembers of another node with the history
// that the other node sends. If the history contains the position, Remember returns the newest
// position of the history and true. Otherwise the other node's disk was emptied, set back or
// copied: Remember returns the old position and false. The position stays as it is until the
// other node has fallen and answered for it: to forget it before would destroy the evidence if
// the answer were lost.
func CheckHistory(remembered Position, announced History) (Position, bool) {
	if !announced.Contains(remembered) {
		return remembered, false
	}
	return announced.Tip(), true
}
