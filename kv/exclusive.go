package kv

import (
	"cmp"
	"slices"

	"github.com/starling-kv/starling/vclock"
)

// An exclusive write succeeds only if the key has no value, so it can serve as a lock. If two such writes
// race, the loser must remove its value again.
//
// Retries complicate this, because several attempts at one write may run at the same time. Removing the value
// of one attempt removes the values of all (see [Record.dropRetries]). If attempt 1 loses while attempt 2 is
// granted the lock, attempt 1 must therefore leave the value alone. The attempts coordinate through the
// record:
//
//  1. Each attempt registers itself. An attempt that writes the value is registered by that value. An attempt
//     that finds the value already there adds a retry marker. This value or marker is the attempt's claim.
//  2. An attempt that loses adds an abandon marker, which names its claim. A winner never does so.
//  3. Once a replica holds an abandon marker, it does not grant the lock to any attempt at the same write.
//  4. The value may be removed once every claim has an abandon marker.
//
// A marker is a tombstone with one metadata field, so markers need no new record format.

const (
	// retryField is the name of a metadata field. A tombstone with this field records that an exclusive
	// (set-if-absent) write was retried. The field's value is the write id.
	retryField = "retry"
	// abandonField is the name of a metadata field. A tombstone with this field records that one attempt at a
	// set-if-absent write has given up, because a concurrent write won. The field's value is the write id,
	// followed by the dot that identifies the attempt.
	abandonField = "abandon"
)

// markerOf reports whether s is a marker: a note that an exclusive (set-if-absent) write was retried or
// abandoned. A marker is encoded as a tombstone with one metadata field. markerOf also returns that field and
// the id of the write.
func markerOf(s *Sibling) (m Meta, id WriteID, ok bool) {
	if s.Kind != KindTombstone || len(s.Meta) != 1 || len(s.Meta[0].Value) < len(id) {
		return m, id, false
	}
	m = s.Meta[0]
	copy(id[:], m.Value)
	return m, id, m.Name == retryField || m.Name == abandonField
}

// isDelete reports whether s represents a client's delete. Not every tombstone does. Tombstones also carry
// internal data that clients must not see: notes about set-if-absent writes ([markerOf]), and the large
// values of transactions ([IsAttachment]).
func isDelete(s *Sibling) bool {
	_, _, marker := markerOf(s)
	return s.Kind == KindTombstone && !marker && !s.External
}

func abandonMarker(id WriteID, claim vclock.Dot) Meta {
	return Meta{Name: abandonField, Value: string(vclock.AppendDot(id[:], claim))}
}

func (by Author) putMarker(r Record, m Meta) (Record, vclock.Dot) {
	return by.putSibling(r, Sibling{Kind: KindTombstone, Checksum: Checksum(nil), Meta: []Meta{m}})
}

// Claim registers a retry of an exclusive (set-if-absent) write. The retry calls it when it finds that an
// earlier attempt has already stored the value. From then on, the value cannot be rolled back until the retry
// gives up with [Author.Abandon]. Claim returns the dot to pass to Abandon.
func (by Author) Claim(r Record, id WriteID) (Record, vclock.Dot) {
	return by.putMarker(r, Meta{Name: retryField, Value: string(id[:])})
}

// Abandon records in r that one attempt at an exclusive (set-if-absent) write has lost to a concurrent write.
// claim is the dot of the attempt's value, or the dot that [Author.Claim] returned.
func (by Author) Abandon(r Record, id WriteID, claim vclock.Dot) Record {
	r, _ = by.putMarker(r, abandonMarker(id, claim))
	return r
}

// Abandoned reports whether an attempt at an exclusive (set-if-absent) write has given up, because a
// concurrent write won. The arguments identify the attempt, as in [Author.Abandon].
func (r Record) Abandoned(id WriteID, claim vclock.Dot) bool {
	want := abandonMarker(id, claim)
	return slices.ContainsFunc(r.Live, func(v Version) bool {
		m, _, ok := markerOf(&v.Value)
		return ok && m == want
	})
}

// Withdraw rolls back an exclusive (set-if-absent) write that has lost to a concurrent write. It removes the
// write's values and bookkeeping from r.
//
// Withdraw changes nothing and returns false if the client may have been told that the write succeeded. That
// is possible in two cases:
//
//   - The first attempt or a retry has not given up with [Author.Abandon].
//   - The value is already gone, as after the release of a lock.
func (r Record) Withdraw(id WriteID) (Record, bool) {
	if !slices.ContainsFunc(r.Live, func(v Version) bool { return v.Value.WriteID == id }) {
		return r, false
	}
	for _, v := range r.Live {
		m, of, marker := markerOf(&v.Value)
		claim := v.Value.WriteID == id || marker && of == id && m.Name == retryField
		if claim && !r.Abandoned(id, v.Dot) {
			return r, false
		}
	}
	return r.Replace(func(v Version) bool {
		_, of, marker := markerOf(&v.Value)
		return v.Value.WriteID == id || marker && of == id
	}), true
}

// NoteWithdrawal leaves a tombstone in r, from which an exclusive write was just withdrawn. If two rivals both withdrew
// without one, their merge would take the loss of both values for an accident, and restore one.
func (by Author) NoteWithdrawal(r Record) Record {
	r, _ = by.putSibling(r.Replace(func(v Version) bool { return isDelete(&v.Value) }), Sibling{Kind: KindTombstone, Checksum: Checksum(nil)})
	return r
}

// Alone checks whether an exclusive (set-if-absent) write has won the race for its key. d is the write's dot,
// and its rivals are the other values in r. Retries of the same write are not rivals. Neither are values that
// were gone when the key last expired, at the time passed as since. The results are:
//
//   - alone is true if the write has won: its value is live and has no rival.
//   - first is true if the write is older than every rival. If there are rivals, the caller should then wait
//     for them to be rolled back.
//
// Both are false once any attempt at the write has given up ([Author.Abandon]).
func (r Record) Alone(d vclock.Dot, since HLC) (alone, first bool) {
	at, ok := findDot(r.Live, d)
	if !ok {
		return false, false
	}
	own := &r.Live[at]
	oldestOwn, oldestRival := own, (*Version)(nil)
	for i := range r.Live {
		v := &r.Live[i]
		m, id, marker := markerOf(&v.Value)
		shown := v.Value.Kind == KindValue || v.Value.Kind == KindTotal && r.netTotal(v).count > 0
		switch {
		case marker && m.Name == abandonField && id == own.Value.WriteID:
			return false, false
		case i == at || !shown || r.isGone(v, since):
		case sameWrite(*v, *own):
			oldestOwn = olderOf(oldestOwn, v)
		default:
			oldestRival = olderOf(oldestRival, v)
		}
	}
	return oldestRival == nil, olderOf(oldestRival, oldestOwn) == oldestOwn
}

// olderOf returns the version with the earlier timestamp, or b if a is nil.
func olderOf(a, b *Version) *Version {
	if a != nil && cmp.Or(cmp.Compare(a.Value.Stamp, b.Value.Stamp), a.Dot.Compare(b.Dot)) < 0 {
		return a
	}
	return b
}
