package kv

import (
	"errors"
	"testing"
	"time"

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

// A removal leaves no floating-point rounding error behind in the counter.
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

// A write after a key's expiry makes the expiry final. Older writes that arrive late stay expired, and so do
// the key's items.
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

// Two attempts at one increment get different dots at different replicas. A replica with the merged receipt
// counts only the first.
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
	early := Record{}.Honour(both) // the receipt arrives before either increment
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

// Garbage collection combines the totals of actors that no replica still uses.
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

// Visible returns neither counter totals nor expiry siblings as values.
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

// Timestamps can run ahead of a slow clock, so a value may have a timestamp later than its own expiry.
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
