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
type testNode struct {
	Table

	t     *testing.T
	id    kv.NodeID
	clock time.Duration // the node's current time is begin.Add(clock)
}

func (s *testNode) put(c Change) {
	s.t.Helper()
	s.clock += time.Second
	next, err := s.Put("b", c, s.id, begin.Add(s.clock))
	if err != nil {
		s.t.Fatal(err)
	}
	s.Table = next
}

func (s *testNode) remove() {
	s.t.Helper()
	s.clock += time.Second
	next, err := s.Delete("b", 3, s.id, begin.Add(s.clock))
	if err != nil {
		s.t.Fatal(err)
	}
	s.Table = next
}

// newNodePair returns two nodes with empty tables. The second node's clock is a minute ahead.
func newNodePair(t *testing.T) (a, b *testNode) {
	t.Helper()
	return &testNode{t: t, id: 1}, &testNode{t: t, id: 2, clock: time.Minute}
}

// mergeTables merges the tables of both nodes, and returns the resulting entry of the test bucket.
func mergeTables(a, b *testNode) Entry {
	a.t.Helper()
	merged := a.Merge(b.Table)
	if other := b.Merge(a.Table); other.Digest() != merged.Digest() {
		a.t.Errorf("the order of merging matters: %+v and %+v", merged, other)
	}
	a.Table, b.Table = merged, merged
	e, _ := merged.Get("b")
	return e
}

func changeN(n int) Change {
	return Change{Properties: Properties{N: n}, KeepPolicy: true, DefaultN: 3}
}

func createWith(p Policy) Change { return Change{Policy: p, DefaultN: 3} }

func TestLaterChangeWins(t *testing.T) {
	a, b := newNodePair(t)
	a.put(changeN(3))
	mergeTables(a, b)
	a.put(changeN(5))
	b.put(changeN(7))
	if e := mergeTables(a, b); e.N != 7 || e.Last.By != 2 {
		t.Errorf("n=%d by %v, want the change of the node whose clock is ahead", e.N, e.Last.By)
	}
	a.put(changeN(4))
	if e := mergeTables(a, b); e.N != 4 {
		t.Errorf("n=%d, want 4: a causally later change wins despite clock skew", e.N)
	}
}

// If two nodes create a bucket concurrently, the earlier creation decides the conflict policy, because that
// bucket may already hold keys.
func TestPolicyOfTheFirstCreation(t *testing.T) {
	for _, first := range []Policy{Siblings, LWW} {
		a, b := newNodePair(t)
		a.put(createWith(first))
		b.put(createWith(1 - first))
		if e := mergeTables(a, b); e.Policy() != first || e.Last.By != 2 {
			t.Errorf("policy %v, want %v; last change by %v", e.Policy(), first, e.Last.By)
		}
	}
}

func TestPolicyDoesNotGoBack(t *testing.T) {
	a, b := newNodePair(t)
	a.put(createWith(Siblings))
	mergeTables(a, b)
	a.put(createWith(LWW))
	b.put(changeN(5)) // node b changes n later, without knowing that node a switched to LWW
	if e := mergeTables(a, b); e.Policy() != LWW || e.N != 5 {
		t.Errorf("policy %v, n=%d", e.Policy(), e.N)
	}
	if _, err := a.Put("b", createWith(Siblings), 1, begin); !errors.Is(err, ErrPolicy) {
		t.Errorf("back to siblings: %v", err)
	}
	a.remove()
	a.put(createWith(Siblings))
	if e := mergeTables(a, b); e.Policy() != Siblings || e.Generation != 2 {
		t.Errorf("after recreating: policy %v in generation %d", e.Policy(), e.Generation)
	}
}

// If one node deletes a bucket and another node changes it later without having seen the delete, the change
// must win. It must lose if the bucket was created again after the delete.
func TestDeleteConcurrentWithChange(t *testing.T) {
	a, b := newNodePair(t)
	a.put(createWith(LWW))
	mergeTables(a, b)
	a.remove()
	b.put(changeN(5))
	if e := mergeTables(a, b); e.Deleted || e.N != 5 || e.Policy() != LWW {
		t.Errorf("want the later change to win: %+v", e)
	}
	a.remove()
	a.put(createWith(Siblings))
	b.put(changeN(7))
	if e := mergeTables(a, b); e.N != 0 || e.Policy() != Siblings || !e.Factors.Has(7) {
		t.Errorf("want the new generation to win, but keep the concurrent factor: %+v", e)
	}
	a.remove()
	if e := mergeTables(a, b); !e.Deleted || len(a.Names()) != 0 {
		t.Errorf("bucket is not deleted: %+v", e)
	}
	if _, err := a.Delete("b", 3, 1, begin); !errors.Is(err, ErrUnknown) {
		t.Errorf("deleted twice: %v", err)
	}
}

func TestFactors(t *testing.T) {
	a, b := newNodePair(t)
	a.put(changeN(5))
	b.put(changeN(2))
	if e := mergeTables(a, b); !slices.Equal(e.Factors.All(), []int{2, 3, 5}) {
		t.Errorf("factors are %v, want both nodes' and the cluster's default", e.Factors.All())
	}
	b.remove()
	if e := mergeTables(a, b); !slices.Equal(e.Factors.All(), []int{2, 3, 5}) {
		t.Errorf("after a delete %v", e.Factors.All())
	}
}

func (s *testNode) migrate(as Entry) {
	s.Table = s.MarkMigrated("b", as, s.id, []kv.NodeID{1, 2})
}

// After n changes, a bucket lists both the old and the new replication factor until every member has moved
// its values to the new one. Then the old factor must be dropped. A factor that a concurrent change has set
// must stay.
func TestMigration(t *testing.T) {
	a, b := newNodePair(t)
	a.put(changeN(5))
	e := mergeTables(a, b)
	a.migrate(e)
	if e := mergeTables(a, b); len(e.Migrated) != 1 || len(a.Migrating()) != 1 {
		t.Errorf("one of two has migrated: %+v", e)
	}
	b.put(changeN(4))
	b.migrate(e)
	if e := mergeTables(a, b); len(e.Migrated) != 0 || !slices.Equal(e.Factors.All(), []int{3, 4, 5}) {
		t.Errorf("n was changed again: %+v", e)
	}
	e = mergeTables(a, b)
	a.migrate(e)
	mergeTables(a, b)
	b.migrate(e) // now both members have migrated to n=4, so factors 3 and 5 are dropped
	b.put(changeN(7))
	b.put(changeN(4))
	if e := mergeTables(a, b); !slices.Equal(e.Factors.All(), []int{4, 7}) {
		t.Errorf("after migrating to n=4 and briefly using n=7, factors are %v", e.Factors.All())
	}
	e = mergeTables(a, b)
	a.migrate(e)
	b.migrate(e)
	if e := mergeTables(a, b); len(e.Migrated) != 2 {
		t.Errorf("after concurrent migrations: %+v", e)
	}
	a.migrate(e)
	if e := mergeTables(a, b); len(e.Factors.All()) > 1 || len(b.Migrating()) > 0 {
		t.Errorf("after all members migrated: %+v", e)
	}
}

func TestBounds(t *testing.T) {
	entries := make(map[string]Entry)
	for i := range MaxBuckets {
		entries[fmt.Sprint("b", i)] = Entry{Generation: 1}
	}
	full := newTable(entries)
	if _, err := full.Put("more", Change{}, 1, begin); !errors.Is(err, ErrTooManyBuckets) {
		t.Errorf("one bucket too many: %v", err)
	}
	if _, err := full.Put("b0", Change{}, 1, begin); err != nil {
		t.Errorf("existing bucket: %v", err)
	}
	clear(entries)
	for i := range MaxBytes / 100 {
		entries[fmt.Sprintf("%0100d", i)] = Entry{Generation: 1, Deleted: true}
	}
	long := newTable(entries)
	if _, err := long.Put("more", Change{}, 1, begin); !errors.Is(err, ErrTableTooLarge) {
		t.Errorf("one name too many: %v", err)
	}
	if _, err := long.Put(strings.Repeat("0", 100), Change{}, 1, begin); err != nil {
		t.Errorf("existing name: %v", err)
	}
}

// Tables converge after any sequence of changes and merges.
func TestMergeLaws(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		tables := make([]Table, 3)
		for range rapid.IntRange(0, 25).Draw(t, "steps") {
			i := rapid.IntRange(0, 2).Draw(t, "node")
			tables[i] = randomStep(t, tables, i)
		}
		a, b, c := tables[0], tables[1], tables[2]
		assertEqual(t, "commutative", a.Merge(b), b.Merge(a))
		assertEqual(t, "associative", a.Merge(b).Merge(c), a.Merge(b.Merge(c)))
		assertEqual(t, "idempotent", a.Merge(b).Merge(b), a.Merge(b))
		again, err := Decode(a.Append(nil))
		if err != nil {
			t.Fatal(err)
		}
		assertEqual(t, "decoded", again, a)
	})
}

// randomStep returns the table of node i after one random operation.
func randomStep(t *rapid.T, tables []Table, i int) Table {
	name := rapid.SampledFrom([]string{"a", "b"}).Draw(t, "bucket")
	now := begin.Add(time.Duration(rapid.IntRange(0, 5).Draw(t, "time")) * time.Millisecond)
	id := kv.NodeID(i%2 + 1) // two nodes share an ID, as if a disk was copied, so their change stamps can collide
	next, err := tables[i], error(nil)
	switch rapid.IntRange(0, 7).Draw(t, "what") {
	case 0:
		next, err = next.Delete(name, 3, id, now)
	case 1:
		as, _ := next.Get(name)
		next = next.MarkMigrated(name, as, id, []kv.NodeID{1, 2}[:rapid.IntRange(1, 2).Draw(t, "members")])
	case 2:
		next = next.Merge(tables[rapid.IntRange(0, 2).Draw(t, "from")])
	case 3:
		next = next.EnableHomes(name).MarkLeaderless(name, false)
	case 4:
		next, err = next.Put(name, Change{Home: true, KeepPolicy: true, DefaultN: 3}, id, now)
		next = next.MarkLeaderless(name, true)
	default:
		next, err = next.Put(name, Change{
			Properties: Properties{N: rapid.IntRange(0, 5).Draw(t, "n"), W: rapid.SampledFrom([]string{"", "all"}).Draw(t, "w")},
			Policy:     Policy(rapid.IntRange(0, 1).Draw(t, "policy")), KeepPolicy: rapid.Bool().Draw(t, "keep"), DefaultN: 3,
		}, id, now)
	}
	if err != nil && !errors.Is(err, ErrUnknown) && !errors.Is(err, ErrPolicy) {
		t.Fatal(err)
	}
	return next
}

func assertEqual(t *rapid.T, law string, got, want Table) {
	if got.Digest() != want.Digest() || string(got.Append(nil)) != string(want.Append(nil)) {
		t.Fatalf("not %s:\n%+v\n%+v", law, got.entries, want.entries)
	}
}
