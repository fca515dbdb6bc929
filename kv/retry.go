package kv

import (
	"encoding/binary"
	"slices"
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
// as a marker in the version vector, which every release merges by its maximum. A client's retry with a majority needs only its pin.

// The actors of the markers. The ids that nodes issue have their own, so that a client's retries never fail a write without an id.
const (
	clientRetries   vclock.Actor = 0x7265_7472_6965_6421
	nodeRetries     vclock.Actor = clientRetries + 1
	earlyRetries    vclock.Actor = clientRetries + 2 // see [Record.WithEarlyRetry]
	keptRetries     vclock.Actor = clientRetries + 3 // see [Record.dropMergedRetries]
	restorable      vclock.Actor = clientRetries + 4 // see [Record.WithRestorable]
	notices         vclock.Actor = clientRetries + 5 // see [Record.WithNotice]
	settledPins     vclock.Actor = clientRetries + 6 // see [Record.SettlePins]
	expiredAttempts vclock.Actor = clientRetries + 7 // see [Record.WithExpiredAttempts]
)

// forwardingTag ends each id from [NewForwardingID]. A client's id may have it too, which only selects the other marker.
const forwardingTag = 0xf04d_ed1d

// NewForwardingID returns the id that a node gives to a write without one, so that it can try several replicas.
func NewForwardingID(now time.Time, random func() uint64) WriteID {
	id := NewWriteID(now, random)
	binary.BigEndian.PutUint32(id[12:], forwardingTag)
	return id
}

// IsForwarding reports whether the id looks like one from [NewForwardingID].
func (id WriteID) IsForwarding() bool { return binary.BigEndian.Uint32(id[12:]) == forwardingTag }

func chooseRetryMarker(id WriteID) vclock.Actor {
	if id.IsForwarding() {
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

const (
	// EarlyTolerance is how far in the future the time in a write id may lie without suggesting a fast clock.
	EarlyTolerance = 10 * time.Millisecond
	// MaxClientLead is how far in the future it may lie if the client takes the time from the cluster.
	MaxClientLead = 2 * time.Second
)

// IsEarly reports whether a write id comes from a fast clock. now is the cluster's wall clock time.
func IsEarly(id WriteID, now time.Time) bool { return id.Issued().Sub(now) > EarlyTolerance }

// WithEarlyRetry is [Record.WithRetry] for an early id, with or without a home. Until its time has come, the marker applies only to
// this id, and to those beyond [MaxClientLead]. Otherwise a client that is a minute fast would make a busy key refuse all other
// clients for that minute.
func (r Record) WithEarlyRetry(id WriteID) Record {
	r.Clock = r.Clock.WithMarker(earlyRetries, id.Issued())
	return r
}

func (r Record) hasRetrySince(marker vclock.Actor, id WriteID) bool {
	return !id.Issued().After(r.Clock.MarkerTime(marker))
}

// MayHaveLeaderlessRetry reports whether a retry of the request with the given id may have written r without a home.
func (r Record) MayHaveLeaderlessRetry(id WriteID) bool {
	return r.mayHaveTimelyRetry(id) || r.hasRetrySince(earlyRetries, id)
}

func (r Record) mayHaveTimelyRetry(id WriteID) bool {
	return (!id.IsForwarding() && r.mayHaveHadPin(id)) || r.hasRetrySince(chooseRetryMarker(id), id)
}

// MayHaveForgottenRetry reports whether a retry of the request with the given id may have written r, although r no longer has the id.
// now is the cluster's wall clock time.
func (r Record) MayHaveForgottenRetry(id WriteID, now time.Time) bool {
	if id.IsZero() || id.Compare(r.IDFloor) > 0 {
		return false
	}
	early := r.Clock.MarkerTime(earlyRetries)
	countsEarly := !early.After(now) || early.Equal(id.Issued()) || id.Issued().Sub(now) > MaxClientLead
	return r.DroppedAnswer(markRetry(id)) || r.mayHaveTimelyRetry(id) || (countsEarly && r.hasRetrySince(earlyRetries, id))
}

// WithNotice returns r with a notice that the write with the given ID is about to be replaced. It informs the write's
// other attempts without a copy of the value. A notice is an entry of r.IDs, and so is forgotten like one. It
// has an ID of its own, and a marker in place of a dot.
func (r Record) WithNotice(id WriteID) Record {
	mark := vclock.Clock(nil).WithMarker(notices, id.Issued())
	r.Clock = r.Clock.Merge(mark)
	return r.WithAttempt(nameNotice(id), mark[0])
}

// HasNotice reports whether r has a notice for the write with the given ID: see [Record.WithNotice].
func (r Record) HasNotice(id WriteID) bool {
	_, ok := r.findID(nameNotice(id))
	return ok
}

// IsNotice reports whether i is a notice, and not a write: see [Record.WithNotice].
func (i IssuedID) IsNotice() bool { return len(i.Dots) > 0 && i.Dots[0].Actor == notices }

// nameNotice returns the ID of a write's notice. It must be a valid UUID, because backups of every release reject any other. It
// is a millisecond later than the write's, so that a record which has forgotten the notice also refuses the write as too old.
func nameNotice(id WriteID) WriteID {
	const millisecond, variant, randomBits = 1 << 16, 1 << 63, 1<<62 - 1
	binary.BigEndian.PutUint64(id[:8], binary.BigEndian.Uint64(id[:8])+millisecond)
	binary.BigEndian.PutUint64(id[8:], variant|(id.Maker()+uint64(notices))&randomBits)
	return id
}

// dropMergedRetries is [Record.dropRetries] for r, the merge of a and b. It keeps writes that have replaced each
// other, which can happen to writes that do not wait for a majority:
//
//  1. A replica stores A, replaces it with B, and crashes before it has sent either.
//  2. The other replicas store a retry of B, and replace it with a retry of A.
//  3. The replica returns. Each write has an attempt that was replaced, so the key would lose both.
//
// The two stay as siblings, and a marker exempts them in later merges too.
func (r Record) dropMergedRetries(a, b Record) Record {
	out := r.dropVoided(a, b).dropRetries(a.Live, b.Live)
	switch {
	case out.hasData() && !r.losesBothSides(a, b, out), !a.hasData(), !b.hasData(), r.hasTombstone():
		return out
	case !r.hasData():
		v, ok := r.chooseRestored(a, b)
		if !ok {
			return out
		}
		at, _ := findDot(r.Live, v.Dot)
		r.Live = slices.Insert(slices.Clone(r.Live), at, v)
	}
	r.Clock = r.Clock.WithMarker(keptRetries, r.LatestStamp().Time())
	return r.trimIDs(MaxIDs)
}

// losesBothSides reports whether out, which is r without its retries, lacks a version of a and another of b that
// nothing else has replaced. A version that both sides hold cannot have replaced them.
func (r Record) losesBothSides(a, b, out Record) bool {
	if len(r.Live) == len(out.Live) {
		return false
	}
	mayBeSuccessor := func(v Version) bool { return a.Holds(v.Dot) != b.Holds(v.Dot) && isData(v.Value.Kind) }
	losesOwn := func(side, other Record) bool {
		return slices.ContainsFunc(r.Live, func(v Version) bool { return side.Holds(v.Dot) && !other.Holds(v.Dot) && !out.Holds(v.Dot) })
	}
	return losesOwn(a, b) && losesOwn(b, a) && !slices.ContainsFunc(out.Live, mayBeSuccessor)
}

// chooseRestored returns the value that stays although each of a and b has removed all values of the other. r is
// their merge. That is how a longer cycle ends:
//
//  1. Retries of A, B and C replace each other in a ring.
//  2. Each replica learns a part of the ring, and drops one write in favor of the next.
//  3. The replicas merge. Every value has been dropped by one of them.
func (r Record) chooseRestored(a, b Record) (Version, bool) {
	var both Record
	both.Live = slices.Concat(a.Live, b.Live)
	v, ok := both.Latest(0)
	return v, ok && !both.hasTombstone() && !v.Value.Stamp.Time().After(r.Clock.MarkerTime(restorable))
}

// WithRestorable lets merges restore the values of r that are written until the given time: see
// [Record.chooseRestored]. Older records lack the marker, because release 0.7 withdrew a lock without leaving a
// tombstone. Two rivals that have both withdrawn would look like the end of a cycle.
func (r Record) WithRestorable(until time.Time) Record {
	r.Clock = r.Clock.WithMarker(restorable, until)
	return r
}

// isData reports whether siblings of a kind can succeed a value. An expiry or the tail of a name cannot.
func isData(k Kind) bool { return k == KindValue || k == KindTombstone || k == KindTotal }

func (r Record) hasData() bool {
	for i := range r.Live { // this runs on every merge, so avoid copying the large siblings
		if isData(r.Live[i].Value.Kind) {
			return true
		}
	}
	return false
}

func (r Record) hasTombstone() bool {
	return slices.ContainsFunc(r.Live, func(v Version) bool { return v.Value.Kind == KindTombstone })
}

// isKept reports whether v stays even if another attempt at its write was replaced: see [Record.dropMergedRetries].
func (r Record) isKept(v *Version) bool {
	return r.Clock.Counter(keptRetries) != 0 && !v.Value.Stamp.Time().After(r.Clock.MarkerTime(keptRetries))
}
