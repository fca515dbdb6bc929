package ring

import (
	"slices"
	"testing"

	"github.com/starling-kv/starling/kv"
)

func TestHeadsAndRoots(t *testing.T) {
	first := layoutOf(t, 1, 2, 3)
	v := viewWith(t, first)
	a, err := v.Succeed(membersOf(1, 2, 3, 4))
	if err != nil {
		t.Fatal(err)
	}
	b, err := v.Succeed(membersOf(1, 2, 3, 5))
	if err != nil {
		t.Fatal(err)
	}
	both := viewWith(t, first, a, b)
	if heads := both.Heads(); len(heads) != 2 || slices.Contains(heads, first) {
		t.Errorf("heads %v", heads)
	}
	if roots := both.Roots(); len(roots) != 1 || roots[0] != first {
		t.Errorf("roots %v", roots)
	}
	merged, err := both.Succeed(membersOf(1, 2, 3, 4, 5))
	if err != nil {
		t.Fatal(err)
	}
	for _, l := range both.Active() {
		if !merged.DescendsFrom(l.Hash()) {
			t.Errorf("the merged layout does not descend from %v", l.Hash())
		}
	}
	if heads := viewWith(t, first, a, b, merged).Heads(); len(heads) != 1 || heads[0] != merged {
		t.Errorf("heads %v after the merge", heads)
	}
}

func TestReplaceMovesOneShare(t *testing.T) {
	v := viewWith(t, layoutOf(t, 2, 3, 4, 5))
	next, err := v.Replace(3, 1, membersOf(1, 2, 4, 5))
	if err != nil {
		t.Fatal(err)
	}
	before := v.Newest()
	for p := range Partition(8) {
		for at, id := range before.Owners(p) {
			if id == 3 {
				id = 1
			}
			if got := next.Owners(p)[at]; got != id {
				t.Errorf("partition %d, position %d: %v, want %v", p, at, got, id)
			}
		}
	}
	if moved := before.Moved(next, 3); len(moved) != 1 || moved[1] != before.Replicas(3)[3] {
		t.Errorf("moved %v, want the share of the one replaced, %d", moved, before.Replicas(3)[3])
	}
	if _, err := DecodeLayout(next.Append(nil)); err != nil {
		t.Error(err)
	}
	for _, c := range []struct{ old, by kv.NodeID }{{9, 1}, {3, 4}} {
		if _, err := v.Replace(c.old, c.by, membersOf(1, 2, 4, 5)); err == nil {
			t.Errorf("%v was allowed to replace %v", c.by, c.old)
		}
	}
	heavier := membersOf(1, 2, 4, 5)
	heavier[0].Weight = 2
	if next, err = v.Replace(3, 1, heavier); err != nil || next.Replicas(3)[1] <= before.Replicas(3)[3] {
		t.Errorf("%v, a heavier replacement owns %d, want more than %d", err, next.Replicas(3)[1], before.Replicas(3)[3])
	}
}

func TestRestore(t *testing.T) {
	first := layoutOf(t, 1, 2, 3)
	v := viewWith(t, first)
	next, err := v.Succeed(membersOf(3, 4))
	if err != nil {
		t.Fatal(err)
	}
	v = viewWith(t, first, next)
	back := v.Restore(first)
	if back.Version() != 3 || !back.DescendsFrom(first.Hash()) || !back.DescendsFrom(next.Hash()) {
		t.Errorf("version %d, ancestors %v", back.Version(), back.Ancestors())
	}
	for p := range Partition(8) {
		if !slices.Equal(back.Owners(p), first.Owners(p)) {
			t.Errorf("partition %d: %v, want %v", p, back.Owners(p), first.Owners(p))
		}
	}
	if _, is := back.Member(kv.NodeID(4)); is {
		t.Error("the node that joined in the undone change is still a member")
	}
	if _, err := DecodeLayout(back.Append(nil)); err != nil {
		t.Error(err)
	}
}

// A topology change that was canceled can be proposed again. Its new layout must have a different hash from
// the canceled one.
func TestSucceedAfterWithdrawal(t *testing.T) {
	v := viewWith(t, layoutOf(t, 1, 2, 3))
	first, err := v.Succeed(membersOf(1, 2))
	if err != nil {
		t.Fatal(err)
	}
	if v, err = v.Withdraw(first); err != nil {
		t.Fatal(err)
	}
	again, err := v.Succeed(membersOf(1, 2))
	if err != nil {
		t.Fatal(err)
	}
	if v.Knows(again.Hash()) || again.Version() != first.Version()+1 {
		t.Errorf("layout %d has the hash of the withdrawn one, or the wrong version", again.Version())
	}
}
