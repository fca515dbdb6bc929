package kv

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/vclock"
)

// putSibling adds s to r without replacing any sibling.
func (by Author) putSibling(r Record, s Sibling) (Record, vclock.Dot) {
	s.N, s.Stamp = by.N, by.Stamp
	return r.Put(s, nil, by.Session, by.Mint, time.Time{})
}

// total is the sum of one actor's increments to a record since the actor last started from zero. It is stored
// in a sibling in place of a value, and the actor's next total replaces that sibling.
type total struct {
	// from is the actor's clock counter before the first increment. Writes up to that counter are not part of
	// the total.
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

// compareTotals orders two totals that have the same dot. A total into which garbage collection has combined
// others comes last. See [Reaping].
func compareTotals(s, o *Sibling) int {
	if bytes.Equal(s.Inline, o.Inline) {
		return cmp.Or(cmp.Compare(s.Stamp, o.Stamp), cmp.Compare(s.N, o.N))
	}
	a, b := totalOf(s), totalOf(o)
	return cmp.Or(cmp.Compare(a.from, b.from), cmp.Compare(a.count, b.count), a.sum.compare(b.sum))
}

// Add increments the counter in r by amount, and returns the new record and the dot of the author's new
// total. If r is an item, the caller must first remove expired data with [Record.Before]. Add returns an
// error and adds nothing if the value is not a number or the sum is out of range.
func (r Record) Add(amount Number, by Author) (Record, vclock.Dot, error) {
	r = r.Conclude(by.Stamp)
	now, counts := Number{}, false
	if by.Siblings {
		now, _, counts = r.Counter(0)
	}
	if !counts { // an existing counter can be incremented even if it has a non-numeric sibling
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
	next := total{from: r.Clock.Counter(out.Mine.Actor)}
	out.Set = r.Without(func(v Version) bool {
		if v.Value.Kind == KindTotal && v.Dot.Actor == out.Mine.Actor {
			next = totalOf(&v.Value)
			return true
		}
		return isDelete(&v.Value) // the version vector records what the delete removed
	})
	next.count++
	next.sum = next.sum.Plus(amount)
	s := next.toSibling()
	if by.Siblings {
		s.Meta = rootMeta(r.chooseRoot(vclock.Dot{Actor: out.Mine.Actor, Counter: r.Clock.Counter(out.Mine.Actor) + 1}))
	}
	out, dot := by.putSibling(out, s)
	return out.dropRetries(r.Live), dot, nil
}

// Added returns the sum of the increments in r. It excludes increments that were removed, that are
// duplicates, or that were written before since. The result ok is false if none are left.
func (r Record) Added(since HLC) (sum Number, ok bool) {
	for i := range r.Live {
		if v := &r.Live[i]; v.Value.Kind == KindTotal && !r.isGone(&v.Value, since) {
			t := r.netTotal(v)
			sum, ok = sum.Plus(t.sum), ok || t.count > 0
		}
	}
	return sum, ok
}

// netTotal returns the live total v minus its removed and duplicate increments.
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
		t.sum = Number{} // discard floating-point rounding errors
	}
	return t
}

// foldTotals combines the totals of the given actors into one. The result takes the last of their dots, so
// that a writer that has seen all the totals has also seen the combined one.
func (r Record) foldTotals(actors []vclock.Actor) Record {
	folds := func(v Version) bool {
		return v.Value.Kind == KindTotal && slices.Contains(actors, v.Dot.Actor) && !r.isGone(&v.Value, 0)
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
