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

// Position is a pair of counters that identifies a point in the life of a node's disk. If the counters go
// backward, the disk was rolled back to an older state. Start identifies one run of the node's process.
// Checkpoint begins at 0 in each run, and is incremented periodically while the node's records change.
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

// maxRecent limits how many process starts a [History] lists after its Base. Beyond the limit, the oldest is
// forgotten if no quorum has acknowledged it. A member that still remembers that start then wrongly reports a
// disk rollback, which makes this node fetch its data again.
const maxRecent = 64

// History is a disk's record of the runs of its node's process, with the counters that each run reached (see
// [Position]). A node writes each new value to disk before it tells other nodes. So if another node remembers
// a value that the History does not contain, the disk has lost data.
//
// History is a value type: its operations return modified copies.
type History struct {
	// Base is the latest run of the process whose start all members have acknowledged. Earlier runs need not be
	// listed, because every member has already checked that the disk lost none of them. See
	// [Tracker.setRegistered] and [History.withStart] for the cases in which a quorum is enough.
	Base Position
	// Recent lists the runs of the process since Base, oldest first.
	//
	// After a disk rollback has been handled, the list also contains the erased run that members remember.
	// Otherwise they would keep reporting the rollback.
	Recent []Position
}

// Tip returns the newest entry of the history: the node's latest start, with its current checkpoint counter.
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

// withStart returns a copy of h with s appended as a new run of the process. registered is the number of the
// latest start that a quorum has acknowledged. If the list is full, a run up to that one becomes the Base, so that
// a member that returns after many restarts of this node raises no false alarm.
func (h History) withStart(s Start, registered uint64) History {
	if len(h.Recent) == maxRecent && h.Recent[0].Start.Number <= registered {
		h = History{Base: h.Recent[0], Recent: h.Recent[1:]}
	}
	return h.withPosition(Position{Start: s})
}

// withoutEarlierStarts returns a history that holds only the newest entry of h. Members can then no longer
// detect a rollback that happened before that start.
func (h History) withoutEarlierStarts() History { return History{Base: h.Tip()} }

// withCheckpoint returns a copy of h in which the current run's checkpoint counter is one higher. Members use
// that counter to detect a disk rollback.
func (h History) withCheckpoint() History {
	if n := len(h.Recent); n > 0 {
		h.Recent = slices.Clone(h.Recent)
		h.Recent[n-1].Checkpoint++
		return h
	}
	h.Base.Checkpoint++
	return h
}

// withRollback returns the history with which a node continues after a rollback of its disk. It adds two
// entries:
//
//   - lost, the erased entry that members remember, so that they stop reporting the rollback;
//   - s, a new start of the process, whose number must be higher.
//
// No other erased entry is added. A member that remembers a different one may have seen yet another copy of
// the disk, and must still report a data loss.
func (h History) withRollback(lost Position, s Start) History {
	if !h.Contains(lost) {
		h = h.withPosition(lost)
	}
	return h.withPosition(Position{Start: s})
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

// CheckHistory detects whether a peer's disk has lost data. remembered holds the peer's restart and
// checkpoint counters as this node last saved them, and announced is the history that the peer has just sent.
// The results are the counters to save from now on, and whether the disk is intact.
//
// The disk is intact if its history contains the saved counters. The history's newest entry then replaces
// them.
//
// Otherwise the disk was wiped, rolled back or copied. The saved counters stay unchanged, so the loss is
// reported again if the peer misses this result. The check passes once the peer has handled the loss and
// added those counters to its history.
func CheckHistory(remembered Position, announced History) (Position, bool) {
	if !announced.Contains(remembered) {
		return remembered, false
	}
	return announced.Tip(), true
}
