package kv

import (
	"cmp"
	"encoding/binary"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/vclock"
)

// When a key expires, its value and all its collection items expire with it. Nothing is written at that time.
// Readers detect the expiry from the key's own record (see [Record.Over]). The next write of that record
// removes the expired data, and so makes the expiry irreversible (see [Record.Conclude]). For the TTL of a value, see valuettl.go.

// isGone reports whether v is hidden by a concurrent overwrite, or has expired together with its whole key. The key
// last expired at the time passed as since, or at the time that r has stored (Notes.Cut), whichever is later.
//
// A sibling that was written before that time is gone.
//
// A value with a later timestamp may be gone too, because timestamps can run ahead of clocks. The value's own
// TTL then decides:
//
//   - Normally, the value is gone if its TTL had run out when the key expired.
//   - If a client has set an expiry on the whole key, the value is also gone if its TTL had run out when the
//     client did so. The key's expiry overrides any TTL that was still running.
//   - A value that ends alone is left to [Record.WithoutEnded], which also removes what depends on it.
func (r Record) isGone(v *Version, since HLC) bool {
	s := &v.Value
	if since = max(since, r.Notes.getCut()); s.Stamp < since || s.Kind != KindValue {
		return s.Stamp < since
	}
	return (s.Expires != 0 && max(since, r.Told()) >= Instant(s.Expires) && !r.EndsAlone(s)) || r.isHidden(v, since)
}

// Told returns when the key was first given an expiry, or 0 if it has none. For example, if a client sends
// EXPIRE at noon to make the key expire at midnight, Told returns noon. Values that were still live at noon
// then expire with the key, whatever their own TTLs.
//
// r must not be the record of a collection item.
func (r Record) Told() HLC {
	var first HLC
	for i := range r.Live {
		s := &r.Live[i].Value
		if s.Kind != KindEnd || s.Stamp < r.Notes.getCut() || r.isOverruled(s) {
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
// collection item. A retry keeps an expiry that was set after its first attempt, so the two count as concurrent.
//
// An expiry removes only data that was written before the expiry time, so use a delete to remove a key
// immediately.
func (r Record) Expire(end int64, by Author) (Record, vclock.Dot) { return r.putExpiry(end, nil, by) }

// defaultMark is the metadata of an expiry that comes from the bucket's default TTL. Releases up to 0.5 keep it, but treat the
// expiry like any other.
var defaultMark = []Meta{{Name: "default"}}

// An expiry that has read no majority is marked in a way that release 0.7 ignores. A client's renewal has a metadata field
// with the time of the replica's first such renewal in a row. That release would not recognize defaultMark beside another
// field, so a default expiry instead has a setAt one below its timestamp.
const minorityField = "minority"

// findMinorityRenewal returns the time in the minorityField of the sibling s, or 0 if s is not such an expiry.
func findMinorityRenewal(s *Sibling) HLC {
	if s.Kind != KindEnd || len(s.Meta) != 1 || s.Meta[0].Name != minorityField {
		return 0
	}
	at, _ := strconv.ParseUint(s.Meta[0].Value, 10, 64) // putExpiry has written it
	return HLC(at)
}

func isMinorityDefault(s *Sibling) bool {
	return s.Kind == KindEnd && slices.Equal(s.Meta, defaultMark) && expirySetAt(s) == s.Stamp-1
}

// isMajorityExpiry reports whether the sibling s is an expiry that has read a majority.
func isMajorityExpiry(s *Sibling) bool {
	return s.Kind == KindEnd && findMinorityRenewal(s) == 0 && !isMinorityDefault(s)
}

// isExtendedBy reports whether s is a majority's expiry that would not outlast one at the time end.
func isExtendedBy(s *Sibling, end int64) bool {
	return isMajorityExpiry(s) && (end == 0 || (s.Expires != 0 && s.Expires <= end))
}

func (r Record) putExpiry(end int64, mark []Meta, by Author) (Record, vclock.Dot) {
	r = r.Conclude(by.Stamp)
	setAt := r.Told()
	if setAt == 0 {
		setAt = by.Stamp
	}
	// Without a home, a tombstone stays, because it keeps a merge from restoring the deleted value.
	isMinorityRenewal := by.Reach != ReachMajority && mark == nil
	isReplaced := func(v Version) bool {
		if isMinorityRenewal && isExtendedBy(&v.Value, end) {
			return false // it must still hold if the renewal is overruled
		}
		return (by.Home && isDelete(&v.Value)) || (v.Value.Kind == KindEnd && !by.Late(v))
	}
	switch {
	case by.Reach == ReachMajority:
	case mark != nil:
		setAt = by.Stamp - 1
	default:
		first := by.Stamp
		for i := range r.Live {
			first = min(first, cmp.Or(findMinorityRenewal(&r.Live[i].Value), first))
		}
		mark = []Meta{{Name: minorityField, Value: strconv.FormatUint(uint64(first), 10)}}
	}
	s := newExpirySibling(end, setAt)
	s.Meta, s.WriteID = mark, by.ExpiryID
	return by.putSibling(r.Replace(isReplaced), s)
}

// Emptied clears the key's expiry after the last item of its collection has been removed. A new collection
// under the same key would otherwise inherit the expiry. Emptied replaces the expiry with a tombstone, and
// returns the new record and the tombstone's dot.
func (r Record) Emptied(by Author) (Record, vclock.Dot) {
	return by.putSibling(r.Conclude(by.Stamp).Replace(isExpiryOrDelete), Sibling{Kind: KindTombstone})
}

// CarryExpiry returns next, the result of deleting values from old, with the expiry of old. That may depend on a deleted
// value, if release 0.8 has written it or if it has postponed an explicit expiry. The items would then stay forever, or
// expire too early. Increments that outlast a value with its own TTL get only by.TTL, as if they had been made after the delete,
// because an expiry of the key also ends the items that are added later.
//
// It adds no expiry that would cut short a remaining value, or undo an earlier expiry that has passed.
func (by Author) CarryExpiry(old, next Record) Record {
	explicit, end := old.findExpiries()
	_, hasValue := next.Latest(0)
	if end == 0 && !hasValue && next.Shows(0) {
		return by.Limit(next, []Op{{Verb: VerbAdd}})
	}
	if end == 0 || next.End() == end || (explicit != end && (explicit != 0 || hasValue)) {
		return next
	}
	by.Stamp = min(by.Stamp, Instant(end)-1) // an expiry must be older than its time, to be removed with the data
	return by.putImpliedExpiry(next, end, by.Stamp)
}

// ClearExpiries is [Record.Emptied] for only the expiries that seen covers. It follows a removal that has set an
// expiry itself, whose time cannot identify it as in [VerbSettle]:
//
//  1. The removal takes the last item and sets the expiry 12:30:01. A read finds the key empty.
//  2. A concurrent write adds an item and sets 12:30:00. The later time wins, so the key's expiry is unchanged.
//  3. Clearing both expiries would keep the new item forever.
func (by Author) ClearExpiries(r Record, seen vclock.Clock) Record {
	isSeen := func(v Version) bool { return v.Value.Kind == KindEnd && seen.Covers(v.Dot) }
	live := by.Lives(Item{}, r)
	if !slices.ContainsFunc(live.Live, isSeen) {
		return r
	}
	r, _ = by.putSibling(live.Replace(func(v Version) bool { return isSeen(v) || isDelete(&v.Value) }), Sibling{Kind: KindTombstone})
	return r
}

// Removes reports whether r is on its way to being deleted, so that storing it will eventually free disk
// space. That is the case if its latest write is a delete or sets an expiry, or if it holds no data.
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

// End returns the time at which the key expires, in Unix milliseconds, or 0 for never. That is its explicit expiry (see
// [Record.ExplicitEnd]). If none was set, a value of release 0.8 makes the key expire with it. See also [Record.ValueEnd].
//
// A put that cannot confirm that an explicit expiry has passed leaves it in the record. If that put has a TTL, the key
// expires twice, and End returns the second time.
func (r Record) End() int64 {
	_, last := r.findExpiries()
	return last
}

// ExplicitEnd returns the expiry that was set on the whole key, in Unix milliseconds, or 0 for none or never. If several
// were set concurrently, the latest time wins, and "never" wins over all. Unlike the TTL of a value, an explicit expiry
// removes all older siblings.
func (r Record) ExplicitEnd() int64 {
	explicit, _ := r.findExpiries()
	return explicit
}

// SecondEnd returns the latest overruled expiry (see isOverruled), in Unix milliseconds, or 0 if there is none. It applies to
// the data that is written after the key has expired for the first time, and may be earlier or later than [Record.End].
func (r Record) SecondEnd() int64 {
	if len(r.Live) < 2 { // fast path for a single value
		return 0
	}
	return r.findOverruledEnd(r.ExplicitEnd())
}

// NextEnd returns the earlier of [Record.End] and [Record.SecondEnd] that follows the cutoff, or 0 if neither does.
func (r Record) NextEnd(cutoff HLC) (next int64) {
	for _, end := range [...]int64{r.End(), r.SecondEnd()} {
		if Instant(end) > cutoff && (next == 0 || end < next) {
			next = end
		}
	}
	return next
}

// findExpiries decides when the key expires. It returns the results of [Record.ExplicitEnd] and [Record.End].
func (r Record) findExpiries() (explicit, last int64) {
	end, set := r.findSetEnd()
	if end != 0 {
		end = r.extendedEnd(end, set)
	} else if set != 0 {
		return 0, 0
	}
	if v, ok := r.primaryValue(Instant(end)); ok && !r.isMarked(&v.Value) {
		return end, max(end, v.Value.Expires)
	}
	return end, end
}

// findSetEnd returns the latest time among the expiries of the whole key, or 0 for none or never. set is when a client last
// set one, or 0 if none has.
func (r Record) findSetEnd() (end int64, set HLC) {
	isNever := false
	for i := range r.Live {
		s := &r.Live[i].Value
		if s.Kind != KindEnd || s.Stamp < r.Notes.getCut() || r.isOverruled(s) {
			continue
		}
		// A client may shorten the TTL of an older value on purpose. The bucket's default must not: its writer has missed the value.
		if end, isNever = max(end, s.Expires), isNever || s.Expires == 0; !slices.Equal(s.Meta, defaultMark) {
			set = max(set, s.Stamp)
		}
	}
	if isNever {
		return 0, set
	}
	return end, set
}

// isOverruled reports whether the expiry s was set without reading a majority, and must not extend an earlier one that
// its replica has missed. That is so for the bucket's default, which is meant for keys without an expiry. It is also so
// for a renewal that came after the key had expired.
func (r Record) isOverruled(s *Sibling) bool {
	if len(r.Live) < 2 {
		return false
	}
	if findMinorityRenewal(s) != 0 {
		return r.hasExpiredUnrenewed(s.Stamp)
	}
	return isMinorityDefault(s) && slices.ContainsFunc(r.Live, func(v Version) bool {
		o := &v.Value
		// A later value may come from a put that has seen s and kept it, which an overwrite never does.
		isMissed := (o.Kind == KindValue && (o.Stamp < s.Stamp || r.isFlagged(v.Dot))) || (o.Kind == KindEnd && !isMinorityDefault(o))
		return isMissed && !r.isMarked(o) && o.Expires != 0 && o.Expires < s.Expires && o.Stamp >= r.Notes.getCut()
	})
}

// hasExpiredUnrenewed reports whether all expiries that have read a majority had passed at the given time, and no other
// renewal had come before that and was still running.
func (r Record) hasExpiredUnrenewed(at HLC) bool {
	var end HLC
	for i := range r.Live {
		if s := &r.Live[i].Value; isMajorityExpiry(s) && s.Stamp >= r.Notes.getCut() {
			if !s.Expired(at.Time()) {
				return false
			}
			end = max(end, Instant(s.Expires))
		}
	}
	return end != 0 && !slices.ContainsFunc(r.Live, func(v Version) bool {
		first := findMinorityRenewal(&v.Value)
		return first != 0 && first < end && !v.Value.Expired(at.Time())
	})
}

// findOverruledEnd returns the latest overruled expiry that follows the explicit one, or 0 if there is none. It applies
// to the data that is written after the key has expired for the first time.
func (r Record) findOverruledEnd(explicit int64) (end int64) {
	for i := range r.Live {
		if s := &r.Live[i].Value; s.Kind == KindEnd && s.Expires > max(end, explicit) && r.isOverruled(s) {
			end = s.Expires
		}
	}
	if explicit == 0 && r.Told() != 0 { // a client has removed the expiry
		return 0
	}
	return end
}

// extendedEnd postpones a key's expiry if the expiry would cut short the TTL of a concurrently written value.
// For example, at 12:00 a client sets the key to expire at 12:05. At 12:01, a writer that has not seen this
// stores a value with a TTL until 12:10. The arguments are then 12:05 (end) and 12:00 (set), and the result
// is 12:10.
//
// A writer that had seen the expiry would have replaced it, so only concurrent values matter here.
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
// precedence over the TTLs of the key's values, except for those that end alone. Values that are written after it has
// passed follow their own TTLs.
func (r Record) Overridden(now time.Time) bool {
	if r.Told() == 0 {
		return false
	}
	end := r.ExplicitEnd()
	return end == 0 || end > now.UnixMilli()
}

// Over returns when the key last expired, as of the time now, or 0 if it has never expired. Values and
// collection items that were written before that time are gone. A key can expire more than once, because it
// can be written again.
//
// r must not be the record of a collection item.
func (r Record) Over(now HLC) HLC {
	explicit, last := r.findExpiries()
	return max(r.findExplicitOver(explicit, now), r.Notes.advanceCut(last, now))
}

// ExplicitOver is like [Record.Over], but ignores the TTL of a value of release 0.8, which that value's siblings outlive.
func (r Record) ExplicitOver(now HLC) HLC { return r.findExplicitOver(r.ExplicitEnd(), now) }

func (r Record) findExplicitOver(explicit int64, now HLC) HLC {
	if len(r.Live) < 2 { // fast path for a single value
		return r.Notes.advanceCut(explicit, now)
	}
	return max(r.Notes.advanceCut(explicit, now), r.Notes.advanceCut(r.findOverruledEnd(explicit), now))
}

func (n *Notes) getCut() HLC {
	if n == nil {
		return 0
	}
	return n.Cut
}

// advanceCut returns n.Cut, or the expiry time end if that is later and has passed by now.
func (n *Notes) advanceCut(end int64, now HLC) HLC {
	if Instant(end) <= now {
		return max(n.getCut(), Instant(end))
	}
	return n.getCut()
}

// HasUnrecordedExpiry reports whether the key or one of its values has expired by the time now, and no write has called
// [Author.Lives] since. A write that removes the expired siblings without that call revives the key's items or increments.
func (r Record) HasUnrecordedExpiry(now HLC) bool { return r.LastExpiry(now) > r.Notes.getCut() }

// cutoffAt returns what a reader needs to tell which siblings of r have expired:
//
//   - since is the time at which the whole key last expired (see [Record.ExplicitOver]). Any sibling with an earlier
//     timestamp has expired.
//   - overridden is true if an expiry on the whole key replaces the values' own TTLs. If it is false, the
//     caller must also check each value's TTL.
func (r Record) cutoffAt(now time.Time) (since HLC, overridden bool) {
	if isPlain(&r) {
		return 0, false
	}
	if !r.hasExpiry() {
		return r.Notes.getCut(), false
	}
	return r.ExplicitOver(Instant(now.UnixMilli())), r.Overridden(now)
}

// Conclude cleans up r if the key has expired by the time now. It removes the expired siblings and stores the
// time of the expiry, so that no later write can revive them. Call it before every write to a key's record.
// For the record of a collection item, use [Record.Before].
func (r Record) Conclude(now HLC) Record { return r.cutAt(r.Over(now)) }

// ConcludeExplicit is like [Record.Conclude], but only for an explicit expiry. It keeps the values that were written after
// that expiry, even if their TTLs have run out.
func (r Record) ConcludeExplicit(now HLC) Record {
	if r.Told() == 0 {
		return r
	}
	return r.cutAt(r.ExplicitOver(now))
}

func (r Record) cutAt(since HLC) Record {
	if since == 0 {
		return r
	}
	return r.Before(since).addNotes(&Notes{Cut: since})
}

// Before returns r without the siblings that were written before the given time. Its purpose is to clear
// expired data from a collection item, such as a set member. Call it ahead of every write to an item, with
// the time at which the item's key last expired ([Record.Over]).
//
// If the key has expired between two attempts at a write, both stay, because removing one would remove the other.
func (r Record) Before(since HLC) Record {
	old := func(v Version) bool {
		return v.Value.Stamp < since && !slices.ContainsFunc(r.Live, func(w Version) bool { return w.Value.Stamp >= since && sameWrite(v, w) })
	}
	if !slices.ContainsFunc(r.Live, old) {
		return r
	}
	return r.Replace(old)
}
