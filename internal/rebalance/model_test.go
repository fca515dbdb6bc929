package rebalance

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// modelCluster models nodes that change the ring layout during network partitions and crashes. It has no
// clock and no data: it tracks only which node knows which layouts.
type modelCluster struct {
	*rapid.T

	nodes  []*modelNode // indexed by ID minus 1
	first  int          // number of initial members
	cuts   map[[2]kv.NodeID]bool
	named  map[kv.NodeID]bool // nodes that some request asked to take out of the cluster
	healed bool               // once set, no more faults are injected
	// nested is the current nesting depth of random test actions. To simulate concurrency, [modelNode.poll]
	// may run another action in the middle of its own.
	nested int
}

// maxNesting is the depth of nested random actions at which no further one starts.
const maxNesting = 3

// modelNode holds the ring layouts that one node knows, and handles them as a real node does.
type modelNode struct {
	*modelCluster
	ring.Member

	up, lost, gone bool
	view           ring.View
	prospect       ring.Prospect
}

func newModelCluster(t *rapid.T) *modelCluster {
	c := &modelCluster{T: t, cuts: make(map[[2]kv.NodeID]bool), named: make(map[kv.NodeID]bool)}
	c.first = 3 + c.drawInt("members", 3)
	var first []ring.Member
	for i := range c.first + 3 {
		name := fmt.Sprintf("n%d", i+1)
		d := &modelNode{modelCluster: c, up: true, Member: ring.Member{ID: idOf(name), Name: name, Address: name + ":8901", Weight: 1}}
		c.nodes = append(c.nodes, d)
		if i < c.first {
			first = append(first, d.Member)
		}
	}
	l, err := ring.Compute(ring.ClusterID{1}, 1, first, 8, nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range c.nodes {
		if d.view, err = d.view.With(l); err != nil {
			t.Fatal(err)
		}
	}
	return c
}

func (c *modelCluster) drawInt(what string, below int) int {
	return rapid.IntRange(0, below-1).Draw(c.T, what)
}

func (c *modelCluster) randomNode() *modelNode { return c.nodes[c.drawInt("node", len(c.nodes))] }

func (d *modelNode) canReach(o *modelNode) bool {
	return d.up && o.up && (d.healed || !d.cuts[[2]kv.NodeID{min(d.ID, o.ID), max(d.ID, o.ID)}])
}

// isActiveMember reports whether the node is in a ring layout that requests currently use.
func (d *modelNode) isActiveMember() bool {
	_, member := d.view.Ahead(ring.Prospect{Gone: d.prospect.Gone}).Member(d.ID)
	return member
}

func (d *modelNode) knownLayouts() (ring.View, ring.Prospect) {
	return d.view, d.prospect.Under(d.view)
}

// mergeProspect merges p, a proposed ring layout and a list of removed nodes, into the node's state. The node
// exits if it learns that it has been removed.
func (d *modelNode) mergeProspect(p ring.Prospect) {
	if !d.up {
		return
	}
	d.prospect = d.prospect.Under(d.view).Merge(p.Under(d.view))
	if d.prospect.IsGone(d.ID) {
		d.up, d.gone = false, true
	}
}

// setView replaces the node's active ring layouts with next. Members that are in none of the new layouts are
// marked as permanently removed.
func (d *modelNode) setView(next ring.View, err error) {
	if err != nil || !d.up || next.Newest() == nil {
		return
	}
	before := d.view
	d.view = next
	d.mergeProspect(ring.Prospect{Gone: DroppedMembers(before, next)})
}

func (d *modelNode) mergeState(from *modelNode) {
	v, p := from.knownLayouts()
	d.mergeProspect(p)
	if !d.view.Contains(v) && !d.prospect.Foreign(d.view, v, d.ID) {
		d.setView(d.prospect.Reconcile(d.view, v, d.ID, from.ID))
	}
	d.mergeProspect(p)
}

// syncWith makes two nodes exchange the ring layouts that they know. The reply may be lost.
func (d *modelNode) syncWith(o *modelNode) (Status, bool) {
	if !d.canReach(o) {
		return Status{}, false
	}
	if o.prospect.IsGone(d.ID) || d.prospect.IsGone(o.ID) { // a real node learns of its removal in the connection handshake
		gone := d
		if d.prospect.IsGone(o.ID) {
			gone = o
		}
		gone.mergeProspect(ring.Prospect{Gone: []kv.NodeID{gone.ID}})
		return Status{}, false
	}
	o.mergeState(d)
	if !d.healed && d.drawInt("lost answer", 8) == 0 {
		return Status{}, false
	}
	v, p := o.knownLayouts()
	d.mergeState(o)
	return Status{View: v.Digest(), PendingView: v.Ahead(p).Digest(), Registered: true, Synced: d.healed || d.drawInt("copies", 4) > 0}, true
}

// poll syncs with the members one at a time. Random other actions may happen in between.
func (d *modelNode) poll(members []ring.Member) map[kv.NodeID]Status {
	said := make(map[kv.NodeID]Status)
	for _, m := range members {
		if !d.healed && d.nested < maxNesting && d.drawInt("meanwhile", 6) == 0 {
			d.nested++
			d.randomAction()
			d.nested--
		}
		if status, replied := d.syncWith(d.nodes[m.ID-1]); replied {
			said[m.ID] = status
		}
	}
	return said
}

// runRebalancer models one iteration of the [Rebalancer].
func (d *modelNode) runRebalancer() {
	view, prospect := d.knownLayouts()
	pending := view.Ahead(prospect)
	if _, member := pending.Member(d.ID); !member || !d.up {
		return
	}
	s := Situation{View: view, Prospect: prospect}
	leader := s.chooseLeader(func(id kv.NodeID) bool { return d.canReach(d.nodes[id-1]) })
	switch {
	case leader == 0 || leader == d.ID && s.isIdle():
		return
	case leader != d.ID:
		d.syncWith(d.nodes[leader-1])
		return
	}
	s.Statuses = d.poll(pending.Members())
	if now, then := d.knownLayouts(); !d.up || now.Digest() != view.Digest() || !then.Equal(prospect) {
		return
	}
	switch step, _ := s.Next(); step {
	case Idle, Wait:
		return
	case Amend:
		if p, err := s.amendPlan(); err == nil {
			d.applyPlan(p)
		}
	case Join, Adopt, Retire:
		d.setView(s.applyStep(step, d.view))
	}
	d.poll(pending.Members())
}

// applyPlan models how a node carries out a plan.
func (d *modelNode) applyPlan(p Plan) {
	if p.Prospect.IsGone(d.ID) {
		return
	}
	next := p.Prospect.Proposed
	if p.ChangesView() {
		if !d.isActiveMember() {
			return
		}
		if next != nil {
			d.mergeProspect(ring.Prospect{Proposed: next})
		}
		view, err := p.NextView(d.view)
		if err != nil {
			d.withdrawProposal(next)
			return
		}
		d.setView(view, nil)
	}
	d.sendProposal(p)
}

func (d *modelNode) sendProposal(p Plan) {
	next := p.Prospect.Proposed
	first := p.Prospect
	if next != nil {
		first = ring.Prospect{Proposed: next, Pauses: first.Pauses}
	}
	members := slices.DeleteFunc(slices.Clone(d.view.Members()), func(m ring.Member) bool { return p.Prospect.IsGone(m.ID) })
	d.mergeProspect(first)
	agree := 0
	for _, status := range d.poll(members) {
		if status.PendingView == d.view.Ahead(d.prospect).Digest() {
			agree++
		}
	}
	if next != nil && 2*agree <= len(members) && !p.Minority {
		d.withdrawProposal(next)
		return
	}
	d.mergeProspect(p.Prospect)
	d.poll(members)
}

func (d *modelNode) withdrawProposal(proposed *ring.Layout) {
	if proposed != nil && d.isActiveMember() && !d.view.Knows(proposed.Hash()) {
		d.setView(d.view.Withdraw(proposed))
	}
}

// submit sends a change request to the node, and reports whether it was accepted.
func (d *modelNode) submit(o ChangeRequest) bool {
	if _, member := d.view.Member(d.ID); !d.up || !member {
		return false
	}
	all := make([]ring.Member, len(d.nodes))
	for i, n := range d.nodes {
		all[i] = n.Member
	}
	said := d.poll(all)
	k := ClusterState{N: 3}
	k.View, k.Prospect = d.knownLayouts()
	for _, m := range all {
		n := Node{Member: m, Connected: true} // so that no plan bypasses a member: only the simulation balances after its return
		if status, replied := said[m.ID]; replied {
			status.Free = gigabyte
			n.Status = &status
		}
		k.All = append(k.All, n)
	}
	plan, err := o.Plan(k)
	if err != nil {
		return false
	}
	d.Logf("%s: %s %v, %s", d.Name, o.Kind, o.Nodes, plan.Title)
	if o.Kind != KindJoin && o.Kind != KindSet {
		for _, name := range o.Nodes {
			d.named[idOf(name)] = true
		}
	}
	d.applyPlan(plan)
	return true
}

// randomAction performs one random action: a sync, a rebalancer step, a fault or a change request.
func (c *modelCluster) randomAction() {
	d, o := c.randomNode(), c.randomNode()
	switch c.drawInt("act", 12) {
	case 0, 1:
		d.syncWith(o)
	case 2, 3, 4, 5:
		d.runRebalancer()
	case 6:
		link := [2]kv.NodeID{min(d.ID, o.ID), max(d.ID, o.ID)}
		c.cuts[link] = d != o && !c.cuts[link]
	case 7:
		// A node may crash at any time, but restarts only between top-level actions. A nested action may have
		// interrupted the node's own work, which would otherwise continue after the restart as if the node
		// had never crashed.
		if d.up || c.nested == 0 {
			d.up = !d.up && !d.gone
			d.lost = d.lost && !d.up // a node that was declared lost may still come back
		}
	default:
		kinds := []Kind{KindJoin, KindLeave, KindRemove, KindReplace, KindSet, KindCancel, KindCancel, KindPause, KindResume}
		order := ChangeRequest{Kind: kinds[c.drawInt("order", len(kinds))]}
		switch order.Kind {
		case KindRemove:
			if slices.ContainsFunc(c.nodes, func(d *modelNode) bool { return d.lost }) {
				return // a majority of the members must survive
			}
			o.up, o.lost = false, true
			order.Nodes = []string{o.Name}
		case KindReplace:
			order.Nodes = []string{o.Name, c.randomNode().Name}
		case KindSet:
			weight := uint32(1 + c.drawInt("weight", 3))
			order.Nodes, order.Weight = []string{o.Name}, &weight
		case KindJoin, KindLeave:
			order.Nodes = []string{o.Name}
		case KindCancel, KindPause, KindResume:
		}
		d.submit(order)
	}
}

// mostRecentMember returns the running member that knows the newest ring layout.
func (c *modelCluster) mostRecentMember() (newest *modelNode) {
	for _, d := range c.nodes {
		if _, member := d.view.Member(d.ID); d.up && member && (newest == nil || d.view.Newest().Version() > newest.view.Newest().Version()) {
			newest = d
		}
	}
	if newest == nil && slices.ContainsFunc(c.nodes, func(d *modelNode) bool { return d.lost && d.isActiveMember() }) {
		c.Skip("the last member is lost")
	}
	if newest == nil {
		c.Fatalf("no member is left:%v", c)
	}
	return newest
}

// hasConverged reports whether no topology change is in progress and all members know the same ring layouts.
func (c *modelCluster) hasConverged() bool {
	newest := c.mostRecentMember()
	return len(newest.view.Active()) == 1 && !slices.ContainsFunc(newest.view.Members(), func(m ring.Member) bool {
		d := c.nodes[m.ID-1]
		v, p := d.knownLayouts()
		return !d.up || v.Digest() != newest.view.Digest() || v.Ahead(p).Digest() != v.Digest()
	})
}

// repeatRequests resubmits the operator requests that a stuck topology change needs in order to finish. The
// original requests may have reached only nodes that have since been lost or have exited.
func (d *modelNode) repeatRequests() {
	view, prospect := d.knownLayouts()
	if prospect.Paused() {
		d.submit(ChangeRequest{Kind: KindResume, Minority: true})
	}
	for _, m := range view.Ahead(prospect).Members() {
		if o := d.nodes[m.ID-1]; o.lost || o.gone && int(o.ID) > d.first {
			if !d.submit(ChangeRequest{Kind: KindRemove, Nodes: []string{m.Name}, Minority: true}) {
				// The cluster refuses to remove a node if all other members are leaving, because no member
				// would remain. Cancel their departure, so that the next attempt can succeed.
				d.submit(ChangeRequest{Kind: KindCancel, Minority: true})
			}
			return
		}
	}
}

func (c *modelCluster) String() string {
	var b strings.Builder
	for _, d := range c.nodes {
		v, p := d.knownLayouts()
		fmt.Fprintf(&b, "\n%s up %v lost %v gone %v; knows gone %v, layouts", d.Name, d.up, d.lost, d.gone, p.Gone)
		for _, l := range v.Ahead(p).Active() {
			fmt.Fprintf(&b, " %d:", l.Version())
			for _, m := range l.Members() {
				b.WriteString(" " + m.Name)
			}
			if l == p.Proposed {
				b.WriteString(" (proposed)")
			}
		}
	}
	return b.String()
}

// For any sequence of change requests and lost messages, the change completes once the faults stop, and no
// node is dropped unless an operator requested it.
func TestEveryChangeEnds(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		c := newModelCluster(t)
		t.Repeat(map[string]func(*rapid.T){"act": func(*rapid.T) { c.randomAction() }})
		c.healAndCheck()
	})
}

// The smaller side of a network partition has proposed to remove the larger side, which has removed some or all of the
// smaller side's nodes. The larger side then receives that proposal, and must neither follow it nor wait for it.
func TestProposalOfRemovedSideIsReplaced(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		c := newModelCluster(t)
		small := rapid.Permutation(c.nodes[:c.first]).Draw(t, "order")[:(c.first-1)/2]
		members := make([]ring.Member, 0, len(small))
		var received ring.Prospect
		for i, d := range small {
			if members = append(members, d.Member); i == 0 || c.drawInt("removed", 2) == 0 {
				received, c.named[d.ID] = received.Merge(ring.Prospect{Gone: []kv.NodeID{d.ID}}), true
			}
		}
		var err error
		if received.Proposed, err = small[0].view.Succeed(members); err != nil {
			t.Fatal(err)
		}
		for _, d := range c.nodes {
			d.mergeProspect(received)
		}
		for range c.drawInt("steps before healing", 30) {
			d, o := c.randomNode(), c.randomNode()
			c.cuts[[2]kv.NodeID{min(d.ID, o.ID), max(d.ID, o.ID)}] = d != o
			d.runRebalancer()
			c.randomAction()
		}
		c.healAndCheck()
	})
}

// A member withdraws its proposal, and loses its disk when only a node outside the cluster knows of the withdrawal. The
// members complete the change. That node must still be able to join.
func TestWithdrawalThatOnlyANonMemberKnows(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		c := newModelCluster(t)
		order := rapid.Permutation(c.nodes[:c.first]).Draw(t, "order")
		wiped, other, joiner, outsider := order[0], order[1], c.nodes[c.first], c.nodes[c.first+1]
		proposed, err := wiped.view.Succeed(append(slices.Clone(wiped.view.Members()), joiner.Member))
		if err != nil {
			t.Fatal(err)
		}
		other.mergeProspect(ring.Prospect{Proposed: proposed})
		wiped.withdrawProposal(proposed)
		outsider.mergeState(wiped)
		wiped.view, outsider.up, outsider.lost = other.view, false, true
		for _, d := range c.nodes {
			d.syncWith(other)
		}
		c.healAndCheck()
		outsider.up, outsider.lost = true, false
		if !other.submit(ChangeRequest{Kind: KindJoin, Nodes: []string{outsider.Name}}) {
			t.Fatalf("the join was refused:%v", c)
		}
		c.healAndCheck()
		if !outsider.isActiveMember() {
			t.Fatalf("%s has not joined:%v", outsider.Name, c)
		}
	})
}

// healAndCheck ends all faults, and requires that the change finishes without dropping a node that no request has named.
func (c *modelCluster) healAndCheck() {
	c.healed = true
	for _, d := range c.nodes {
		d.up = !d.gone && !d.lost
	}
	for round := 0; !c.hasConverged(); round++ {
		if round == 100 {
			c.Fatalf("the change did not finish:%v", c)
		}
		for i, d := range c.nodes {
			d.runRebalancer()
			d.syncWith(c.nodes[(i+round)%len(c.nodes)]) // simulates gossip between the nodes
		}
		if round%10 == 9 {
			c.mostRecentMember().repeatRequests()
		}
	}
	for _, d := range c.nodes[:c.first] {
		if d.gone && !c.named[d.ID] {
			c.Fatalf("%s is gone, although no request named it:%v", d.Name, c)
		}
	}
}
