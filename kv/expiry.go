package kv

import (
	"encoding/binary"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/vclock"
)

// When a key expires, its value and all its collection items expire with it. Nothing is written at that time.
// Readers detect the expiry from the key's own record (see [Record.Over]). The next write of that record
// removes the expired data, and so makes the expiry irreversible (see [Record.Conclude]).

// isGone reports whether the sibling s has expired along with its key. The cutoff is the later of the
// argument since and the key's last expiry as stored in r. Any sibling written before the cutoff is gone.
//
// A value written later is gone too if its own TTL had run out by the cutoff, which can happen because
// timestamps may run ahead of clocks. If an expiry was set for the whole key, the TTL is compared with the
// time at which it was set instead.
func (r Record) isGone(s *Sibling, since HLC) bool {
	if r.Notes != nil {
		since = max(since, r.Notes.Cut)
	}
	if s.Stamp < since || s.Kind != KindValue || s.Expires == 0 {
		return s.Stamp < since
	}
	if setAt := r.Told(); setAt != 0 {
		since = setAt
	}
	return since >= Instant(s.Expires)
}

// Told returns when the whole key was first given an expiry (not when it expires), or 0 if it has none. A
// key's expiry overrides the TTLs of the values that were still live when it was set. r must be the key's own
// record, not that of a collection item.
func (r Record) Told() HLC {
	var first HLC
	for i := range r.Live {
		s := &r.Live[i].Value
		if s.Kind != KindEnd || r.Notes != nil && s.Stamp < r.Notes.Cut {
			continue
		}
		if setAt := expirySetAt(s); first == 0 || setAt < first {
			first = setAt
		}
	}
	return first
}

// newExpirySibling returns the sibling that records that a key expires at the time end. setAt is when the key
// was first given an expiry, which stays the same when the expiry is changed.
func newExpirySibling(end int64, setAt HLC) Sibling {
	s := inlineSibling(KindEnd, binary.AppendUvarint(nil, uint64(setAt)))
	s.Expires = end
	return s
}

func expirySetAt(s *Sibling) HLC { return HLC(wire.NewReader(s.Inline).Uvarint()) }

// Expire sets the time at which a key expires, replacing any earlier expiry, and returns the new record. The
// argument end is in Unix milliseconds, and 0 means never. r must be the key's own record, not that of a
// collection item.
//
// An expiry removes only data that was written before the expiry time, so use a delete to remove a key
// immediately.
func (r Record) Expire(end int64, by Author) (Record, vclock.Dot) {
	r = r.Conclude(by.Stamp)
	setAt := r.Told()
	if setAt == 0 {
		setAt = by.Stamp
	}
	return by.putSibling(r.Replace(isExpiryOrDelete), newExpirySibling(end, setAt))
}

// Emptied clears the expiry in r, the record of a key that held a collection. Call it after the collection's
// last item is removed, so that a new collection does not inherit the old expiry.
func (r Record) Emptied(by Author) (Record, vclock.Dot) {
	return by.putSibling(r.Conclude(by.Stamp).Replace(isExpiryOrDelete), Sibling{Kind: KindTombstone})
}

// Removes reports whether storing r will eventually free space: either its latest write deletes the key or
// sets an expiry, or it holds no data.
func (r Record) Removes() bool {
	var kept, gone HLC
	hasData := false
	for i := range r.Live {
		switch s := &r.Live[i].Value; s.Kind {
		case KindValue, KindTotal:
			kept, hasData = max(kept, s.Stamp), true
		case KindTombstone, KindEnd:
			gone = max(gone, s.Stamp)
		default: // other kinds of siblings, such as the small receipts of increments, do not count as data
		}
	}
	return gone > kept || !hasData
}

func isExpiryOrDelete(v Version) bool { return v.Value.Kind == KindEnd || isDelete(&v.Value) }

// End returns the time at which the key expires, in Unix milliseconds, or 0 for never. If several expiries
// were set concurrently, the latest time wins, and "never" wins over all. If none was set, the key expires
// with its visible value.
func (r Record) End() int64 {
	var end int64
	var set HLC
	for i := range r.Live {
		s := &r.Live[i].Value
		if s.Kind != KindEnd || r.isGone(s, 0) {
			continue
		}
		if s.Expires == 0 {
			return 0
		}
		end, set = max(end, s.Expires), max(set, s.Stamp)
	}
	if end != 0 {
		return r.extendedEnd(end, set)
	}
	if v, ok := r.primaryValue(); ok {
		return v.Value.Expires
	}
	return 0
}

// extendedEnd returns the key's expiry time end, postponed so that it does not cut short the TTL of a
// concurrently written value. Such a value has a timestamp between the argument set, when the expiry was set,
// and end. Its writer cannot have seen the expiry, or the write would have replaced it.
func (r Record) extendedEnd(end int64, set HLC) int64 {
	for extended := true; extended; {
		extended = false
		for i := range r.Live {
			s := &r.Live[i].Value
			if s.Kind == KindValue && s.Expires > end && set < s.Stamp && s.Stamp < Instant(end) {
				end, extended = s.Expires, true
			}
		}
	}
	return end
}

// Overridden reports whether an expiry is set for the whole key and has not passed yet. Such an expiry takes
// precedence over the TTLs of the key's values. Values that are written after it has passed follow their own
// TTLs.
func (r Record) Overridden(now time.Time) bool {
	if r.Told() == 0 {
		return false
	}
	end := r.End()
	return end == 0 || end > now.UnixMilli()
}

// Over returns the time at which the key last expired, as of now, or 0 if it never has. The values and
// collection items written before that time have expired. r must be the key's own record, not that of an
// item.
func (r Record) Over(now HLC) HLC {
	var since HLC
	if r.Notes != nil {
		since = r.Notes.Cut
	}
	if end := r.End(); end != 0 && Instant(end) <= now {
		since = max(since, Instant(end))
	}
	return since
}

// cutoffAt returns the time at which the whole key last expired, like [Record.Over], but leaves the TTLs of
// individual values for the caller to check. The second result reports whether the key's expiry overrides
// those TTLs.
func (r Record) cutoffAt(now time.Time) (since HLC, overridden bool) {
	if isPlain(&r) {
		return 0, false
	}
	if r.Told() != 0 {
		return r.Over(Instant(now.UnixMilli())), r.Overridden(now)
	}
	if r.Notes != nil {
		since = r.Notes.Cut
	}
	return since, false
}

// Conclude makes a key's expiry irreversible if it has passed at now: it removes the expired siblings from r
// and stores the time of the expiry. Call it before every write of a key's own record, as opposed to that of
// a collection item.
func (r Record) Conclude(now HLC) Record {
	since := r.Over(now)
	if since == 0 {
		return r
	}
	return r.Before(since).addNotes(&Notes{Cut: since})
}

// Before returns r without the siblings whose timestamp is earlier than since. Call it before every write of
// a collection item, with the time at which the item's key last expired (see [Record.Over]).
func (r Record) Before(since HLC) Record {
	old := func(v Version) bool { return v.Value.Stamp < since }
	if !slices.ContainsFunc(r.Live, old) {
		return r
	}
	return r.Replace(old)
}
