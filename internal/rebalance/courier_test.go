package rebalance

import (
	"reflect"
	"testing"
	"time"

	"github.com/starling-kv/starling/ring"
)

func TestWordsTravel(t *testing.T) {
	for _, w := range []Word{
		{ViewDigest: 1, ProspectDigest: 2, Active: []ring.Hash{{3}}, Lacks: []ring.Hash{}},
		{
			ViewDigest: 1, Active: []ring.Hash{{3}, {4}}, Proposed: ring.Hash{5}, View: []byte("view"), Prospect: []byte("prospect"),
			Verdict: Verdict{On: ring.Hash{6}, Adopted: true, Pauses: 300}, Wants: true, Lacks: []ring.Hash{{7}}, Ready: true,
		},
	} {
		b := w.Append(nil)
		got, err := DecodeWord(b)
		if len(w.View) == 0 {
			got.View, got.Prospect = nil, nil
		}
		if err != nil || !reflect.DeepEqual(got, w) {
			t.Errorf("%+v became %+v, %v", w, got, err)
		}
		for n := range b {
			if _, err := DecodeWord(b[:n]); err == nil {
				t.Errorf("%d of %d bytes were taken for a word", n, len(b))
			}
		}
	}
}

// When a proposal is adopted or paused, nodes that already hold it receive its hash instead of the whole
// layout.
func TestVerdicts(t *testing.T) {
	w := found(t, 3, 4)
	before, _ := w.houses[1].Known()
	next, err := before.Succeed(append(w.houses[1].Newcomers(), before.Members()...))
	if err != nil {
		t.Fatal(err)
	}
	after, err := before.With(next)
	if err != nil {
		t.Fatal(err)
	}
	holds := knowledge{before, ring.Prospect{Proposed: next}}
	for name, now := range map[string]knowledge{
		"adopted": {view: after}, "paused": {before, ring.Prospect{Proposed: next, Pauses: 1}},
	} {
		asks := holds.word()
		asks.Lacks = holds.lacks(now.word())
		told := now.answer(asks)
		if size := len(told.Append(nil)); size > len(next.Append(nil)) {
			t.Errorf("%s: the answer takes %d bytes", name, size)
		}
		said, err := holds.hear(told)
		if err != nil {
			t.Fatal(err)
		}
		view, err := holds.view.Merge(said.view)
		if err != nil {
			t.Fatal(err)
		}
		if got := (knowledge{view, holds.prospect.Merge(said.prospect).Under(view)}); !got.same(now.word()) {
			t.Errorf("%s: both know different things afterwards", name)
		}
	}
}

func TestALayoutIsAskedForOnce(t *testing.T) {
	var c coming
	now, layout := time.Unix(1, 0), ring.Hash{1}
	for i, want := range []bool{true, false, true} {
		if got := c.ask(layout, now.Add(time.Duration(i)*lostAfter*2/3)); got != want {
			t.Errorf("ask %d: %v", i, got)
		}
	}
}
