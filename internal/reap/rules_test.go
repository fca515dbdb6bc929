package reap

import (
	"fmt"
	"reflect"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// noon is the time at which the tests evaluate records.
var noon = time.UnixMilli(1 << 40)

func ago(d time.Duration) time.Time { return noon.Add(-d) }

// siblingSpec describes a sibling for recordOf to write.
type siblingSpec struct {
	deletes    bool
	written    time.Time
	expires    time.Time
	id         kv.WriteID
	concurrent bool // the write is concurrent, and replaces no sibling
}

func idAt(t time.Time) kv.WriteID { return kv.NewWriteID(t, func() uint64 { return 0 }) }

// recordOf applies the writes in order, using the actors 1, 2 and so on.
func recordOf(drafts ...siblingSpec) kv.Record {
	var r kv.Record
	for i, d := range drafts {
		s := kv.Sibling{Kind: kv.KindValue, N: 3, Stamp: kv.HLC(0).Next(d.written), WriteID: d.id}
		if d.deletes {
			s.Kind = kv.KindTombstone
		}
		if !d.expires.IsZero() {
			s.Expires = d.expires.UnixMilli()
		}
		seen := r.Clock
		if d.concurrent {
			seen = nil
		}
		r, _ = r.Put(s, seen, uint64(i), func() vclock.Actor { return vclock.Actor(i + 1) }, time.Time{})
	}
	return r
}

func overwrittenRecord(n int, last siblingSpec) kv.Record {
	return recordOf(append(slices.Repeat([]siblingSpec{{written: ago(time.Hour)}}, n), last)...)
}

func firstDots(actors ...vclock.Actor) []vclock.Dot {
	list := make([]vclock.Dot, len(actors))
	for i, a := range actors {
		list[i] = vclock.Dot{Actor: a, Counter: 1}
	}
	return list
}

func TestEvaluate(t *testing.T) {
	const day = 24 * time.Hour
	ms := time.Millisecond
	id := idAt(ago(5 * time.Minute))
	young := idAt(ago(3 * time.Minute))
	for _, tt := range []struct {
		name   string
		record kv.Record
		want   kv.Reaping
		due    time.Time
	}{
		{"nothing", kv.Record{}, kv.Reaping{}, time.Time{}},
		{"a value", recordOf(siblingSpec{written: ago(10 * day)}), kv.Reaping{}, time.Time{}},
		{"an old tombstone", recordOf(siblingSpec{deletes: true, written: ago(day)}), kv.Reaping{Drop: firstDots(1)}, time.Time{}},
		{"a young tombstone", recordOf(siblingSpec{deletes: true, written: ago(day - ms)}), kv.Reaping{}, time.Time{}},
		{
			"an old tombstone beside a value",
			recordOf(siblingSpec{written: ago(2 * day)}, siblingSpec{deletes: true, written: ago(2 * day), concurrent: true}),
			kv.Reaping{},
			time.Time{},
		},
		{
			"two tombstones, one young",
			recordOf(siblingSpec{deletes: true, written: ago(2 * day)}, siblingSpec{deletes: true, written: ago(time.Hour), concurrent: true}),
			kv.Reaping{},
			time.Time{},
		},
		{
			"an expired value", recordOf(siblingSpec{written: ago(time.Hour), expires: ago(time.Minute)}),
			kv.Reaping{Drop: firstDots(1)},
			noon,
		},
		{
			"a value that expired within the clock skew", recordOf(siblingSpec{written: ago(time.Hour), expires: ago(time.Minute - ms)}),
			kv.Reaping{},
			time.Time{},
		},
		{
			"one of two values expired",
			recordOf(siblingSpec{written: ago(time.Hour), expires: ago(2 * time.Minute)},
				siblingSpec{written: ago(time.Hour), concurrent: true}),
			kv.Reaping{Drop: firstDots(1)},
			ago(time.Minute),
		},
		{
			"an expired value and an old tombstone",
			recordOf(siblingSpec{written: ago(2 * day), expires: ago(day)}, siblingSpec{deletes: true, written: ago(2 * day), concurrent: true}),
			kv.Reaping{Drop: firstDots(1, 2)},
			ago(day - time.Minute),
		},
		{
			"an expired value and a young tombstone",
			recordOf(siblingSpec{written: ago(2 * day), expires: ago(day)}, siblingSpec{deletes: true, written: ago(time.Hour), concurrent: true}),
			kv.Reaping{Drop: firstDots(1)},
			ago(day - time.Minute),
		},
		{
			"two attempts, only one expired",
			recordOf(siblingSpec{written: ago(time.Hour), expires: ago(2 * time.Minute), id: id},
				siblingSpec{written: ago(time.Hour), expires: ago(0), id: id, concurrent: true},
				siblingSpec{written: ago(time.Hour), concurrent: true}),
			kv.Reaping{},
			time.Time{},
		},
		{
			"tombstone whose write ID is rejected", recordOf(siblingSpec{deletes: true, written: ago(day), id: id}),
			kv.Reaping{Drop: firstDots(1), Forget: id.Issued().Add(ms)},
			ago(time.Minute),
		},
		{
			"tombstone whose write ID is still accepted", recordOf(siblingSpec{deletes: true, written: ago(day), id: young}),
			kv.Reaping{},
			time.Time{},
		},
		{
			"deleted value's write ID is still accepted",
			recordOf(siblingSpec{written: ago(day), id: young}, siblingSpec{deletes: true, written: ago(day)}),
			kv.Reaping{},
			time.Time{},
		},
		{
			"an accepted write ID is below the floor",
			recordOf(siblingSpec{written: ago(day), id: young}, siblingSpec{deletes: true, written: ago(day)}).Reaped(kv.Reaping{Forget: noon}),
			kv.Reaping{},
			time.Time{},
		},
		{"sixteen dead entries", overwrittenRecord(16, siblingSpec{written: ago(10 * time.Second)}), kv.Reaping{Fold: true}, time.Time{}},
		{"fifteen dead entries", overwrittenRecord(15, siblingSpec{written: ago(time.Hour)}), kv.Reaping{}, time.Time{}},
		{"dead entries, written recently", overwrittenRecord(16, siblingSpec{written: ago(9 * time.Second)}), kv.Reaping{}, time.Time{}},
		{
			"write ID is rejected", overwrittenRecord(16, siblingSpec{written: ago(time.Hour), id: id}),
			kv.Reaping{Fold: true, Forget: id.Issued().Add(ms)},
			ago(time.Minute),
		},
		{
			"write ID is still accepted", overwrittenRecord(16, siblingSpec{written: ago(time.Hour), id: young}),
			kv.Reaping{Fold: true},
			time.Time{},
		},
		{
			"dead entries and an expired value",
			overwrittenRecord(16, siblingSpec{written: ago(time.Hour), expires: ago(time.Hour), concurrent: true}),
			kv.Reaping{Drop: firstDots(17), Fold: true},
			ago(time.Hour - time.Minute),
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			got, ok := Rules{}.withDefaults().evaluate(subject{record: tt.record}, noon)
			if want := len(tt.want.Drop) > 0 || tt.want.Fold; ok != want {
				t.Fatalf("due = %v", ok)
			}
			if ok && (!reflect.DeepEqual(got.Reaping, tt.want) || !got.Due.Equal(tt.due)) {
				t.Errorf("%+v, due %v; want %+v, due %v", got.Reaping, got.Due, tt.want, tt.due)
			}
		})
	}
}

// TestNextDue checks that a record cannot be garbage-collected before the time that nextDue returns, and
// never if that time is zero.
func TestNextDue(t *testing.T) {
	rules := Rules{After: 20 * time.Second, Skew: 5 * time.Second, IDMemory: 10 * time.Second, FoldEntries: 3, FoldQuiet: 4 * time.Second}
	rapid.Check(t, func(t *rapid.T) {
		seconds := func(label string, most int) time.Duration {
			return time.Duration(rapid.IntRange(0, most).Draw(t, label)) * time.Second
		}
		r := recordOf(rapid.SliceOfN(rapid.Custom(func(t *rapid.T) siblingSpec {
			d := siblingSpec{
				written: ago(seconds("written", 60)), deletes: rapid.Bool().Draw(t, "deletes"),
				concurrent: rapid.Bool().Draw(t, "concurrent"),
			}
			if !d.deletes && rapid.Bool().Draw(t, "expires") {
				d.expires = d.written.Add(seconds("ttl", 60))
			}
			if rapid.Bool().Draw(t, "id") {
				d.id = kv.NewWriteID(d.written, func() uint64 { return rapid.Uint64().Draw(t, "random") })
			}
			return d
		}), 1, 6).Draw(t, "drafts")...)
		next := rules.nextDue(subject{record: r}, noon)
		for after := range 100 {
			now := noon.Add(time.Duration(after) * time.Second)
			it, ok := rules.evaluate(subject{record: r}, now)
			if ok && (next.IsZero() || now.Before(next)) {
				t.Fatalf("due at %v, but nextDue returned %v", now, next)
			}
			if ok && it.Due.After(now) {
				t.Fatalf("evaluated at %v, but Item.Due is %v", now, it.Due)
			}
		}
	})
}

func ExampleRefusal() {
	fmt.Println(&RefusedError{Reason: RefusedOutOfSync, Number: 7})
	// Output: refused at reap number 7: the member has not caught up
}

var (
	ownKey = kv.Key{Bucket: "b", Name: "k"}
	member = ownKey.Of(kv.ItemSet, "milk")
)

// authorAt returns an author that writes at time t as the given actor.
func authorAt(t time.Time, actor vclock.Actor) kv.Author {
	return kv.Author{N: 3, Stamp: toHLC(t), Session: uint64(actor), Mint: func() vclock.Actor { return actor }}
}

// expiringAt returns the record of a key that expires at the time end. The zero time means no expiry.
func expiringAt(end, written time.Time) kv.Record { return withExpiry(kv.Record{}, end, written, 1) }

func withExpiry(r kv.Record, end, written time.Time, actor vclock.Actor) kv.Record {
	ms := int64(0)
	if !end.IsZero() {
		ms = end.UnixMilli()
	}
	r, _ = r.Expire(ms, authorAt(written, actor))
	return r
}

// counterOf returns a counter with one total for each of n actors.
func counterOf(n int, written time.Time) (r kv.Record) {
	for i := range n {
		r, _, _ = r.Add(kv.Number{Whole: 1}, authorAt(written, vclock.Actor(i+1)))
	}
	return r
}

func actorRange(from, to vclock.Actor) (list []vclock.Actor) {
	for a := from; a <= to; a++ {
		list = append(list, a)
	}
	return list
}

func receiptOf(dots ...vclock.Dot) (r kv.Record) {
	for i, d := range dots {
		r = r.Receive(kv.Increment{Dot: d, Amount: kv.Number{Whole: 1}}, authorAt(ago(time.Hour), vclock.Actor(i+1)))
	}
	return r
}

func TestEvaluateItems(t *testing.T) {
	const day = 24 * time.Hour
	hourAgo, ms := ago(time.Hour), time.Millisecond
	value := recordOf(siblingSpec{written: ago(2 * time.Hour)})
	ended := expiringAt(hourAgo, ago(3*time.Hour))
	again, _ := ended.Expire(0, authorAt(ago(time.Minute), 2)) // clearing an expiry after it has passed does not revive the key
	expiring := recordOf(siblingSpec{written: ago(2 * time.Hour), expires: hourAgo})
	twoValues := recordOf(siblingSpec{written: ago(3 * time.Hour)},
		siblingSpec{written: ago(2 * time.Hour), expires: hourAgo, concurrent: true})
	late, young := idAt(ago(5*time.Minute)), idAt(ago(3*time.Minute))
	type want struct {
		kv.Reaping

		due     time.Time
		rests   bool // whether the removal must depend on the parent key's record being unchanged
		counted bool
	}
	minuteAfter := hourAgo.Add(time.Minute)
	for _, tt := range []struct {
		name    string
		subject subject
		want    want
	}{
		{
			"an old tombstone",
			subject{key: member, record: recordOf(siblingSpec{deletes: true, written: ago(day)}), own: value},
			want{Reaping: kv.Reaping{Drop: firstDots(1)}},
		},
		{"item of a key without expiry", subject{key: member, record: value, own: value}, want{}},
		{
			"item of an expired key",
			subject{key: member, record: value, own: ended},
			want{Reaping: kv.Reaping{Drop: firstDots(1)}, due: minuteAfter, rests: true},
		},
		{
			"item of a key whose value has expired",
			subject{key: member, record: value, own: expiring},
			want{Reaping: kv.Reaping{Drop: firstDots(1)}, due: minuteAfter, rests: true},
		},
		{
			"item of a key whose expiry was cleared too late",
			subject{key: member, record: value, own: again},
			want{Reaping: kv.Reaping{Drop: firstDots(1)}, due: minuteAfter, rests: true},
		},
		{
			"item of a key that expired within the clock skew",
			subject{key: member, record: value, own: expiringAt(ago(time.Minute-ms), ago(3*time.Hour))},
			want{},
		},
		{
			"item written after the expiry",
			subject{key: member, record: recordOf(siblingSpec{written: ago(time.Hour)}), own: ended},
			want{},
		},
		{
			"young tombstone from before the expiry",
			subject{key: member, record: recordOf(siblingSpec{deletes: true, written: ago(2 * time.Hour)}), own: ended},
			want{Reaping: kv.Reaping{Drop: firstDots(1)}, due: minuteAfter, rests: true},
		},
		{
			"siblings from before and after the expiry",
			subject{
				key: member, own: ended,
				record: recordOf(siblingSpec{written: ago(2 * time.Hour)}, siblingSpec{written: ago(time.Minute), concurrent: true}),
			},
			want{Reaping: kv.Reaping{Drop: firstDots(1)}, due: minuteAfter, rests: true},
		},
		{
			"write ID is rejected",
			subject{key: member, record: recordOf(siblingSpec{written: ago(2 * time.Hour), id: late}), own: ended},
			want{Reaping: kv.Reaping{Drop: firstDots(1), Forget: late.Issued().Add(ms)}, due: ago(time.Minute), rests: true},
		},
		{
			"write ID is still accepted",
			subject{key: member, record: recordOf(siblingSpec{written: ago(2 * time.Hour), id: young}), own: ended},
			want{},
		},
		{"future expiry", subject{key: ownKey, record: expiringAt(noon.Add(day), ago(2*day))}, want{}},
		{
			"past expiry",
			subject{key: ownKey, record: ended},
			want{Reaping: kv.Reaping{Drop: firstDots(1), Cut: toHLC(hourAgo)}, due: minuteAfter},
		},
		{
			"expiry cleared long ago",
			subject{key: ownKey, record: expiringAt(time.Time{}, ago(day))},
			want{Reaping: kv.Reaping{Drop: firstDots(1), Cut: toHLC(ago(day)) + 1}},
		},
		{"expiry cleared recently", subject{key: ownKey, record: expiringAt(time.Time{}, ago(day-ms))}, want{}},
		{
			"value whose key expires later",
			subject{key: ownKey, record: withExpiry(expiring, noon.Add(day), ago(2*time.Hour), 9)},
			want{},
		},
		{
			"value whose key never expires",
			subject{key: ownKey, record: withExpiry(expiring, time.Time{}, ago(2*time.Hour), 9)},
			want{},
		},
		{
			"value expired before the key's expiry was cleared",
			subject{key: ownKey, record: expiring.Merge(withExpiry(kv.Record{}, time.Time{}, ago(time.Minute), 9))},
			want{Reaping: kv.Reaping{Drop: firstDots(1)}, due: minuteAfter},
		},
		{
			"key expired before its value",
			subject{
				key:    ownKey,
				record: withExpiry(recordOf(siblingSpec{written: ago(3 * time.Hour), expires: noon.Add(day)}), hourAgo, ago(2*time.Hour), 9),
			},
			want{Reaping: kv.Reaping{Drop: firstDots(1, 9), Cut: toHLC(hourAgo)}, due: minuteAfter},
		},
		{
			"newer of two siblings has expired",
			subject{key: ownKey, record: twoValues},
			want{Reaping: kv.Reaping{Drop: firstDots(2)}, due: minuteAfter},
		},
		{
			"newer of two siblings has expired, last write wins",
			subject{key: ownKey, record: twoValues, lastWriteWins: true},
			want{Reaping: kv.Reaping{Drop: firstDots(1, 2), Cut: toHLC(hourAgo)}, due: minuteAfter},
		},
		{
			"a receipt",
			subject{key: ownKey.Receipt(late), record: receiptOf(vclock.Dot{Actor: 7, Counter: 1})},
			want{Reaping: kv.Reaping{Drop: firstDots(1)}, due: ago(time.Minute)},
		},
		{
			"receipt whose write ID is still accepted",
			subject{key: ownKey.Receipt(young), record: receiptOf(vclock.Dot{Actor: 7, Counter: 1})},
			want{},
		},
		{
			"eleven totals",
			subject{key: ownKey, record: counterOf(11, hourAgo)},
			want{Reaping: kv.Reaping{Totals: actorRange(1, 11)}, counted: true},
		},
		{"ten totals", subject{key: ownKey, record: counterOf(10, hourAgo)}, want{counted: true}},
		{"totals written recently", subject{key: ownKey, record: counterOf(11, ago(9*time.Second))}, want{counted: true}},
		{
			"totals of an item",
			subject{key: member, record: counterOf(11, hourAgo), own: value},
			want{Reaping: kv.Reaping{Totals: actorRange(1, 11)}, rests: true, counted: true},
		},
		{
			"totals of an item whose key may have expired",
			subject{key: member, record: counterOf(11, hourAgo), own: expiringAt(noon, ago(2*time.Hour))},
			want{counted: true},
		},
		{
			"expired counter",
			subject{key: member, record: counterOf(2, ago(2*time.Hour)), own: ended},
			want{Reaping: kv.Reaping{Drop: firstDots(1, 2)}, due: minuteAfter, rests: true, counted: true},
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			got, ok := Rules{}.withDefaults().evaluate(tt.subject, noon)
			if want := !reflect.DeepEqual(tt.want.Reaping, kv.Reaping{}); ok != want {
				t.Fatalf("due = %v, item %+v", ok, got)
			}
			if got.IsCounter != tt.want.counted || ok && (!reflect.DeepEqual(got.Reaping, tt.want.Reaping) || !got.Due.Equal(tt.want.due)) {
				t.Errorf("%+v, want %+v", got, tt.want)
			}
			own := uint64(0)
			if tt.want.rests {
				own = digestOf(ownKey, tt.subject.own)
			}
			if ok && got.OwnDigest != own {
				t.Errorf("OwnDigest = %x, want %x", got.OwnDigest, own)
			}
			if left := tt.subject.record.Reaped(got.Reaping); ok && len(left.Live) == 0 && left.Absent() != (got.Cut == 0) {
				t.Errorf("left: %+v", left)
			}
		})
	}
}

// A counter's record may hold no value, but only a note that a duplicate increment was canceled. Such a
// record must be proposed for complete removal.
func TestEvaluateNotesOnly(t *testing.T) {
	r := kv.Record{}.Honour(receiptOf(vclock.Dot{Actor: 7, Counter: 1}, vclock.Dot{Actor: 8, Counter: 1}))
	got, ok := Rules{}.withDefaults().evaluate(subject{key: ownKey, record: r}, noon)
	if !ok || !got.IsCounter || !got.removesKeyState() || !r.Reaped(got.Reaping).Absent() {
		t.Errorf("%+v, %v", got, ok)
	}
}

// A record with an expiry must become collectable when it expires, and not earlier.
func TestNextDueOfItems(t *testing.T) {
	u := Rules{}.withDefaults()
	item := recordOf(siblingSpec{written: ago(time.Hour)})
	id := idAt(noon)
	for name, tt := range map[string]struct {
		subject subject
		want    time.Time
	}{
		"item of a key with an expiry": {
			subject{key: member, record: item, own: expiringAt(noon.Add(time.Hour), ago(2*time.Hour))}, noon.Add(time.Hour + time.Minute),
		},
		"item written after the expiry":  {subject{key: member, record: item, own: expiringAt(ago(time.Hour), ago(2*time.Hour))}, time.Time{}},
		"item of a key without expiry":   {subject{key: member, record: item, own: item}, time.Time{}},
		"a receipt":                      {subject{key: ownKey.Receipt(id)}, noon.Add(4 * time.Minute)},
		"value whose expiry was cleared": {subject{key: ownKey, record: withExpiry(item, time.Time{}, ago(48*time.Hour), 9)}, time.Time{}},
		"a counter that is not busy":     {subject{key: ownKey, record: counterOf(3, ago(time.Hour))}, time.Time{}},
	} {
		if got := u.nextDue(tt.subject, noon); !got.Equal(tt.want) {
			t.Errorf("%s: %v, want %v", name, got, tt.want)
		}
	}
}

// Garbage collection combines a counter's per-writer subtotals, but must leave out those that are still being
// incremented. If fewer than two subtotals remain, there is nothing to combine.
func TestWithoutTotals(t *testing.T) {
	totals := func(list ...vclock.Actor) Item { return Item{Reaping: kv.Reaping{Totals: list}} }
	for _, tt := range []struct {
		item   Item
		active []vclock.Actor
		want   []vclock.Actor
		ok     bool
	}{
		{totals(1, 2, 3), nil, actorRange(1, 3), true},
		{totals(1, 2, 3), actorRange(2, 2), []vclock.Actor{1, 3}, true},
		{totals(1, 2, 3), actorRange(1, 2), nil, false},
		{Item{Reaping: kv.Reaping{Totals: actorRange(1, 2), Fold: true}}, actorRange(1, 2), nil, true},
		{Item{}, actorRange(1, 2), nil, true},
	} {
		before := slices.Clone(tt.item.Totals)
		got, ok := tt.item.withoutTotals(tt.active)
		if ok != tt.ok || !slices.Equal(got.Totals, tt.want) || !slices.Equal(tt.item.Totals, before) {
			t.Errorf("%v without %v: %v, %v", before, tt.active, got.Totals, ok)
		}
	}
}

// The increments of a counter expire with its initial value, so they must be removed with it. A sibling stays.
func TestExpiredCounterStaysExpired(t *testing.T) {
	for _, hasSibling := range []bool{false, true} {
		by := kv.Author{N: 3, Stamp: toHLC(ago(time.Hour)), Siblings: true, Mint: func() vclock.Actor { return 1 }}
		initial := kv.ValueOf([]byte("1000"))
		initial.Stamp, initial.Expires = by.Stamp-1, ago(time.Hour/2).UnixMilli()
		r, _ := kv.Record{}.Put(initial, nil, 0, by.Mint, time.Time{})
		r, _, err := r.Add(kv.Number{Whole: 1}, by)
		if hasSibling {
			sibling := kv.ValueOf([]byte("other"))
			sibling.Stamp = by.Stamp + 1
			r, _ = r.Put(sibling, nil, 0, by.Mint, time.Time{})
		}
		it, ok := Rules{}.withDefaults().evaluate(subject{key: kv.Key{Bucket: "b", Name: "k"}, record: r}, noon)
		r = r.Reaped(it.Reaping)
		values, _ := r.Visible(noon)
		if _, counts := r.Added(r.Over(toHLC(noon))); err != nil || !ok || counts || (len(values) == 1) != hasSibling {
			t.Errorf("with a sibling: %v; %+v left %+v (%v)", hasSibling, it, r, err)
		}
	}
}

// The increments go together with the value that they add to, and a copy that misses the round does not bring them back.
func TestIncrementsEndWithTheirValue(t *testing.T) {
	set := func(actor vclock.Actor, at time.Time, ends int64, r kv.Record) kv.Record {
		by := kv.Author{N: 3, Stamp: toHLC(at), Session: uint64(actor), Mint: func() vclock.Actor { return actor }, MarksTTL: true}
		r, _, _ = by.Apply(ownKey, &kv.Op{Verb: kv.VerbSet, Value: []byte("1000"), Ends: ends}, r)
		return r
	}
	by := kv.Author{N: 3, Stamp: toHLC(ago(time.Hour)), Session: 1}
	old, _, err := set(1, ago(2*time.Hour), ago(time.Hour/2).UnixMilli(), kv.Record{}).Add(kv.Number{Whole: 1}, by)
	it, ok := Rules{}.withDefaults().evaluate(subject{key: ownKey, record: old, lastWriteWins: true}, noon)
	left := old.Reaped(it.Reaping)
	if err != nil || !ok || len(left.Live) > 0 || left.Over(toHLC(noon)) > keepRecord {
		t.Fatalf("%+v left %+v (%v), want no siblings and no expiry of the key", it, left, err)
	}
	if _, total, _ := set(2, noon, 0, left).Merge(old).View(true, noon).Single(); total != nil {
		t.Errorf("a new value reads as the counter %s", total)
	}
}

// Two values were written after an expiry that no write has confirmed. Only the later one has a TTL.
func TestSiblingOutlivesUnconfirmedExpiry(t *testing.T) {
	by := kv.Author{N: 3, Stamp: toHLC(ago(4 * time.Hour)), Mint: func() vclock.Actor { return 1 }}
	r, _ := kv.Record{}.Expire(ago(3*time.Hour).UnixMilli(), by)
	for i, expires := range []int64{0, ago(time.Hour).UnixMilli()} {
		s := kv.ValueOf([]byte("v"))
		s.Stamp, s.Expires = toHLC(ago(2*time.Hour))+kv.HLC(i), expires
		r, _ = r.Put(s, nil, 0, by.Mint, time.Time{})
	}
	for range 2 {
		it, _ := Rules{}.withDefaults().evaluate(subject{key: ownKey, record: r}, noon)
		r = r.Reaped(it.Reaping)
	}
	if values, _ := r.Visible(noon); len(values) != 1 || len(r.Live) != 1 {
		t.Errorf("got %+v, want only the value without a TTL", r)
	}
}

// TestCollectionUncoversNoValue collects a record in which an overwrite that has expired, or whose ID is due to be
// forgotten, hides another. A copy that misses a round is merged in again.
func TestCollectionUncoversNoValue(t *testing.T) {
	loser := siblingSpec{written: ago(time.Hour), id: idAt(ago(time.Hour))}
	for name, expires := range map[string]time.Time{"expiry": ago(30 * time.Minute), "fold": {}} {
		winner := siblingSpec{written: ago(time.Hour), id: idAt(ago(59 * time.Minute)), expires: expires, concurrent: true}
		r := recordOf(append(slices.Repeat([]siblingSpec{{written: ago(2 * time.Hour)}}, 20), loser, winner)...)
		r = r.WithOverwrite(r.Live[0].Dot).WithOverwrite(r.Live[1].Dot)
		want, rules := r.View(false, noon).Count(), Rules{}.withDefaults()
		for range 3 {
			it, _ := rules.evaluate(subject{key: kv.Key{Bucket: "b", Name: "k"}, record: r}, noon)
			next := r.Reaped(it.Reaping)
			if got := max(next.View(false, noon).Count(), next.Merge(r).View(false, noon).Count()); got != want {
				t.Fatalf("%s: after %+v, the key shows %d values instead of %d", name, it.Reaping, got, want)
			}
			r = next
		}
		if len(r.Live) != want || r.ClockSize() > 1 {
			t.Errorf("%s: the record still has the siblings %v and the clock %v", name, r.Live, r.Clock)
		}
	}
}

// TestFlagsCauseNoScan checks that a key which each replica has overwritten does not look like one to be trimmed.
func TestFlagsCauseNoScan(t *testing.T) {
	r := overwrittenRecord(2, siblingSpec{written: ago(time.Hour)})
	for _, d := range firstDots(1, 2, 3) {
		r = r.WithOverwrite(d)
	}
	if !(Rules{}).withDefaults().isPermanent(&r) {
		t.Errorf("the record with the clock %v would be scanned", r.Clock)
	}
}
