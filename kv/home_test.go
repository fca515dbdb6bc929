package kv

import (
	"bytes"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/vclock"
)

func keepAnswer(Answer) bool { return false }

// putAtHome simulates a write in a linearizable bucket: it replaces all siblings of r with a new value, in
// the epoch given by number.
func putAtHome(r Record, number uint64, text string, answers ...Answer) Record {
	next := put(r.Replace(func(Version) bool { return true }), value(text, WriteID{}), nil, vclock.Actor(number))
	return next.By(number, nextStep(r, number), r, keepAnswer, answers...)
}

// In a linearizable bucket, a value from an earlier epoch that never reached a quorum must not reappear next
// to the value of a later epoch, in any order of merges.
func TestLaterHomeWins(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		shared := putAtHome(Record{}, 1, "first")
		lost := putAtHome(putAtHome(shared, 1, "lost"), 1, "lost, too")
		all := append(make([]Record, 0, 6), shared, lost)
		last := shared
		for i := range rapid.IntRange(1, 4).Draw(t, "writes") {
			last = putAtHome(last, 2, string(rune('a'+i)))
			all = append(all, last)
		}
		merged := Record{}
		for _, r := range rapid.Permutation(all).Draw(t, "order") {
			if merged = merged.Merge(r); !merged.Covers(r) {
				t.Fatalf("%+v does not cover %+v, which was merged", merged, r)
			}
		}
		if got, want := visibleValues(merged), visibleValues(last); !slices.Equal(got, want) {
			t.Fatalf("visible values are %q, want the later home's last write %q", got, want)
		}
		if !merged.Clock.Dominates(lost.Clock) {
			t.Fatal("the merged clock does not cover the lost writes, which a client's context may include")
		}
	})
}

func TestHomeStoresReplies(t *testing.T) {
	r := putAtHome(Record{}, 1, "a", Answer{idOf(2), []byte("2")})
	r = putAtHome(r, 1, "b", Answer{idOf(1), []byte("1")})
	r = putAtHome(r, 5, "c")
	for id, want := range map[int]string{1: "1", 2: "2"} {
		if got, ok := r.Answered(idOf(id)); !ok || string(got) != want {
			t.Errorf("stored reply to request %d is %q, %v; want %q", id, got, ok, want)
		}
	}
	if _, ok := r.Answered(idOf(3)); ok {
		t.Error("found a reply to a request that was never made")
	}
	r = r.By(5, nextStep(r, 5), r, func(a Answer) bool { return a.ID == idOf(1) })
	if _, ok := r.Answered(idOf(1)); ok {
		t.Error("a reply is kept although its request cannot be retried")
	}
	if !r.DroppedAnswer(idOf(1)) || r.DroppedAnswer(idOf(3)) {
		t.Errorf("after discarding the reply for %v, Dropped is %v", idOf(1), r.Home.Dropped)
	}
	if r.Home.Step != 2 {
		t.Errorf("step %d of the home, want 2", r.Home.Step)
	}
	encoded := AppendRecord(nil, r)
	if got, err := DecodeRecord(encoded); err != nil || !bytes.Equal(AppendRecord(nil, got), encoded) || encoded[0] != recordVersionHome {
		t.Errorf("version %d decodes to %+v, %v", encoded[0], got, err)
	}
	long := r.By(5, nextStep(r, 5), r, keepAnswer, Answer{ID: idOf(9), Data: make([]byte, MaxAnswerBytes+1)})
	if got, err := DecodeRecord(AppendRecord(nil, long)); err != nil {
		t.Errorf("decoding a record with an oversized reply: %v", err)
	} else if kept, ok := got.Answered(idOf(9)); !ok || len(kept) != 0 {
		t.Errorf("an oversized reply is kept with %d bytes, %v", len(kept), ok)
	}
	for i := range 2 * MaxAnswers {
		r = r.By(5, nextStep(r, 5), r, keepAnswer, Answer{ID: idOf(10 + i)})
	}
	if len(r.Home.Answers) != MaxAnswers {
		t.Errorf("%d replies are kept, want %d", len(r.Home.Answers), MaxAnswers)
	}
}

// nextStep returns the version counter ([Home.Step]) for the next write of r in the given epoch.
func nextStep(r Record, number uint64) uint64 {
	if r.HomeNumber() != number {
		return 1
	}
	return r.Home.Step + 1
}

// In a linearizable bucket, a counter's value must not change after it has been written. Other buckets may
// correct a counter later, when they discover that a retried increment was applied twice. The test delivers
// evidence of such a duplicate late, in two forms: the record that lists both attempts, and another replica's
// copy of the counter.
func TestLateAttemptLeavesHomesCounter(t *testing.T) {
	var attempts [2]Record
	var receipt Record
	for i := range attempts {
		by := Author{Stamp: 1, Mint: func() vclock.Actor { return vclock.Actor(i + 1) }}
		counter, dot, err := Record{}.Add(Number{Whole: 1}, by)
		if err != nil {
			t.Fatal(err)
		}
		attempts[i], receipt = counter, receipt.Receive(Increment{Dot: dot, Amount: Number{Whole: 1}}, by)
	}
	both, second := attempts[0].Merge(attempts[1]), attempts[1].Honour(receipt)
	for name, tt := range map[string]struct {
		record Record
		want   int64
	}{
		"a receipt after a write":      {both.By(1, 1, both, keepAnswer).Honour(receipt), 2},
		"an old counter after a write": {second.By(1, 1, second, keepAnswer).Merge(attempts[0]), 1},
	} {
		if got, _ := tt.record.Added(0); got.Whole != tt.want {
			t.Errorf("%s: the counter is %d, want %d", name, got.Whole, tt.want)
		}
	}
}

// In a linearizable bucket, merging two copies of the same version must keep that version number. Otherwise
// any older version could replace the record. The copies in this test differ, because each has merged a
// different older record.
func TestCopiesOfOneVersionKeepIt(t *testing.T) {
	last := putAtHome(Record{}, 3, "last")
	a, b := last.Merge(putAtHome(Record{}, 1, "lost")), last.Merge(putAtHome(Record{}, 2, "lost, too"))
	if merged := a.Merge(b); CompareVersions(merged, last) != 0 {
		t.Errorf("the merge has the version %+v, want %+v", merged.Home, last.Home)
	}
}
