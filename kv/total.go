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

// put writes s beside what r holds.
func (by Author) put(r Record, s Sibling) (Record, vclock.Dot) {
	s.N, s.Stamp = by.N, by.Stamp
	return r.Put(s, nil, by.Session, by.Mint, time.Time{})
}

// total is what an actor has added to a record since it last began at zero. Its
// sibling holds it in place of a value, and the actor's next total replaces it.
type total struct {
	// from is the actor's counter before the first increment: nothing that
	// happened until then counts in it.
	from  uint64
	count uint64 // of the increments
	sum   Number
}

func totalOf(s *Sibling) total { return readTotal(wire.NewReader(s.Inline)) }

func readTotal(rd *wire.Reader) total {
	return total{from: rd.Uvarint(), count: rd.Uvarint(), sum: ReadNumber(rd)}
}

func (t total) sibling() Sibling {
	b := binary.AppendUvarint(binary.AppendUvarint(make([]byte, 0, 16), t.from), t.count)
	return inline(KindTotal, AppendNumber(b, t.sum))
}

func inline(kind Kind, b []byte) Sibling {
	return Sibling{Kind: kind, Inline: b, Length: uint64(len(b)), Checksum: Checksum(b)}
}

// compareTotals orders the totals that stood under one dot. The last is that into
// which others were folded: see [Reaping].
func compareTotals(s, o *Sibling) int {
	if bytes.Equal(s.Inline, o.Inline) {
		return cmp.Or(cmp.Compare(s.Stamp, o.Stamp), cmp.Compare(s.N, o.N))
	}
	a, b := totalOf(s), totalOf(o)
	return cmp.Or(cmp.Compare(a.from, b.from), cmp.Compare(a.count, b.count), a.sum.compare(b.sum))
}

// Add returns r after an increment, under the author's next total. Nothing of
// what has ended may be left in r: of an item, [Record.Before] takes it out. Of a
// value that is no number, or a sum out of range, r stays as it is.
func (r Record) Add(amount Number, by Author) (Record, vclock.Dot, error) {
	r = r.Conclude(by.Stamp)
	now, counts := Number{}, false
	if by.Siblings {
		now, _, counts = r.Counter(0)
	}
	if !counts { // otherwise a text may stand beside the counter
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
	s := next.sibling()
	if by.Siblings {
		s.Meta = rootMeta(r.root(vclock.Dot{Actor: out.Mine.Actor, Counter: r.Clock.Counter(out.Mine.Actor) + 1}))
	}
	out, dot := by.put(out, s)
	return out.dropRetries(r.Live), dot, nil
}

// Added returns the sum of all increments but those that removals had seen, that
// are void or that were stamped before since. ok is false if there is none.
func (r Record) Added(since HLC) (sum Number, ok bool) {
	for i := range r.Live {
		if v := &r.Live[i]; v.Value.Kind == KindTotal && !r.over(&v.Value, since) {
			t := r.net(v)
			sum, ok = sum.Plus(t.sum), ok || t.count > 0
		}
	}
	return sum, ok
}

// net is what counts of a live total.
func (r Record) net(v *Version) total {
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
		t.sum = Number{} // of fractions, something may be left
	}
	return t
}

// foldTotals makes one of the totals of the given actors, under the last of their
// dots, so that whoever has seen them all has seen it.
func (r Record) foldTotals(actors []vclock.Actor) Record {
	folds := func(v Version) bool {
		return v.Value.Kind == KindTotal && slices.Contains(actors, v.Dot.Actor) && !r.over(&v.Value, 0)
	}
	var last Version
	var sum total
	var totals int
	for _, v := range r.Live {
		if folds(v) {
			t := r.net(&v)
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
			v.Value = sum.sibling()
			v.Value.Stamp, v.Value.N = last.Value.Stamp, last.Value.N
		}
	}
	return out.noteRemoved(r.Live)
}
