package kv

import (
	"cmp"
	"slices"

	"github.com/starling-kv/starling/vclock"
)

// Several attempts at one exclusive write may run at the same time, and removing the value of
// one attempt removes the values of all (see [Record.dropRetries]). An attempt that loses to a
// rival must therefore not withdraw the value while another attempt may have been granted the
// lock. To tell, the attempts leave claims and marks in the record:
//
//   - Each attempt has a claim. It is the value that the attempt wrote or, if the attempt found
//     the value of an earlier one, a retry marker.
//   - An attempt that loses adds an abandon marker, which names its claim. Once a replica holds
//     an abandon marker, it reports no attempt at that write as alone.
//   - The value may be withdrawn once every claim is abandoned. A winner never abandons its claim.
//
// Markers are tombstones with one metadata field, so they need no new record format.

const (
	retryField   = "retry"   // metadata field of a retry marker; its value is the write id
	abandonField = "abandon" // metadata field of an abandon marker; its value is the write id and the dot of the claim
)

// markerOf returns the metadata field of a retry or abandon marker, and the write that it belongs to.
func markerOf(s *Sibling) (m Meta, id WriteID, ok bool) {
	if s.Kind != KindTombstone || len(s.Meta) != 1 || len(s.Meta[0].Value) < len(id) {
		return m, id, false
	}
	m = s.Meta[0]
	copy(id[:], m.Value)
	return m, id, m.Name == retryField || m.Name == abandonField
}

// isDelete reports whether s is the tombstone of a delete, as opposed to a marker or an attachment.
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

// Claim adds the claim of an attempt that found the value of an earlier attempt at the same
// exclusive write. It returns the dot of the claim.
func (by Author) Claim(r Record, id WriteID) (Record, vclock.Dot) {
	return by.putMarker(r, Meta{Name: retryField, Value: string(id[:])})
}

// Abandon records that the attempt with the given claim has lost.
func (by Author) Abandon(r Record, id WriteID, claim vclock.Dot) Record {
	r, _ = by.putMarker(r, abandonMarker(id, claim))
	return r
}

// Abandoned reports whether r holds the abandon marker of a claim.
func (r Record) Abandoned(id WriteID, claim vclock.Dot) bool {
	want := abandonMarker(id, claim)
	return slices.ContainsFunc(r.Live, func(v Version) bool {
		m, _, ok := markerOf(&v.Value)
		return ok && m == want
	})
}

// Withdraw removes the values and markers of an exclusive write. It changes nothing and returns
// false if an attempt may have been granted the lock: its claim is not abandoned, or the value is
// gone, as it is after a release.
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

// Alone checks whether the exclusive write with dot d has won. The result alone is true if its value is live
// and has no rival, that is, no other write stamped at or after since. Other attempts at the same write are
// not rivals. If there are rivals, first reports whether the write is older than all of them, in which case
// it waits for them to withdraw. Both results are false once an attempt has abandoned the write.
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
