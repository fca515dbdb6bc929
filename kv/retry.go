package kv

import (
	"encoding/binary"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// A record remembers only [MaxIDs] write ids, which is not enough for a delayed first attempt:
//
//  1. The first attempt is held up, and its retry succeeds.
//  2. Further writes replace the value, until the record has forgotten the id.
//  3. The first attempt arrives, looks like a new write, and replaces the latest value.
//
// Refusing every first attempt with such an old id would lock clients with slow clocks out of busy keys. So a record also keeps the
// time of its latest retry, and only the ids up to that time are in doubt. A home keeps it in [Home.Dropped]. Leaderless writes keep it
// as a marker in the version vector, which every release merges by its maximum.

// The actors of the markers. The ids that nodes issue have their own, so that a client's retries never fail a write without an id.
const (
	clientRetries vclock.Actor = 0x7265_7472_6965_6421
	nodeRetries   vclock.Actor = clientRetries + 1
)

// forwardingTag ends each id from [NewForwardingID]. A client's id may have it too, which only selects the other marker.
const forwardingTag = 0xf04d_ed1d

// NewForwardingID returns the id that a node gives to a write without one, so that it can try several replicas.
func NewForwardingID(now time.Time, random func() uint64) WriteID {
	id := NewWriteID(now, random)
	binary.BigEndian.PutUint32(id[12:], forwardingTag)
	return id
}

func chooseRetryMarker(id WriteID) vclock.Actor {
	if binary.BigEndian.Uint32(id[12:]) == forwardingTag {
		return nodeRetries
	}
	return clientRetries
}

// markRetry returns the entry of Home.Dropped that stands for the retries up to the time of id. Its source is a fixed
// one that issues no ids, so the list holds one such entry at most, and older releases ignore it.
func markRetry(id WriteID) WriteID {
	return NewWriteID(id.Issued(), func() uint64 { return uint64(clientRetries) })
}

// WithRetry notes that a retry of the request with the given id has written r at its home, so that its first attempt may still
// arrive. r must have its new version from [Record.By].
func (r Record) WithRetry(id WriteID) Record {
	h := *r.Home
	h.noteDropped(markRetry(id))
	return r.withHome(&h)
}

// WithLeaderlessRetry is [Record.WithRetry] for a write without a home.
func (r Record) WithLeaderlessRetry(id WriteID) Record {
	r.Clock = r.Clock.WithMarker(chooseRetryMarker(id), id.Issued())
	return r
}

// MayHaveLeaderlessRetry reports whether a retry of the request with the given id may have written r without a home.
func (r Record) MayHaveLeaderlessRetry(id WriteID) bool {
	return !id.Issued().After(r.Clock.MarkerTime(chooseRetryMarker(id)))
}

// MayHaveForgottenRetry reports whether a retry of the request with the given id may have written r, although r no longer has the id.
func (r Record) MayHaveForgottenRetry(id WriteID) bool {
	if id.IsZero() || id.Compare(r.IDFloor) > 0 {
		return false
	}
	return r.DroppedAnswer(markRetry(id)) || r.MayHaveLeaderlessRetry(id)
}
