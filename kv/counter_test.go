package kv

import (
	"errors"
	"fmt"
	"math/bits"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/vclock"
)

// testReplica is one replica of a record, which belongs to a key or to an item.
type testReplica struct {
	t      *testing.T
	actor  vclock.Actor
	record Record
}

func twoReplicas(t *testing.T) (a, b *testReplica) {
	t.Helper()
	return &testReplica{t: t, actor: 1}, &testReplica{t: t, actor: 2}
}

func (s *testReplica) authorAt(ms int64) Author {
	return Author{N: 3, Stamp: Instant(ms), Session: session, Mint: fixedActor(s.actor)}
}

func (s *testReplica) add(amount string, ms int64) {
	s.t.Helper()
	n, err := ParseNumber(amount)
	if err != nil {
		s.t.Fatal(err)
	}
	if s.record, _, err = s.record.Add(n, s.authorAt(ms)); err != nil {
		s.t.Fatalf("add %s: %v", amount, err)
	}
}

// set replaces all siblings with a value at the time ms. A ttl of 0 means no expiry.
func (s *testReplica) set(text string, ttl, ms int64) {
	v := value(text, WriteID{})
	if v.Stamp = Instant(ms); ttl > 0 {
		v.Expires = ms + ttl
	}
	r := s.record.Conclude(v.Stamp)
	s.record, _ = r.Put(v, r.Clock, session, fixedActor(s.actor), time.Time{})
}

func (s *testReplica) remove(ms int64) {
	r := s.record.Conclude(Instant(ms))
	s.record, _ = r.Put(Sibling{Kind: KindTombstone, Stamp: Instant(ms)}, r.Clock, session, fixedActor(s.actor), time.Time{})
}

func (s *testReplica) expire(end, ms int64) { s.record, _ = s.record.Expire(end, s.authorAt(ms)) }

func (s *testReplica) exchange(o *testReplica) {
	s.record, o.record = s.record.Merge(o.record), o.record.Merge(s.record)
}

// expectNumber checks the number that the key holds at the time ms. An empty want means no number.
func (s *testReplica) expectNumber(want string, ms int64) {
	s.t.Helper()
	n, ok, err := s.record.Number(s.record.Over(Instant(ms)))
	got := ""
	if ok {
		got = n.String()
	}
	if got != want || err != nil {
		s.t.Errorf("at %d ms the number is %q, %v, want %q", ms, got, err, want)
	}
}

func TestLatestValueIsShown(t *testing.T) {
	a, b := twoReplicas(t)
	a.set("1", 0, 1)
	b.set("2", 0, 2)
	a.exchange(b)
	a.expectNumber("2", 9)
	if len(a.record.Live) != 2 {
		t.Errorf("%d siblings are kept, want the earlier one too", len(a.record.Live))
	}
	a.set("3", 0, 4)
	b.exchange(a)
	b.expectNumber("3", 9)
}

func TestIncrementsAddUp(t *testing.T) {
	a, b := twoReplicas(t)
	a.add("7", 1)
	b.add("3", 2)
	a.exchange(b)
	a.expectNumber("10", 9)
	a.add("-3", 6)
	b.add("6", 7)
	a.exchange(b)
	b.expectNumber("13", 9)
	if len(a.record.Live) != 2 {
		t.Errorf("%d siblings, want one per actor", len(a.record.Live))
	}
	a.set("40.5", 0, 8)
	b.add("1", 8)
	a.exchange(b)
	a.expectNumber("41.5", 9)
}

// If an actor keeps incrementing concurrently with a removal, only the increments that the removal had not
// seen remain (basho/riak_dt#98).
func TestRemovalKeepsConcurrentIncrements(t *testing.T) {
	a, b := twoReplicas(t)
	a.add("5", 1)
	a.exchange(b)
	b.remove(2)
	a.add("1", 2)
	a.exchange(b)
	a.expectNumber("1", 9)
	b.expectNumber("1", 9)
	b.remove(3)
	b.expectNumber("", 9)
	a.exchange(b)
	a.add("0.25", 4)
	if n := a.record.Notes; n != nil {
		t.Errorf("an actor that starts from zero needs no notes, got %+v", n)
	}
	a.expectNumber("0.25", 9)
}

// A counter that is deleted and then incremented starts from exactly zero. The floating-point rounding error
// of its earlier increments must not survive.
func TestFractionsBeginAtZero(t *testing.T) {
	a, _ := twoReplicas(t)
	a.add("0.1", 1)
	a.add("0.7", 2)
	a.remove(3)
	a.add("5", 4)
	a.expectNumber("5", 9)
}

func TestAddRefuses(t *testing.T) {
	a, b := twoReplicas(t)
	a.set("milk", 0, 1)
	b.add("1", 1)
	large := value("", WriteID{})
	large.External, large.Length = true, 1<<20
	for _, tt := range []struct {
		name   string
		r      Record
		amount Number
		want   error
	}{
		{"to text", a.record, Number{Whole: 1}, ErrNotNumber},
		{"to text with a concurrent total", a.record.Merge(b.record), Number{Whole: 1}, ErrNotNumber},
		{"to a large value", put(Record{}, large, nil, 1), Number{Whole: 1}, ErrNotNumber},
		{"amount out of range", Record{}, Number{Whole: MaxWhole + 1}, ErrNumberRange},
		{"sum out of range", b.record, Number{Whole: MaxWhole}, ErrNumberRange},
	} {
		r, dot, err := tt.r.Add(tt.amount, a.authorAt(2))
		if !errors.Is(err, tt.want) || !dot.IsZero() || !sameRecord(r, tt.r) {
			t.Errorf("%s: %v, dot %v, want %v and nothing changed", tt.name, err, dot, tt.want)
		}
	}
}

// If several expiries are set concurrently, the latest wins, and "never" wins over all.
func TestConcurrentExpiries(t *testing.T) {
	a, b := twoReplicas(t)
	c := &testReplica{t: t, actor: 3}
	a.set("1", 5, 1)
	a.exchange(b)
	a.exchange(c)
	a.expectNumber("1", 5)
	a.expectNumber("", 6)
	a.expire(10, 2)
	b.expire(50, 2)
	a.exchange(b)
	a.expectNumber("1", 20)
	a.expectNumber("", 50)
	c.expire(0, 2)
	a.exchange(c)
	a.expectNumber("1", 60)
	if end := a.record.End(); end != 0 {
		t.Errorf("the key expires at %d, want never", end)
	}
}

// Once a key has expired and is written again, nothing can undo the expiry. Older writes that arrive late
// stay expired, and so do the key's collection items.
func TestExpiryIsFinal(t *testing.T) {
	a, b := twoReplicas(t)
	item := &testReplica{t: t, actor: 1}
	a.add("5", 1)
	a.exchange(b)
	item.add("7", 2)
	a.expire(10, 3)
	b.add("2", 3)
	a.add("1", 11)
	a.exchange(b)
	a.expectNumber("1", 12)
	b.expectNumber("1", 12)
	if end := a.record.End(); end != 0 {
		t.Errorf("data written after the expiry expires at %d, want never", end)
	}
	since := a.record.Over(Instant(12))
	if n, ok, _ := item.record.Number(since); ok {
		t.Errorf("the item has the value %v after its key expired", n)
	}
	item.record = item.record.Before(since)
	item.add("4", 12)
	if n, _, _ := item.record.Number(since); n.Whole != 4 {
		t.Errorf("the item has the value %v, want only the increment after the expiry", n)
	}
}

// A new collection does not inherit the expiry of an emptied collection under the same key.
func TestEmptiedClearsExpiry(t *testing.T) {
	a, _ := twoReplicas(t)
	a.expire(10, 1)
	a.record, _ = a.record.Emptied(a.authorAt(2))
	if end := a.record.End(); end != 0 || len(a.record.Live) != 1 {
		t.Errorf("expires at %d with %d siblings, want never and 1", end, len(a.record.Live))
	}
}

// An increment and its retry get different dots at different replicas. A separate record, the receipt, lists
// both dots. A replica that has the receipt must count only the first.
func TestReceiptsMakeOneIncrement(t *testing.T) {
	a, b := twoReplicas(t)
	a.add("1", 1)
	a.exchange(b)
	five := Number{Whole: 5}
	receipt := func(s *testReplica) (r Record) {
		next, dot, err := s.record.Add(five, s.authorAt(2))
		if err != nil {
			t.Fatal(err)
		}
		s.record = next
		return r.Receive(Increment{dot, five}, s.authorAt(2))
	}
	both := receipt(a).Merge(receipt(b))
	if all := both.Increments(); len(all) != 2 || all[0].Dot.Actor != 1 || all[0].Amount != five {
		t.Fatalf("the receipt lists %v", all)
	}
	early := Record{}.Honour(both) // This replica learns of the duplicate before it receives the increment or its retry.
	if early.Absent() {
		t.Error("a record that knows of a void increment is absent")
	}
	a.exchange(b)
	a.expectNumber("11", 9)
	a.record = a.record.Honour(both)
	a.expectNumber("6", 9)
	if got := early.Merge(b.record); !sameRecord(got, Record{Set: a.record.Set, NMax: 3, Notes: a.record.Notes}) {
		t.Errorf("a replica that receives the receipt first ends up with\n%+v", got)
	}
	if one := b.record.Honour(receipt(b)); !sameRecord(one, b.record) {
		t.Error("a receipt with a single attempt changed the record")
	}
}

// Garbage collection combines the counter sums of actors that no replica uses any more, without changing the
// counter's value.
func TestFoldedTotals(t *testing.T) {
	a, b := twoReplicas(t)
	c := &testReplica{t: t, actor: 3}
	for i, s := range []*testReplica{a, b, c} {
		s.add("10", int64(i))
		s.exchange(a)
	}
	folded := a.record.Reaped(Reaping{Totals: []vclock.Actor{1, 2}, Fold: true})
	if len(folded.Live) != 2 {
		t.Errorf("folded to %+v", folded.Set)
	}
	if next := folded.Reaped(Reaping{Fold: true}); len(next.Clock) != 2 || next.Notes != nil {
		t.Errorf("a further round leaves %+v with %+v", next.Set, next.Notes)
	}
	c.add("1", 4) // replica c has missed the garbage collection
	for name, r := range map[string]Record{
		"folded": folded, "with an older": folded.Merge(a.record), "with a later": folded.Merge(c.record), "into a later": c.record.Merge(folded),
	} {
		want := int64(30)
		if r.Clock.Counter(3) == 2 {
			want = 31
		}
		if n, _, err := r.Number(0); n.Whole != want || err != nil {
			t.Errorf("%s: %v, %v, want %d", name, n, err, want)
		}
	}
	one := a.record.Reaped(Reaping{Totals: []vclock.Actor{1}})
	if !sameRecord(one, a.record) {
		t.Errorf("a single total was folded: %+v", one)
	}
}

// Visible must not return the internal siblings that hold counter sums or the key's expiry.
func TestVisibleReturnsOnlyValues(t *testing.T) {
	a, b := twoReplicas(t)
	a.add("1", 1)
	if values, deleted := a.record.Visible(time.Time{}); len(values) != 0 || deleted {
		t.Errorf("a total is visible as %+v, deleted %v", values, deleted)
	}
	b.set("v", 0, 2)
	b.expire(10, 3)
	if values, _ := b.record.Merge(a.record).Visible(time.Time{}); len(values) != 1 {
		t.Errorf("with one value, a total and an expiry, %d values are visible", len(values))
	}
}

// A value's timestamp comes from the hybrid clock, which can be ahead of a slow node's own clock. The
// timestamp may then be later than the value's expiry time, and the value must still expire.
func TestValueStampedAfterItsExpiry(t *testing.T) {
	v := value("v", WriteID{})
	v.Stamp, v.Expires = Instant(1000), 990
	r, _ := Record{}.Put(v, nil, session, fixedActor(1), time.Time{})
	for now, want := range map[int64]bool{989: true, 990: false, 2000: false} {
		if got := r.Shows(r.Over(Instant(now))); got != want {
			t.Errorf("at %d the value is visible: %v, want %v", now, got, want)
		}
	}
	if r.Conclude(Instant(2000)).Shows(0) {
		t.Error("the value is visible after its expiry became final")
	}
}

// mergeModel applies all counter and expiry operations to a few replicas of one record. Any state that a
// replica has sent may arrive at any time.
type mergeModel struct {
	replicas []Record
	sessions []uint64
	sent     []Record
	receipts [][]Increment // attempts at each increment, indexed by write id
	minted   uint64
	now      HLC
}

func (f *mergeModel) mint() vclock.Actor {
	f.minted++
	return vclock.Actor(f.minted * 0x9e3779b97f4a7c15)
}

func (f *mergeModel) author(i int) Author {
	f.now += 1 << 15
	return Author{N: uint8(1 + i), Stamp: f.now, Session: f.sessions[i], Mint: f.mint}
}

func amounts() *rapid.Generator[Number] {
	return rapid.Custom(func(t *rapid.T) Number {
		n := Number{Whole: int64(rapid.IntRange(-9, 9).Draw(t, "whole"))}
		if rapid.IntRange(0, 3).Draw(t, "fraction") == 0 {
			n.Fraction = rapid.SampledFrom([]float64{0.1, -0.7, 1e-9}).Draw(t, "of")
		}
		return n
	})
}

// reapRound imitates a round of garbage collection. It makes all replicas equal, discards the messages in
// transit, and combines the actors' counter sums at some of the replicas.
func (f *mergeModel) reapRound(t *rapid.T) {
	all := f.replicas[0]
	for _, r := range f.replicas[1:] {
		all = all.Merge(r)
	}
	var dead []vclock.Actor
	for _, v := range all.Live {
		continued := func(r Record) bool { return r.Mine.Actor == v.Dot.Actor }
		if v.Value.Kind == KindTotal && !slices.ContainsFunc(f.replicas, continued) {
			dead = append(dead, v.Dot.Actor)
		}
	}
	f.sent, f.receipts = nil, nil
	for i, r := range f.replicas {
		r = r.Merge(all)
		if rapid.Bool().Draw(t, "hears of it") {
			r = r.Reaped(Reaping{Totals: dead, Fold: rapid.Bool().Draw(t, "fold the clock")})
		}
		f.replicas[i] = r
		f.sent = append(f.sent, r)
	}
}

func (f *mergeModel) actions(i func(*rapid.T) int) map[string]func(*rapid.T) {
	end := rapid.Int64Range(0, 12)
	return map[string]func(*rapid.T){
		"add": func(t *rapid.T) {
			at := i(t)
			id := rapid.IntRange(0, len(f.receipts)).Draw(t, "write id")
			amount := amounts().Draw(t, "amount")
			next, dot, err := f.replicas[at].Add(amount, f.author(at))
			if err != nil {
				t.Skip(err)
			}
			f.replicas[at] = next
			if id == len(f.receipts) {
				f.receipts = append(f.receipts, nil)
			}
			f.receipts[id] = append(f.receipts[id], Increment{dot, amount})
		},
		"honour": func(t *rapid.T) {
			if len(f.receipts) == 0 {
				t.Skip("no increment")
			}
			var receipt Record
			for _, inc := range rapid.SampledFrom(f.receipts).Draw(t, "write id") {
				receipt = receipt.Receive(inc, f.author(0))
			}
			at := i(t)
			f.replicas[at] = f.replicas[at].Honour(receipt)
		},
		"write": func(t *rapid.T) {
			at := i(t)
			by := f.author(at)
			r := f.replicas[at].Conclude(by.Stamp)
			s := value(rapid.SampledFrom([]string{"7", "-1.5", "text"}).Draw(t, "value"), WriteID{})
			s.Stamp = by.Stamp
			if rapid.Bool().Draw(t, "delete") {
				s = Sibling{Kind: KindTombstone, Stamp: by.Stamp}
			} else if ms := end.Draw(t, "ttl"); ms > 0 {
				s.Expires = by.Stamp.Time().UnixMilli() + ms
			}
			f.replicas[at], _ = r.Put(s, r.Clock, by.Session, by.Mint, time.Time{})
		},
		"expire": func(t *rapid.T) {
			at, ms := i(t), end.Draw(t, "ttl")
			by := f.author(at)
			if ms > 0 {
				ms += by.Stamp.Time().UnixMilli()
			}
			f.replicas[at], _ = f.replicas[at].Expire(ms, by)
		},
		"emptied": func(t *rapid.T) {
			at := i(t)
			f.replicas[at], _ = f.replicas[at].Emptied(f.author(at))
		},
		"time": func(t *rapid.T) { f.now += HLC(rapid.IntRange(0, 12).Draw(t, "ms")) << 16 },
		"restart": func(t *rapid.T) {
			f.minted++
			f.sessions[i(t)] = f.minted
		},
		"send": func(t *rapid.T) { f.sent = append(f.sent, f.replicas[i(t)]) },
		"receive": func(t *rapid.T) {
			at := i(t)
			f.replicas[at] = f.replicas[at].Merge(rapid.SampledFrom(f.sent).Draw(t, "sent"))
		},
		"meet": f.reapRound,
	}
}

// Merging records with counters and expiries is commutative, associative and idempotent, as for plain
// records. Every such record must also pass checkCodec.
func TestCounterMergeLaws(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		f := &mergeModel{replicas: make([]Record, 3), sessions: make([]uint64, 3), sent: make([]Record, 1)}
		actions := f.actions(func(t *rapid.T) int { return rapid.IntRange(0, 2).Draw(t, "at") })
		actions[""] = func(t *rapid.T) {
			for _, r := range f.replicas {
				checkCodec(t, r)
			}
		}
		t.Repeat(actions)
		state := rapid.SampledFrom(slices.Concat(f.sent, f.replicas))
		a, b, c := state.Draw(t, "a"), state.Draw(t, "b"), state.Draw(t, "c")
		checkLaws(t, a, b, c)
		checkCodec(t, a.Merge(b))
	})
}

func checkCodec(t *rapid.T, r Record) {
	b := AppendLocal(nil, r)
	got, err := DecodeLocal(b)
	if err != nil || !sameRecord(got, r) {
		t.Fatalf("%+v\nwith %+v came back as\n%+v with %+v, %v", r, r.Notes, got, got.Notes, err)
	}
	shared := Canonical(b)
	if is := shared[0] == recordVersion; is != isPlain(&r) {
		t.Fatalf("format %d for %+v", shared[0], r)
	}
	if cut := rapid.IntRange(0, len(shared)-1).Draw(t, "cut"); cut < len(shared) {
		if got, err := DecodeRecord(shared[:cut]); err == nil {
			t.Fatalf("cut to %d of %d bytes it was read as\n%+v", cut, len(shared), got)
		}
	}
}

// siblingsWrite is a write in a model of replicas that keep siblings. Sets of writes are bit masks. Each
// write sets or adds a distinct power of two, so a counter's value reveals which writes it includes.
type siblingsWrite struct {
	put, add bool
	seen     uint64 // writes that the replica had seen
	live     uint64 // the subset of seen that had not been deleted or overwritten when this write was made
	removed  uint64
}

type siblingsReplica struct {
	record  Record
	known   uint64
	session uint64
	clock   HLC
	// old is true if the replica runs an older release, whose increments do not record which value they were
	// added to.
	old bool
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

// splitCounter divides the writes that are visible in r into two bit masks. The first mask holds the writes
// that make up the counter. The second holds the values that conflict with the counter.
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

// Replicas merge in any order, and every live write must be visible exactly once. The increments and the
// counter's initial value must appear as one number. Every other value must appear as a separate sibling.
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

// [Record.Crowded] must detect a record that holds both a counter and a conflicting value. Here, 7 is
// incremented while 80 is written concurrently. Garbage collection relies on the result, because compacting
// the increments could attach them to the 80.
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

// A write that replaces a counter has removed an increment, even if it saw only one of the increment's attempts.
// The other attempt must not count when it arrives.
func TestRetriedIncrementStaysRemoved(t *testing.T) {
	for _, seen := range []vclock.Actor{1, 3} { // the attempt with the smaller dot normally counts
		for _, receiptFirst := range []bool{true, false} {
			retry, stranded := &testReplica{t: t, actor: seen}, &testReplica{t: t, actor: 2}
			var receipt Record
			for _, s := range []*testReplica{stranded, retry} {
				s.add("1", 1)
				receipt = receipt.Merge(Record{}.Receive(Increment{s.record.Live[0].Dot, Number{Whole: 1}}, s.authorAt(1)))
			}
			if receiptFirst {
				retry.record = retry.record.Honour(receipt)
			}
			retry.set("9", 0, 2)
			if !receiptFirst {
				retry.record = retry.record.Honour(receipt)
			}
			retry.exchange(stranded)
			stranded.add("5", 3)
			stranded.expectNumber("14", 9)
		}
	}
}
