package bucket

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
)

var begin = time.UnixMilli(1_700_000_000_000)

// testNode is a node with its own table and its own clock.
type site struct {
	Table

	t     *testing.T
	id    kv.NodeID
	clock time.Duration // time elapsed since begin
}

func (s *site) put(c Change) {
	s.t.Helper()
	s.clock += time.Second
	next, err := s.Put("b", c, s.id, begin.Add(s.clock))
	if err != nil {
		s.t.Fatal(err)
	}
	s.Table = next
}

func (s *site) remove() {
	s.t.Helper()
	s.clock += time.Second
	next, err := s.Delete("b", 3, s.id, begin.Add(s.clock))
	if err != nil {
		s.t.Fatal(err)
	}
	s.Table = next
}

// newNodePair returns two nodes with empty tables. The second node's clock is a minute ahead.
func sites(t *testing.T) (a, b *site) {
	t.Helper()
	return &site{t: t, id: 1}, &site{t: t, id: 2, clock: time.Minute}
}

// mergeTables merges the tables of both nodes, and returns the resulting entry of the test bucket.
func meet(a, b *site) Entry {
	a.t.Helper()
	merged := a.Merge(b.Table)
	if other := b.Merge(a.Table); other.Digest() != merged.Digest() {
		a.t.Errorf("the order of merging matters: %+v and %+v", merged, other)
	}
	a.Table, b.Table = merged, merged
	e, _ := merged.Get("b")
	return e
}

func wide(n int) Change { return Change{Properties: Properties{N: n}, Keep: true, Default: 3} }

func made(p Policy) Change { return Change{Policy: p, Default: 3} }

func TestLaterChangeWins(t *testing.T) {
	a, b := sites(t)
	a.put(wide(3))
	meet(a, b)
	a.put(wide(5))
	b.put(wide(7))
	if e := meet(a, b); e.N != 7 || e.Last.By != 2 {
		t.Errorf("n=%d by %v, want that of the node whose clock is ahead", e.N, e.Last.By)
	}
	a.put(wide(4))
	if e := meet(a, b); e.N != 4 {
		t.Errorf("n=%d, but who has seen a change goes on behind it, whatever the clocks say", e.N)
	}
}

// The first of two concurrent creations decides the policy, because that bucket may already hold keys.
func TestPolicyOfTheFirstCreation(t *testing.T) {
	for _, first := range []Policy{Siblings, LWW} {
		a, b := sites(t)
		a.put(made(first))
		b.put(made(1 - first))
		if e := meet(a, b); e.Policy() != first || e.Last.By != 2 {
			t.Errorf("policy %v, want %v; the other properties are of %v", e.Policy(), first, e.Last.By)
		}
	}
}

func TestPolicyDoesNotGoBack(t *testing.T) {
	a, b := sites(t)
	a.put(made(Siblings))
	meet(a, b)
	a.put(made(LWW))
	b.put(wide(5)) // a later change that has not seen the switch to LWW
	if e := meet(a, b); e.Policy() != LWW || e.N != 5 {
		t.Errorf("policy %v, n=%d", e.Policy(), e.N)
	}
	if _, err := a.Put("b", made(Siblings), 1, begin); !errors.Is(err, ErrPolicy) {
		t.Errorf("back to siblings: %v", err)
	}
	a.remove()
	a.put(made(Siblings))
	if e := meet(a, b); e.Policy() != Siblings || e.Life != 2 {
		t.Errorf("created anew: policy %v in life %d", e.Policy(), e.Life)
	}
}

// A node that has missed a delete changes the old generation of the bucket.
func TestDeleteAtOnceWithAChange(t *testing.T) {
	a, b := sites(t)
	a.put(made(LWW))
	meet(a, b)
	a.remove()
	b.put(wide(5))
	if e := meet(a, b); e.Deleted || e.N != 5 || e.Policy() != LWW {
		t.Errorf("the later change counts: %+v", e)
	}
	a.remove()
	a.put(made(Siblings))
	b.put(wide(7))
	if e := meet(a, b); e.N != 0 || e.Policy() != Siblings || !e.Widths.Has(7) {
		t.Errorf("a new life counts, but for the widths of what was written meanwhile: %+v", e)
	}
	a.remove()
	if e := meet(a, b); !e.Deleted || len(a.Names()) != 0 {
		t.Errorf("still there: %+v", e)
	}
	if _, err := a.Delete("b", 3, 1, begin); !errors.Is(err, ErrUnknown) {
		t.Errorf("deleted twice: %v", err)
	}
}

func TestWidths(t *testing.T) {
	a, b := sites(t)
	a.put(wide(5))
	b.put(wide(2))
	if e := meet(a, b); !slices.Equal(e.Widths.All(), []int{2, 3, 5}) {
		t.Errorf("values may have n %v, want those of both and of the cluster", e.Widths.All())
	}
	b.remove()
	if e := meet(a, b); !slices.Equal(e.Widths.All(), []int{2, 3, 5}) {
		t.Errorf("after a delete %v", e.Widths.All())
	}
}

func (s *site) migrate(as Entry) {
	s.Table = s.Migrate("b", as, s.id, []kv.NodeID{1, 2})
}

// Once all members have migrated, only the current replication factor remains, plus any factor from a
// concurrent change.
func TestMigration(t *testing.T) {
	a, b := sites(t)
	a.put(wide(5))
	e := meet(a, b)
	a.migrate(e)
	if e := meet(a, b); len(e.Migrated) != 1 || len(a.Mixed()) != 1 {
		t.Errorf("one of two has migrated: %+v", e)
	}
	b.put(wide(4))
	b.migrate(e)
	if e := meet(a, b); len(e.Migrated) != 0 || !slices.Equal(e.Widths.All(), []int{3, 4, 5}) {
		t.Errorf("n was changed again: %+v", e)
	}
	e = meet(a, b)
	a.migrate(e)
	meet(a, b)
	b.migrate(e) // the last member to migrate
	b.put(wide(7))
	b.put(wide(4))
	if e := meet(a, b); !slices.Equal(e.Widths.All(), []int{4, 7}) {
		t.Errorf("all were brought to n=4, then there was n=7 for a while: %v", e.Widths.All())
	}
	e = meet(a, b)
	a.migrate(e)
	b.migrate(e)
	if e := meet(a, b); len(e.Migrated) != 2 {
		t.Errorf("both have, and neither knew of the other: %+v", e)
	}
	a.migrate(e)
	if e := meet(a, b); len(e.Widths.All()) > 1 || len(b.Mixed()) > 0 {
		t.Errorf("all have: %+v", e)
	}
}

func TestBounds(t *testing.T) {
	entries := make(map[string]Entry)
	for i := range MaxBuckets {
		entries[fmt.Sprint("b", i)] = Entry{Life: 1}
	}
	full := newTable(entries)
	if _, err := full.Put("more", Change{}, 1, begin); !errors.Is(err, ErrFull) {
		t.Errorf("one bucket too many: %v", err)
	}
	if _, err := full.Put("b0", Change{}, 1, begin); err != nil {
		t.Errorf("one that is there: %v", err)
	}
	clear(entries)
	for i := range MaxBytes / 100 {
		entries[fmt.Sprintf("%0100d", i)] = Entry{Life: 1, Deleted: true}
	}
	long := newTable(entries)
	if _, err := long.Put("more", Change{}, 1, begin); !errors.Is(err, ErrLong) {
		t.Errorf("one name too many: %v", err)
	}
	if _, err := long.Put(strings.Repeat("0", 100), Change{}, 1, begin); err != nil {
		t.Errorf("a name that is there: %v", err)
	}
}

// Tables converge after any sequence of changes and merges.
func TestMergeLaws(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		tables := make([]Table, 3)
		for range rapid.IntRange(0, 25).Draw(t, "steps") {
			i := rapid.IntRange(0, 2).Draw(t, "node")
			tables[i] = step(t, tables, i)
		}
		a, b, c := tables[0], tables[1], tables[2]
		same(t, "commutative", a.Merge(b), b.Merge(a))
		same(t, "associative", a.Merge(b).Merge(c), a.Merge(b.Merge(c)))
		same(t, "idempotent", a.Merge(b).Merge(b), a.Merge(b))
		again, err := Decode(a.Append(nil))
		if err != nil {
			t.Fatal(err)
		}
		same(t, "decoded", again, a)
	})
}

// randomStep returns the table of node i after one random operation.
func step(t *rapid.T, tables []Table, i int) Table {
	name := rapid.SampledFrom([]string{"a", "b"}).Draw(t, "bucket")
	now := begin.Add(time.Duration(rapid.IntRange(0, 5).Draw(t, "time")) * time.Millisecond)
	id := kv.NodeID(i%2 + 1) // two nodes are copies of one disk, and generate the same stamps
	next, err := tables[i], error(nil)
	switch rapid.IntRange(0, 5).Draw(t, "what") {
	case 0:
		next, err = next.Delete(name, 3, id, now)
	case 1:
		as, _ := next.Get(name)
		next = next.Migrate(name, as, id, []kv.NodeID{1, 2}[:rapid.IntRange(1, 2).Draw(t, "members")])
	case 2:
		next = next.Merge(tables[rapid.IntRange(0, 2).Draw(t, "from")])
	default:
		next, err = next.Put(name, Change{
			Properties: Properties{N: rapid.IntRange(0, 5).Draw(t, "n"), W: rapid.SampledFrom([]string{"", "all"}).Draw(t, "w")},
			Policy:     Policy(rapid.IntRange(0, 1).Draw(t, "policy")), Keep: rapid.Bool().Draw(t, "keep"), Default: 3,
		}, id, now)
	}
	if err != nil && !errors.Is(err, ErrUnknown) && !errors.Is(err, ErrPolicy) {
		t.Fatal(err)
	}
	return next
}

func same(t *rapid.T, law string, got, want Table) {
	if got.Digest() != want.Digest() || string(got.Append(nil)) != string(want.Append(nil)) {
		t.Fatalf("not %s:\n%+v\n%+v", law, got.entries, want.entries)
	}
}
