package kv

import (
	"encoding/binary"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/vclock"
)

// When a key expires, its value and all its items expire with it. Nothing is written at that time. Readers
// detect the expiry from the key's own record (see [Record.Over]), and the next write of that record makes
// the expiry final (see [Record.Conclude]).

// isGone reports whether s has expired with its key, because it was written before since or before the last
// final expiry. A value is also gone if its own TTL had run out by that time or, if the key has an explicit
// expiry, by the time that expiry was set. The TTL needs its own check because timestamps can run ahead of
// clocks, so a value may be stamped after its own expiry.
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

// Told returns the time at which the key was first given an explicit expiry, or 0 if it has none. The
// receiver must be the key's own record. The explicit expiry overrides the TTLs of values that had not
// expired by that time.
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

// newExpirySibling returns the sibling that records the expiry of a key. The setAt argument is the timestamp
// of the first in a series of expiries that replaced one another.
func newExpirySibling(end int64, setAt HLC) Sibling {
	s := inlineSibling(KindEnd, binary.AppendUvarint(nil, uint64(setAt)))
	s.Expires = end
	return s
}

func expirySetAt(s *Sibling) HLC { return HLC(wire.NewReader(s.Inline).Uvarint()) }

// Expire returns r, a key's own record, with its expiry set to end, in Unix milliseconds. An end of 0 means
// never. The new expiry replaces earlier ones. An expiry removes only data that was written before the expiry
// time, so use a delete to remove a key immediately.
func (r Record) Expire(end int64, by Author) (Record, vclock.Dot) {
	r = r.Conclude(by.Stamp)
	setAt := r.Told()
	if setAt == 0 {
		setAt = by.Stamp
	}
	return by.putSibling(r.Replace(isExpiryOrDelete), newExpirySibling(end, setAt))
}

// Emptied returns r, a key's own record, with its expiry cleared. Call it after the key's last item is
// removed, so that a new collection does not inherit the old expiry.
func (r Record) Emptied(by Author) (Record, vclock.Dot) {
	return by.putSibling(r.Conclude(by.Stamp).Replace(isExpiryOrDelete), Sibling{Kind: KindTombstone})
}

// Removes reports whether storing r will eventually free space: either its latest write is a delete or an
// expiry, or it holds no data.
func (r Record) Removes() bool {
	var kept, gone HLC
	hasData := false
	for i := range r.Live {
		switch s := &r.Live[i].Value; s.Kind {
		case KindValue, KindTotal:
			kept, hasData = max(kept, s.Stamp), true
		case KindTombstone, KindEnd:
			gone = max(gone, s.Stamp)
		default: // other kinds, such as the small receipts, do not count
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

// extendedEnd lengthens an expiry that was set at the given time by the TTLs of values that were
// written later, but before the key expired. Their writers had not seen the expiry, or they would
// have replaced it, and each was promised that its value lasts as long as its TTL.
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

// Overridden reports whether an expiry of the whole key overrides the TTLs of its values at now. Once
// that expiry has passed, only values that were written afterwards are left, and their own TTLs apply.
func (r Record) Overridden(now time.Time) bool {
	if r.Told() == 0 {
		return false
	}
	end := r.End()
	return end == 0 || end > now.UnixMilli()
}

// Over returns the key's expiry cutoff at the time now: the values and items written before the cutoff have
// expired. It returns 0 if the key has never expired. The receiver must be the key's own record.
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

// cutoffAt is like [Record.Over], for records whose values may have their own TTLs. The second result is that
// of [Record.Overridden].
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

// Conclude makes an expiry final if it has passed by now: it removes the expired siblings from r, a key's own
// record, and stores the cutoff. Call it before every write of such a record.
func (r Record) Conclude(now HLC) Record {
	since := r.Over(now)
	if since == 0 {
		return r
	}
	return r.Before(since).addNotes(&Notes{Cut: since})
}

// Before returns r without the siblings that were written before since. For an item, since is the result of
// [Record.Over] for the key's own record. Call it before every write of an item.
func (r Record) Before(since HLC) Record {
	old := func(v Version) bool { return v.Value.Stamp < since }
	if !slices.ContainsFunc(r.Live, old) {
		return r
	}
	return r.Replace(old)
}
