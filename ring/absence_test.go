package ring

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
)

// The usual changes must find a way around any one member. Its partitions stay, and the zone rule holds.
func TestBypassUsualChanges(t *testing.T) {
	for _, size := range []int{6, 12, 17, 30} {
		for _, zones := range [][]int{{1}, {1, 1, 1}} {
			all := members(size+1, zones...)
			from := compute(t, all[:size], 64, nil)
			for name, tt := range map[string]struct {
				members []Member
				gone    []kv.NodeID
			}{"join": {all, nil}, "leave": {all[1:size], nil}, "remove": {all[1:size], ids(all[0].ID)}} {
				o := Outage{Absent: ids(all[1].ID), Gone: tt.gone, N: 3}
				next, ok := viewWith(t, from).Bypass(compute(t, tt.members, 64, from), o)
				if !ok {
					t.Fatalf("%s in %d nodes and %d zones: no layout", name, size, len(zones))
				}
				for p := range 64 {
					was, is := first(from, p, 3), first(next, p, 3)
					if name != "leave" && slices.Contains(was, all[1].ID) && !slices.Equal(was, is) {
						t.Errorf("%s in %d nodes: the replicas %v became %v", name, size, was, is)
					}
					if count, _ := next.listOwners(p)[:3].countGroup(matchZone(all[0].Zone), nil); count != 3/len(zones) {
						t.Errorf("%s in %d nodes: partition %d has %d replicas in one zone", name, size, p, count)
					}
				}
			}
		}
	}
}

func TestBypassYieldsValidLayouts(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		before := drawMembers(rt, 20)
		from, err := Compute(ClusterID{1}, 1, before, 8, nil)
		if err != nil {
			rt.Fatal(err)
		}
		id, v := 100, must(rt, View{}.With, from)
		planned, err := v.Succeed(change(rt, change(rt, before, &id), &id))
		if err != nil {
			rt.Fatal(err)
		}
		o := Outage{N: 3, MaxN: rapid.IntRange(0, 8).Draw(rt, "max n")}
		for _, m := range from.Members() {
			switch {
			case planned.lacksMember(m.ID):
				o.Gone = append(o.Gone, m.ID)
			case rapid.IntRange(0, 5).Draw(rt, "down") == 3:
				o.Absent = append(o.Absent, m.ID)
			}
		}
		if next, ok := v.Bypass(planned, o); ok {
			if got, err := DecodeLayout(next.Append(nil)); err != nil || got.Hash() != next.Hash() || !slices.Equal(got.Absent(), o.Absent) {
				rt.Fatalf("the layout does not survive its encoding: %v", err)
			}
		}
	})
}

// An absent member is its zone's only replica, and so has acknowledged local quorum writes by itself.
func TestOutageKeepsZoneMajorities(t *testing.T) {
	absent := &Member{ID: 1, Zone: "a"}
	before := ownerList{absent, {ID: 2, Zone: "b"}, {ID: 3, Zone: "b"}}
	for zone, want := range map[string]bool{"a": false, "c": true} {
		after := ownerList{absent, {ID: 4, Zone: zone}, {ID: 5, Zone: zone}}
		if got := (Outage{Absent: ids(1), N: 3}).allowsOwners(before, after); got != want {
			t.Errorf("two new replicas in zone %s: allowed is %v, want %v", zone, got, want)
		}
	}
}

func TestPlaceholderDisplacesNoReplica(t *testing.T) {
	live, placeholder := &Member{ID: 1}, Member{ID: 2}.toPlaceholder()
	if (Outage{Gone: ids(2), N: 1}).allowsOwners(ownerList{live, &placeholder}, ownerList{&placeholder, live}) {
		t.Error("a placeholder may displace the only replica")
	}
}

// findMissedWrite looks for a write that the nodes in down could acknowledge by themselves under the list before, and that a
// read which should overlap it can miss under the list after. It returns the write's n, or 0.
func findMissedWrite(before, after ownerList, absent, down []kv.NodeID) int {
	for n := 1; n <= len(before); n++ {
		var writers []kv.NodeID
		for _, m := range before[:n] {
			if slices.Contains(down, m.ID) {
				writers = append(writers, m.ID)
			}
		}
		_, stay := after.takeFirst(n).countGroup(matchAny, writers)
		for _, m := range before[:n] {
			size, held := before[:n].countGroup(matchZone(m.Zone), writers)
			nextSize, _ := after.takeFirst(n).countGroup(matchZone(m.Zone), nil)
			isOutvoted := 2*held > size && (size/2+1)+(nextSize/2+1) <= nextSize
			if slices.Contains(absent, m.ID) && (stay < len(writers) || isOutvoted) {
				return n
			}
		}
	}
	return 0
}

// One node is removed while another is down, and then nodes join and leave. The two may have acknowledged a write with any n.
func TestChangesKeepTheWritesOfAnAbsentMember(t *testing.T) {
	t.Parallel()
	const partitions = 32
	for _, size := range []int{6, 9, 12, 18} {
		for _, zones := range [][]int{{1}, {1, 1}, {1, 1, 1}} {
			all := members(size+3, zones...)
			start := compute(t, all[:size], partitions, nil)
			for _, absent := range all[1:4] {
				from, o := start, Outage{Absent: ids(absent.ID), Gone: ids(all[0].ID), N: 3}
				for step, count := range []int{size, size + 1, size + 3, size + 2, size + 1} {
					next, ok := viewWith(t, from).Bypass(compute(t, all[1:count], partitions, from), o)
					if !ok {
						if !from.isStretched {
							t.Errorf("step %d in %d nodes and %d zones: no layout", step, size, len(zones))
						}
						break
					}
					for p := range partitions {
						if n := findMissedWrite(start.listOwners(p), next.listOwners(p), o.Absent, ids(absent.ID, all[0].ID)); n > 0 {
							t.Fatalf("step %d in %d nodes and %d zones: a read with n=%d can miss a write", step, size, len(zones), n)
						}
					}
					if was, is := start.Replicas(3)[all[0].ID], next.Replicas(3)[all[0].ID]; size > 9 && is >= was {
						t.Errorf("step %d in %d nodes and %d zones: %d of the removed node's %d replicas wait", step, size, len(zones), is, was)
					}
					from = next
				}
			}
		}
	}
}

// An absent member is alone in its zone. One node can join that zone, but a second would form a local quorum with the first.
func TestZoneOfAnAbsentMemberGrowsOnce(t *testing.T) {
	all := members(8, 1, 1)
	all[0].Zone, all[6].Zone, all[7].Zone = "small", "small", "small"
	from, o := compute(t, all[:6], 8, nil), Outage{Absent: ids(all[0].ID), N: 3}
	next, ok := viewWith(t, from).Bypass(compute(t, all[:7], 8, from), o)
	if !ok {
		t.Fatal("the first join has no layout")
	}
	if _, ok := viewWith(t, next).Bypass(compute(t, all, 8, next), o); ok {
		t.Error("the second join does not wait for the absent member")
	}
}
