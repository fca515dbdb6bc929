package rebalance

import (
	"slices"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// allReady returns a Situation in which every current and joining member has replied and is ready for the
// next step.
func allReady(k ClusterState) Situation {
	s := Situation{View: k.View, Prospect: k.Prospect, Statuses: make(map[kv.NodeID]Status)}
	pending := k.View.Ahead(k.Prospect)
	for _, m := range pending.Members() {
		s.Statuses[m.ID] = Status{View: k.View.Digest(), PendingView: pending.Digest(), Registered: true, Synced: true}
	}
	return s
}

// withStatus applies the callback to the status of the named node, and returns s.
func (s Situation) withStatus(node string, differ func(*Status)) Situation {
	said := s.Statuses[idOf(node)]
	differ(&said)
	s.Statuses[idOf(node)] = said
	return s
}

func TestNext(t *testing.T) {
	stalled := newState(t, "n1 n2 n3", "n4")
	joining := stalled.afterRequest(t, newRequest(KindJoin, "n4"))
	joined := joining.afterAdoption(t)
	paused := joining.afterRequest(t, newRequest(KindPause))
	leaving := newState(t, "n1 n2 n3 n4", "").afterRequest(t, newRequest(KindLeave, "n4"))
	left := leaving.afterAdoption(t)
	silent := allReady(joined)
	delete(silent.Statuses, idOf("n2"))

	for _, c := range []struct {
		name string
		s    Situation
		want Step
		who  string
		why  Reason
	}{
		{"no change in progress", allReady(stalled), Idle, "", 0},
		{"the new node has copied its data", allReady(joining), Adopt, "", 0},
		{
			"the new node is still copying", allReady(joining).withStatus("n4", func(s *Status) { s.Synced = false }), Wait,
			"n4", ReasonCopying,
		},
		{
			"a member does not know of the proposal", allReady(joining).withStatus("n2", func(s *Status) { s.PendingView = s.View }),
			Wait, "n2", ReasonOtherView,
		},
		{
			"a member has just started", allReady(joining).withStatus("n3", func(s *Status) { s.Registered = false }), Wait, "n3",
			ReasonUnregistered,
		},
		{"an operator paused it", allReady(paused), Wait, "", ReasonPaused},
		{"all members have caught up", allReady(joined), Retire, "", 0},
		{
			"an old replica is still merging", allReady(joined).withStatus("n1", func(s *Status) { s.Synced = false }), Wait,
			"n1", ReasonCopying,
		},
		{
			"an old replica does not know the new layout", allReady(joined).withStatus("n1", func(s *Status) { s.View++ }),
			Wait, "n1", ReasonOtherView,
		},
		{"an old replica does not respond", silent, Wait, "n2", ReasonUnreachable},
		{
			"a leaving member hands off before adoption", allReady(leaving).withStatus("n4", func(s *Status) { s.ToHandOff = 7 }),
			Wait, "n4", ReasonHandoff,
		},
		{
			"a leaving member hands off before retirement", allReady(left).withStatus("n4", func(s *Status) { s.ToHandOff = 7 }),
			Wait, "n4", ReasonHandoff,
		},
		{
			"a remaining member may keep fallback records", allReady(left).withStatus("n3", func(s *Status) { s.ToHandOff = 7 }),
			Retire, "", 0,
		},
	} {
		step, blockers := c.s.Next()
		var want []Blocker
		if c.who != "" {
			want = []Blocker{{Node: idOf(c.who), Reason: c.why}}
		} else if c.want == Wait {
			want = []Blocker{{Reason: c.why}}
		}
		if step != c.want || !slices.Equal(blockers, want) {
			t.Errorf("%s: %v for %v, want %v for %v", c.name, step, blockers, c.want, want)
		}
	}
}

// During a network partition, n4 and n5 propose a layout of their own, and the other three remove n4. Those three would
// never adopt the proposal, so one of them must replace it.
func TestRemovedSidesProposalIsAmended(t *testing.T) {
	k := newState(t, "n1 n2 n3 n4 n5", "")
	proposed, err := k.View.Succeed([]ring.Member{k.nodeNamed("n4").Member, k.nodeNamed("n5").Member})
	if err != nil {
		t.Fatal(err)
	}
	k.Prospect = ring.Prospect{Proposed: proposed, Gone: []kv.NodeID{idOf("n4")}}
	s := allReady(k)
	if step, _ := s.Next(); step != Amend {
		t.Errorf("the next step is %v, want %v", step, Amend)
	}
	if leader := s.chooseLeader(func(id kv.NodeID) bool { return id == idOf("n1") }); leader != idOf("n1") {
		t.Errorf("the leader is %v, want n1, which is the only live member", leader)
	}
}

func TestApply(t *testing.T) {
	joining := newState(t, "n1 n2 n3", "n4").afterRequest(t, newRequest(KindJoin, "n4"))
	s := allReady(joining)
	adopted, err := s.applyStep(Adopt, joining.View)
	if err != nil || len(adopted.Active()) != 2 || adopted.Newest() != joining.Prospect.Proposed {
		t.Fatalf("adopted %d layouts, %v", len(adopted.Active()), err)
	}
	if _, err := s.applyStep(Adopt, adopted); err == nil {
		t.Error("a step was applied to a different view than it was chosen for")
	}
	retired, err := Situation{View: adopted}.applyStep(Retire, adopted)
	if err != nil || len(retired.Active()) != 1 || retired.Newest() != adopted.Newest() {
		t.Fatalf("%d layouts stay, %v", len(retired.Active()), err)
	}
	if dropped := DroppedMembers(adopted, retired); len(dropped) > 0 {
		t.Errorf("a join dropped %v", dropped)
	}
}

// Both sides of a network partition changed the ring layout: one added n5, and the other added n6 and dropped
// n2. The merged layout must contain all these changes.
func TestJoinOfTwoHeads(t *testing.T) {
	k := newState(t, "n1 n2 n3 n4", "n5 n6")
	one := k.afterRequest(t, newRequest(KindJoin, "n5")).afterAdoption(t)
	two, err := k.View.Succeed([]ring.Member{
		k.nodeNamed("n1").Member, k.nodeNamed("n3").Member, k.nodeNamed("n4").Member, k.nodeNamed("n6").Member,
	})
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
		t.Fatalf("next step is %v", step)
	}
	merged, err := s.applyStep(step, both)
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

// An operator cancels the departure of n4 concurrently with its last step. The cancel comes too late, so n4
// must stay out.
func TestCancelComesTooLate(t *testing.T) {
	left := newState(t, "n1 n2 n3 n4", "").afterRequest(t, newRequest(KindLeave, "n4")).afterAdoption(t)
	retired, err := RetireOlder(left.View)
	if err != nil {
		t.Fatal(err)
	}
	both, err := left.afterRequest(t, newRequest(KindCancel)).View.Merge(retired)
	if err != nil {
		t.Fatal(err)
	}
	k := ClusterState{View: both, Prospect: ring.Prospect{Gone: []kv.NodeID{idOf("n4")}}}
	s := allReady(k)
	step, _ := s.Next()
	if step != Join {
		t.Fatalf("next step is %v, want join: all replicas of a key may be gone", step)
	}
	if k.View, err = s.applyStep(step, both); err != nil {
		t.Fatal(err)
	}
	if _, member := k.View.Newest().Member(idOf("n4")); member || len(k.View.Newest().Members()) != 3 {
		t.Errorf("members %v", k.View.Newest().Members())
	}
	if step, _ := allReady(k).Next(); step != Retire {
		t.Errorf("the following step is %v, want retire", step)
	}
}

// If half of the members are permanently removed, only the remaining ones have to agree on a ring layout
// without them.
func TestHalfOfTheMembersAreGone(t *testing.T) {
	gone := []kv.NodeID{idOf("n1"), idOf("n2")}
	s := Situation{View: newState(t, "n1 n2 n3 n4", "").View, Prospect: ring.Prospect{Gone: gone}}
	if step, _ := s.Next(); step != Amend {
		t.Fatalf("next step is %v", step)
	}
	p, err := s.amendPlan()
	if err != nil || len(p.Prospect.Proposed.Members()) != 2 || !slices.Equal(p.Prospect.Gone, gone) {
		t.Errorf("gone nodes in the plan: %v, error: %v", p.Prospect.Gone, err)
	}
}

// An operator lets n1 leave, removes the failed node n4, and then cancels n1's departure. n1 must stay a
// member throughout.
func TestCancelKeepsLeavingMember(t *testing.T) {
	k := newState(t, "n1 n2 n3 n4", "").afterRequest(t, newRequest(KindLeave, "n1")).afterAdoption(t)
	k = k.afterRequest(t, newRequest(KindRemove, "n4")).afterRequest(t, newRequest(KindCancel))
	if step, blockers := allReady(k).Next(); step != Adopt {
		t.Fatalf("next is %v for %v", step, blockers)
	}
	if !allReady(k).isReady(idOf("n1")) {
		t.Error("the change waits for n1")
	}
	k = k.afterAdoption(t)
	if step, _ := allReady(k).Next(); step != Retire {
		t.Fatalf("the following step is %v, want retire", step)
	}
	next, err := RetireOlder(k.View)
	if err != nil || !slices.Equal(DroppedMembers(k.View, next), []kv.NodeID{idOf("n4")}) {
		t.Errorf("%v are dropped, %v", DroppedMembers(k.View, next), err)
	}
}

// An operator cancels a join, but the join completes before the cancellation is applied. The cancellation
// must then fail, because it would withdraw the only active ring layout.
func TestWithdrawnTooLate(t *testing.T) {
	joining := newState(t, "n1 n2 n3", "n4").afterRequest(t, newRequest(KindJoin, "n4"))
	plan, err := newRequest(KindCancel).Plan(joining)
	if err != nil || !plan.ChangesView() {
		t.Fatalf("%+v, %v", plan, err)
	}
	if v, err := plan.NextView(joining.View); err != nil || v.Newest().Version() != 1 {
		t.Errorf("in time: layout %d, %v", v.Newest().Version(), err)
	}
	joined, err := RetireOlder(joining.afterAdoption(t).View)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := plan.NextView(joined); err == nil {
		t.Error("withdrawing the only layout succeeded, want an error")
	}
}
