package coordinator

import (
	"time"

	"github.com/starling-kv/starling/kv"
)

// Home is the node that orders the writes of a key, as one write sees it. The methods that take a record are
// called in the store's serial order, and must not block.
type Home interface {
	Term

	// CheckCaughtUp returns an error if the home must first catch up with the key, whose own record is given.
	CheckCaughtUp(own kv.Record) error
	// CheckLog returns an error if the home must first take over the given log record.
	CheckLog(log kv.Record) error
	// CheckPremise returns an error if the precondition of a write does not hold for the key with the given record.
	CheckPremise(in *WriteRequest, own kv.Record) error
	// HoldsLock reports whether the request has locked the key exclusively.
	HoldsLock() bool
	// TryLock locks the key exclusively if no other request holds it, and reports whether it is locked.
	TryLock() bool
	// CommitInLog runs the write as a step of its group's log, and returns when the step is complete.
	CommitInLog(s *Replication, pl Plan) error
}

// Term is one period in which this node is the home of a partition.
type Term interface {
	// Epoch returns the number of the term.
	Epoch() uint64
	// NextStep returns the step number for a new version of a record.
	NextStep() uint64
	// ServedSince returns when the term first served the bucket.
	ServedSince(bucket string) time.Time
	// SilentFor returns how long the sender of a request has sent nothing.
	SilentFor(id kv.WriteID) time.Duration
	// NoteProgress records that a quorum has stored a write.
	NoteProgress()
	// NoteDeposed records that a replica has refused a write because it knows a later home.
	NoteDeposed()
}

// Round is a write that carries one round of a group's log: several steps, or the data records of earlier ones.
type Round interface {
	// RecordKeys returns the keys of the records that the round reads.
	RecordKeys() []kv.Key
	// HasSteps reports whether the round commits changes, as opposed to only applying or trimming them.
	HasSteps() bool
	// EstimateSize returns about how many bytes the round stores, and whether it only removes data.
	EstimateSize() (size int, frees bool)
	// Decide returns the records that the round stores. It is called in the store's serial order.
	Decide(s *Replication, at Held) ([]Made, error)
}

// epoch returns the epoch of the home that decides the write, or 0 if there is none.
func (in *WriteRequest) epoch() uint64 {
	if in.Home == nil {
		return 0
	}
	return in.Home.Epoch()
}

// Epoch implements [Term].
func (d *decision) Epoch() uint64 { return d.number }

// NextStep implements [Term].
func (d *decision) NextStep() uint64 { return d.term.nextStep() }

// ServedSince implements [Term].
func (d *decision) ServedSince(bucket string) time.Time {
	b, _ := d.term.bucketState(bucket)
	return b.since
}

// SilentFor implements [Term].
func (d *decision) SilentFor(id kv.WriteID) time.Duration { return d.homes.senders.silentFor(id) }

// NoteProgress implements [Term].
func (d *decision) NoteProgress() { d.homes.progress.Add(1) }

// NoteDeposed implements [Term].
func (d *decision) NoteDeposed() { d.deposed = true }

// HoldsLock implements [Home].
func (d *decision) HoldsLock() bool { return d.exclusive }

// decisionOf returns the decision under which this package has started a write.
func decisionOf(s *Replication) *decision {
	d, _ := s.Request.Home.(*decision) // there is no other implementation
	return d
}

// RecordKeys implements [Round].
func (r *logRound) RecordKeys() []kv.Key { return r.keys }

// HasSteps implements [Round].
func (r *logRound) HasSteps() bool { return len(r.steps) > 0 }
