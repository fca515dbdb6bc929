package quarantine

import (
	"errors"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// TestClassifySibling checks the result for a sibling, depending on the live values, the writes that the
// replicas have seen, and the time.
func TestClassifySibling(t *testing.T) {
	now := time.UnixMilli(1_000_000)
	first, second, other := vclock.Dot{Actor: 1, Counter: 1}, vclock.Dot{Actor: 2, Counter: 1}, vclock.Dot{Actor: 3, Counter: 1}
	id := kv.NewWriteID(now, func() uint64 { return 7 })
	value := kv.Sibling{Kind: kv.KindValue, WriteID: id}
	expires := func(in time.Duration) kv.Sibling {
		return kv.Sibling{Kind: kv.KindValue, Expires: now.Add(in).UnixMilli()}
	}
	both := kv.Record{IDs: []kv.IssuedID{{ID: id, Dots: []vclock.Dot{first, second}}}}
	seen := func(dots ...vclock.Dot) coordinator.GetResult {
		var got coordinator.GetResult
		for _, d := range dots {
			got.Token.Seen = got.Token.Seen.With(d)
		}
		return got
	}
	living := func(d vclock.Dot, s kv.Sibling) coordinator.GetResult {
		got := seen(d)
		got.Values = []coordinator.Value{{Version: kv.Version{Dot: d, Value: s}}}
		return got
	}
	for name, c := range map[string]struct {
		quarantined kv.Record
		sibling     kv.Sibling
		got         coordinator.GetResult
		want        SiblingResult
	}{
		"nobody has seen it":           {sibling: value, got: seen(other), want: Restored},
		"it is live":                   {sibling: value, got: living(first, value), want: AlreadyPresent},
		"another attempt is live":      {sibling: value, got: living(second, value), want: AlreadyPresent},
		"it was replaced":              {sibling: value, got: seen(first), want: Replaced},
		"another attempt was replaced": {quarantined: both, sibling: value, got: seen(second), want: Replaced},
		"another attempt is unknown":   {quarantined: both, sibling: value, got: seen(other), want: Restored},
		"a tombstone":                  {sibling: kv.Sibling{Kind: kv.KindTombstone}, got: seen(other), want: Deletion},
		"expired":                      {sibling: expires(-time.Second), want: Expired},
		"about to expire":              {sibling: expires(coordinator.MinTTL - 1), want: Expired},
		"expires later":                {sibling: expires(coordinator.MinTTL), want: Restored},
	} {
		if got := classifySibling(c.quarantined, kv.Version{Dot: first, Value: c.sibling}, c.got, now); got != c.want {
			t.Errorf("%s: %s, want %s", name, got, c.want)
		}
	}
}

// TestIsEquivalent checks when a current value makes it unnecessary to restore an old one. The two values
// must look the same to readers, and the current value must not expire before the old one.
func TestIsEquivalent(t *testing.T) {
	value := func(change func(*coordinator.Value)) coordinator.Value {
		v := coordinator.Value{Data: []byte("milk")}
		v.Value = kv.Sibling{ContentType: "text/plain", Meta: []kv.Meta{{Name: "a", Value: "b"}}, Expires: 100_000}
		change(&v)
		return v
	}
	same := value(func(*coordinator.Value) {})
	for name, c := range map[string]struct {
		change func(*coordinator.Value)
		want   bool
	}{
		"the same":              {func(*coordinator.Value) {}, true},
		"for ever":              {func(v *coordinator.Value) { v.Value.Expires = 0 }, true},
		"later":                 {func(v *coordinator.Value) { v.Value.Expires = 200_000 }, true},
		"within clock skew":     {func(v *coordinator.Value) { v.Value.Expires = 99_000 }, true},
		"sooner":                {func(v *coordinator.Value) { v.Value.Expires = 98_999 }, false},
		"other bytes":           {func(v *coordinator.Value) { v.Data = []byte("eggs") }, false},
		"another type":          {func(v *coordinator.Value) { v.Value.ContentType = "" }, false},
		"other metadata":        {func(v *coordinator.Value) { v.Value.Meta = nil }, false},
		"another write, though": {func(v *coordinator.Value) { v.Dot.Actor = 9 }, true},
	} {
		if got := isEquivalent(value(c.change), same); got != c.want {
			t.Errorf("%s: %v", name, got)
		}
	}
	forever := value(func(v *coordinator.Value) { v.Value.Expires = 0 })
	if isEquivalent(same, forever) {
		t.Error("an expiring value is equivalent to one without expiry")
	}
}

func TestWriteIDsOfARestore(t *testing.T) {
	restore := kv.NewWriteID(time.UnixMilli(7), func() uint64 { return 1 })
	ids := make(map[kv.WriteID]bool)
	for actor := range vclock.Actor(100) {
		id := writeIDOf(restore, vclock.Dot{Actor: actor, Counter: 1})
		if _, err := kv.ParseWriteID(id.String()); err != nil || id.Issued() != restore.Issued() || ids[id] {
			t.Fatalf("%v of %v: %v", id, restore, err)
		}
		ids[id] = true
		if id != writeIDOf(restore, vclock.Dot{Actor: actor, Counter: 1}) {
			t.Fatal("the same value has another id")
		}
	}
}

// authorAt returns a writer with the given timestamp, which is also used as its actor ID.
func authorAt(stamp kv.HLC) kv.Author {
	return kv.Author{N: 3, Stamp: stamp, Session: uint64(stamp), Mint: func() vclock.Actor { return vclock.Actor(stamp) }}
}

// field returns the record of a collection item that was set to value at the given timestamp.
func field(stamp kv.HLC, value string) kv.Record {
	s := kv.Sibling{Kind: kv.KindValue, N: 3, Stamp: stamp, Length: uint64(len(value)), Inline: []byte(value)}
	s.Checksum = kv.Checksum(s.Inline)
	r, _ := kv.Record{}.Put(s, nil, uint64(stamp), authorAt(stamp).Mint, time.Time{})
	return r
}

// TestWriteSingle checks that an item or a counter is restored with its full visible value if no current
// value exists, and that nothing is written otherwise.
func TestWriteSingle(t *testing.T) {
	key := kv.Key{Bucket: "b", Name: "k"}
	item := key.Of(kv.ItemHash, "f")
	counter, _, _ := kv.Record{}.Add(kv.Number{Whole: 5}, authorAt(5))
	counter, _, _ = counter.Add(kv.Number{Whole: 7}, authorAt(6))
	both := field(5, "old").Merge(field(6, "late"))
	added, _, _ := field(5, "10").Add(kv.Number{Whole: 7}, authorAt(6))
	besideSiblings := authorAt(6)
	besideSiblings.Siblings = true
	rooted, _, _ := field(5, "10").Add(kv.Number{Whole: 7}, besideSiblings)
	ended, _ := kv.Record{}.Expire(1<<41, authorAt(4))
	over, _ := kv.Record{}.Expire(1000, authorAt(4))
	shown := func(stamp kv.HLC, value string) coordinator.Entry {
		return coordinator.Entry{Exists: true, Data: []byte(value), Stamp: stamp}
	}
	refused := &kv.Error{Code: kv.CodePrecondition, Outcome: kv.NotApplied}
	for name, c := range map[string]struct {
		key      kv.Key
		old, own kv.Record
		shown    coordinator.Entry
		seen     vclock.Clock
		err      error
		want     []SiblingResult
		written  string // the value that must be written; empty if there must be no write
		ops      int
		isLWW    bool
	}{
		"nothing is there":      {key: item, old: field(5, "old"), want: []SiblingResult{Restored}, written: "old", ops: 1},
		"the key had an expiry": {key: item, old: field(5, "old"), own: ended, want: []SiblingResult{Restored}, written: "old", ops: 2},
		"the key has expired":   {key: item, old: field(5, "old"), own: over, want: []SiblingResult{Expired}},
		"an equal value":        {key: item, old: field(5, "old"), shown: shown(9, "old"), want: []SiblingResult{AlreadyPresent}},
		"a later value":         {key: item, old: field(5, "old"), shown: shown(9, "new"), want: []SiblingResult{Replaced}},
		"an earlier value":      {key: item, old: field(5, "old"), shown: shown(3, "new"), want: []SiblingResult{Conflicting}},
		"it was removed":        {key: item, old: field(5, "old"), seen: field(5, "old").Clock, want: []SiblingResult{Replaced}},
		"a value was written just now": {
			key: item, old: field(5, "old"), err: refused, want: []SiblingResult{Conflicting}, written: "old",
			ops: 1,
		},
		"the later of two values":    {key: item, old: both, want: []SiblingResult{Replaced, Restored}, written: "late", ops: 1},
		"a number that was added to": {key: item, old: added, want: []SiblingResult{Restored, Restored}, written: "17", ops: 1},
		"a counter":                  {key: key, old: counter, want: []SiblingResult{Restored, Restored}, written: "12", ops: 1},
		"a counter beside another":   {key: key, old: counter, shown: shown(9, "12"), want: []SiblingResult{Conflicting, Conflicting}},
		"a counter with a sibling": {
			key: key, old: added.Merge(field(4, "80")), want: []SiblingResult{Conflicting, Restored, Restored}, written: "17", ops: 1,
		},
		"a counter with a later sibling": {
			key: key, old: added.Merge(field(7, "80")), want: []SiblingResult{Restored, Restored, Conflicting}, written: "17", ops: 1,
		},
		"a counter with a sibling from before last write wins": {
			key: key, old: rooted.Merge(field(7, "80")), isLWW: true, want: []SiblingResult{Restored, Restored, Replaced}, written: "17", ops: 1,
		},
		"increments without an initial value, and a sibling": {
			key: key, old: counter.Merge(field(7, "80")), want: []SiblingResult{Restored, Restored, Conflicting}, written: "12", ops: 1,
		},
		"only the sibling of a counter is lost": {
			key: key, old: added.Merge(field(4, "80")), shown: shown(6, "17"), seen: added.Clock,
			want: []SiblingResult{Conflicting, Replaced, AlreadyPresent},
		},
		"a counter that has advanced": {
			key: key, old: counter, shown: shown(9, "40"), seen: counter.Clock,
			want: []SiblingResult{AlreadyPresent, AlreadyPresent},
		},
		"a counter of which a part is lost": {
			key: key, old: counter, shown: shown(9, "5"), seen: counter.Clock[:1], want: []SiblingResult{AlreadyPresent, Conflicting},
		},
	} {
		t.Run(name, func(t *testing.T) {
			asked := &fakeRequests{got: coordinator.GetResult{Token: vclock.Token{Seen: c.seen}}, errs: []error{c.err}}
			if asked.looked.Own = c.shown; c.key.Kind != 0 {
				asked.looked = coordinator.QueryResult{Items: []coordinator.Entry{c.shown}}
			}
			w := Writer{Requests: asked, Now: time.Now, KeyRecord: c.own, LastWriteWins: c.isLWW}
			got, err := w.Write(t.Context(), c.key, c.old, kv.NewWriteID(time.Now(), rand.Uint64),
				func(v kv.Version) ([]byte, error) { return v.Value.Inline, nil })
			if err != nil || !slices.Equal(got, c.want) {
				t.Errorf("%v, %v; want %v", got, err, c.want)
			}
			if len(asked.edits) == 0 && c.written == "" {
				return
			}
			if len(asked.edits) != 1 || len(asked.edits[0].Ops) != c.ops {
				t.Fatalf("written: %+v; want %d operations", asked.edits, c.ops)
			}
			if op := asked.edits[0].Ops[0]; string(op.Value) != c.written || !op.Exclusive {
				t.Errorf("written: %+v; want %q", op, c.written)
			}
		})
	}
}

// The first attempt at a restore has written only the counter, so its retry must not report the sibling as present.
func TestRetriedRestoreKeepsSiblingOfCounter(t *testing.T) {
	added, _, _ := field(5, "10").Add(kv.Number{Whole: 7}, authorAt(6))
	id := kv.NewWriteID(time.Now(), rand.Uint64)
	asked := &fakeRequests{values: []coordinator.Value{{Version: kv.Version{Value: kv.Sibling{WriteID: id}}}}}
	asked.looked.Own = coordinator.Entry{Exists: true, Data: []byte("17"), Stamp: 9}
	w := Writer{Requests: asked, Now: time.Now}
	got, err := w.Write(t.Context(), kv.Key{Bucket: "b", Name: "k"}, added.Merge(field(7, "80")), id,
		func(v kv.Version) ([]byte, error) { return v.Value.Inline, nil })
	if want := []SiblingResult{AlreadyPresent, AlreadyPresent, Conflicting}; err != nil || !slices.Equal(got, want) || len(asked.edits) > 0 {
		t.Errorf("%v, %v and %d writes; want %v and no write", got, err, len(asked.edits), want)
	}
}

// TestWriteSingleFailures checks that a value that is unreadable, or whose write has an unknown outcome, is
// not reported as successfully restored.
func TestWriteSingleFailures(t *testing.T) {
	item := kv.Key{Bucket: "b", Name: "k"}.Of(kv.ItemHash, "f")
	asked := &fakeRequests{errs: []error{&kv.Error{Code: kv.CodeTimeout, Outcome: kv.Unknown}}}
	asked.looked.Items = make([]coordinator.Entry, 1)
	w := Writer{Requests: asked, Now: time.Now}
	for _, c := range []struct {
		read error
		want []SiblingResult
		err  bool
	}{{ErrDamaged, []SiblingResult{Damaged}, false}, {errDisk, []SiblingResult{Restored}, true}, {nil, []SiblingResult{Restored}, true}} {
		got, err := w.Write(t.Context(), item, field(5, "old"), kv.NewWriteID(time.Now(), rand.Uint64),
			func(kv.Version) ([]byte, error) { return nil, c.read })
		if !slices.Equal(got, c.want) || (err != nil) != c.err || c.read != nil && c.err && !errors.Is(err, c.read) {
			t.Errorf("%v: %v, %v", c.read, got, err)
		}
	}
}

// TestValueExpiresWithItsKey checks that a restored value inherits its key's expiry, and is not restored if
// the key has already expired.
func TestValueExpiresWithItsKey(t *testing.T) {
	now := time.UnixMilli(1 << 40)
	for _, c := range []struct {
		left time.Duration
		want []SiblingResult
	}{{time.Hour, []SiblingResult{Restored, NotRestorable}}, {-time.Hour, []SiblingResult{Expired, NotRestorable}}} {
		old, _ := field(5, "old").Expire(now.Add(c.left).UnixMilli(), authorAt(6))
		asked := &fakeRequests{errs: []error{nil}}
		w := Writer{Requests: asked, Now: func() time.Time { return now }}
		got, err := w.Write(t.Context(), kv.Key{Bucket: "b", Name: "k"}, old, kv.NewWriteID(now, rand.Uint64),
			func(v kv.Version) ([]byte, error) { return v.Value.Inline, nil })
		if err != nil || !slices.Equal(got, c.want) || asked.ttl != max(c.left, 0) {
			t.Errorf("%v left: %v, %v, written for %v", c.left, got, err, asked.ttl)
		}
	}
}
