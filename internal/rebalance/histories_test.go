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

// modelCluster models nodes that change their layout during network partitions and crashes. It has no clock
// and no data: it tracks only which node knows which layouts.
type council struct {
	*rapid.T

	nodes  []*delegate // indexed by ID minus 1
	first  int         // number of initial members
	cuts   map[[2]kv.NodeID]bool
	named  map[kv.NodeID]bool // nodes that some request asked to take out of the cluster
	healed bool               // once set, no more faults are injected
	nested int                // nesting depth of concurrent actions
}

// modelNode holds one node's layouts and mirrors how a real node handles them.
type delegate struct {
	*council
	ring.Member

	up, lost, gone bool
	view           ring.View
	prospect       ring.Prospect
}

func assemble(t *rapid.T) *council {
	c := &council{T: t, cuts: make(map[[2]kv.NodeID]bool), named: make(map[kv.NodeID]bool)}
	c.first = 3 + c.draw("members", 3)
	var first []ring.Member
	for i := range c.first + 3 {
		name := fmt.Sprintf("n%d", i+1)
		d := &delegate{council: c, up: true, Member: ring.Member{ID: idOf(name), Name: name, Address: name + ":8901", Weight: 1}}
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

func (c *council) draw(what string, below int) int { return rapid.IntRange(0, below-1).Draw(c.T, what) }

func (c *council) anyone() *delegate { return c.nodes[c.draw("node", len(c.nodes))] }

func (d *delegate) reaches(o *delegate) bool {
	return d.up && o.up && (d.healed || !d.cuts[[2]kv.NodeID{min(d.ID, o.ID), max(d.ID, o.ID)}])
}

// isActiveMember reports whether the node is a member of an active layout.
func (d *delegate) counts() bool {
	_, member := d.view.Ahead(ring.Prospect{Gone: d.prospect.Gone}).Member(d.ID)
	return member
}

func (d *delegate) known() (ring.View, ring.Prospect) { return d.view, d.prospect.Under(d.view) }

// mergeProspect merges p into the node's pending layout. The node exits if it learns that it is gone.
func (d *delegate) note(p ring.Prospect) {
	if !d.up {
		return
	}
	d.prospect = d.prospect.Under(d.view).Merge(p.Under(d.view))
	if d.prospect.IsGone(d.ID) {
		d.up, d.gone = false, true
	}
}

// setView switches the node to another view, and marks members that are in none of its layouts as gone.
func (d *delegate) become(next ring.View, err error) {
	if err != nil || !d.up || next.Newest() == nil {
		return
	}
	before := d.view
	d.view = next
	d.note(ring.Prospect{Gone: Dropped(before, next)})
}

func (d *delegate) learn(v ring.View, p ring.Prospect) {
	d.note(p)
	if !d.view.Contains(v) && !d.prospect.Foreign(d.view, v, d.ID) {
		d.become(d.view.Merge(v))
	}
	d.note(p)
}

// syncWith exchanges layouts between two nodes. The reply may be lost.
func (d *delegate) consult(o *delegate) (Status, bool) {
	if !d.reaches(o) {
		return Status{}, false
	}
	if o.prospect.IsGone(d.ID) || d.prospect.IsGone(o.ID) { // the connection handshake reports this
		gone := d
		if d.prospect.IsGone(o.ID) {
			gone = o
		}
		gone.note(ring.Prospect{Gone: []kv.NodeID{gone.ID}})
		return Status{}, false
	}
	o.learn(d.known())
	if !d.healed && d.draw("lost answer", 8) == 0 {
		return Status{}, false
	}
	v, p := o.known()
	d.learn(v, p)
	return Status{View: v.Digest(), Ahead: v.Ahead(p).Digest(), Settled: true, Synced: d.healed || d.draw("copies", 4) > 0}, true
}

// poll syncs with the members one at a time. Random other actions may happen in between.
func (d *delegate) ask(members []ring.Member) map[kv.NodeID]Status {
	said := make(map[kv.NodeID]Status)
	for _, m := range members {
		if !d.healed && d.nested < 3 && d.draw("meanwhile", 6) == 0 {
			d.nested++
			d.act()
			d.nested--
		}
		if status, answered := d.consult(d.nodes[m.ID-1]); answered {
			said[m.ID] = status
		}
	}
	return said
}

// runRebalancer models one iteration of the [Rebalancer].
func (d *delegate) turn() {
	view, prospect := d.known()
	ahead := view.Ahead(prospect)
	if _, member := ahead.Member(d.ID); !member || !d.up {
		return
	}
	leader := Leader(ahead.Newest().Members(), func(id kv.NodeID) bool { return !prospect.IsGone(id) && d.reaches(d.nodes[id-1]) })
	s := Situation{View: view, Prospect: prospect}
	switch {
	case leader == 0 || leader == d.ID && s.rests():
		return
	case leader != d.ID:
		d.consult(d.nodes[leader-1])
		return
	}
	s.Said = d.ask(ahead.Members())
	if now, then := d.known(); !d.up || now.Digest() != view.Digest() || !then.Equal(prospect) {
		return
	}
	switch step, _ := s.Next(); step {
	case Rest, Wait:
		return
	case Amend:
		if p, err := s.amended(); err == nil {
			d.carry(p)
		}
	case Join, Adopt, Retire:
		d.become(s.apply(step, d.view))
	}
	d.ask(ahead.Members())
}

// applyPlan models how a node carries out a plan.
func (d *delegate) carry(p Plan) {
	if p.Prospect.IsGone(d.ID) {
		return
	}
	next := p.Prospect.Proposed
	if p.Views() {
		if !d.counts() {
			return
		}
		if next != nil {
			d.note(ring.Prospect{Proposed: next})
		}
		view, err := p.Enact(d.view)
		if err != nil {
			d.withdraw(next)
			return
		}
		d.become(view, nil)
	}
	d.propose(p)
}

func (d *delegate) propose(p Plan) {
	next := p.Prospect.Proposed
	first := p.Prospect
	if next != nil {
		first = ring.Prospect{Proposed: next, Pauses: first.Pauses}
	}
	members := slices.DeleteFunc(slices.Clone(d.view.Members()), func(m ring.Member) bool { return p.Prospect.IsGone(m.ID) })
	d.note(first)
	agree := 0
	for _, status := range d.ask(members) {
		if status.Ahead == d.view.Ahead(d.prospect).Digest() {
			agree++
		}
	}
	if next != nil && 2*agree <= len(members) && !p.Minority {
		d.withdraw(next)
		return
	}
	d.note(p.Prospect)
	d.ask(members)
}

func (d *delegate) withdraw(proposed *ring.Layout) {
	if proposed != nil && d.counts() && !d.view.Knows(proposed.Hash()) {
		d.become(d.view.Withdraw(proposed))
	}
}

// submit sends a change request to the node, and reports whether it was accepted.
func (d *delegate) order(o Order) bool {
	if _, member := d.view.Member(d.ID); !d.up || !member {
		return false
	}
	all := make([]ring.Member, len(d.nodes))
	for i, n := range d.nodes {
		all[i] = n.Member
	}
	said := d.ask(all)
	k := Known{N: 3}
	k.View, k.Prospect = d.known()
	for _, m := range all {
		n := Node{Member: m}
		if status, answered := said[m.ID]; answered {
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
	if o.Kind != OrderJoin && o.Kind != OrderSet {
		for _, name := range o.Nodes {
			d.named[idOf(name)] = true
		}
	}
	d.carry(plan)
	return true
}

// randomAction performs one random action: a sync, a rebalancer step, a fault or a change request.
func (c *council) act() {
	d, o := c.anyone(), c.anyone()
	switch c.draw("act", 12) {
	case 0, 1:
		d.consult(o)
	case 2, 3, 4, 5:
		d.turn()
	case 6:
		link := [2]kv.NodeID{min(d.ID, o.ID), max(d.ID, o.ID)}
		c.cuts[link] = d != o && !c.cuts[link]
	case 7:
		if d.up || c.nested == 0 { // work interrupted by a crash must not continue after a restart
			d.up = !d.up && !d.gone
			d.lost = d.lost && !d.up // a node that was declared lost may still come back
		}
	default:
		kinds := []Kind{OrderJoin, OrderLeave, OrderRemove, OrderReplace, OrderSet, OrderCancel, OrderCancel, OrderPause, OrderResume}
		order := Order{Kind: kinds[c.draw("order", len(kinds))]}
		switch order.Kind {
		case OrderRemove:
			if slices.ContainsFunc(c.nodes, func(d *delegate) bool { return d.lost }) {
				return // a majority of the members must survive
			}
			o.up, o.lost = false, true
			order.Nodes = []string{o.Name}
		case OrderReplace:
			order.Nodes = []string{o.Name, c.anyone().Name}
		case OrderSet:
			weight := uint32(1 + c.draw("weight", 3))
			order.Nodes, order.Weight = []string{o.Name}, &weight
		case OrderJoin, OrderLeave:
			order.Nodes = []string{o.Name}
		case OrderCancel, OrderPause, OrderResume:
		}
		d.order(order)
	}
}

// mostRecentMember returns the running member that knows the newest layout.
func (c *council) newest() (newest *delegate) {
	for _, d := range c.nodes {
		if _, member := d.view.Member(d.ID); d.up && member && (newest == nil || d.view.Newest().Version() > newest.view.Newest().Version()) {
			newest = d
		}
	}
	if newest == nil && slices.ContainsFunc(c.nodes, func(d *delegate) bool { return d.lost && d.counts() }) {
		c.Skip("the last member is lost")
	}
	if newest == nil {
		c.Fatalf("no member is left:%v", c)
	}
	return newest
}

// hasConverged reports whether no change is in progress and all members know the same layouts.
func (c *council) concluded() bool {
	newest := c.newest()
	return len(newest.view.Active()) == 1 && !slices.ContainsFunc(newest.view.Members(), func(m ring.Member) bool {
		d := c.nodes[m.ID-1]
		v, p := d.known()
		return !d.up || v.Digest() != newest.view.Digest() || v.Ahead(p).Digest() != v.Digest()
	})
}

// repeatRequests repeats the change requests without which a change would wait forever. The originals may
// have reached only nodes that have since been lost or have exited.
func (d *delegate) insist() {
	view, prospect := d.known()
	if prospect.Paused() {
		d.order(Order{Kind: OrderResume, Minority: true})
	}
	for _, m := range view.Ahead(prospect).Members() {
		if o := d.nodes[m.ID-1]; o.lost || o.gone && int(o.ID) > d.first {
			if !d.order(Order{Kind: OrderRemove, Nodes: []string{m.Name}, Minority: true}) {
				d.order(Order{Kind: OrderCancel, Minority: true}) // the removal was refused because all other members are leaving
			}
			return
		}
	}
}

func (c *council) String() string {
	var b strings.Builder
	for _, d := range c.nodes {
		v, p := d.known()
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
		c := assemble(t)
		t.Repeat(map[string]func(*rapid.T){"act": func(*rapid.T) { c.act() }})
		c.healed = true
		for _, d := range c.nodes {
			d.up = !d.gone && !d.lost
		}
		for round := 0; !c.concluded(); round++ {
			if round == 100 {
				t.Fatalf("the change goes on:%v", c)
			}
			for i, d := range c.nodes {
				d.turn()
				d.consult(c.nodes[(i+round)%len(c.nodes)]) // stands in for gossip
			}
			if round%10 == 9 {
				c.newest().insist()
			}
		}
		for _, d := range c.nodes[:c.first] {
			if d.gone && !c.named[d.ID] {
				t.Fatalf("%s is gone, and nobody ordered it:%v", d.Name, c)
			}
		}
	})
}
