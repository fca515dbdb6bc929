package rebalance

import (
	"fmt"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Kind says what an operator orders.
type Kind string

// The orders.
const (
	OrderJoin    Kind = "join"    // the nodes, which are no members, become members
	OrderLeave   Kind = "leave"   // the nodes hand over what they hold, and are members no more
	OrderSet     Kind = "set"     // the nodes get another weight or zone
	OrderRemove  Kind = "remove"  // the nodes count as lost, and never return
	OrderReplace Kind = "replace" // the second node takes the place of the first; one name: a new node of that name
	OrderCancel  Kind = "cancel"  // the change under way is taken back
	OrderPause   Kind = "pause"   // it waits
	OrderResume  Kind = "resume"  // it goes on
)

// Order is what an operator wants done with the nodes of these names.
type Order struct {
	Kind  Kind     `json:"order"`
	Nodes []string `json:"nodes,omitempty"`
	// Weight and Zone are those to set; nil leaves them as they are.
	Weight *uint32 `json:"weight,omitempty"`
	Zone   *string `json:"zone,omitempty"`
	// Minority lets half of the members, or fewer, decide for all.
	Minority bool `json:"minority,omitempty"`
}

// Names reports whether the order is about a node of that name.
func (o Order) Names(name string) bool { return slices.Contains(o.Nodes, name) }

// Known is what a plan is made from.
type Known struct {
	View     ring.View
	Prospect ring.Prospect
	All      []Node // members, and whoever else was met
	N        int    // replicas of a key whose writer did not choose
	Widest   int    // the most replicas that a stored key asks for
}

// Node is one node as it is known by now.
type Node struct {
	// Member is what the node says of itself or, if it was never met, what the newest
	// layout says of it.
	ring.Member
	Status *Status // nil: it does not answer
	// Unreached says of members why they and this node do not reach one another.
	Unreached []string
}

// Plan is how an order is carried out, and what comes of it.
type Plan struct {
	Order

	Title string `json:"title"`
	// Basis changes with everything that the plan was made from, save for how full
	// disks are.
	Basis string `json:"basis"`
	// Layout is the number of the layout that it leads to.
	Layout uint64 `json:"layout"`
	// Done says that nothing follows once the members have heard of it.
	Done   bool    `json:"done"`
	Shares []Share `json:"shares,omitempty"`
	// Moved replicas of partitions, of Replicas, get another owner, which fetches
	// Bytes in about so many Seconds.
	Moved    int     `json:"moved_replicas"`
	Replicas int     `json:"replicas"`
	Bytes    uint64  `json:"moved_bytes"`
	Seconds  float64 `json:"seconds"`
	// Lost are the members that count as lost from the moment of the order.
	Lost     []string `json:"lost,omitempty"`
	Warnings []string `json:"warnings,omitempty"`

	// View and Prospect are to be told to all nodes.
	View     ring.View     `json:"-"`
	Prospect ring.Prospect `json:"-"`
	from     ring.View     // that the plan was made under
}

// Views reports whether the plan changes the view, and not the prospect alone.
func (p Plan) Views() bool { return p.View.Digest() != p.from.Digest() }

// Enact returns the view of the plan, if now is still the one that it was made under: a
// proposal that is to be withdrawn may have become the only layout meanwhile, and then
// there would be none.
func (p Plan) Enact(now ring.View) (ring.View, error) {
	if now.Digest() != p.from.Digest() {
		return now, errMoved
	}
	return p.View, nil
}

// RefusedError says why an order cannot be carried out, and what helps.
type RefusedError struct {
	Reasons []string
	// Mistaken says that the order itself makes no sense, so that waiting does not help.
	Mistaken bool
}

func (r *RefusedError) Error() string { return strings.Join(r.Reasons, "; ") }

// planner makes a plan. What speaks against it is gathered, so that an operator
// hears all of it at once.
type planner struct {
	Order
	Known

	plan    Plan
	refused RefusedError
}

// Plan returns how the order is carried out. An error is a [*RefusedError].
func (o Order) Plan(k Known) (Plan, error) {
	k.Prospect = k.Prospect.Under(k.View)
	p := &planner{Order: o, Known: k, plan: Plan{Order: o, View: k.View, Prospect: k.Prospect, from: k.View}}
	if p.check(); len(p.refused.Reasons) == 0 {
		p.make()
	}
	if len(p.refused.Reasons) == 0 {
		p.foresee()
	}
	if len(p.refused.Reasons) > 0 {
		return Plan{}, &p.refused
	}
	p.plan.Basis = p.basis()
	return p.plan, nil
}

// foresee works out what comes of the plan.
func (p *planner) foresee() {
	p.warnOfLoss()
	p.plan.Layout = p.plan.View.Ahead(p.plan.Prospect).Newest().Version()
	p.plan.Done = p.Kind == OrderPause || p.plan.Prospect.Proposed == nil && len(p.plan.View.Active()) == 1
	if next := p.next(); next != nil {
		p.share(next)
		p.warnOfZones(next)
		p.warnOfSize(next)
	}
	p.warnOfWait()
}

// make finds the layout that the order leads to.
func (p *planner) make() {
	switch p.Kind {
	case OrderJoin:
		p.join()
	case OrderLeave:
		p.leave()
	case OrderSet:
		p.set()
	case OrderRemove:
		p.remove()
	case OrderReplace:
		p.replace()
	case OrderCancel:
		p.cancel()
	case OrderPause, OrderResume:
		p.pause()
	}
}

// next returns the layout that the plan proposes, nil if that is none: to go back to
// the one before moves nothing.
func (p *planner) next() *ring.Layout {
	if proposed := p.plan.Prospect.Proposed; proposed != p.Prospect.Proposed {
		return proposed
	}
	return nil
}

// refusef notes what speaks against the order.
func (p *planner) refusef(format string, args ...any) {
	p.refused.Reasons = append(p.refused.Reasons, fmt.Sprintf(format, args...))
}

// mistakenf notes what makes no sense about the order.
func (p *planner) mistakenf(format string, args ...any) {
	p.refusef(format, args...)
	p.refused.Mistaken = true
}

// basis sums up what the plan was made from and leads to.
func (p *planner) basis() string {
	h := xxhash.New()
	_, _ = fmt.Fprintln(h, p.Kind, p.Nodes, p.View.Ahead(p.Prospect).Digest(), p.Prospect.Pauses) // a hash takes everything
	_, _ = fmt.Fprintln(h, p.plan.View.Digest(), p.plan.Prospect.Gone, p.plan.Lost)
	if next := p.next(); next != nil {
		_, _ = fmt.Fprintln(h, next.Hash())
	}
	return fmt.Sprintf("%016x", h.Sum64())
}

// node returns what is known of a node.
func (p *planner) node(id kv.NodeID) Node {
	if i := slices.IndexFunc(p.All, func(n Node) bool { return n.ID == id }); i >= 0 {
		return p.All[i]
	}
	m, _ := p.View.Member(id)
	return Node{Member: m}
}

// answers reports whether a node does.
func (p *planner) answers(id kv.NodeID) bool { return p.node(id).Status != nil }
