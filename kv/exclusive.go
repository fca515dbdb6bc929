package kv

import (
	"cmp"
	"slices"

	"github.com/starling-kv/starling/vclock"
)

// An exclusive write succeeds only if the key has no value, so it can serve as a lock. Several attempts at
// one such write may run at the same time, and removing the value of one attempt removes the values of all
// (see [Record.dropRetries]). An attempt that loses to a rival must therefore not withdraw the value while
// another attempt may have been granted the lock. To tell, the attempts leave claims and markers in the
// record:
//
//   - Each attempt has a claim. It is the value that the attempt wrote or, if the attempt found the value of
//     an earlier one, a retry marker.
//   - An attempt that loses adds an abandon marker, which names its claim. Once a replica holds an abandon
//     marker, it reports no attempt at that write as the winner.
//   - The value may be withdrawn once every claim is abandoned. A winner never abandons its claim.
//
// Markers are tombstones with one metadata field, so they need no new record format.

const (
	// retryField is the metadata field of a marker that records a retry of an exclusive (set-if-absent)
	// write. Its value is the write id.
	retryField = "retry"
	// abandonField is the metadata field of a marker that records that one attempt has lost. Its value is the
	// write id and the attempt's dot.
	abandonField = "abandon"
)

// markerOf reports whether s is a marker: a tombstone that records that an exclusive (set-if-absent) write
// was retried or abandoned. If so, it returns the marker's metadata field and the id of the write.
func markerOf(s *Sibling) (m Meta, id WriteID, ok bool) {
	if s.Kind != KindTombstone || len(s.Meta) != 1 || len(s.Meta[0].Value) < len(id) {
		return m, id, false
	}
	m = s.Meta[0]
	copy(id[:], m.Value)
	return m, id, m.Name == retryField || m.Name == abandonField
}

// isDelete reports whether s is the tombstone of a real delete. Tombstones also serve as internal markers of
// exclusive writes, and to hold the values of pending writes.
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

// Claim records in r that a retry of an exclusive (set-if-absent) write has found the value that an earlier
// attempt wrote. That keeps the value from being rolled back while the retry may still succeed. Claim returns
// a dot that identifies the retry, for [Author.Abandon].
func (by Author) Claim(r Record, id WriteID) (Record, vclock.Dot) {
	return by.putMarker(r, Meta{Name: retryField, Value: string(id[:])})
}

// Abandon records in r that one attempt at an exclusive (set-if-absent) write has lost to a concurrent write.
// The dot claim identifies the attempt.
func (by Author) Abandon(r Record, id WriteID, claim vclock.Dot) Record {
	r, _ = by.putMarker(r, abandonMarker(id, claim))
	return r
}

// Abandoned reports whether r records that an attempt at an exclusive (set-if-absent) write has lost. The dot
// claim identifies the attempt.
func (r Record) Abandoned(id WriteID, claim vclock.Dot) bool {
	want := abandonMarker(id, claim)
	return slices.ContainsFunc(r.Live, func(v Version) bool {
		m, _, ok := markerOf(&v.Value)
		return ok && m == want
	})
}

// Withdraw rolls back an exclusive (set-if-absent) write that has lost, by removing its values and markers.
// It changes nothing and returns false if one of the write's attempts may have won. That is the case if an
// attempt has not called [Author.Abandon], or if the value is already gone, as after the release of a lock.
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

// Alone checks whether the exclusive (set-if-absent) write with the dot d has won. The result alone is true
// if the write's value is live and has no rival. A rival is any other write with a timestamp at or after
// since, except retries of the same write. If there are rivals, the result first reports whether the write is
// older than all of them. The caller should then wait for the rivals to be rolled back. Both results are
// false once any attempt at the write has called [Author.Abandon].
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
		case i == at || !shown || r.isGone(&v.Value, since):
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
