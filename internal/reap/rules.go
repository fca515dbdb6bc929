package reap

import (
	"cmp"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Rules say what of a record may be reaped, and when. No promise rests on
// After, FoldEntries, FoldTotals and FoldQuiet: they only spare work for what may
// yet change. A zero field takes its default.
type Rules struct {
	// After is the age from which on a tombstone is reaped. Default 24 h.
	After time.Duration
	// Skew is how far the clocks of members may differ: what has ended is reaped once
	// that was so long ago by the clock of every member. Default 1 min.
	Skew time.Duration
	// IDMemory is the age of a write id at which every coordinator refuses it. It
	// must exceed the window in which attempts are taken by what clocks differ.
	// Default 4 min.
	IDMemory time.Duration
	// FoldEntries is how many dead entries of a clock are worth a round. Default
	// 16.
	FoldEntries int
	// FoldTotals is how many totals of one counter are worth a round, besides one for
	// each owner, which may go on with it. Default 8.
	FoldTotals int
	// FoldQuiet is how long the record must not have been written. Default 10 s.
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

// subject is a record to be judged.
type subject struct {
	key    kv.Key
	record kv.Record
	own    kv.Record // that of the key itself, if this is an item
	latest bool      // the bucket shows the latest value alone
}

// judge returns what may be taken out of a record at now, and what members must
// agree upon for it, all but the record's digest. ok is false if there is nothing.
func (u Rules) judge(s subject, now time.Time) (it Item, ok bool) {
	it = Item{Key: s.key, Counted: counted(s.record)}
	if s.record.Absent() || len(s.record.Pending()) > 0 {
		return it, false
	}
	if s.key.Kind == kv.ItemReceipt {
		return u.receipt(it, s.record, now)
	}
	l := u.life(s, now)
	p, at, due, ends := l.whole()
	if ok = ends && !at.After(now); ok {
		it.Reaping, it.Due = p, due
	} else {
		it.Drop, it.Due = l.over(now)
		if fold, until := l.fold(it.Reaping, now); fold.Fold || len(fold.Totals) > 0 {
			it.Reaping, it.Due = fold, later(it.Due, until)
		}
		ok = len(it.Drop) > 0 || it.Fold || len(it.Totals) > 0
	}
	if ok && s.key.Kind != 0 && l.restsOnOwn(it.Reaping) {
		it.Own = digest(s.key.Own(), s.own)
	}
	return it, ok
}

// receipt judges the receipt of an increment, which goes once no attempt under its id
// is taken any more.
func (u Rules) receipt(it Item, r kv.Record, now time.Time) (Item, bool) {
	it.Due = u.refused(it.Key)
	for _, v := range r.Live {
		it.Drop = append(it.Drop, v.Dot)
	}
	return it, !it.Due.IsZero() && !it.Due.After(now)
}

// refused is when the write id of a receipt is refused everywhere.
func (u Rules) refused(receipt kv.Key) time.Time {
	_, id, ok := receipt.Received()
	if !ok {
		return time.Time{}
	}
	return id.Issued().Add(u.IDMemory)
}

// counted reports whether increments were made to r, of which there may be receipts.
func counted(r kv.Record) bool {
	return r.Notes != nil && len(r.Notes.Base)+len(r.Notes.Void) > 0 ||
		slices.ContainsFunc(r.Live, func(v kv.Version) bool { return v.Value.Kind == kv.KindTotal })
}

// next returns a time before which the record will not be worth a round, unless it
// or the key's own record changes; zero if time alone will never make it so.
func (u Rules) next(s subject, now time.Time) (first time.Time) {
	if s.key.Kind == kv.ItemReceipt {
		return u.refused(s.key)
	}
	l := u.life(s, now)
	if _, at, _, ends := l.whole(); ends {
		first = at
	}
	for i := range l.Live {
		v := &l.Live[i].Value
		first = earlier(first, l.end(v))
		if l.ends != 0 && v.Stamp < kv.Instant(l.ends) {
			first = earlier(first, time.UnixMilli(l.ends).Add(u.Skew))
		}
	}
	if len(l.Clock) >= u.FoldEntries || len(l.totals()) > 0 {
		first = earlier(first, l.LatestStamp().Time().Add(u.FoldQuiet))
	}
	return first
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

func oneWrite(v, w kv.Version) bool {
	return v.Dot == w.Dot || !v.Value.WriteID.IsZero() && v.Value.WriteID == w.Value.WriteID
}
