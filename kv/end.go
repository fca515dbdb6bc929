package kv

import (
	"encoding/binary"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/vclock"
)

// A key ends with all that is under it: its value and its items. Nothing is
// written then: whoever looks tells by the key's own record, see [Record.Over],
// and whoever writes that record next makes the end final: [Record.Conclude].

// over reports whether s was stamped before since or a final end. A value is also over
// if it had ended by itself until then or, if it was said when the key ends, before that:
// its stamp may be later than its end, for stamps run ahead of clocks.
func (r Record) over(s *Sibling, since HLC) bool {
	if r.Notes != nil {
		since = max(since, r.Notes.Cut)
	}
	if s.Stamp < since || s.Kind != KindValue || s.Expires == 0 {
		return s.Stamp < since
	}
	if told := r.Told(); told != 0 {
		since = told
	}
	return since >= Instant(s.Expires)
}

// Told returns since when it counts what was said of the end of the key, whose own
// record r is: the ends of values that were still to come then count no more. 0: nothing
// was said.
func (r Record) Told() HLC {
	var first HLC
	for i := range r.Live {
		s := &r.Live[i].Value
		if s.Kind != KindEnd || r.Notes != nil && s.Stamp < r.Notes.Cut {
			continue
		}
		if told := toldOf(s); first == 0 || told < first {
			first = told
		}
	}
	return first
}

// endOf is the end of a key, with the time of the first of those that replaced one
// another.
func endOf(end int64, told HLC) Sibling {
	s := inline(KindEnd, binary.AppendUvarint(nil, uint64(told)))
	s.Expires = end
	return s
}

func toldOf(s *Sibling) HLC { return HLC(wire.NewReader(s.Inline).Uvarint()) }

// Expire returns r, a key's own record, after it was told when the key ends, in
// Unix milliseconds; 0: never. It replaces what was said before. To end a key at
// once takes a delete: an end takes only what was stamped before it.
func (r Record) Expire(end int64, by Author) (Record, vclock.Dot) {
	r = r.Conclude(by.Stamp)
	told := r.Told()
	if told == 0 {
		told = by.Stamp
	}
	return by.put(r.Replace(isEndOrDelete), endOf(end, told))
}

// Emptied returns r, a key's own record, after the last item has left: what comes
// next does not end with what went.
func (r Record) Emptied(by Author) (Record, vclock.Dot) {
	return by.put(r.Conclude(by.Stamp).Replace(isEndOrDelete), Sibling{Kind: KindTombstone})
}

// Removes reports whether a delete or an end is the latest that the record tells of, or
// nothing stands in it: to store it frees space in the end.
func (r Record) Removes() bool {
	var kept, gone HLC
	stands := false
	for i := range r.Live {
		switch s := &r.Live[i].Value; s.Kind {
		case KindValue, KindTotal:
			kept, stands = max(kept, s.Stamp), true
		case KindTombstone, KindEnd:
			gone = max(gone, s.Stamp)
		default: // a receipt, which is small
		}
	}
	return gone > kept || !stands
}

func isEndOrDelete(v Version) bool { return v.Value.Kind == KindEnd || isDelete(&v.Value) }

// End returns when the key expires, in Unix milliseconds; 0 means never. If several expiries were
// set concurrently, the latest time wins, and "never" wins over all. If none was set, the key
// expires with the value that it shows.
func (r Record) End() int64 {
	var end int64
	var set HLC
	for i := range r.Live {
		s := &r.Live[i].Value
		if s.Kind != KindEnd || r.over(s, 0) {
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
	if v, ok := r.leading(); ok {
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

// Over returns the time before which all that was stamped under the key is gone
// by now. r is the key's own record.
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

// overAt is [Record.Over] for records that may hold values with ends of their own.
// told is the result of [Record.Overridden].
func (r Record) overAt(now time.Time) (since HLC, told bool) {
	if plain(&r) {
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

// Conclude makes final for r, a key's own record, what has ended by now. It comes
// before every write of such a record.
func (r Record) Conclude(now HLC) Record {
	since := r.Over(now)
	if since == 0 {
		return r
	}
	return r.Before(since).note(&Notes{Cut: since})
}

// Before returns r less what was stamped before since, which for an item is what
// [Record.Over] says of its key's own record. It comes before every write of an
// item.
func (r Record) Before(since HLC) Record {
	old := func(v Version) bool { return v.Value.Stamp < since }
	if !slices.ContainsFunc(r.Live, old) {
		return r
	}
	return r.Replace(old)
}
