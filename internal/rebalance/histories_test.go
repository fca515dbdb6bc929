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

// council is nodes that change their layout while some do not hear others, or crash. No time
// passes and nobody holds data: what a history is about is who knows what when.
type council struct {
	*rapid.T

	nodes  []*delegate // by id, from 1
	first  int         // how many of them are members at first
	cuts   map[[2]kv.NodeID]bool
	named  map[kv.NodeID]bool // who was to leave the layout, by any order
	healed bool               // from then on all goes well
	nested int                // how many things are under way at this moment
}

// delegate is what one node knows, and does with it in production.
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

// counts reports whether the node is a member of a layout in force.
func (d *delegate) counts() bool {
	_, member := d.view.Ahead(ring.Prospect{Gone: d.prospect.Gone}).Member(d.ID)
	return member
}

func (d *delegate) known() (ring.View, ring.Prospect) { return d.view, d.prospect.Under(d.view) }

// note learns of a prospect. Who is gone ends.
func (d *delegate) note(p ring.Prospect) {
	if !d.up {
		return
	}
	d.prospect = d.prospect.Under(d.view).Merge(p.Under(d.view))
	if d.prospect.IsGone(d.ID) {
		d.up, d.gone = false, true
	}
}

// become goes by another view. Whoever is in no layout any more is gone.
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

// consult makes two nodes know the same, unless the answer is lost.
func (d *delegate) consult(o *delegate) (Status, bool) {
	if !d.reaches(o) {
		return Status{}, false
	}
	if o.prospect.IsGone(d.ID) || d.prospect.IsGone(o.ID) { // the handshake says so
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

// ask consults members one after the other. Other things happen meanwhile.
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

// turn is that of the steward.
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

// carry carries out a plan.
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

// order has a member carry out an order, and reports whether nothing spoke against it.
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

// act has something happen.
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
		if d.up || c.nested == 0 { // what a crash ends does not go on after the next start
			d.up = !d.up && !d.gone
			d.lost = d.lost && !d.up // some come back all the same
		}
	default:
		kinds := []Kind{OrderJoin, OrderLeave, OrderRemove, OrderReplace, OrderSet, OrderCancel, OrderCancel, OrderPause, OrderResume}
		order := Order{Kind: kinds[c.draw("order", len(kinds))]}
		switch order.Kind {
		case OrderRemove:
			if slices.ContainsFunc(c.nodes, func(d *delegate) bool { return d.lost }) {
				return // more than half of the members have to stay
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

// newest returns the member that knows the newest layout.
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

// concluded reports whether no change is under way, and all members know the same.
func (c *council) concluded() bool {
	newest := c.newest()
	return len(newest.view.Active()) == 1 && !slices.ContainsFunc(newest.view.Members(), func(m ring.Member) bool {
		d := c.nodes[m.ID-1]
		v, p := d.known()
		return !d.up || v.Digest() != newest.view.Digest() || v.Ahead(p).Digest() != v.Digest()
	})
}

// insist repeats the orders without which a change would wait for ever: only who is lost may
// have heard of them, or a newcomer that has ended since.
func (d *delegate) insist() {
	view, prospect := d.known()
	if prospect.Paused() {
		d.order(Order{Kind: OrderResume, Minority: true})
	}
	for _, m := range view.Ahead(prospect).Members() {
		if o := d.nodes[m.ID-1]; o.lost || o.gone && int(o.ID) > d.first {
			if !d.order(Order{Kind: OrderRemove, Nodes: []string{m.Name}, Minority: true}) {
				d.order(Order{Kind: OrderCancel, Minority: true}) // all others were to leave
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

// Whatever operators order, and whoever does not hear of it: once all is well the change
// ends, and nobody is gone who was not to go.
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
				d.consult(c.nodes[(i+round)%len(c.nodes)]) // as gossip does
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
