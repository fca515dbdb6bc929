package kv

import (
	"bytes"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/vclock"
)

const session = 7

var never time.Time

// idOf returns a write id issued n milliseconds after the Unix epoch.
func idOf(n int) WriteID {
	return NewWriteID(time.UnixMilli(int64(n)), func() uint64 { return 0 })
}

func value(text string, id WriteID) Sibling {
	return Sibling{Kind: KindValue, N: 3, WriteID: id, Inline: []byte(text), Length: uint64(len(text)), Checksum: Checksum([]byte(text))}
}

// fixedActor returns a mint function that always returns a.
func fixedActor(a vclock.Actor) func() vclock.Actor { return func() vclock.Actor { return a } }

// put adds s to r with a dot of the given actor.
func put(r Record, s Sibling, seen vclock.Clock, actor vclock.Actor) Record {
	r.Mine = Mine{Actor: actor, Session: session}
	next, _ := r.Put(s, seen, session, nil, never)
	return next
}

func visibleValues(r Record) []string {
	values, _ := r.Visible(time.UnixMilli(0))
	out := make([]string, len(values))
	for i, v := range values {
		out[i] = string(v.Value.Inline)
	}
	return out
}

// The reply to the first attempt, at replica 1, is lost, and the client retries at replica 2.
func TestRetryAtAnotherReplica(t *testing.T) {
	var empty Record
	first := put(empty, value("v", idOf(1)), nil, 1)
	second := put(empty, value("v", idOf(1)), nil, 2)
	both := first.Merge(second)
	if got := visibleValues(both); !slices.Equal(got, []string{"v"}) {
		t.Errorf("both attempts show as %q, want one value", got)
	}
	if got := both.Attempts(idOf(1)); !slices.Equal(got, []vclock.Dot{{Actor: 1, Counter: 1}, {Actor: 2, Counter: 1}}) {
		t.Errorf("attempts %v", got)
	}
	if first.Attempts(idOf(2)) != nil {
		t.Error("found attempts at a write that was never made")
	}

	// Another client reads only the first attempt and overwrites it.
	over := put(first, value("w", idOf(2)), first.Clock, 1)
	for name, r := range map[string]Record{
		"write, then retry": over.Merge(second),
		"retry, then write": second.Merge(over),
		"both, then write":  both.Merge(over),
		"retried again":     put(over.Merge(second), value("v", idOf(1)), nil, 3),
		"retried there":     put(over, value("v", idOf(1)), nil, 1),
	} {
		if got := visibleValues(r); !slices.Equal(got, []string{"w"}) {
			t.Errorf("%s: visible values are %q, want only the overwriting value", name, got)
		}
	}

	deleted := put(first, Sibling{Kind: KindTombstone, N: 3}, first.Clock, 1).Merge(second)
	if values, gone := deleted.Visible(never); len(values) != 0 || !gone {
		t.Errorf("a retry brought %v back after a delete", values)
	}
}

// TestVisible checks which values of one record are visible at different times.
func TestVisible(t *testing.T) {
	second := time.Unix(1, 0)
	r := Record{}
	expiring := func(text string, at int64) Sibling {
		s := value(text, WriteID{})
		s.Expires = at
		return s
	}
	r = put(r, value("stays", WriteID{}), nil, 1)
	r = put(r, expiring("a second", second.UnixMilli()), nil, 1)
	r = put(r, expiring("two seconds", 2*second.UnixMilli()), nil, 1)
	for _, tt := range []struct {
		now  time.Time
		want int
	}{
		{second.Add(-time.Millisecond), 3},
		{second, 2}, // a value is expired at exactly its expiry time
		{second.Add(time.Second), 1},
	} {
		if values, deleted := r.Visible(tt.now); len(values) != tt.want || deleted {
			t.Errorf("at %v: %d values, deleted %v, want %d", tt.now, len(values), deleted, tt.want)
		}
	}
	r = put(r, Sibling{Kind: KindTombstone}, nil, 1)
	if values, deleted := r.Visible(second.Add(time.Hour)); len(values) != 1 || !deleted {
		t.Errorf("with a tombstone and a value as siblings: %v, deleted %v", values, deleted)
	}
}

func TestETag(t *testing.T) {
	var empty Record
	tag := func(r Record) uint64 {
		values, _ := r.Visible(time.UnixMilli(0))
		return ETag(values)
	}
	a, b := value("a", idOf(1)), value("b", idOf(2))
	ab := put(put(empty, a, nil, 1), b, nil, 2)
	ba := put(put(empty, b, nil, 1), a, nil, 2)
	if tag(ab) != tag(ba) {
		t.Error("the ETag depends on which replica coordinated each write")
	}
	if want := Checksum(slices.Concat(a.WriteID[:], b.WriteID[:])); tag(ab) != want {
		t.Errorf("%x, want the hash of both ids, %x", tag(ab), want)
	}
	if retried := put(empty, a, nil, 0xfff).Merge(ab); tag(retried) != tag(ab) {
		t.Error("the ETag depends on which attempts are known")
	}
	if tag(ab) == tag(put(empty, a, nil, 1)) {
		t.Error("the ETag does not change with a new sibling")
	}
	anonymous := put(empty, value("a", WriteID{}), nil, 1)
	if tag(anonymous) == tag(put(anonymous, value("a", WriteID{}), anonymous.Clock, 1)) {
		t.Error("the ETag does not change with a write that has no id")
	}
	if tag(anonymous) != tag(anonymous.Merge(put(anonymous, Sibling{Kind: KindTombstone}, nil, 2))) {
		t.Error("the ETag changes with a tombstone that is not visible")
	}
}

// A write reuses the record's actor only in the store session (one run of the store) that created the actor.
// In a later session it must get a new actor.
func TestMine(t *testing.T) {
	for _, tt := range []struct {
		name    string
		mine    Mine
		session uint64
		want    Mine
	}{
		{"same session", Mine{Actor: 1, Session: session}, session, Mine{Actor: 1, Session: session}},
		{"next session", Mine{Actor: 1, Session: session}, session + 1, Mine{Actor: 9, Session: session + 1}},
		{"earlier session", Mine{Actor: 1, Session: session}, session - 1, Mine{Actor: 9, Session: session - 1}},
		{"no actor", Mine{}, session, Mine{Actor: 9, Session: session}},
		{"no actor, session zero", Mine{}, 0, Mine{Actor: 9, Session: 0}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := Record{Mine: tt.mine}
			r.Clock = vclock.Clock{{Actor: 1, Counter: 4}}
			next, dot := r.Put(value("v", WriteID{}), nil, tt.session, fixedActor(9), never)
			want := vclock.Dot{Actor: tt.want.Actor, Counter: r.Clock.Counter(tt.want.Actor) + 1}
			if next.Mine != tt.want || dot != want {
				t.Errorf("mine %v, dot %v, want %v, %v", next.Mine, dot, tt.want, want)
			}
			if r.Mine != tt.mine {
				t.Error("the operand changed")
			}
		})
	}
}

func TestReused(t *testing.T) {
	mine := put(Record{}, value("v", WriteID{}), nil, 1)
	ahead := put(mine, value("w", WriteID{}), nil, 1)
	for _, tt := range []struct {
		name    string
		r, o    Record
		session uint64
		want    bool
	}{
		{"equal", mine, mine, session, false},
		{"behind", ahead, mine, session, false},
		{"ahead by another actor", mine, put(mine, value("w", WriteID{}), nil, 2), session, false},
		{"ahead by own actor", mine, ahead, session, true},
		{"ahead by own actor of an earlier session", mine, ahead, session + 1, false},
		{"ahead, without an own actor", Record{}, ahead, session, false},
	} {
		if got := tt.r.Reused(tt.o, tt.session); got != tt.want {
			t.Errorf("%s: %v, want %v", tt.name, got, tt.want)
		}
	}
}

// Two records with equal version vectors can still differ, so a merge must not be skipped. The test
// overwrites a write, and then sends a retry of that write to two replicas. One remembers the write id and
// drops the retry. The other has forgotten the id and shows the retry as a new value.
func TestCoversForgotten(t *testing.T) {
	var empty Record
	first := put(empty, value("v", idOf(1)), nil, 1)
	over := put(first, value("w", idOf(2)), first.Clock, 1)
	retry := put(empty, value("v", idOf(1)), nil, 2)
	remembers := over.Merge(retry)
	forgot, _ := over.forgetIDsBefore(time.UnixMilli(2)).Put(value("v", idOf(1)), nil, session+1, fixedActor(2), never)
	if !slices.Equal(visibleValues(forgot), []string{"w", "v"}) || !slices.Equal(visibleValues(remembers), []string{"w"}) {
		t.Fatalf("shown: %q and %q", visibleValues(forgot), visibleValues(remembers))
	}
	if !forgot.Clock.Equal(remembers.Clock) || forgot.Covers(remembers) || remembers.Covers(forgot) {
		t.Errorf("want equal clocks and neither record covering the other, got Covers %v, %v", forgot.Covers(remembers), remembers.Covers(forgot))
	}
	if got := visibleValues(forgot.Merge(remembers)); !slices.Equal(got, []string{"w"}) {
		t.Errorf("visible values after the merge: %q", got)
	}
}

// A write and its retry are stored as two siblings. A delete that has seen only one of them must remove both.
// That must work even after Record.IDs, which links a write to its retries, has forgotten the write.
func TestReplacedWithoutItsID(t *testing.T) {
	var empty Record
	first, second := put(empty, value("v", idOf(1)), nil, 1), put(empty, value("v", idOf(1)), nil, 2)
	both := first.Merge(second).forgetIDsBefore(time.UnixMilli(2))
	if len(both.IDs) != 0 || len(both.Attempts(idOf(1))) != 2 || both.Attempts(WriteID{}) != nil {
		t.Fatalf("%d ids, attempts %v", len(both.IDs), both.Attempts(idOf(1)))
	}
	// Delete the original write at a third replica, which has stored neither the write nor its retry.
	elsewhere := put(empty, tombstone(), first.Clock, 3)
	for name, r := range map[string]Record{
		"deleted":            put(both, tombstone(), first.Clock, 3),
		"deleted elsewhere":  elsewhere.Merge(both),
		"merged delete":      both.Merge(elsewhere),
		"removed by Replace": both.Replace(func(v Version) bool { return first.Holds(v.Dot) }),
	} {
		if got := visibleValues(r); len(got) != 0 {
			t.Errorf("%s: shows %q", name, got)
		}
	}
	// Merge the delete with the retry only. The result has never held the original write, so nothing shows
	// that the retry duplicates a deleted value. The value stays visible.
	partial := elsewhere.Merge(second.forgetIDsBefore(time.UnixMilli(2)))
	if got := visibleValues(partial); !slices.Equal(got, []string{"v"}) || partial.Covers(both) || !partial.Covers(elsewhere) {
		t.Errorf("shows %q, covers both attempts: %v, the delete: %v", got, partial.Covers(both), partial.Covers(elsewhere))
	}
}

// Write ids are dropped by age or by count, oldest first, and IDFloor marks the newest id that was dropped.
func TestForgetsInOrder(t *testing.T) {
	var r Record
	for n := 1; n <= MaxIDs+3; n++ {
		r = put(r, value("v", idOf(n)), r.Clock, 1)
	}
	if len(r.IDs) != MaxIDs || r.IDFloor != idOf(3) || r.IDs[0].ID != idOf(4) {
		t.Errorf("%d ids from %v, floor %v, want %d from %v", len(r.IDs), r.IDs[0].ID, r.IDFloor, MaxIDs, idOf(4))
	}
	r, _ = r.Put(value("v", WriteID{}), r.Clock, session, fixedActor(1), time.UnixMilli(100))
	if r.IDFloor != idOf(99) || r.IDs[0].ID != idOf(100) {
		t.Errorf("floor %v and first %v, want those of %v and %v", r.IDFloor, r.IDs[0].ID, idOf(99), idOf(100))
	}
	r, _ = r.Put(value("v", idOf(50)), r.Clock, session, fixedActor(1), never)
	if _, ok := r.findID(idOf(50)); ok {
		t.Error("an id below the floor was remembered")
	}
	r, _ = r.Put(value("v", idOf(MaxIDs+4)), r.Clock, session, fixedActor(1), time.UnixMilli(1000))
	if len(r.IDs) != 0 || r.IDFloor != idOf(MaxIDs+4) {
		t.Errorf("%d ids left, floor %v", len(r.IDs), r.IDFloor)
	}
}

// TestForgettingConverges makes more than [MaxIDs] writes to one key, so that the replicas must drop old
// write ids. They drop ids at different times, so their records depend on the order of messages. The records
// must be equal after a full exchange.
func TestForgettingConverges(t *testing.T) {
	var full Record
	issued := 0
	next := func() WriteID { issued++; return idOf(issued) }
	for range MaxIDs - 5 {
		full = put(full, value("v", next()), full.Clock, 100)
	}
	prelude := issued
	rapid.Check(t, func(t *rapid.T) {
		issued = prelude
		replicas := []Record{full, full, {}}
		for i := range replicas {
			replicas[i].Mine = Mine{}
		}
		replica := rapid.IntRange(0, len(replicas)-1)
		write := func(t *rapid.T, id WriteID) {
			i := replica.Draw(t, "at")
			var seen vclock.Clock
			if rapid.Bool().Draw(t, "having seen") {
				seen = replicas[i].Clock
			}
			forget := time.UnixMilli(int64(rapid.IntRange(0, issued).Draw(t, "forget")))
			replicas[i], _ = replicas[i].Put(value("v", id), seen, session, fixedActor(vclock.Actor(i+1)), forget)
		}
		t.Repeat(map[string]func(*rapid.T){
			"write": func(t *rapid.T) {
				for range rapid.IntRange(1, 5).Draw(t, "writes") {
					write(t, next())
				}
			},
			"retry": func(t *rapid.T) {
				write(t, idOf(rapid.IntRange(max(1, issued-10), issued).Draw(t, "id")))
			},
			"hear": func(t *rapid.T) {
				i, j := replica.Draw(t, "to"), replica.Draw(t, "from")
				checkCovers(t, replicas[i], replicas[j])
				replicas[i] = replicas[i].Merge(replicas[j])
			},
			"": func(t *rapid.T) {
				for _, r := range replicas {
					if len(r.IDs) > MaxIDs || len(r.IDs) > 0 && r.IDs[0].ID.Compare(r.IDFloor) <= 0 {
						t.Fatalf("%d ids, floor %v", len(r.IDs), r.IDFloor)
					}
				}
			},
		})
		exchange := func() {
			for i := range replicas {
				for j := range replicas {
					replicas[i] = replicas[i].Merge(replicas[j])
				}
			}
		}
		exchange()
		exchange()
		for _, r := range replicas {
			if !bytes.Equal(encoded(r), encoded(replicas[0])) || !r.Covers(replicas[0]) {
				t.Fatalf("still differ after two exchanges:\n%+v\n%+v", r, replicas[0])
			}
		}
	})
}

func TestRecordTotals(t *testing.T) {
	var r Record
	if !r.Absent() || r.Bytes() != 0 || r.LatestStamp() != 0 {
		t.Error("the zero record is not absent and empty")
	}
	a, b := value("12345", WriteID{}), value("123", WriteID{})
	a.Stamp, b.Stamp = 20, 10
	r = put(put(r, a, nil, 1), b, nil, 1)
	if r.Absent() || r.Bytes() != 8 || r.LatestStamp() != 20 {
		t.Errorf("absent %v, %d bytes, stamp %d, want 8 and 20", r.Absent(), r.Bytes(), r.LatestStamp())
	}
}
