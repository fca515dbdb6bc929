package reap

import (
	"encoding/binary"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// maxTrims limits the actors of one [Item], so that a reply can exclude those of all items.
const maxTrims = maxDrop / MaxItems

// Trim proposes one step in removing a finished actor from a busy record. The copies of such a record are never equal
// for long, so the members compare only that actor's part of it.
type Trim struct {
	Actor  vclock.Actor
	Digest uint64 // see digestActor
	// Retirement is the next state of the actor's clock entry. If it is zero, the actor's total is to be combined with
	// the others that the Item names.
	Retirement vclock.Retirement
	// LastID is the latest time at which a write ID of the actor's increments can have been issued. A member agrees only if
	// no receipt up to that time names the actor. Zero means no constraint.
	LastID time.Time
}

func (t Trim) isTotal() bool { return t.Retirement.At.IsZero() }

// evaluateBusy is like [Rules.evaluate], but trims a record that is too busy to be folded. A counter is too busy for as
// long as it may have receipts.
func (u Rules) evaluateBusy(s subject, now time.Time) (Item, bool) {
	whole, ok := u.evaluate(s, now)
	if s.isLinked { // a trim needs the agreement of every copy, including those in other clusters
		return whole, ok
	}
	if len(whole.Drop) > 0 || whole.OnlyForgets || s.record.ClockSize() <= int(s.record.NMax) || s.key.Kind == kv.ItemReceipt {
		return whole, ok
	}
	if idle := now.Sub(s.record.LatestStamp().Time()); idle >= u.FoldQuiet && (!whole.IsCounter || idle >= 2*u.IDMemory) {
		return whole, ok
	}
	l := u.lifetimeOf(s, now)
	trims := slices.Concat(l.planTotals(s.key, now), l.planRetirements(s.key, now))
	it, hasWork := Item{Key: s.key, Trims: trims[:min(len(trims), maxTrims)]}.withoutTrims(nil)
	if !hasWork {
		return whole, ok
	}
	if s.key.Kind != 0 && it.combinesTotals() {
		it.OwnDigest = digestOf(s.key.Own(), s.own)
	}
	return it, true
}

// planTotals proposes to combine those of a counter's totals that have stopped changing.
func (l lifetime) planTotals(key kv.Key, now time.Time) (trims []Trim) {
	l.FoldTotals = (l.FoldTotals + 1) / 2 // a busy record is sent often, so its size matters more
	foldable := l.foldableTotals()
	for _, v := range l.Live {
		a, written := v.Dot.Actor, v.Value.Stamp.Time()
		if v.Value.Kind == kv.KindTotal && slices.Contains(foldable, a) && now.Sub(written) >= l.FoldQuiet {
			trims = append(trims, Trim{Actor: a, Digest: digestActor(key, l.Record, a), LastID: written.Add(l.IDMemory)})
		}
	}
	return trims
}

// planRetirements proposes to retire the unused clock entries, and to release those whose last tokens are a few
// minutes old. A release takes effect later, so that it reaches all replicas before one of them drops the entry.
func (l lifetime) planRetirements(key kv.Key, now time.Time) []Trim {
	var retire, release []Trim
	now = laterOf(now, l.LatestStamp().Time())
	for _, entry := range l.Clock {
		if entry.IsMarker() || l.UsesActor(entry.Actor) {
			continue
		}
		t := Trim{Actor: entry.Actor, Digest: digestActor(key, l.Record, entry.Actor)}
		switch state, isRetired := l.Clock.RetirementOf(entry); {
		case !isRetired:
			t.Retirement.At = now
			retire = append(retire, t)
		case !state.Released && now.Sub(state.At) >= min(l.After, l.IDMemory):
			t.Retirement, t.LastID = vclock.Retirement{At: now.Add(l.FoldQuiet), Released: true}, state.At.Add(l.IDMemory+l.Skew)
			release = append(release, t)
		}
	}
	if len(retire) < int(l.NMax)+max(1, l.FoldEntries/4) { // each replica may still use one of the actors
		return release
	}
	return append(retire, release...)
}

// digestActor returns a hash of an actor's part of a record. If the actor has a sibling, the hash also covers the values and
// expiries that determine what its total means.
func digestActor(key kv.Key, r kv.Record, a vclock.Actor) uint64 {
	isUsed := r.UsesActor(a)
	part := kv.Record{Notes: new(kv.Notes)}
	part.Set = r.Without(func(v kv.Version) bool { return !isUsed || (v.Value.Kind == kv.KindTotal && v.Dot.Actor != a) })
	part.Clock = vclock.Clock{{Actor: a, Counter: r.Clock.Counter(a)}}
	if n := r.Notes; n != nil {
		part.Notes.Base = slices.DeleteFunc(slices.Clone(n.Base), func(b kv.Removed) bool { return b.Dot.Actor != a })
		part.Notes.Void = slices.DeleteFunc(slices.Clone(n.Void), func(i kv.Repeated) bool { return i.Dot.Actor != a })
		if isUsed {
			part.Notes.Cut = n.Cut
		}
	}
	return kv.Digest(key, wire.AppendBool(kv.AppendRecord(nil, part), isUsed))
}

// matches reports whether a copy of the record has the proposed state of the actor.
func (t Trim) matches(key kv.Key, r kv.Record) bool {
	return digestActor(key, r, t.Actor) == t.Digest && (!t.isTotal() || !r.Crowded())
}

func (it Item) combinesTotals() bool {
	return len(it.Totals) > 0 || slices.ContainsFunc(it.Trims, Trim.isTotal)
}

// withoutTrims returns a copy of the Item without the given actors, and whether it has anything left to do.
func (it Item) withoutTrims(excluded []vclock.Actor) (Item, bool) {
	it.Trims = slices.DeleteFunc(slices.Clone(it.Trims), func(t Trim) bool { return slices.Contains(excluded, t.Actor) })
	if others := slices.DeleteFunc(slices.Clone(it.Trims), Trim.isTotal); len(it.Trims)-len(others) < 2 {
		it.Trims = others
	}
	return it, len(it.Trims) > 0
}

// canTrim reports whether this node agrees to some of an item's trims. It excludes the other actors through e.activeActors.
func (e *examiner) canTrim(it Item) bool {
	copies, ok := e.listCopies(it.Key)
	if !ok || (it.OwnDigest != 0 && !e.ownRecordMatches(it, len(copies) > 0)) {
		return false
	}
	var excluded []vclock.Actor
	for _, t := range it.Trims {
		objects := func(r kv.Record) bool {
			own := r.Mine.ListActors()
			return !t.matches(it.Key, r) || (slices.Contains(own[:], t.Actor) && r.Mine.Session == e.Session())
		}
		if slices.ContainsFunc(copies, objects) || e.mayHaveReceipt(it.Key, t) {
			excluded = append(excluded, t.Actor)
		}
	}
	e.activeActors = append(e.activeActors, excluded...)
	_, ok = it.withoutTrims(excluded)
	return ok
}

// listCopies returns this node's copies of a record, including one that waits in a log record. ok is false if a copy is
// unreadable or quarantined.
func (e *examiner) listCopies(key kv.Key) (copies []kv.Record, ok bool) {
	for _, slot := range slotsOf(e.Tx, e.partition, key) {
		switch r, err := e.Get(slot); {
		case err != nil, !r.Absent() && slot.Target == kv.Quarantine:
			return nil, false
		case !r.Absent():
			copies = append(copies, r)
		}
	}
	log, err := e.Get(kv.Slot{Partition: e.partition, Key: key.Log()})
	for _, due := range log.Pending() {
		if due.Of(key.Log()) != key {
			continue
		}
		r, err := kv.DecodeRecord(due.Record)
		if err != nil {
			return nil, false
		}
		copies = append(copies, r)
	}
	return copies, err == nil
}

// maxReceiptReads limits the receipts that a member reads for one [Trim]. If there are more, it waits until they expire.
const maxReceiptReads = 64

// mayHaveReceipt reports whether this node may hold a receipt for one of the actor's increments.
func (e *examiner) mayHaveReceipt(counter kv.Key, t Trim) bool {
	if t.LastID.IsZero() {
		return false
	}
	var receipts []kv.Slot
	end := counter.Receipt(kv.NewWriteID(t.LastID.Add(time.Millisecond), func() uint64 { return 0 }))
	tooMany, err := e.FindItem(e.partition, counter.Of(kv.ItemReceipt, counter.Receipts()), end.Item, func(slot kv.Slot) bool {
		receipts = append(receipts, slot)
		return len(receipts) > maxReceiptReads
	})
	return tooMany || err != nil || slices.ContainsFunc(receipts, func(slot kv.Slot) bool {
		r, err := e.Get(slot)
		return err != nil || slices.ContainsFunc(r.Increments(), func(i kv.Increment) bool { return i.Dot.Actor == t.Actor })
	})
}

// trimItem applies confirmed trims to this node's copies of a record, and reports whether it has changed one.
func trimItem(tx Tx, partition uint16, it Item) (done bool) {
	for _, slot := range slotsOf(tx, partition, it.Key) {
		r, err := tx.Get(slot)
		if err != nil || slot.Target == kv.Quarantine || slices.ContainsFunc(it.Trims, func(t Trim) bool { return !t.matches(it.Key, r) }) {
			continue
		}
		var totals []vclock.Actor
		for _, t := range it.Trims {
			if t.isTotal() {
				totals = append(totals, t.Actor)
			} else {
				r.Clock = r.Clock.Retire(vclock.Dot{Actor: t.Actor, Counter: r.Clock.Counter(t.Actor)}, t.Retirement)
			}
		}
		if mine := r.Mine; len(totals) > 0 {
			r = r.Reaped(kv.Reaping{Totals: totals})
			r.Mine = mine
		}
		tx.Put(slot, r)
		done = true
	}
	return done
}

// countEntries returns the number of a clock's entries without its markers.
func countEntries(c vclock.Clock) (n int) {
	for _, d := range c {
		if !d.IsMarker() {
			n++
		}
	}
	return n
}

// countTotals returns the number of a counter's totals, each of which keeps a clock entry in use.
func countTotals(r kv.Record) (n int) {
	for i := range r.Live {
		if r.Live[i].Value.Kind == kv.KindTotal {
			n++
		}
	}
	return n
}

func appendTrim(dst []byte, t Trim) []byte {
	dst = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(dst, uint64(t.Actor)), t.Digest)
	return appendTime(wire.AppendBool(appendTime(dst, t.Retirement.At), t.Retirement.Released), t.LastID)
}

func readTrims(rd *wire.Reader) []Trim {
	const minTrimLen = 19
	return wire.ReadList(rd, minTrimLen, maxTrims, func() Trim {
		return Trim{
			Actor: vclock.Actor(rd.Uint64()), Digest: rd.Uint64(),
			Retirement: vclock.Retirement{At: readTime(rd), Released: rd.Bool()}, LastID: readTime(rd),
		}
	})
}
