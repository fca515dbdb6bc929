package kv

import (
	"fmt"
	"math/bits"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"

	"github.com/starling-kv/starling/internal/trials"
	"github.com/starling-kv/starling/vclock"
)

// siblingsWrite is a write in a model of replicas that keep siblings. Sets of writes are bit masks. The
// amount of each write is its own bit, so a counter's value reveals which writes it includes.
type siblingsWrite struct {
	put, add bool
	seen     uint64 // writes that the replica had seen
	live     uint64 // writes that the replica had seen and that were still live
	removed  uint64
}

type siblingsReplica struct {
	record  Record
	known   uint64
	session uint64
	clock   HLC
	old     bool // whether the replica runs an older release, which writes no counter roots
}

type siblingsWorld struct {
	rnd       *rand.Rand
	replicas  []siblingsReplica
	writes    []siblingsWrite
	actor     vclock.Actor
	mixed     bool
	violation string
	seen      map[string]int
}

func (w *siblingsWorld) failf(format string, args ...any) {
	if w.violation == "" {
		w.violation = fmt.Sprintf(format, args...)
	}
}

func (w *siblingsWorld) live(known uint64) uint64 {
	gone := uint64(0)
	for i, f := range w.writes {
		if has(known, i) {
			gone |= f.removed
		}
	}
	return known &^ gone
}

func (w *siblingsWorld) filter(set uint64, is func(siblingsWrite) bool) (some uint64) {
	for i, f := range w.writes {
		if has(set, i) && is(f) {
			some |= 1 << i
		}
	}
	return some
}

// splitCounter returns the writes that make up the counter of r, and the values that are its siblings, each
// as a bit mask.
func splitCounter(r Record) (number, beside uint64, counts bool) {
	values, _ := r.Visible(Instant(1 << 40).Time())
	n, on, counts := r.Counter(0)
	if counts {
		values = r.Beside(values, on)
	}
	for _, v := range values {
		text, _ := strconv.ParseUint(string(v.Value.Inline), 10, 64)
		beside += text
	}
	return uint64(n.Whole), beside, counts
}

func (w *siblingsWorld) check(s *siblingsReplica) {
	number, beside, _ := splitCounter(s.record)
	live := w.live(s.known)
	adds, puts := w.filter(live, func(f siblingsWrite) bool { return f.add }), w.filter(live, func(f siblingsWrite) bool { return f.put })
	base := number & puts
	switch {
	case number&beside != 0 || number|beside != adds|puts:
		w.failf("got counter %b and siblings %b, want increments %b and values %b", number, beside, adds, puts)
	case adds == 0:
	case number&adds != adds || bits.OnesCount64(base) > 1:
		w.failf("the counter %b is not the increments %b plus at most one value", number, adds)
	case !w.mixed:
		w.checkBase(live, adds, puts, base)
	}
}

func (w *siblingsWorld) checkBase(live, adds, puts, base uint64) {
	var seen, began, replaced bool
	for i, f := range w.writes {
		if has(adds, i) {
			seen = seen || f.seen&base != 0
			began = began || w.filter(f.live, func(f siblingsWrite) bool { return f.add }) == 0 && f.live&puts != 0
			replaced = replaced || f.live&^live != 0
		}
	}
	switch {
	case base != 0 && !seen && !replaced:
		w.failf("%b is the base value, although no increment has seen it", base)
	case base == 0 && began && !replaced:
		w.failf("the counter's starting value appears as a sibling")
	case base != 0:
		w.seen["on a value"]++
	case puts != 0:
		w.seen["beside a value"]++
	}
}

func (w *siblingsWorld) step() {
	s := &w.replicas[w.rnd.IntN(len(w.replicas))]
	s.clock += HLC(1 + w.rnd.IntN(3)*w.rnd.IntN(6))
	if w.rnd.IntN(8) == 0 {
		s.session++
	}
	by := Author{N: 3, Stamp: s.clock, Session: s.session, Siblings: !s.old, Mint: func() vclock.Actor {
		w.actor++
		return w.actor * 0x9e3779b97f4a7c15
	}}
	op, f, amount := w.rnd.IntN(12), siblingsWrite{seen: s.known, live: w.live(s.known)}, int64(1)<<len(w.writes)
	text := value(strconv.FormatInt(amount, 10), WriteID{})
	all := func(Version) bool { return true }
	switch {
	case op >= 8:
		from := w.replicas[w.rnd.IntN(len(w.replicas))]
		w.pull(s, from)
		return
	case op < 2:
		f.put = true
		s.record, _ = by.putSibling(s.record, text)
	case op == 2:
		f.put, f.removed = true, s.known
		s.record, _ = by.putSibling(s.record.Replace(all), text)
	case op == 3:
		f.removed = s.known
		s.record, _ = by.putSibling(s.record.Replace(all), Sibling{Kind: KindTombstone})
	default:
		f.add = true
		was, beside, counted := splitCounter(s.record)
		next, _, err := s.record.Add(Number{Whole: amount}, by)
		if err != nil {
			w.failf("%v", err)
		}
		s.record = next
		if is, now, _ := splitCounter(next); counted && !w.mixed && (is != was|uint64(amount) || now != beside) {
			w.failf("adding %b to counter %b with siblings %b gave counter %b with siblings %b", amount, was, beside, is, now)
		}
	}
	s.known |= 1 << len(w.writes)
	w.writes = append(w.writes, f)
	w.check(s)
}

func (w *siblingsWorld) pull(s *siblingsReplica, from siblingsReplica) {
	s.record, s.known, s.clock = s.record.Merge(from.record), s.known|from.known, max(s.clock, from.clock)
	w.check(s)
}

// Replicas merge in any order, and every live write must be visible exactly once. The counter holds all
// increments and the value that it started from, and every other value is a sibling.
func TestSiblingsOfACounter(t *testing.T) {
	seen := map[string]int{}
	for seed := range trials.Of(4000) {
		w := &siblingsWorld{rnd: rand.New(rand.NewPCG(seed, 3)), replicas: make([]siblingsReplica, 3), seen: seen}
		w.mixed = w.rnd.IntN(4) == 0
		for i := range w.replicas {
			w.replicas[i].session, w.replicas[i].old = uint64(i+1)<<32, w.mixed && i == 0
		}
		for range 6 + w.rnd.IntN(24) {
			w.step()
		}
		for range 2 {
			for i := range w.replicas {
				for _, from := range w.replicas {
					w.pull(&w.replicas[i], from)
				}
			}
		}
		first := AppendRecord(nil, w.replicas[0].record)
		for _, s := range w.replicas {
			if !slices.Equal(first, AppendRecord(nil, s.record)) {
				w.failf("the replicas differ: %v %v", w.replicas[0].record, s.record)
			}
			if _, err := DecodeRecord(AppendRecord(nil, s.record)); err != nil {
				w.failf("%v", err)
			}
		}
		if w.violation != "" {
			t.Fatalf("seed %d: %s", seed, w.violation)
		}
	}
	if seen["on a value"] < 1000 || seen["beside a value"] < 1000 {
		t.Errorf("too few counters of each kind occurred: %v", seen)
	}
}

// Combined totals have no root, so Crowded must prevent combining them while the counter has a sibling.
func TestCrowded(t *testing.T) {
	by := Author{N: 3, Stamp: 5, Session: 1, Siblings: true, Mint: func() vclock.Actor { return 7 }}
	began, _ := by.putSibling(Record{}, value("7", WriteID{}))
	began, _, _ = began.Add(Number{Whole: 1}, by)
	by.Stamp++
	beside, _ := by.putSibling(began, value("80", WriteID{}))
	if began.Crowded() || !beside.Crowded() {
		t.Errorf("Crowded is %v without a sibling and %v with one, want false and true", began.Crowded(), beside.Crowded())
	}
	if n, _, err := beside.Number(0); n.Whole != 8 || err != nil || beside.End() != 0 {
		t.Errorf("Number returns %v, %v; want 8", n, err)
	}
}
