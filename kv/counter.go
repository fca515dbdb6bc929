package kv

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"math"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/vclock"
)

// putSibling adds s to r with the author's timestamp and a new dot. The existing siblings all remain.
func (by Author) putSibling(r Record, s Sibling) (Record, vclock.Dot) {
	s.N, s.Stamp = by.N, by.Stamp
	return r.Put(s, nil, by.Session, by.Mint, time.Time{})
}

// total is one actor's share of a counter: the running sum of that actor's increments. It is stored as a
// sibling in the counter's record. Each increment by the actor replaces that sibling with an updated one.
type total struct {
	// from marks where the sum begins in the actor's numbered sequence of writes. Only increments with a
	// higher number (Dot.Counter) are included.
	from  uint64
	count uint64 // number of increments
	sum   Number
}

func totalOf(s *Sibling) total { return readTotal(wire.NewReader(s.Inline)) }

func readTotal(rd *wire.Reader) total {
	return total{from: rd.Uvarint(), count: rd.Uvarint(), sum: ReadNumber(rd)}
}

func (t total) toSibling() Sibling {
	b := binary.AppendUvarint(binary.AppendUvarint(make([]byte, 0, 16), t.from), t.count)
	return inlineSibling(KindTotal, AppendNumber(b, t.sum))
}

func inlineSibling(kind Kind, b []byte) Sibling {
	return Sibling{Kind: kind, Inline: b, Length: uint64(len(b)), Checksum: Checksum(b)}
}

// compareTotals orders two copies of one actor's sum of increments, so that a merge can keep the greater
// copy. The copies come from the same write, and are normally equal. They differ if garbage collection has
// added other actors' sums to only one of them. That copy is then the greater one.
func compareTotals(s, o *Sibling) int {
	if bytes.Equal(s.Inline, o.Inline) {
		return cmp.Or(cmp.Compare(s.Stamp, o.Stamp), cmp.Compare(s.N, o.N))
	}
	a, b := totalOf(s), totalOf(o)
	return cmp.Or(cmp.Compare(a.from, b.from), cmp.Compare(a.count, b.count), a.sum.compare(b.sum))
}

// Add increments the counter in r by amount. It returns the new record, and the dot of the sibling that holds
// the sum of this replica's increments. If r belongs to a collection item, the caller must first remove
// expired data with [Record.Before].
//
// The increments that have read no majority get a sum of their own, because a sum has only the timestamp of its last
// increment. Otherwise:
//
//  1. The counter is 20, and a majority makes it expire.
//  2. A replica that has missed the expiry adds 1 afterwards.
//  3. Its sum of 21 is newer than the expiry, so the 20 returns.
//
// Add returns an error and adds nothing if the value is not a number or the sum is out of range.
func (r Record) Add(amount Number, by Author) (Record, vclock.Dot, error) {
	r = r.Conclude(by.Stamp)
	now, counts := Number{}, false
	if by.Siblings {
		now, _, counts = r.Counter(0)
	}
	if !counts { // This is the first increment. It fails if the key already holds a value that is not a number.
		var err error
		if now, _, err = r.Number(0); err != nil {
			return r, vclock.Dot{}, err
		}
	}
	if !amount.inRange() || !now.Plus(amount).inRange() {
		return r, vclock.Dot{}, ErrNumberRange
	}
	out := r
	if out.Mine.Actor == 0 || out.Mine.Session != by.Session {
		out.Mine = Mine{Actor: by.Mint(), Session: by.Session}
	}
	mine := out.Mine
	if by.Reach != ReachMajority {
		out.Mine.Actor = mine.ListActors()[1]
	}
	next := total{from: r.Clock.Counter(out.Mine.Actor)}
	var list []Meta
	out.Set = r.Without(func(v Version) bool {
		if v.Value.Kind == KindTotal && v.Dot.Actor == out.Mine.Actor {
			next, list = totalOf(&v.Value), findList(&v.Value)
			return true
		}
		return isDelete(&v.Value) // drop tombstones too: the version vector still records what they removed
	})
	next.count++
	next.sum = next.sum.Plus(amount)
	s := next.toSibling()
	if by.Siblings {
		s.Meta = rootMeta(r.chooseRoot(vclock.Dot{Actor: out.Mine.Actor, Counter: r.Clock.Counter(out.Mine.Actor) + 1}, by))
	}
	if !by.Home {
		s.Meta = append(s.Meta, list...)
	}
	out, dot := by.putSibling(out, s)
	out.Mine = mine
	return out.dropRetries(r.Live), dot, nil
}

// Added returns the sum of the increments in r. It excludes increments that were removed, that are
// duplicates, or whose timestamp is before the argument since. The result ok is false if none are left.
func (r Record) Added(since HLC) (sum Number, ok bool) {
	for i := range r.Live {
		if v := &r.Live[i]; v.Value.Kind == KindTotal && !r.isGone(v, since) {
			t := r.netTotal(v)
			sum, ok = sum.Plus(t.sum), ok || t.count > 0
		}
	}
	return sum, ok
}

// netTotal returns the sum of one actor's increments, stored in the sibling v, minus the increments that were
// removed or are duplicates.
func (r Record) netTotal(v *Version) total {
	t := totalOf(&v.Value)
	if r.Notes == nil {
		return t
	}
	if i, ok := r.Notes.findBase(v.Dot.Actor); ok && r.Notes.Base[i].Dot.Counter > t.from {
		b := r.Notes.Base[i]
		t = total{from: b.Dot.Counter, count: t.count - b.Count, sum: t.sum.Minus(b.Sum)}
	}
	for _, void := range r.Notes.Void {
		if d := void.Dot; len(void.Twins) == 0 && d.Actor == v.Dot.Actor && d.Counter > t.from && d.Counter <= v.Dot.Counter {
			t.count, t.sum = t.count-1, t.sum.Minus(void.Amount)
		}
	}
	if t.count == 0 {
		t.sum = Number{} // no increments are left, so any remainder is a floating-point rounding error
	}
	return t
}

// SplitsCounter reports whether a write would have to remove only some of the increments in one actor's sum,
// which is impossible. The write replaces what the causal context seen covers and, unless upTo is zero,
// everything that was written up to that time.
//
// Leaving the whole sum in place while the rest of the counter is replaced would produce a number that no client
// has written. The write must therefore replace all increments, or use [Record.ReplaceExceptCounter].
func (r Record) SplitsCounter(seen vclock.Clock, upTo time.Time) bool {
	for i := range r.Live {
		v := &r.Live[i]
		if v.Value.Kind != KindTotal || seen.Covers(v.Dot) || !upTo.IsZero() && !v.Value.Stamp.Time().After(upTo) {
			continue
		}
		if t := r.netTotal(v); t.count > 1 && (!upTo.IsZero() || seen.Counter(v.Dot.Actor) > t.from) {
			return true
		}
	}
	return false
}

// ReplaceExceptCounter is like [Record.Replace], but keeps all increments and the value that they add to.
func (r Record) ReplaceExceptCounter(gone func(Version) bool) Record {
	at, _ := r.findBaseValue(0)
	return r.Replace(func(v Version) bool {
		isBase := at >= 0 && (v.Dot == r.Live[at].Dot || sameWrite(v, r.Live[at]))
		return gone(v) && !isBase && v.Value.Kind != KindTotal
	})
}

// foldTotals compacts a counter, which stores a separate sum of increments for each actor (writing replica).
// It replaces the sums of the given actors with one grand total. The total reuses the highest dot among those
// sums, so a client that had read them all can still overwrite it.
func (r Record) foldTotals(actors []vclock.Actor) Record {
	folds := func(v Version) bool {
		return v.Value.Kind == KindTotal && slices.Contains(actors, v.Dot.Actor) && !r.isGone(&v, 0)
	}
	var last Version
	var sum total
	var totals int
	for _, v := range r.Live {
		if folds(v) {
			t := r.netTotal(&v)
			sum = total{from: v.Dot.Counter, count: sum.count + t.count, sum: sum.sum.Plus(t.sum)}
			v.Value.Stamp, v.Value.N = max(v.Value.Stamp, last.Value.Stamp), max(v.Value.N, last.Value.N)
			last = v
			totals++
		}
	}
	if totals < 2 {
		return r
	}
	out := r
	out.Set = r.Without(func(v Version) bool { return folds(v) && v.Dot != last.Dot })
	for i := range out.Live {
		if v := &out.Live[i]; v.Dot == last.Dot {
			v.Value = sum.toSibling()
			v.Value.Stamp, v.Value.N = last.Value.Stamp, last.Value.N
		}
	}
	return out.noteRemoved(r.Live)
}

// rootField is the name of the metadata field that says which value a sum of increments belongs to.
//
// Suppose that a key has the siblings 7 and 80, and an increment of 1 was made on the 7. Readers must see 8
// and 80, but version vectors do not say which sibling was incremented. So in a bucket that keeps siblings,
// each sum stores the counter's root: the dot of its initial value, here the 7. A counter without an initial
// value uses the dot of its first increment. Older releases store this field but ignore it.

const rootField = "on"

// unknownRoot is the actor in the root of increments that may have missed the counter's initial value. They add to the
// latest number whose timestamp is below the root's counter. No record holds such a dot, so release 0.7 adds them to the
// latest number too, as if their initial value had been replaced.
const unknownRoot vclock.Actor = 0x756e_6b6e_6f77_6e21

func rootMeta(root vclock.Dot) []Meta {
	return []Meta{{Name: rootField, Value: string(vclock.AppendDot(nil, root))}}
}

// RootOf tells which counter a sum of increments belongs to, which matters when a key has conflicting values.
// It returns the counter's root: the dot of the write that began the counter. That write set the initial
// value or, if there is none, made the first increment.
//
// ok is false if s does not store a root. That is the case in collection items, in last-write-wins buckets,
// and if an older release wrote s.
func RootOf(s *Sibling) (root vclock.Dot, ok bool) {
	if s.Kind != KindTotal || len(s.Meta) == 0 || s.Meta[0].Name != rootField {
		return root, false
	}
	rd := wire.NewReader([]byte(s.Meta[0].Value))
	root = vclock.ReadDot(rd)
	return root, rd.Close() == nil
}

// findBaseValue finds the initial value of r's counter: for a key that was set to 7 and then incremented, the
// sibling 7. It returns the sibling's index in r.Live, or -1 if there is none. The second result reports
// whether r has any increments.
//
// Increments normally store the dot of the initial value (see [RootOf]). If that value was overwritten
// concurrently, the latest numeric value takes its place. If the increments store no such dot, only a value
// older than the increments qualifies.
func (r Record) findBaseValue(since HLC) (at int, counts bool) {
	if r.latestNumber(since, math.MaxUint64) < 0 { // common case: the record has no numeric value
		_, counts = r.Added(since)
		return -1, counts
	}
	at = -1
	var rootIsIncrement, replaced bool
	var last HLC
	for i := range r.Live {
		if !r.isLiveTotal(i, since) {
			continue
		}
		counts = true
		root, named := RootOf(&r.Live[i].Value)
		switch on, live := findDot(r.Live, root); {
		case !named:
			last = max(last, r.Live[i].Value.Stamp)
		case root.Actor == unknownRoot:
			last = max(last, HLC(root.Counter))
		case live && r.isNumber(on, since):
			at = r.laterOf(at, on)
		case r.countsIncrement(root):
			rootIsIncrement = true
		default:
			replaced = true
		}
	}
	switch {
	case at >= 0 || !counts:
		return at, counts
	case replaced:
		return r.latestNumber(since, math.MaxUint64), true
	case rootIsIncrement:
		return -1, true
	}
	return r.latestNumber(since, last), true
}

// isLiveTotal reports whether r.Live[i] is a sum of increments that still contributes to the counter. It does
// not if it has expired, or if all its increments were removed or are duplicates.
func (r Record) isLiveTotal(i int, since HLC) bool {
	v := &r.Live[i]
	return v.Value.Kind == KindTotal && !r.isGone(v, since) && r.netTotal(v).count > 0
}

// latestNumber returns the index in r.Live of the latest numeric value, or -1 if there is none. It considers
// only timestamps in the range [since, before).
func (r Record) latestNumber(since, before HLC) int {
	at := -1
	for i := range r.Live {
		if r.Live[i].Value.Stamp < before && r.isNumber(i, since) {
			at = r.laterOf(at, i)
		}
	}
	return at
}

// isNumber reports whether the i-th sibling is a value that increments can add to.
func (r Record) isNumber(i int, since HLC) bool {
	s := &r.Live[i].Value
	if s.Kind != KindValue || s.External || r.isGone(&r.Live[i], since) {
		return false
	}
	_, err := ParseNumber(string(s.Inline))
	return err == nil
}

// laterOf returns whichever of the sibling indexes i and k has the later timestamp. If i is -1, it returns k.
func (r Record) laterOf(i, k int) int {
	if i < 0 || cmp.Or(cmp.Compare(r.Live[k].Value.Stamp, r.Live[i].Value.Stamp), r.Live[k].Dot.Compare(r.Live[i].Dot)) > 0 {
		return k
	}
	return i
}

// countsIncrement reports whether the increment with the dot d still contributes to r's counter: a sibling
// includes it, and it has not been removed.
func (r Record) countsIncrement(d vclock.Dot) bool {
	if r.Notes != nil {
		if i, ok := r.Notes.findBase(d.Actor); ok && r.Notes.Base[i].Dot.Counter >= d.Counter {
			return false
		}
	}
	for i := range r.Live {
		v := &r.Live[i]
		if v.Value.Kind == KindTotal && v.Dot.Actor == d.Actor {
			return totalOf(&v.Value).from < d.Counter && d.Counter <= v.Dot.Counter
		}
	}
	return false
}

// chooseRoot decides which counter a new increment belongs to. It returns the dot of the write that began
// that counter, by setting its initial value or by making its first increment. If the new increment itself
// begins the counter, the result is its own dot, which the caller passes as next.
func (r Record) chooseRoot(next vclock.Dot, by Author) vclock.Dot {
	at, counts := r.findBaseValue(0)
	if !counts {
		switch v, ok := r.Latest(0); {
		case ok:
			return v.Dot
		case by.Reach == ReachZone: // that is no sign of a fault, so a later put must still become a sibling
			return vclock.Dot{Actor: unknownRoot, Counter: uint64(by.Stamp)}
		case by.Reach == ReachMinority: // the missed value may come from a faster clock
			return vclock.Dot{Actor: unknownRoot, Counter: math.MaxInt64}
		}
		return next
	}
	if at >= 0 {
		return r.Live[at].Dot
	}
	for i := range r.Live {
		if !r.isLiveTotal(i, 0) {
			continue
		}
		root, ok := RootOf(&r.Live[i].Value)
		if ok && (r.countsIncrement(root) || (root.Actor == unknownRoot && by.Reach != ReachMajority)) {
			return root
		}
		next = r.Live[i].Dot
	}
	return next
}

// hasRoot reports whether any increments in r store a reference to the write that began their counter. Only
// buckets that keep conflicting values store this reference, in order to tell which value was incremented.
func (r Record) hasRoot() bool {
	for i := range r.Live {
		if _, ok := RootOf(&r.Live[i].Value); ok {
			return true
		}
	}
	return false
}

// Counter returns the value of r's counter in a bucket that keeps siblings: the initial value plus all
// increments. The second result is the dot of the initial value, or zero if the counter has none. ok is false
// if r has no increments.
func (r Record) Counter(since HLC) (n Number, on vclock.Dot, ok bool) {
	at, counts := r.findBaseValue(since)
	if !counts {
		return Number{}, on, false
	}
	n, _ = r.Added(since)
	if at < 0 {
		return n.foldFraction(), on, true
	}
	base, _ := ParseNumber(string(r.Live[at].Value.Inline)) // findBaseValue returns only values that parse as numbers
	return base.plusIncrements(n), r.Live[at].Dot, true
}

// primaryValue returns the value whose TTL applies to the whole key. Normally that is the latest value. For a
// counter in a bucket that keeps siblings, it is the counter's initial value. Siblings from before since are ignored.
func (r Record) primaryValue(since HLC) (v Version, ok bool) {
	if r.hasRoot() {
		if at, counts := r.findBaseValue(since); at >= 0 {
			return r.Live[at], true
		} else if counts {
			return v, false
		}
	}
	return r.Latest(since)
}

// Crowded reports whether r holds both a counter and a conflicting value. For example, one client has
// incremented a 7 while another wrote 80.
//
// Garbage collection must not compact the increments of such a record. Compacting discards their reference to
// the 7, so they could end up being added to the 80.
func (r Record) Crowded() bool {
	if !r.hasRoot() {
		return false
	}
	at, _ := r.findBaseValue(0)
	return slices.ContainsFunc(r.Live, func(v Version) bool { return v.Value.Kind == KindValue && (at < 0 || v.Dot != r.Live[at].Dot) })
}

// Beside returns the values that conflict with r's counter. For example, if one client increments a 7 while
// another writes 80, the counter is 8 and Beside returns the 80.
//
// The caller passes r's visible values, and the dot of the counter's initial value (the 7) from
// [Record.Counter]. Beside filters out the initial value, and any copies of it that retries have left.
func (r Record) Beside(values []Version, on vclock.Dot) []Version {
	at, ok := findDot(r.Live, on)
	return filterOut(values, func(v Version) bool { return v.Dot == on || ok && sameWrite(v, r.Live[at]) })
}
