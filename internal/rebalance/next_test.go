package rebalance

import (
	"slices"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// allReady returns a situation in which every member of the pending view has replied and is ready.
func ready(k Known) Situation {
	s := Situation{View: k.View, Prospect: k.Prospect, Said: make(map[kv.NodeID]Status)}
	ahead := k.View.Ahead(k.Prospect)
	for _, m := range ahead.Members() {
		s.Said[m.ID] = Status{View: k.View.Digest(), Ahead: ahead.Digest(), Settled: true, Synced: true}
	}
	return s
}

// withStatus returns the situation with one node's status modified by differ.
func (s Situation) with(node string, differ func(*Status)) Situation {
	said := s.Said[idOf(node)]
	differ(&said)
	s.Said[idOf(node)] = said
	return s
}

func TestNext(t *testing.T) {
	still := known(t, "n1 n2 n3", "n4")
	joining := still.obeyed(t, order(OrderJoin, "n4"))
	joined := joining.adopted(t)
	paused := joining.obeyed(t, order(OrderPause))
	leaving := known(t, "n1 n2 n3 n4", "").obeyed(t, order(OrderLeave, "n4"))
	left := leaving.adopted(t)
	silent := ready(joined)
	delete(silent.Said, idOf("n2"))

	for _, c := range []struct {
		name string
		s    Situation
		want Step
		who  string
		why  Reason
	}{
		{"nothing is under way", ready(still), Rest, "", 0},
		{"the newcomer has its share", ready(joining), Adopt, "", 0},
		{"the newcomer copies", ready(joining).with("n4", func(s *Status) { s.Synced = false }), Wait, "n4", Copying},
		{"a member does not know of the proposal", ready(joining).with("n2", func(s *Status) { s.Ahead = s.View }), Wait, "n2", Differs},
		{"a member has just started", ready(joining).with("n3", func(s *Status) { s.Settled = false }), Wait, "n3", Unsettled},
		{"an operator paused it", ready(paused), Wait, "", Paused},
		{"all have merged under the new layout", ready(joined), Retire, "", 0},
		{"an old owner merges", ready(joined).with("n1", func(s *Status) { s.Synced = false }), Wait, "n1", Copying},
		{"an old owner has not heard of the new layout", ready(joined).with("n1", func(s *Status) { s.View++ }), Wait, "n1", Differs},
		{"an old owner is silent", silent, Wait, "n2", Silent},
		{"who is to leave hands over first", ready(leaving).with("n4", func(s *Status) { s.Owed = 7 }), Wait, "n4", Owing},
		{"who leaves has to hand over", ready(left).with("n4", func(s *Status) { s.Owed = 7 }), Wait, "n4", Owing},
		{"who stays may owe", ready(left).with("n3", func(s *Status) { s.Owed = 7 }), Retire, "", 0},
	} {
		step, waits := c.s.Next()
		var want []Obstacle
		if c.who != "" {
			want = []Obstacle{{Node: idOf(c.who), Reason: c.why}}
		} else if c.want == Wait {
			want = []Obstacle{{Reason: c.why}}
		}
		if step != c.want || !slices.Equal(waits, want) {
			t.Errorf("%s: %v for %v, want %v for %v", c.name, step, waits, c.want, want)
		}
	}
}

func TestApply(t *testing.T) {
	joining := known(t, "n1 n2 n3", "n4").obeyed(t, order(OrderJoin, "n4"))
	s := ready(joining)
	adopted, err := s.apply(Adopt, joining.View)
	if err != nil || len(adopted.Active()) != 2 || adopted.Newest() != joining.Prospect.Proposed {
		t.Fatalf("adopted %d layouts, %v", len(adopted.Active()), err)
	}
	if _, err := s.apply(Adopt, adopted); err == nil {
		t.Error("a step was taken under another view than it was decided for")
	}
	retired, err := Situation{View: adopted}.apply(Retire, adopted)
	if err != nil || len(retired.Active()) != 1 || retired.Newest() != adopted.Newest() {
		t.Fatalf("%d layouts stay, %v", len(retired.Active()), err)
	}
	if dropped := Dropped(adopted, retired); len(dropped) > 0 {
		t.Errorf("a join dropped %v", dropped)
	}
}

// Both sides of a network partition changed the layout: one added n5, and the other added n6 and dropped n2.
func TestJoinOfTwoHeads(t *testing.T) {
	k := known(t, "n1 n2 n3 n4", "n5 n6")
	one := k.obeyed(t, order(OrderJoin, "n5")).adopted(t)
	two, err := k.View.Succeed([]ring.Member{k.of("n1").Member, k.of("n3").Member, k.of("n4").Member, k.of("n6").Member})
	if err != nil {
		t.Fatal(err)
	}
	both, err := one.View.With(two)
	if err != nil {
		t.Fatal(err)
	}
	s := Situation{View: both}
	step, _ := s.Next()
	if step != Join {
		t.Fatalf("next is %v", step)
	}
	merged, err := s.apply(step, both)
	if err != nil {
		t.Fatal(err)
	}
	members := merged.Newest().Members()
	names := make([]string, 0, len(members))
	for _, m := range members {
		names = append(names, m.Name)
	}
	slices.Sort(names)
	if want := []string{"n1", "n3", "n4", "n5", "n6"}; !slices.Equal(names, want) {
		t.Errorf("members %v, want %v", names, want)
	}
	if len(merged.Heads()) != 1 {
		t.Errorf("%d heads after the merge", len(merged.Heads()))
	}
}

// A change is canceled concurrently with its last step, in which n4 leaves.
func TestCancelComesTooLate(t *testing.T) {
	left := known(t, "n1 n2 n3 n4", "").obeyed(t, order(OrderLeave, "n4")).adopted(t)
	retired, err := Retired(left.View)
	if err != nil {
		t.Fatal(err)
	}
	both, err := left.obeyed(t, order(OrderCancel)).View.Merge(retired)
	if err != nil {
		t.Fatal(err)
	}
	k := Known{View: both, Prospect: ring.Prospect{Gone: []kv.NodeID{idOf("n4")}}}
	s := ready(k)
	step, _ := s.Next()
	if step != Join {
		t.Fatalf("next is %v: then all owners of a key may be gone", step)
	}
	if k.View, err = s.apply(step, both); err != nil {
		t.Fatal(err)
	}
	if _, member := k.View.Newest().Member(idOf("n4")); member || len(k.View.Newest().Members()) != 3 {
		t.Errorf("members %v", k.View.Newest().Members())
	}
	if step, _ := ready(k).Next(); step != Retire {
		t.Errorf("then it is %v", step)
	}
}

// If half of the members are gone, only the remaining ones have to agree on a layout without them.
func TestHalfOfTheMembersAreGone(t *testing.T) {
	gone := []kv.NodeID{idOf("n1"), idOf("n2")}
	s := Situation{View: known(t, "n1 n2 n3 n4", "").View, Prospect: ring.Prospect{Gone: gone}}
	if step, _ := s.Next(); step != Amend {
		t.Fatalf("next is %v", step)
	}
	p, err := s.amended()
	if err != nil || len(p.Prospect.Proposed.Members()) != 2 || !slices.Equal(p.Prospect.Gone, gone) {
		t.Errorf("%v are counted, %v", p.Prospect.Gone, err)
	}
}

// An operator cancels while n1 is leaving and n4 is lost. n1 must stay a member throughout.
func TestCancelKeepsWhoWasLeaving(t *testing.T) {
	k := known(t, "n1 n2 n3 n4", "").obeyed(t, order(OrderLeave, "n1")).adopted(t)
	k = k.obeyed(t, order(OrderRemove, "n4")).obeyed(t, order(OrderCancel))
	if step, waits := ready(k).Next(); step != Adopt {
		t.Fatalf("next is %v for %v", step, waits)
	}
	if !ready(k).ready(idOf("n1")) {
		t.Error("the change waits for n1")
	}
	k = k.adopted(t)
	if step, _ := ready(k).Next(); step != Retire {
		t.Fatalf("then it is %v", step)
	}
	next, err := Retired(k.View)
	if err != nil || !slices.Equal(Dropped(k.View, next), []kv.NodeID{idOf("n4")}) {
		t.Errorf("%v are dropped, %v", Dropped(k.View, next), err)
	}
}

// A plan that withdraws a proposal fails if that proposal has meanwhile become the only layout.
func TestWithdrawnTooLate(t *testing.T) {
	joining := known(t, "n1 n2 n3", "n4").obeyed(t, order(OrderJoin, "n4"))
	plan, err := order(OrderCancel).Plan(joining)
	if err != nil || !plan.Views() {
		t.Fatalf("%+v, %v", plan, err)
	}
	if v, err := plan.Enact(joining.View); err != nil || v.Newest().Version() != 1 {
		t.Errorf("in time: layout %d, %v", v.Newest().Version(), err)
	}
	joined, err := Retired(joining.adopted(t).View)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := plan.Enact(joined); err == nil {
		t.Error("no layout is left")
	}
}
