package ring

import (
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
)

// The ownership methods of a view agree with a direct scan of its layouts.
func TestViewOwnership(t *testing.T) {
	layouts := testLayouts(t, 5)
	rapid.Check(t, func(t *rapid.T) {
		v := drawView(t, layouts, "layout")
		n := rapid.IntRange(0, MaxOwners).Draw(t, "n")
		members := map[kv.NodeID]Member{}
		for _, l := range slices.Backward(v.Active()) {
			for _, m := range l.Members() {
				members[m.ID] = m
			}
		}
		ids := slices.Sorted(maps.Keys(members))
		got := v.Members()
		if !slices.EqualFunc(got, ids, func(m Member, id kv.NodeID) bool { return m == members[id] }) {
			t.Fatalf("members %v, want %v", got, members)
		}
		for _, id := range append(slices.Clone(ids), 99) {
			if m, ok := v.Member(id); m != members[id] || ok != slices.Contains(ids, id) {
				t.Fatalf("member %v is %v, %v", id, m, ok)
			}
		}
		for p := range Partition(v.Partitions()) {
			var want []kv.NodeID
			for i, l := range v.Active() {
				first := l.Owners(p)[:min(n, l.Width())]
				if got := v.OwnersByLayout(p, n)[i]; !slices.Equal(got, first) {
					t.Fatalf("layout %d gives %d to %v, want %v", i, p, got, first)
				}
				for _, id := range first {
					if !slices.Contains(want, id) {
						want = append(want, id)
					}
				}
			}
			if got := v.Owners(p, n); !slices.Equal(got, want) {
				t.Fatalf("the first %d owners of %d are %v, want %v", n, p, got, want)
			}
			for _, id := range ids {
				if v.Owns(id, p, n) != slices.Contains(want, id) {
					t.Fatalf("%v owns %d among the first %d: %v", id, p, n, v.Owns(id, p, n))
				}
			}
		}
		past := Partition(v.Partitions())
		if len(v.Owners(past, n)) > 0 || v.Owns(1, past, n) {
			t.Fatal("a partition that does not exist has owners")
		}
	})
}

// Appending to the slice that View.Owners returns does not modify the layout.
func TestViewOwnersAreCapped(t *testing.T) {
	v := must(t, View{}.With, testLayouts(t, 1)[0])
	before := slices.Clone(v.Newest().Owners(0))
	_ = append(v.Owners(0, 1), 99)
	if !slices.Equal(v.Newest().Owners(0), before) {
		t.Error("the layout was changed")
	}
}
