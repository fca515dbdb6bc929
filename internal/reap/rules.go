package reap

import (
	"cmp"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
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
	// IDMemory is the age at which every coordinator rejects a write ID. It must exceed the retry window by
	// the maximum clock difference. Default 4 min.
	IDMemory time.Duration
	// FoldEntries is the number of dead vector clock entries that justifies a round to prune them. Default
	// 16.
	FoldEntries int
	// FoldTotals is the number of per-actor totals in a counter that justifies a round to combine them. It is
	// in addition to one total per replica, which may still be in use. Default 8.
	FoldTotals int
	// FoldQuiet is how long a record must go without writes before its clock or totals are folded. Default 10
	// s.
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

// subject is a record and the context that [Rules] need to evaluate it.
type subject struct {
	key           kv.Key
	record        kv.Record
	own           kv.Record // the key's own record, if record is a collection item
	lastWriteWins bool      // the bucket uses last write wins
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
	l := u.lifetimeOf(s, now)
	p, at, due, removable := l.planRemoval()
	if ok = removable && !at.After(now); ok {
		it.Reaping, it.Due = p, due
	} else {
		it.Drop, it.Due = l.expiredSiblings(now)
		if fold, until := l.planFold(it.Reaping, now); fold.Fold || len(fold.Totals) > 0 {
			it.Reaping, it.Due = fold, laterOf(it.Due, until)
		}
		ok = len(it.Drop) > 0 || it.Fold || len(it.Totals) > 0
	}
	if ok && s.key.Kind != 0 && l.dependsOnOwn(it.Reaping) {
		it.OwnDigest = digestOf(s.key.Own(), s.own)
	}
	return it, ok
}

// evaluateReceipt evaluates the receipt of an increment, which may be removed once retries with its write ID
// are rejected.
func (u Rules) evaluateReceipt(it Item, r kv.Record, now time.Time) (Item, bool) {
	it.Due = u.idRejectedAt(it.Key)
	for _, v := range r.Live {
		it.Drop = append(it.Drop, v.Dot)
	}
	return it, !it.Due.IsZero() && !it.Due.After(now)
}

// idRejectedAt returns the time from which all nodes reject the write ID of a receipt.
func (u Rules) idRejectedAt(receipt kv.Key) time.Time {
	_, id, ok := receipt.Received()
	if !ok {
		return time.Time{}
	}
	return id.Issued().Add(u.IDMemory)
}

// isCounter reports whether r has been incremented, so that receipts for it may exist.
func isCounter(r kv.Record) bool {
	return r.Notes != nil && len(r.Notes.Base)+len(r.Notes.Void) > 0 ||
		slices.ContainsFunc(r.Live, func(v kv.Version) bool { return v.Value.Kind == kv.KindTotal })
}

// nextDue returns the earliest time at which the record may need a round, assuming that neither it nor the
// key's own record changes. It returns zero if that never happens.
func (u Rules) nextDue(s subject, now time.Time) (first time.Time) {
	if s.key.Kind == kv.ItemReceipt {
		return u.idRejectedAt(s.key)
	}
	l := u.lifetimeOf(s, now)
	if _, at, _, removable := l.planRemoval(); removable {
		first = at
	}
	for i := range l.Live {
		v := &l.Live[i].Value
		first = earlierOf(first, l.expiresAt(v))
		if l.keyExpiry != 0 && v.Stamp < kv.Instant(l.keyExpiry) {
			first = earlierOf(first, time.UnixMilli(l.keyExpiry).Add(u.Skew))
		}
	}
	if len(l.Clock) >= u.FoldEntries || len(l.foldableTotals()) > 0 {
		first = earlierOf(first, l.LatestStamp().Time().Add(u.FoldQuiet))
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
