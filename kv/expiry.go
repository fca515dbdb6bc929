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

// isGone reports whether the sibling s was removed when its whole key expired. The time of that expiry is the
// second argument or r.Notes.Cut, whichever is later.
//
// A sibling is gone if it was written before the key expired.
//
// Timestamps can run ahead of clocks, so a value with a later timestamp may be gone too. Its own TTL decides:
//
//   - Normally, the value is gone if its TTL had run out when the key expired.
//   - If a client has set an expiry on the whole key, the value is gone if its TTL had run out when the
//     client did so. The key's expiry overrides any TTL that was still running.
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

// Told returns the timestamp of the write that first set the key's expiry, or 0 if no expiry is set. For
// example, after an EXPIRE at noon, it returns noon. Values that were still live at that time follow the
// key's expiry instead of their own TTLs.
//
// r must not be the record of a collection item.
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

// Emptied returns r as it must be after the last item of the key's collection is removed. It replaces the
// key's expiry with a tombstone, so that a new collection does not inherit the expiry. It also returns the
// tombstone's dot.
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
		default: // the remaining kinds are only bookkeeping, and do not count as data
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

// extendedEnd returns a key's expiry time, postponed so that it does not cut short the TTL of a concurrently
// written value. The arguments are the expiry time, and the timestamp of the write that set the expiry.
//
// For example, a client sets the key at 12:00 to expire at 12:05, and a value written at 12:01 has a TTL
// until 12:10. The result is 12:10. The value must be concurrent: if its writer had seen the expiry, the
// write would have replaced the expiry.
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

// Over returns the key's most recent expiry time that is not after the time now, or 0 if there is none. A key
// can expire more than once, because it can be written again. All values and collection items written before
// the returned time have expired.
//
// r must not be the record of a collection item.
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

// cutoffAt returns what a reader needs to tell which siblings of r have expired:
//
//   - since is the time at which the whole key last expired (see [Record.Over]). Any sibling with an earlier
//     timestamp has expired.
//   - overridden is true if an expiry on the whole key replaces the values' own TTLs. If it is false, the
//     caller must also check each value's TTL.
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

// Conclude cleans up r if the key has expired by the time now. It removes the expired siblings and stores the
// time of the expiry, so that no later write can revive them. Call it before every write to a key's record.
// For the record of a collection item, use [Record.Before].
func (r Record) Conclude(now HLC) Record {
	since := r.Over(now)
	if since == 0 {
		return r
	}
	return r.Before(since).addNotes(&Notes{Cut: since})
}

// Before removes the siblings that were written before the given time, and returns the rest of r. Call it
// ahead of every write to a collection item, and pass the result of [Record.Over] for the item's key. That
// removes the data that expired with the key.
func (r Record) Before(since HLC) Record {
	old := func(v Version) bool { return v.Value.Stamp < since }
	if !slices.ContainsFunc(r.Live, old) {
		return r
	}
	return r.Replace(old)
}
