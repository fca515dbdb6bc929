package kv

import (
	"slices"

	"github.com/starling-kv/starling/vclock"
)

// A value's TTL ends that value, together with the increments that add to it and the values that it hides. The key's
// collections and its other siblings stay. Nothing is written at that time, so readers and writers first remove such
// values from their copy of the record (see [Record.WithoutEnded]).
//
// Up to release 0.8, the TTL of a key's primary value also ended its collections. The values of those releases keep that
// meaning, in stores, backups and links alike. Otherwise expired items would return, and others would lose their expiry. A
// marker in the version vector tells the two kinds apart, so all replicas read a record alike. Release 0.8 carries the
// marker along but ignores it, so a write sets it only if no node runs that release.
//
// The marker also covers the older siblings of a new value. Otherwise one of them would become the primary value when the
// new one ends, and then end the collections after all.

// valueTTLs is the actor of the marker. It holds the time of the latest value whose TTL does not apply to the key.
const valueTTLs vclock.Actor = 0x7661_6c75_6574_746c

// WithValueTTL marks the values of r that were written up to the given time, so that their TTLs do not apply to the key.
func (r Record) WithValueTTL(written HLC) Record {
	r.Clock = r.Clock.WithMarker(valueTTLs, written.Time())
	return r
}

// isMarked reports whether s is a value with a TTL that does not apply to the key.
func (r Record) isMarked(s *Sibling) bool {
	return s.Expires != 0 && s.Kind == KindValue && r.Clock.Counter(valueTTLs) != 0 && !s.Stamp.Time().After(r.Clock.MarkerTime(valueTTLs))
}

func (r Record) hasMarked() bool {
	for i := range r.Live {
		if r.isMarked(&r.Live[i].Value) {
			return true
		}
	}
	return false
}

// EndsAlone reports whether s, a sibling of r, is a value that expires by its own TTL and leaves the rest of the key. It is
// false if the value expires with the key instead, because a client has set an expiry after it, or because its TTL
// postpones the key's expiry (see extendedEnd). Removing a value that ends alone thus never changes when the key expires.
func (r Record) EndsAlone(s *Sibling) bool {
	if !r.isMarked(s) {
		return false
	}
	if len(r.Live) < 2 { // fast path for a single value
		return true
	}
	end, set := r.findSetEnd()
	if end != 0 && s.Stamp >= Instant(r.extendedEnd(end, set)) {
		return true
	}
	return set <= s.Stamp && (end == 0 || s.Expires <= end)
}

// ListEnds returns for each sibling of r when it expires through a value that [Record.EndsAlone], in Unix milliseconds, or 0
// if it does not. The result is nil if no sibling does. The argument lww says whether the bucket's policy is last write wins.
func (r Record) ListEnds(lww bool) (ends []int64) {
	for i := range r.Live {
		value := &r.Live[i]
		if !r.EndsAlone(&value.Value) {
			continue
		}
		if ends == nil {
			ends = make([]int64, len(r.Live))
		}
		isPrimary := len(r.Live) > 1 && i == r.findPrimary(lww)
		for j := range r.Live {
			v, end := &r.Live[j], value.Value.Expires
			isPart := isPrimary && (v.Value.Kind == KindTotal || (lww && v.Value.Kind == KindValue)) && v.Value.Stamp < Instant(end)
			if (i == j || isPart) && (ends[j] == 0 || end < ends[j]) {
				ends[j] = end
			}
		}
	}
	return ends
}

// findPrimary returns the index in r.Live of the value to which increments add, or -1 if there is none. Under last write
// wins, that value also hides the others.
func (r Record) findPrimary(lww bool) int {
	if lww {
		return r.findLatest(0)
	}
	at, _ := r.findBaseValue(0)
	return at
}

// findLastEnded returns the latest time up to now at which a value of r has ended alone, or 0 if none has.
func (r Record) findLastEnded(now HLC) (last HLC) {
	for i := range r.Live {
		if s := &r.Live[i].Value; s.Expires != 0 && Instant(s.Expires) <= now && r.EndsAlone(s) {
			last = max(last, Instant(s.Expires))
		}
	}
	return last
}

// LastExpiry returns the latest time up to now at which the key has expired or one of its values has ended alone, or 0.
func (r Record) LastExpiry(now HLC) HLC { return max(r.Over(now), r.findLastEnded(now)) }

// WithoutEnded returns r, which is a key's own record, without the siblings whose time in [Record.ListEnds] has passed by now.
func (r Record) WithoutEnded(lww bool, now HLC) Record {
	if r.findLastEnded(now) == 0 {
		return r
	}
	ends, hidden := r.ListEnds(lww), r.ListHidden()
	out := r.Replace(func(v Version) bool {
		at, _ := findDot(r.Live, v.Dot)
		return ends[at] != 0 && Instant(ends[at]) <= now
	})
	// The winner among concurrent overwrites goes on hiding the others after it has expired. Removing one can uncover the next.
	for range hidden {
		out = out.Replace(func(v Version) bool { return slices.Contains(hidden, v.Dot) && !out.isHidden(&v, r.Notes.getCut()) })
	}
	return out
}

// ValueEnd returns when the key's value or counter expires, in Unix milliseconds, or 0 for never. That is [Record.End], unless
// the value ends alone.
func (r Record) ValueEnd() int64 {
	if r.hasMarked() {
		if v, ok := r.primaryValue(0); ok && r.EndsAlone(&v.Value) {
			return v.Value.Expires
		}
	}
	return r.End()
}

// findLastMarkedEnd returns when the last TTL runs out that does not apply to the key, or 0 if r has none.
func (r Record) findLastMarkedEnd() (end int64) {
	for i := range r.Live {
		if s := &r.Live[i].Value; r.isMarked(s) {
			end = max(end, s.Expires)
		}
	}
	return end
}

// ExtendExpiry returns next, in which a value that expires at valueEnd has replaced values of old, for a key that has
// collections. They keep the expiry that old gives them, or get valueEnd if that is later. By itself, the value would postpone the
// expiry only for as long as it stays, and the collections would vanish when the next put replaces it.
func (by Author) ExtendExpiry(old, next Record, valueEnd int64) Record {
	explicit, end := old.findExpiries()
	set, _ := next.findSetEnd()
	if Instant(end) <= by.Stamp || set >= max(end, valueEnd) {
		return next
	}
	isLasting := func(v Version) bool { return v.Value.Kind == KindValue && v.Value.Expires == 0 && !next.isGone(&v, 0) }
	if explicit == 0 && slices.ContainsFunc(next.Live, isLasting) { // an expiry of the key would remove that sibling
		return next
	}
	setAt := by.Stamp
	if told := next.Told(); told != 0 {
		setAt = min(setAt, told)
	}
	next = next.Replace(func(v Version) bool { return v.Value.Kind == KindEnd && slices.Equal(v.Value.Meta, defaultMark) })
	return by.putImpliedExpiry(next, max(end, valueEnd), setAt)
}

// putImpliedExpiry adds an expiry that a put or delete has derived from a value's TTL. Like a default, it yields to a concurrent
// value with a longer TTL.
func (by Author) putImpliedExpiry(r Record, end int64, setAt HLC) Record {
	s := newExpirySibling(end, setAt)
	s.Meta, s.WriteID = defaultMark, by.ExpiryID
	r, _ = by.putSibling(r, s)
	return r
}
