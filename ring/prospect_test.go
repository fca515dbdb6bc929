package ring

import (
	"slices"
	"testing"

	"github.com/starling-kv/starling/internal/base/wire/wiretest"
	"github.com/starling-kv/starling/kv"
)

func layoutOf(tb testing.TB, ids ...int) *Layout {
	tb.Helper()
	l, err := Compute(ClusterID{1}, 1, membersOf(ids...), 8, nil)
	if err != nil {
		tb.Fatal(err)
	}
	return l
}

func membersOf(ids ...int) []Member {
	members := make([]Member, len(ids))
	for i, id := range ids {
		name := "n" + string(rune('0'+id))
		members[i] = Member{ID: kv.NodeID(id), Name: name, Address: name + ":1", Weight: 1}
	}
	return members
}

func viewWith(t *testing.T, layouts ...*Layout) (v View) {
	t.Helper()
	for _, l := range layouts {
		var err error
		if v, err = v.With(l); err != nil {
			t.Fatal(err)
		}
	}
	return v
}

func TestAhead(t *testing.T) {
	v := viewWith(t, layoutOf(t, 1, 2, 3))
	next, err := v.Succeed(membersOf(1, 2, 3, 4))
	if err != nil {
		t.Fatal(err)
	}
	ahead := v.Ahead(Prospect{Proposed: next, Gone: []kv.NodeID{3, 9}})
	if _, is := ahead.Member(4); !is || ahead.Digest() == v.Digest() {
		t.Error("the pending view must contain the joining node and have a different digest")
	}
	if _, is := ahead.Member(3); is || len(ahead.Members()) != 3 {
		t.Errorf("a gone node is a member of the pending view: %v", ahead.Members())
	}
	for p := range Partition(8) {
		if slices.Contains(ahead.Owners(p, 3), 3) || ahead.Owns(3, p, 3) {
			t.Errorf("partition %d: a gone node is an owner in the pending view", p)
		}
		if !slices.Contains(v.Owners(p, 3), 3) {
			t.Errorf("partition %d: the original view lost an owner", p)
		}
	}
	if got := v.Ahead(Prospect{Gone: []kv.NodeID{9}}); got.Digest() != v.Digest() {
		t.Error("a gone node that is not a member changed the digest of the pending view")
	}
	became := viewWith(t, v.Active()[0], next)
	if got := became.Ahead(Prospect{Proposed: next}); got.Digest() != became.Digest() {
		t.Error("a proposal that is already active changed the digest of the pending view")
	}
}

func TestProspectsMergeInAnyOrder(t *testing.T) {
	v := viewWith(t, layoutOf(t, 1, 2, 3))
	all := make([]Prospect, 0, 8)
	for _, ids := range [][]int{{1, 2}, {1, 2, 3, 4}, {2, 3}} {
		l, err := v.Succeed(membersOf(ids...))
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, Prospect{Proposed: l, Gone: []kv.NodeID{kv.NodeID(ids[0])}}, Prospect{Proposed: l, Pauses: 3})
	}
	all = append(all, Prospect{}, Prospect{Gone: []kv.NodeID{5, 7}})
	want := Prospect{}
	for _, p := range all {
		want = want.Merge(p)
	}
	for _, a := range all {
		for _, b := range all {
			got := b.Merge(a)
			if !got.Equal(a.Merge(b)) || !got.Merge(a).Equal(got) {
				t.Fatalf("%v and %v merge differently", a, b)
			}
			for _, p := range all {
				got = got.Merge(p)
			}
			if !got.Equal(want) {
				t.Fatalf("%v, want %v", got, want)
			}
		}
	}
	back, err := DecodeProspect(want.Append(nil))
	if err != nil || !back.Equal(want) {
		t.Errorf("%v, %v after encoding, want %v", back, err, want)
	}
	for cut := range len(want.Append(nil)) {
		if _, err := DecodeProspect(want.Append(nil)[:cut]); err == nil {
			t.Fatalf("the first %d bytes were decoded as a complete prospect", cut)
		}
	}
}

func TestWithdrawn(t *testing.T) {
	v := viewWith(t, layoutOf(t, 1, 2, 3))
	next, err := v.Succeed(membersOf(1, 2))
	if err != nil {
		t.Fatal(err)
	}
	if v, err = v.Withdraw(next); err != nil {
		t.Fatal(err)
	}
	if p := (Prospect{Proposed: next, Pauses: 1}).Under(v); p.Proposed != nil || p.Paused() {
		t.Error("a proposal that was withdrawn is still there")
	}
	if v = viewWith(t, v.Active()[0], next); len(v.Active()) != 2 {
		t.Fatal("a view without the withdrawal must have both layouts active")
	}
}

func FuzzDecodeProspect(f *testing.F) {
	wiretest.Fuzz(f, wiretest.Message(DecodeProspect,
		Prospect{Gone: []kv.NodeID{5, 7}}, Prospect{Proposed: layoutOf(f, 1, 2, 3), Gone: []kv.NodeID{4}, Pauses: 3}))
}
