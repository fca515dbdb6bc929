package reap

import (
	"cmp"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Rules determine which parts of a record may be garbage-collected, and when. Correctness does not depend on
// After, FoldEntries, FoldTotals or FoldQuiet, which only avoid work on records that may still change. Zero
// fields take their defaults.
type Rules struct {
	// After is the age at which a tombstone is garbage-collected. Default 24 h.
	After time.Duration
	// Skew is the maximum clock difference between members. An expired value is removed only once it has been
	// expired for this long on every member's clock. Default 1 min.
	Skew time.Duration
	// IDMemory is how long a write ID must be remembered to deduplicate retries. After that time, every
	// coordinator rejects the ID as too old. It must exceed the retry window by the maximum clock difference.
	// Default 4 min.
	IDMemory time.Duration
	// FoldEntries is how many obsolete entries a record's vector clock must have before garbage collection
	// prunes them. A busy record is trimmed at a quarter of that. Default 16.
	FoldEntries int
	// FoldTotals is how many unused subtotals a counter must have before garbage collection combines them. A
	// counter keeps one subtotal for each writer that has ever incremented it. One subtotal per replica is
	// assumed to be in use. Default 8.
	FoldTotals int
	// FoldQuiet is how long a record must go without writes before its vector clock is pruned or its counter
	// totals are combined. Default 10 s.
	FoldQuiet time.Duration
}

func (u Rules) withDefaults() Rules {
	u.After = cmp.Or(u.After, 24*time.Hour)
	u.Skew = cmp.Or(u.Skew, time.Minute)
	u.IDMemory = cmp.Or(u.IDMemory, 4*time.Minute)
	u.FoldEntries = cmp.Or(u.FoldEntries, 16)
	u.FoldTotals = cmp.Or(u.FoldTotals, 8)
	u.FoldQuiet = cmp.Or(u.FoldQuiet, 10*time.Second)
	return u
}

// Retention returns how long tombstones and expired data are kept at least, unless their bucket has its own setting.
func (u Rules) Retention() (tombstones, expired time.Duration) {
	u = u.withDefaults()
	return u.After, u.Skew
}

// subject is a record and the context that [Rules] need to evaluate it.
type subject struct {
	key           kv.Key
	record        kv.Record
	own           kv.Record // the record of the parent key, if record is a collection item
	lastWriteWins bool      // the bucket uses last write wins
	isLinked      bool      // the bucket is linked to another cluster
	hasOldMember  bool      // a member runs release 0.8

	reapAfter time.Duration // the bucket's replacement for [Rules.After], or 0
}

// evaluate returns an Item that says what may be removed from a record at now and what the members must
// confirm. The caller fills in the record's digest. ok is false if nothing may be removed.
func (u Rules) evaluate(s subject, now time.Time) (it Item, ok bool) {
	it = Item{Key: s.key, IsCounter: isCounter(s.record)}
	if s.record.Absent() || len(s.record.Pending()) > 0 {
		return it, false
	}
	if s.key.Kind == kv.ItemReceipt {
		return u.evaluateReceipt(it, s.record, now)
	}
	if erasure, ok := u.planErasure(s); ok && !erasure.Due.After(now) && !s.hasOldMember {
		return erasure, true
	}
	l := u.lifetimeOf(s, now)
	it.Reaping, it.Due, ok = l.planReaping(now)
	it.sparesItems = ok && l.mayCut() && it.Cut <= keepRecord && l.haveEndedAlone(it.Drop)
	if ok && s.key.Kind != 0 && l.dependsOnOwn(it.Reaping) {
		it.OwnDigest = digestOf(s.key.Own(), s.own)
	}
	return it, ok
}

// planReaping returns what may be removed at now, either the whole record or parts of it, and when a member may confirm that.
func (l lifetime) planReaping(now time.Time) (p kv.Reaping, due time.Time, ok bool) {
	p, at, due, removable := l.planRemoval()
	parts, partsDue, hasParts := l.planParts(now)
	// The removal of the whole record would wait for the key's items, which a value that has ended alone need not do.
	if removable && !at.After(now) && !l.haveEndedAlone(parts.Drop) {
		for i := range l.Live {
			p.Drop = append(p.Drop, l.Live[i].Dot)
		}
		return p, due, true
	}
	return parts, partsDue, hasParts
}

// planParts returns what may be removed from a record that stays, and when a member may confirm that.
func (l lifetime) planParts(now time.Time) (p kv.Reaping, due time.Time, ok bool) {
	p.Drop, due = l.expiredSiblings(now)
	if fold, until := l.planFold(p, now); fold.Fold || len(fold.Totals) > 0 {
		p, due = fold, laterOf(due, until)
	}
	ok = len(p.Drop) > 0 || p.Fold || len(p.Totals) > 0
	// Hidden values go first, in a round of their own. Removing the value that hides them, or its ID, would uncover
	// them, and a copy that misses the round would bring them back after a fold.
	if hidden := l.ListHidden(); ok && len(hidden) > 0 {
		return kv.Reaping{Drop: hidden}, time.Time{}, true
	}
	return p, due, ok
}

// evaluateReceipt decides whether a receipt, the record that deduplicates retries of an increment, may be
// removed. It may once its write ID is too old to be retried.
func (u Rules) evaluateReceipt(it Item, r kv.Record, now time.Time) (Item, bool) {
	it.Due = u.idRejectedAt(it.Key)
	for _, v := range r.Live {
		it.Drop = append(it.Drop, v.Dot)
	}
	// The receipt of a removal also lists its write ID. With that ID the record would stay, and so would its key's tombstone.
	if _, id, ok := it.Key.Received(); ok && len(r.IDs) > 0 {
		it.Forget = id.Issued().Add(time.Millisecond)
	}
	return it, !it.Due.IsZero() && !it.Due.After(now)
}

// idRejectedAt returns the time from which all nodes reject retries of an increment as too old. The argument
// is the key of the record that deduplicates those retries, which contains the increment's write ID.
func (u Rules) idRejectedAt(receipt kv.Key) time.Time {
	_, id, ok := receipt.Received()
	if !ok {
		return time.Time{}
	}
	return id.Issued().Add(u.IDMemory)
}

// isCounter reports whether r has ever been incremented. If so, it may have receipts: records that
// deduplicate retried increments.
func isCounter(r kv.Record) bool {
	return r.Notes != nil && len(r.Notes.Base)+len(r.Notes.Void) > 0 ||
		slices.ContainsFunc(r.Live, func(v kv.Version) bool { return v.Value.Kind == kv.KindTotal })
}

// nextDue returns the earliest time at which the record may need garbage collection, or zero if it never
// will. It assumes that the record does not change, nor, for a collection item, that of its parent key.
func (u Rules) nextDue(s subject, now time.Time) (first time.Time) {
	if s.key.Kind == kv.ItemReceipt {
		return u.idRejectedAt(s.key)
	}
	l := u.lifetimeOf(s, now)
	if _, at, _, removable := l.planRemoval(); removable {
		first = at
	}
	if first.IsZero() || !l.expiresAsAWhole(now) {
		first = earlierOf(first, l.findFirstExpiry())
	}
	if countEntries(l.Clock)-countTotals(l.Record) >= u.FoldEntries || len(l.foldableTotals()) > 0 {
		first = earlierOf(first, l.LatestStamp().Time().Add(u.FoldQuiet))
	}
	return first
}

// expiresAsAWhole reports whether all siblings have expired, or the only value of a key will. Then nothing is dropped
// before the whole record is, which may have to wait for its write IDs.
func (l lifetime) expiresAsAWhole(now time.Time) bool {
	isOnlyValue := l.isOwnRecord && len(l.Live) == 1
	for i := range l.Live {
		if end := l.expiresAt(&l.Live[i]); end.IsZero() || (end.After(now) && !isOnlyValue) {
			return false
		}
	}
	return true
}

// findFirstExpiry returns when the first sibling has expired on every member's clock, or zero if none expires.
func (l lifetime) findFirstExpiry() (first time.Time) {
	for i := range l.Live {
		v := &l.Live[i].Value
		first = earlierOf(first, l.expiresAt(&l.Live[i]))
		if l.keyExpiry != 0 && v.Stamp < kv.Instant(l.keyExpiry) {
			first = earlierOf(first, time.UnixMilli(l.keyExpiry).Add(l.Skew))
		}
	}
	return first
}

func laterOf(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

func isSameWrite(v, w kv.Version) bool {
	return v.Dot == w.Dot || !v.Value.WriteID.IsZero() && v.Value.WriteID == w.Value.WriteID
}

// lifetime combines a record with the information that determines when its siblings expire.
type lifetime struct {
	Rules
	kv.Record

	// cutoff is when the key last expired. Siblings written before that time count as expired. The time may
	// be slightly in the future, because the key may already have expired on a member with a faster clock.
	cutoff kv.HLC
	// keyExpiry is when the key expires next, in Unix milliseconds, or 0 if it does not. It applies only to
	// siblings written before that time.
	keyExpiry int64
	// isOwnRecord is set for a key's main record, and not for the records of its collection items. The main
	// record holds the key's expiry. It must be removed last, because expired items would become visible
	// again without it.
	isOwnRecord bool
	// expirySetAt is when a client first set an expiry on the whole key, or 0 if none did. From that time on,
	// the key's expiry overrides the TTLs of its individual values. A value that had already expired stays
	// expired.
	expirySetAt kv.HLC
	// counterExpiry is when a counter's initial value from release 0.8 expires by its own TTL, in Unix milliseconds, or 0. The
	// increments expire with it, and would become visible again if only that value were removed.
	counterExpiry int64
	// ends is the result of [kv.Record.ListEnds] for a key's own record.
	ends []int64
	// isLinked is set if other clusters have copies of the record, which take no part in a round.
	isLinked bool
}

func (u Rules) lifetimeOf(s subject, now time.Time) lifetime {
	u.After = cmp.Or(s.reapAfter, u.After)
	l, own := lifetime{Rules: u, Record: s.record, isLinked: s.isLinked}, s.own
	if s.key.Kind == 0 {
		own, l.expirySetAt, l.isOwnRecord = s.record, s.record.Told(), true
		l.ends = own.ListEnds(s.lastWriteWins)
	}
	if l.expirySetAt != 0 { // values that were written after this expiry are collected by their own TTLs once it is gone
		l.cutoff, l.keyExpiry = own.ExplicitOver(toHLC(now.Add(u.Skew))), own.ExplicitEnd()
		return l
	}
	if s.key.Kind != 0 || s.lastWriteWins {
		l.cutoff = own.Over(toHLC(now.Add(u.Skew)))
		l.keyExpiry = own.NextEnd(l.cutoff)
		return l
	}
	// Here each sibling expires by its own TTL, because no client has set an expiry on the whole key. The
	// record may still note that the whole key expired in the past, which hides the values written before
	// then.
	if own.Notes != nil {
		l.cutoff = own.Notes.Cut
	}
	l.counterExpiry = own.End()
	return l
}

func toHLC(t time.Time) kv.HLC { return kv.Instant(t.UnixMilli()) }

// expiresAt returns when a sibling has expired on every member's clock, through its own TTL or the key's. It
// returns zero if neither applies.
func (l lifetime) expiresAt(v *kv.Version) time.Time {
	s, own := &v.Value, earlierOf(l.valueExpiresAt(&v.Value), l.endsAloneAt(v.Dot))
	if s.Stamp < l.cutoff {
		return earlierOf(own, l.cutoff.Time().Add(l.Skew))
	}
	if s.Kind == kv.KindTotal && s.Stamp < kv.Instant(l.counterExpiry) {
		return time.UnixMilli(l.counterExpiry).Add(l.Skew)
	}
	return own
}

// endsAloneAt returns when a sibling has expired on every member's clock through a value that leaves the rest of the key. It
// returns zero if there is no such value.
func (l lifetime) endsAloneAt(dot vclock.Dot) time.Time {
	for i, end := range l.ends {
		if end != 0 && l.Live[i].Dot == dot {
			return time.UnixMilli(end).Add(l.Skew)
		}
	}
	return time.Time{}
}

// haveEndedAlone reports whether drop lists some siblings, and only those that expire without the rest of the key.
func (l lifetime) haveEndedAlone(drop []vclock.Dot) bool {
	return len(drop) > 0 && !slices.ContainsFunc(drop, func(dot vclock.Dot) bool { return l.endsAloneAt(dot).IsZero() })
}

// valueExpiresAt returns when a value's own TTL has run out on every member's clock, or zero if it has no TTL
// in effect.
func (l lifetime) valueExpiresAt(s *kv.Sibling) time.Time {
	if s.Kind != kv.KindValue || s.Expires == 0 || l.expirySetAt != 0 && l.expirySetAt < kv.Instant(s.Expires) {
		return time.Time{}
	}
	return time.UnixMilli(s.Expires).Add(l.Skew)
}

// agesOutAt returns the time at which a sibling without a value, such as a tombstone, is old enough to be
// garbage-collected. It returns zero for a sibling with a value.
func (l lifetime) agesOutAt(s *kv.Sibling) time.Time {
	if s.Kind != kv.KindTombstone && s.Kind != kv.KindEnd && s.Kind != kv.KindNameTail {
		return time.Time{}
	}
	at := s.Stamp.Time().Add(l.After)
	if s.Expires != 0 {
		at = laterOf(at, time.UnixMilli(s.Expires).Add(l.Skew))
	}
	return at
}

// planRemoval works out how and when the whole record can be garbage-collected. One node proposes a removal,
// and every member must confirm it. The results are:
//
//   - p: the instruction that removes the record, once the caller has listed all siblings in Drop.
//   - at: when this node may propose the removal. By then every sibling is an old tombstone or has expired,
//     and no retry of its write is accepted.
//   - due: when a member may confirm the removal, by that member's own clock. This time covers only the
//     expiries and the retries, not the minimum age of tombstones.
//   - ok: false if waiting will never make the record removable.
func (l lifetime) planRemoval() (p kv.Reaping, at, due time.Time, ok bool) {
	for i := range l.Live {
		s := &l.Live[i].Value
		end, aged := l.expiresAt(&l.Live[i]), l.agesOutAt(s)
		first := earlierOf(end, aged)
		if first.IsZero() {
			return kv.Reaping{}, at, due, false
		}
		if at = laterOf(at, first); first.Equal(end) {
			due = laterOf(due, end)
		}
		switch {
		case !l.mayCut(), s.Kind == kv.KindTombstone, first.Equal(l.valueExpiresAt(s)):
		case first.Equal(l.endsAloneAt(l.Live[i].Dot)): // in a copy that misses the round, the sibling could outlast the value
			p.Cut = max(p.Cut, keepRecord)
		default:
			p.Cut = max(l.cutoff, l.LatestStamp()+1)
		}
	}
	var refused time.Time
	p.Forget, refused = l.planForget(&l.Record)
	return p, laterOf(at, refused), laterOf(due, refused), true
}

// planForget returns a time after that in all of r's write IDs, and the time from which every node rejects those IDs. Both are zero
// if r has no IDs.
func (u Rules) planForget(r *kv.Record) (forget, refused time.Time) {
	newest := r.IDFloor
	if len(r.IDs) > 0 {
		newest = r.IDs[len(r.IDs)-1].ID
	}
	if newest.IsZero() && r.LastAnswered().IsZero() {
		return forget, refused
	}
	last := laterOf(newest.Issued(), r.LastAnswered())
	return last.Add(time.Millisecond), last.Add(u.IDMemory)
}

// planErasure returns the item that removes a record's stored replies, if they may hold deleted data. Only procedures have such
// replies, and store them in a key's own record. That record may stay forever, because of its value or its items.
func (u Rules) planErasure(s subject) (it Item, ok bool) {
	if s.key.Kind != 0 || !s.record.HasDataInReplies() {
		return it, false
	}
	it.Key, it.OnlyForgets = s.key, true
	it.Forget, it.Due = u.planForget(&s.record)
	return it, true
}

// mayCut reports whether a round may make the key's expiry final. In a linked bucket, that would hide a value that another
// cluster has written before the expiry, and has yet to send.
func (l lifetime) mayCut() bool { return l.isOwnRecord && !l.isLinked }

// expiredSiblings returns the dots of the expired siblings, so that they can be dropped while the rest of the
// record stays. It returns nil if all siblings have expired, because [lifetime.planRemoval] handles that
// case.
//
// A retried write can leave one sibling per attempt. None of those siblings is dropped until all have
// expired, because a missing attempt would make the write look overwritten.
func (l lifetime) expiredSiblings(now time.Time) (drop []vclock.Dot, due time.Time) {
	lives := func(v kv.Version) bool {
		end := l.expiresAt(&v)
		return end.IsZero() || end.After(now)
	}
	for _, v := range l.Live {
		if !slices.ContainsFunc(l.Live, func(w kv.Version) bool { return lives(w) && isSameWrite(v, w) }) {
			drop, due = append(drop, v.Dot), laterOf(due, l.expiresAt(&v))
		}
	}
	if len(drop) == len(l.Live) {
		return nil, time.Time{} // keep the record while its write IDs are needed to detect retries
	}
	return drop, due
}

// planFold adds two kinds of compaction to the garbage collection plan p: pruning obsolete vector clock
// entries, and combining a counter's per-actor subtotals. Each kind is added only once it saves enough space;
// see [Rules.FoldEntries] and [Rules.FoldTotals].
func (l lifetime) planFold(p kv.Reaping, now time.Time) (kv.Reaping, time.Time) {
	if l.LatestStamp().Time().Add(l.FoldQuiet).After(now) {
		return p, time.Time{}
	}
	p.Totals = l.foldableTotals()
	if len(l.Clock) < l.FoldEntries {
		return p, time.Time{}
	}
	whole := p
	var refused time.Time
	for _, id := range l.IDs {
		if at := id.ID.Issued().Add(l.IDMemory); !at.After(now) {
			refused = at
			whole.Forget = id.ID.Issued().Add(time.Millisecond)
		}
	}
	whole.Fold = true
	if countEntries(l.Clock)-countEntries(l.Reaped(whole).Clock) < l.FoldEntries {
		return p, time.Time{}
	}
	return whole, refused
}

// foldableTotals returns the actors (writers) whose subtotals in a counter could be combined into one. It
// leaves out subtotals that may have expired, because they must not be added to a live one.
//
// With n replicas, up to n subtotals may still be in use. So foldableTotals returns nil until the counter has
// at least n + FoldTotals subtotals.
func (l lifetime) foldableTotals() []vclock.Actor {
	if l.isLinked { // another cluster may still add to a total, which would then count twice
		return nil
	}
	if len(l.Live) < int(l.NMax)+l.FoldTotals {
		return nil
	}
	var actors []vclock.Actor
	for _, v := range l.Live {
		if v.Value.Kind == kv.KindTotal && v.Value.Stamp >= l.cutoff {
			actors = append(actors, v.Dot.Actor)
		}
	}
	if len(actors) < int(l.NMax)+l.FoldTotals || l.Crowded() {
		return nil
	}
	return actors
}

// dependsOnOwn takes the garbage collection plan p for an element of a collection, such as a hash field. It
// reports whether the plan relies on the expiry of the whole key, which is stored in a separate record. If
// so, the members must also agree on that record.
func (l lifetime) dependsOnOwn(p kv.Reaping) bool {
	return len(p.Totals) > 0 || slices.ContainsFunc(l.Live, func(v kv.Version) bool {
		return v.Value.Stamp < l.cutoff && slices.Contains(p.Drop, v.Dot)
	})
}
