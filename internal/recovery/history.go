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
	Start   Start
	Chapter uint64
}

// compare orders the positions of one past: by start, then by chapter.
func (p Position) compare(q Position) int {
	return cmp.Or(cmp.Compare(p.Start.Number, q.Start.Number), cmp.Compare(p.Chapter, q.Chapter))
}

// maxSince bounds the positions in a history since the last start that
// registered. Beyond it the oldest is forgotten; if another node still remembers
// that one, this node is taken for one that was set back, which costs it a
// catch-up.
const maxSince = 64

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
	// Since are the starts after it, which are not known to have registered, and
	// the positions that the disk lost and has answered for by falling. They are in
	// the order of their starts; the last one is the present start.
	Since []Position
}

// Tip returns the last position, which is that of the present start.
func (h History) Tip() Position {
	if n := len(h.Since); n > 0 {
		return h.Since[n-1]
	}
	return h.Sure
}

// Contains reports whether p is in the past of the disk.
func (h History) Contains(p Position) bool {
	return p.compare(h.Sure) <= 0 ||
		slices.ContainsFunc(h.Since, func(s Position) bool { return s.Start == p.Start && s.Chapter >= p.Chapter })
}

// IsSure reports whether p is a position up to which the past is sure.
func (h History) IsSure(p Position) bool { return p != (Position{}) && p.compare(h.Sure) <= 0 }

// begin returns the history with a new start.
func (h History) begin(s Start) History { return h.with(Position{Start: s}) }

// register returns the history once its last start has registered.
func (h History) register() History { return History{Sure: h.Tip()} }

// turn returns the history with a new chapter of its last start.
func (h History) turn() History {
	if n := len(h.Since); n > 0 {
		h.Since = slices.Clone(h.Since)
		h.Since[n-1].Chapter++
		return h
	}
	h.Sure.Chapter++
	return h
}

// atone returns the history of a disk that lost lost, has been emptied for it,
// and goes on as s, whose number is higher than that of lost. What else it lost is
// not answered for with it: that may be from another copy of the disk, which has
// started less often.
func (h History) atone(lost Position, s Start) History {
	if !h.Contains(lost) {
		h = h.with(lost)
	}
	return h.begin(s)
}

func (h History) with(p Position) History {
	since := slices.Clone(h.Since)
	i, found := slices.BinarySearchFunc(since, p, func(p, q Position) int { return p.Start.compare(q.Start) })
	if found {
		since[i] = p
	} else {
		since = slices.Insert(since, i, p)
	}
	return History{Sure: h.Sure, Since: since[max(0, len(since)-maxSince):]}
}

// Remember compares the position that this node remembers of another node with the history
// that the other node sends. If the history contains the position, Remember returns the newest
// position of the history and true. Otherwise the other node's disk was emptied, set back or
// copied: Remember returns the old position and false. The position stays as it is until the
// other node has fallen and answered for it: to forget it before would destroy the evidence if
// the answer were lost.
func Remember(remembered Position, told History) (Position, bool) {
	if !told.Contains(remembered) {
		return remembered, false
	}
	return told.Tip(), true
}
