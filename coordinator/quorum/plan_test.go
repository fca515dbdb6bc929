package quorum

import (
	"slices"
	"strconv"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/kv"
)

func TestPlan(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		v := coordtest.DrawView(t)
		n := rapid.IntRange(1, kv.MaxN).Draw(t, "n")
		k := kv.Key{Bucket: "b", Name: strconv.Itoa(rapid.Int().Draw(t, "key"))}
		p, err := NewPlan(v, k, n)
		if err != nil {
			t.Fatal(err)
		}
		var all []kv.NodeID
		for i, l := range v.Active() {
			list := l.Owners(l.Partition(k.Hash()))
			if want := list[:min(n, len(list))]; !slices.Equal(p.Groups[i], want) {
				t.Fatalf("layout %d counts %v, want %v", i, p.Groups[i], want)
			}
			all = append(all, p.Groups[i]...)
			if need := Quorum.Of(len(p.Groups[i])); p.RepliesNeeded(Quorum) < need || p.RepliesNeeded(All) < len(p.Groups[i]) {
				t.Fatalf("a quorum needs %d replies, want at least %d", p.RepliesNeeded(Quorum), need)
			}
		}
		owners, fallbacks := p.Owners(n), p.Fallbacks()
		if !coordtest.Distinct(owners) || !coordtest.Distinct(fallbacks) {
			t.Fatalf("owners %v and fallback nodes %v are not distinct", owners, fallbacks)
		}
		for _, id := range all {
			if !slices.Contains(owners, id) || !p.Owns(id) {
				t.Fatalf("replica %v is missing from %v", id, owners)
			}
		}
		for _, id := range owners {
			if !slices.Contains(all, id) {
				t.Fatalf("%v is listed but is not a replica in any layout", id)
			}
		}
		for _, id := range fallbacks {
			if p.Owns(id) || p.IsMarkedDown(id) {
				t.Fatalf("fallback node %v is a replica or is down", id)
			}
		}
		if !slices.Equal(owners[:len(p.Groups[0])], p.Groups[0]) {
			t.Fatal("the newest layout does not come first")
		}
		// The replicas for a smaller n are a prefix of the replicas for a larger n.
		for _, wide := range v.Active() {
			front := firstN(wide.Owners(p.Partition), n)
			if !slices.Equal(front, firstN(wide.Owners(p.Partition), kv.MaxN)[:len(front)]) {
				t.Fatal("the owners for n are not a prefix")
			}
		}
		// Modifying the slices that a plan returns does not modify the layouts.
		clear(owners)
		clear(fallbacks)
		if again, err := NewPlan(v, k, n); err != nil || !slices.Equal(again.Owners(n)[:len(p.Groups[0])], p.Groups[0]) {
			t.Fatal("modifying the plan's slices changed the layout")
		}
	})
}

func TestPlanNames(t *testing.T) {
	p, err := NewPlan(coordtest.View(t, coordtest.Layout(t, 1, nil, coordtest.Members(3)...)), key, 2)
	if err != nil {
		t.Fatal(err)
	}
	if p.NodeName(2) != "n2" || p.NodeName(99) != "0000000000000063" {
		t.Errorf("%q and %q", p.NodeName(2), p.NodeName(99))
	}
	tally := NewTally(Exactly(2), [][]kv.NodeID{{1, 2, 3, 99}})
	tally.Yes(1)
	tally.RecordFallback(2, 7)
	tally.No(3, &kv.Error{Code: kv.CodeDiskFull, Message: "the disk is full", Outcome: kv.NotApplied})
	acked, hinted := p.ListAcks(tally)
	failed := p.listFailures(tally, tally.Owners())
	want := []kv.Failure{{Node: "n3", Reason: "disk_full: the disk is full"}}
	if !slices.Equal(acked, []string{"n1"}) || !slices.Equal(hinted, []string{p.NodeName(7) + " for n2"}) || !slices.Equal(failed, want) {
		t.Errorf("acked %v, hinted %v, failed %v", acked, hinted, failed)
	}
	tally.MarkSilent([]kv.NodeID{1, 3, 99})
	if failed := p.listFailures(tally, tally.Owners()); len(failed) != 2 || failed[0] != want[0] || failed[1].Reason != "no reply in time" {
		t.Errorf("failures after the timeout: %v", failed)
	}
	if FormatFailures(nil) != "none" || FormatFailures(want[:1]) != "n3 (disk_full: the disk is full)" {
		t.Errorf("%q", FormatFailures(want))
	}
}
