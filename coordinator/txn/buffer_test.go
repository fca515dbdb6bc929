package txn

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

var key = kv.Key{Bucket: "redis-0", Name: "a"}

// fakeSource is a [Source] that stores one key in memory, as a single server would.
type fakeSource struct {
	records   map[kv.Item]kv.Record
	clock     *kv.Clock
	ttl       time.Duration
	commits   int
	itemReads int
}

// noon is the fixed time of every fakeSource. All expiry times in the tests are later.
var noon = time.Date(2026, 7, 1, 12, 0, 0, 0, time.UTC)

func newFakeSource() *fakeSource {
	return &fakeSource{records: map[kv.Item]kv.Record{}, clock: kv.NewClock(func() time.Time { return noon })}
}

func (c *fakeSource) newBuffer() *WriteBuffer { return New(c, key, c.clock) }

func (c *fakeSource) entryOf(i kv.Item) coordinator.Entry {
	s, _ := coordinator.EntryOf(i.Name, c.records[i], bucket.LWW, 0)
	return s
}

func (c *fakeSource) visibleNames(kind kv.ItemKind) (names []string) {
	for i := range c.records {
		if i.Kind == kind && c.entryOf(i).Exists {
			names = append(names, i.Name)
		}
	}
	slices.Sort(names)
	return names
}

func (c *fakeSource) Open(context.Context) (got coordinator.KeyState, err error) {
	got.Own, got.TTL = c.records[kv.Item{}], c.ttl
	for _, kind := range itemKinds {
		if len(c.visibleNames(kind)) > 0 {
			got.Kinds = append(got.Kinds, kind)
		}
	}
	return got, nil
}

func (*fakeSource) ReserveMemory(int) error { return nil }

func (c *fakeSource) Items(_ context.Context, items []kv.Item) (got []kv.Record, err error) {
	c.itemReads++
	for _, i := range items {
		got = append(got, c.records[i])
	}
	return got, nil
}

func (c *fakeSource) Range(_ context.Context, r coordinator.Range) (p coordinator.Page, err error) {
	c.itemReads++
	for _, name := range c.visibleNames(r.Kind) {
		if name < r.From || r.To != "" && name >= r.To {
			continue
		}
		if len(p.Names) == r.Limit {
			p.More = true
			break
		}
		p.Names, p.Records = append(p.Names, name), append(p.Records, c.records[kv.Item{Kind: r.Kind, Name: name}])
	}
	return p, nil
}

func (c *fakeSource) ByScore(_ context.Context, q kv.Scores) (found []coordinator.ScoredMember, more bool, err error) {
	for _, name := range c.visibleNames(kv.ItemZSet) {
		score, err := kv.ParseNumber(string(c.entryOf(kv.Item{Kind: kv.ItemZSet, Name: name}).Data))
		if err != nil {
			return nil, false, err
		}
		if q.Holds(kv.Place{Score: score.Float(), Name: name}) {
			found = append(found, coordinator.ScoredMember{Name: name, Score: score})
		}
	}
	slices.SortFunc(found, func(a, b coordinator.ScoredMember) int {
		return q.Order(kv.Place{Score: a.Score.Float(), Name: a.Name}, kv.Place{Score: b.Score.Float(), Name: b.Name})
	})
	found = found[min(q.Skip, len(found)):]
	return found[:min(len(found), q.Limit)], len(found) > q.Limit, nil
}

func (c *fakeSource) CountScores(ctx context.Context, q kv.Scores) (uint64, error) {
	q.Limit = 1 << 20
	found, _, err := c.ByScore(ctx, q)
	return uint64(len(found)), err
}

func (c *fakeSource) Count(_ context.Context, kind kv.ItemKind) (uint64, error) {
	return uint64(len(c.visibleNames(kind))), nil
}

func (c *fakeSource) Mutate(_ context.Context, ops []kv.Op, _ coordinator.ReadSet) error {
	c.commits++
	return c.applyOps(ops...)
}

func (c *fakeSource) applyOps(ops ...kv.Op) error {
	by := kv.Author{Stamp: c.clock.Stamp(), Mint: func() vclock.Actor { return 7 }, TTL: c.ttl, Home: true}
	for i := range ops {
		next, _, err := by.Apply(key, &ops[i], c.records[ops[i].Item])
		if err != nil {
			return err
		}
		c.records[ops[i].Item] = next
	}
	c.records[kv.Item{}] = by.Limit(c.records[kv.Item{}], ops)
	return nil
}

// dump returns the key's expiry and all its visible data as text, without timestamps.
func (c *fakeSource) dump() string {
	out := fmt.Appendf(nil, "until %d: ", c.records[kv.Item{}].End())
	for _, kind := range append([]kv.ItemKind{0}, itemKinds...) {
		for _, name := range c.visibleNames(kind) {
			out = fmt.Appendf(out, "%v %s=%s; ", kind, name, c.entryOf(kv.Item{Kind: kind, Name: name}).Data)
		}
	}
	return string(out)
}

// call runs one operation on a write buffer, and returns its result as text.
type call func(*WriteBuffer) string

func drawCall(t *rapid.T) call {
	ctx := context.Background()
	kinds := []kv.ItemKind{0, kv.ItemSet, kv.ItemHash, kv.ItemZSet}
	at := kv.Item{Kind: rapid.SampledFrom(kinds).Draw(t, "kind")}
	if at.Kind != 0 {
		at.Name = rapid.SampledFrom([]string{"a", "b", "c", "d", "e", "f", "g", "h"}).Draw(t, "name")
	}
	n := rapid.Int64Range(0, 5).Draw(t, "number")
	mutate := func(ops ...kv.Op) call {
		return func(buf *WriteBuffer) string {
			done, err := buf.Mutate(ctx, coordinator.Mutation{Key: key, Ops: ops})
			return fmt.Sprintf("%v, %v", done.Ops, err)
		}
	}
	switch rapid.IntRange(0, 9).Draw(t, "call") {
	case 0:
		return mutate(kv.Op{Verb: kv.VerbSet, Item: at, Value: strconv.AppendInt(nil, n, 10)})
	case 1:
		return mutate(kv.Op{Verb: kv.VerbSet, Item: at, Value: strconv.AppendInt(nil, n, 10), Exclusive: true})
	case 2:
		return mutate(kv.Op{Verb: kv.VerbAdd, Item: at, Amount: kv.Number{Whole: n}})
	case 3:
		return mutate(kv.Op{Verb: kv.VerbRemove, Item: at})
	case 4:
		return func(buf *WriteBuffer) string {
			kinds, err := buf.KindsOf(ctx, coordinator.Options{}, key)
			if len(kinds) == 0 || err != nil { // an empty key cannot get an expiry
				return fmt.Sprint("nothing, ", err)
			}
			expiry := int64(0)
			if n > 0 {
				expiry = noon.Add(time.Duration(n) * time.Minute).UnixMilli()
			}
			return mutate(kv.Op{Verb: kv.VerbExpire, Ends: expiry})(buf)
		}
	case 5:
		return func(buf *WriteBuffer) string {
			removed, err := buf.Clear(ctx, coordinator.Mutation{Key: key}, at.Kind)
			return fmt.Sprint(removed, err)
		}
	case 6:
		return func(buf *WriteBuffer) string {
			count, err := buf.Count(ctx, coordinator.Options{}, key, max(1, at.Kind))
			return fmt.Sprint(count, err)
		}
	case 7:
		q := coordinator.ScoreQuery{Scores: kv.Scores{From: 1, To: 4, Limit: int(n) + 1, Reverse: n%2 == 0}, Key: key}
		q.Skip = rapid.IntRange(0, 5).Draw(t, "skip")
		return func(buf *WriteBuffer) string {
			found, more, err := buf.ByScore(ctx, q)
			all := q
			all.Skip = 0
			count, failed := buf.CountScores(ctx, all)
			return fmt.Sprint(found, more, err, count, failed)
		}
	}
	l := coordinator.Query{Key: key, Kinds: true, Ranges: []coordinator.Range{{Kind: max(1, at.Kind), From: "b", Limit: int(n) + 1}}}
	if n%2 == 0 && at.Kind != 0 {
		l.Ranges, l.Items = nil, []kv.Item{at}
	} else if n == 5 {
		l.Ranges = nil
	}
	return func(buf *WriteBuffer) string {
		got, err := buf.Query(ctx, l)
		text := fmt.Appendf(nil, "%v, %v", got.Kinds, err)
		entries := got.Items
		if len(l.Items)+len(l.Ranges) == 0 {
			entries = []coordinator.Entry{got.Own}
			text = fmt.Appendf(text, " until %d", got.Expiry)
		}
		for _, p := range got.Pages {
			entries = append(entries, p.Items...)
			text = fmt.Appendf(text, " next %s", p.Next)
		}
		for _, s := range entries {
			text = fmt.Appendf(text, " %s=%s %v", s.Name, s.Data, s.Exists)
		}
		return string(text)
	}
}

// Running many operations in one buffer gives the same results and the same final state as committing each of
// them separately.
func TestBufferedOpsMatchSeparateCommits(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		separate, buffered := newFakeSource(), newFakeSource()
		for range rapid.IntRange(1, 3).Draw(t, "procedures") {
			buf, commits := buffered.newBuffer(), buffered.commits
			for range rapid.IntRange(1, 15).Draw(t, "steps") {
				if rapid.IntRange(0, 3).Draw(t, "undone") == 0 { // operations that are rolled back must leave no trace
					buf.Savepoint()
					drawCall(t)(buf)
					drawCall(t)(buf)
					buf.Rollback()
				}
				step := drawCall(t)
				single := separate.newBuffer()
				want := step(single)
				if err := single.Commit(context.Background()); err != nil {
					t.Fatalf("commit of a single operation: %v", err)
				}
				if got := step(buf); got != want {
					t.Fatalf("the buffered operation returned\n%s\nbut committed separately it returned\n%s", got, want)
				}
			}
			if err := buf.Commit(context.Background()); err != nil || buffered.commits > commits+1 {
				t.Fatalf("%d commits, want at most one: %v", buffered.commits-commits, err)
			}
			if got, want := buffered.dump(), separate.dump(); got != want {
				t.Fatalf("one commit leaves\n%s\nbut separate commits leave\n%s", got, want)
			}
		}
	})
}

// A transaction must see the expiry that the bucket's default TTL gives a key. An expiry that the transaction
// sets must override it.
func TestBucketTTL(t *testing.T) {
	set := kv.Op{Verb: kv.VerbSet, Value: []byte("v")}
	add := kv.Op{Verb: kv.VerbSet, Item: kv.Item{Kind: kv.ItemSet, Name: "a"}}
	persist := kv.Op{Verb: kv.VerbExpire}
	for name, tt := range map[string]struct {
		ops  []kv.Op
		want time.Duration // the expected TTL; 0 for no expiry
	}{
		"a value":                     {[]kv.Op{set}, time.Hour},
		"an item":                     {[]kv.Op{add}, time.Hour},
		"a value made persistent":     {[]kv.Op{set, persist}, 0},
		"an item made persistent":     {[]kv.Op{add, persist, add}, 0},
		"a value with its own expiry": {[]kv.Op{set, {Verb: kv.VerbExpire, Ends: noon.Add(time.Minute).UnixMilli()}}, time.Minute},
	} {
		c := newFakeSource()
		c.ttl = time.Hour
		buf := c.newBuffer()
		for _, op := range tt.ops {
			if _, err := buf.Mutate(t.Context(), coordinator.Mutation{Key: key, Ops: []kv.Op{op}}); err != nil {
				t.Fatal(err)
			}
		}
		want := int64(0)
		if tt.want != 0 {
			want = noon.Add(tt.want).UnixMilli()
		}
		got, err := buf.Query(t.Context(), coordinator.Query{Key: key})
		if err != nil || got.Expiry != want {
			t.Errorf("%s: the procedure sees the expiry %d, want %d, %v", name, got.Expiry, want, err)
		}
		if err := buf.Commit(t.Context()); err != nil || c.records[kv.Item{}].End() != want {
			t.Errorf("%s: the key expires at %d, want %d, %v", name, c.records[kv.Item{}].End(), want, err)
		}
	}
}

func TestOtherKeysAreRefused(t *testing.T) {
	buf := newFakeSource().newBuffer()
	_, err := buf.Query(t.Context(), coordinator.Query{Key: kv.Key{Bucket: key.Bucket, Name: "b"}})
	if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeBadRequest {
		t.Errorf("another key: %v", err)
	}
	if _, err := buf.List(t.Context(), coordinator.List{}); err == nil {
		t.Error("List succeeded, want an error")
	}
}

func TestLargeCollections(t *testing.T) {
	const fields = 10_010
	c := newFakeSource()
	for i := range fields {
		if err := c.applyOps(kv.Op{Verb: kv.VerbSet, Item: kv.Item{Kind: kv.ItemHash, Name: fmt.Sprintf("%06d", i)}}); err != nil {
			t.Fatal(err)
		}
	}
	buf := c.newBuffer()
	hash := func(name string) kv.Item { return kv.Item{Kind: kv.ItemHash, Name: name} }
	ops := []kv.Op{{Verb: kv.VerbRemove, Item: hash("000007")}, {Verb: kv.VerbSet, Item: hash("new")}}
	if _, err := buf.Mutate(t.Context(), coordinator.Mutation{Key: key, Ops: ops}); err != nil {
		t.Fatal(err)
	}
	if n, err := buf.Count(t.Context(), coordinator.Options{}, key, kv.ItemHash); n != fields || err != nil {
		t.Errorf("%d fields, %v", n, err)
	}
	if c.itemReads > 2 {
		t.Errorf("changing two fields took %d reads", c.itemReads)
	}
	got, err := buf.Query(t.Context(), coordinator.Query{Key: key, Ranges: []coordinator.Range{{Kind: kv.ItemHash, From: "000005", Limit: 3}}})
	if err != nil || len(got.Pages[0].Items) != 3 || got.Pages[0].Items[2].Name != "000008" {
		t.Errorf("a range around the removed field: %v, %v", got.Pages, err)
	}
	if n, err := buf.Clear(t.Context(), coordinator.Mutation{Key: key}, kv.ItemHash); n != fields || err != nil {
		t.Errorf("%d fields were removed, %v", n, err)
	}
}

// memberCounter counts the sorted set members that score queries read.
type memberCounter struct {
	*fakeSource

	members int
}

func (c *memberCounter) ByScore(ctx context.Context, q kv.Scores) ([]coordinator.ScoredMember, bool, error) {
	found, more, err := c.fakeSource.ByScore(ctx, q)
	c.members += len(found)
	return found, more, err
}

// A script that pops sorted set members one by one must not read already popped members from the store. After
// a rollback, the popped members must be visible again.
func TestPopsReadFewMembers(t *testing.T) {
	const members = 100
	c := &memberCounter{fakeSource: newFakeSource()}
	member := func(i int) kv.Item { return kv.Item{Kind: kv.ItemZSet, Name: fmt.Sprintf("%03d", i)} }
	for i := range members {
		if err := c.applyOps(kv.Op{Verb: kv.VerbSet, Item: member(i), Value: []byte("1")}); err != nil {
			t.Fatal(err)
		}
	}
	buf := New(c, key, c.clock)
	for range 2 {
		for i := range members {
			found, _, err := buf.ByScore(t.Context(), coordinator.ScoreQuery{Key: key, Scores: kv.Scores{To: 9, Limit: 1}})
			if err != nil || len(found) != 1 || found[0].Name != member(i).Name {
				t.Fatalf("pop %d: %v, %v", i, found, err)
			}
			if _, err := buf.Mutate(t.Context(), coordinator.Mutation{Key: key, Ops: []kv.Op{{Verb: kv.VerbRemove, Item: member(i)}}}); err != nil {
				t.Fatal(err)
			}
		}
		buf.Rollback()
	}
	if c.members > 10*members {
		t.Errorf("%d pops read %d members", 2*members, c.members)
	}
}

// A transaction that rewrites a large value many times must not keep every version for a rollback.
func TestJournalKeepsOneEntryForEachItem(t *testing.T) {
	buf := newFakeSource().newBuffer()
	set := func(value string) {
		t.Helper()
		if _, err := buf.Mutate(t.Context(), coordinator.Mutation{Key: key, Ops: []kv.Op{{Verb: kv.VerbSet, Value: []byte(value)}}}); err != nil {
			t.Fatal(err)
		}
	}
	set("kept")
	buf.Savepoint()
	for range 1000 {
		set("undone")
	}
	if len(buf.journal) != 1 {
		t.Errorf("the journal has %d entries for one value", len(buf.journal))
	}
	buf.Rollback()
	if got, err := buf.Query(t.Context(), coordinator.Query{Key: key}); err != nil || string(got.Own.Data) != "kept" {
		t.Errorf("after the rollback the value is %q, %v", got.Own.Data, err)
	}
}
