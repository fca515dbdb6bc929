package kv

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// Each case applies its operations to one record, a second apart, and checks the final record and error.
func TestApply(t *testing.T) {
	set := func(value string) Op { return Op{Verb: VerbSet, Value: []byte(value)} }
	add := func(n int64) Op { return Op{Verb: VerbAdd, Amount: Number{Whole: n}} }
	whole := Op{Verb: VerbAdd, Amount: Number{Whole: 1}, Whole: true}
	exclusive := Op{Verb: VerbSet, Value: []byte("x"), Exclusive: true}
	remove := Op{Verb: VerbRemove}
	expire := func(second int64) Op { return Op{Verb: VerbExpire, Ends: 1000 * second} }
	for name, tt := range map[string]struct {
		ttl  time.Duration
		ops  []Op
		want string // the final value, its expiry in seconds, and the error code if an operation failed
	}{
		"overwrite":                            {0, []Op{set("a"), set("b")}, "b 0 "},
		"a number":                             {0, []Op{set("5"), add(2), add(-1)}, "6 0 "},
		"increment of text":                    {0, []Op{set("a"), add(1)}, "a 0 not_number"},
		"increment after a removal":            {0, []Op{set("5"), remove, add(1)}, "1 0 "},
		"integer increment of a fraction":      {0, []Op{set("0.5"), whole}, "0.5 0 not_number"},
		"integer increment of 1e3":             {0, []Op{set("1e3"), whole}, "1e3 0 not_number"},
		"1e3 after an increment":               {0, []Op{set("1e3"), add(1), whole}, "1002 0 "},
		"exclusive":                            {0, []Op{exclusive, remove, exclusive, exclusive}, "x 0 precondition"},
		"exclusive write after expiry and set": {0, []Op{set("a"), expire(3), set("b"), exclusive}, "b 0 precondition"},
		"exclusive write after expiry":         {0, []Op{set("a"), expire(3), remove, exclusive}, "x 0 "},
		"increment keeps the expiry":           {0, []Op{set("1"), expire(90), add(1)}, "2 90 "},
		"no expiry overrides bucket TTL":       {time.Minute, []Op{set("1"), expire(0), add(1)}, "2 0 "},
		"bucket TTL on a value":                {time.Minute, []Op{set("a"), set("b")}, "b 62 "},
		"bucket TTL on a counter":              {time.Minute, []Op{add(1), add(1)}, "2 61 "},
		"emptied key loses its expiry":         {0, []Op{expire(90), {Verb: VerbSettle, Ends: 80_000}, {Verb: VerbSettle}, set("a")}, "a 0 "},
	} {
		by := Author{N: 3, Session: 1, Mint: func() vclock.Actor { return 7 }, TTL: tt.ttl}
		var r Record
		var err error
		for i := range tt.ops {
			by.Stamp = Instant(1000 * int64(i+1))
			if r, _, err = by.Apply(Key{Bucket: "b", Name: "k"}, &tt.ops[i], r); err != nil {
				break
			}
			r = by.Limit(r, tt.ops[i:i+1])
		}
		v, _ := r.Latest(0)
		shown, code := string(v.Value.Inline), Code("")
		if _, added := r.Added(0); added {
			n, _, _ := r.Number(0)
			shown = n.String()
		}
		if e, ok := errors.AsType[*Error](err); ok {
			code = e.Code
		}
		if got := fmt.Sprintf("%s %d %s", shown, r.End()/1000, code); got != tt.want {
			t.Errorf("%s: %q, want %q", name, got, tt.want)
		}
	}
}

// An operation without effect returns the record unchanged, so that it is not stored again.
func TestApplyWithoutEffect(t *testing.T) {
	by := Author{N: 3, Stamp: Instant(9000), Session: 1, Mint: func() vclock.Actor { return 7 }, Over: Instant(5000)}
	old, _ := by.putSibling(Record{}, ValueOf([]byte("a")))
	old.Live[0].Value.Stamp = Instant(1000)
	for _, op := range []Op{{Verb: VerbRemove, Item: Item{Kind: ItemSet, Name: "i"}}, {Verb: VerbSettle}} {
		if next, _, err := by.Apply(Key{}, &op, old); err != nil || !old.Covers(next) || !next.Holds(old.Live[0].Dot) {
			t.Errorf("applying %+v returned %+v, %v; want the record unchanged", op, next, err)
		}
	}
}

// A delayed retry does not replace values that were written after the first attempt.
func TestApplyDelayedRetry(t *testing.T) {
	by := Author{N: 3, Stamp: Instant(2000), Session: 1, Mint: func() vclock.Actor { return 7 }}
	since, _ := by.putSibling(Record{}, ValueOf([]byte("since")))
	by.Stamp, by.First = Instant(3000), time.UnixMilli(1000)
	next, _, err := by.Apply(Key{}, &Op{Verb: VerbSet, Value: []byte("late")}, since)
	if err != nil || len(next.Live) != 2 {
		t.Errorf("%+v, %v", next, err)
	}
	_, _, err = by.Apply(Key{}, &Op{Verb: VerbSet, Exclusive: true}, since)
	if e, ok := errors.AsType[*Error](err); !ok || e.Outcome != Unknown {
		t.Errorf("retried exclusive write: got %v, want outcome unknown", err)
	}
}
