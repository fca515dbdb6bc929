package rebalance

import (
	"fmt"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Kind is the type of a [ChangeRequest].
type Kind string

// The kinds of change requests.
const (
	OrderJoin   Kind = "join"   // add the nodes as members
	OrderLeave  Kind = "leave"  // let the nodes hand off their data and leave
	OrderSet    Kind = "set"    // change the weight or zone of the nodes
	OrderRemove Kind = "remove" // declare the nodes permanently lost
	// Replace the first node with the second. Given one name, replace that member with a new node of the same
	// name.
	OrderReplace Kind = "replace"
	OrderCancel  Kind = "cancel" // undo the change in progress
	OrderPause   Kind = "pause"  // pause the change in progress
	OrderResume  Kind = "resume" // resume a paused change
)

// ChangeRequest is an operator's request to change the topology of the cluster.
type Order struct {
	Kind  Kind     `json:"order"`
	Nodes []string `json:"nodes,omitempty"`
	// Weight and Zone are the new values for [KindSet]. A nil value leaves the setting unchanged.
	Weight *uint32 `json:"weight,omitempty"`
	Zone   *string `json:"zone,omitempty"`
	// Minority allows the change even if only half of the members, or fewer, respond.
	Minority bool `json:"minority,omitempty"`
}

// Includes reports whether the request names the given node.
func (o Order) Names(name string) bool { return slices.Contains(o.Nodes, name) }

// ClusterState is the input from which a [Plan] is computed.
type Known struct {
	View     ring.View
	Prospect ring.Prospect
	All      []Node // the members and all other known nodes
	N        int    // default replication factor
	Widest   int    // highest replication factor of any stored key
}

// Node is the latest information about one node.
type Node struct {
	// Member is the node's own description of itself. For a node that was never contacted, it comes from the
	// newest layout.
	ring.Member
	Status *Status // nil if the node does not respond
	// Unreachable has one explanation for each connectivity problem between this node and a member.
	Unreached []string
}

// Plan describes how a change request will be carried out and what its effects are.
type Plan struct {
	Order

	Title string `json:"title"`
	// Basis is a fingerprint of the plan's inputs, excluding disk usage.
	Basis string `json:"basis"`
	// Layout is the version of the resulting layout.
	Layout uint64 `json:"layout"`
	// Done is set if no further steps follow once the members have received the plan.
	Done   bool    `json:"done"`
	Shares []Share `json:"shares,omitempty"`
	// Moved is the number of partition replicas, out of Replicas, that move to another node. Bytes is their
	// size, and Seconds the estimated time to copy them.
	Moved    int     `json:"moved_replicas"`
	Replicas int     `json:"replicas"`
	Bytes    uint64  `json:"moved_bytes"`
	Seconds  float64 `json:"seconds"`
	// Lost names the members that are considered lost as soon as the plan is applied.
	Lost     []string `json:"lost,omitempty"`
	Warnings []string `json:"warnings,omitempty"`

	// View and Prospect are the new state, which must be sent to all nodes.
	View     ring.View     `json:"-"`
	Prospect ring.Prospect `json:"-"`
	from     ring.View     // the view from which the plan was computed
}

// ChangesView reports whether the plan changes the view in addition to the pending layout.
func (p Plan) Views() bool { return p.View.Digest() != p.from.Digest() }

// NextView returns the plan's view. It fails if now differs from the view from which the plan was computed: a
// proposal that the plan withdraws may have become the only layout, and withdrawing it would leave none.
func (p Plan) Enact(now ring.View) (ring.View, error) {
	if now.Digest() != p.from.Digest() {
		return now, errViewChanged
	}
	return p.View, nil
}

// RefusedError explains why a change request cannot be carried out and how to fix that.
type RefusedError struct {
	Reasons []string
	// Invalid is set if the request itself is wrong, so that retrying later will not help.
	Mistaken bool
}

func (r *RefusedError) Error() string { return strings.Join(r.Reasons, "; ") }

// planner computes a plan. It collects all objections, so that the operator sees them together.
type planner struct {
	Order
	Known

	plan    Plan
	refused RefusedError
}

// Plan computes the plan for the request. Any error is a [*RefusedError].
func (o Order) Plan(k Known) (Plan, error) {
	k.Prospect = k.Prospect.Under(k.View)
	p := &planner{Order: o, Known: k, plan: Plan{Order: o, View: k.View, Prospect: k.Prospect, from: k.View}}
	if p.checkRequest(); len(p.refused.Reasons) == 0 {
		p.computeLayout()
	}
	if len(p.refused.Reasons) == 0 {
		p.estimateEffects()
	}
	if len(p.refused.Reasons) > 0 {
		return Plan{}, &p.refused
	}
	p.plan.Basis = p.fingerprint()
	return p.plan, nil
}

// estimateEffects fills in the plan's resulting layout, data movement and warnings.
func (p *planner) estimateEffects() {
	p.warnOfLoss()
	p.plan.Layout = p.plan.View.Ahead(p.plan.Prospect).Newest().Version()
	p.plan.Done = p.Kind == OrderPause || p.plan.Prospect.Proposed == nil && len(p.plan.View.Active()) == 1
	if next := p.newProposal(); next != nil {
		p.computeShares(next)
		p.warnOfZones(next)
		p.warnOfSize(next)
	}
	p.warnOfWait()
}

// computeLayout computes the layout that results from the request.
func (p *planner) computeLayout() {
	switch p.Kind {
	case OrderJoin:
		p.planJoin()
	case OrderLeave:
		p.planLeave()
	case OrderSet:
		p.planSet()
	case OrderRemove:
		p.planRemove()
	case OrderReplace:
		p.planReplace()
	case OrderCancel:
		p.planCancel()
	case OrderPause, OrderResume:
		p.planPause()
	}
}

// newProposal returns the layout that the plan proposes, or nil if it proposes none. Reverting to the
// previous layout needs no proposal, because it moves no data.
func (p *planner) newProposal() *ring.Layout {
	if proposed := p.plan.Prospect.Proposed; proposed != p.Prospect.Proposed {
		return proposed
	}
	return nil
}

// refusef records a reason why the request cannot be carried out.
func (p *planner) refusef(format string, args ...any) {
	p.refused.Reasons = append(p.refused.Reasons, fmt.Sprintf(format, args...))
}

// invalidf records a mistake in the request itself.
func (p *planner) invalidf(format string, args ...any) {
	p.refusef(format, args...)
	p.refused.Mistaken = true
}

// fingerprint returns a hash of the plan's inputs and result.
func (p *planner) fingerprint() string {
	h := xxhash.New()
	_, _ = fmt.Fprintln(h, p.Kind, p.Nodes, p.View.Ahead(p.Prospect).Digest(), p.Prospect.Pauses) // writing to a hash cannot fail
	_, _ = fmt.Fprintln(h, p.plan.View.Digest(), p.plan.Prospect.Gone, p.plan.Lost)
	if next := p.newProposal(); next != nil {
		_, _ = fmt.Fprintln(h, next.Hash())
	}
	return fmt.Sprintf("%016x", h.Sum64())
}

// findNode returns the latest information about the node with the given ID.
func (p *planner) findNode(id kv.NodeID) Node {
	if i := slices.IndexFunc(p.All, func(n Node) bool { return n.ID == id }); i >= 0 {
		return p.All[i]
	}
	m, _ := p.View.Member(id)
	return Node{Member: m}
}

// isResponding reports whether a node replied to the status request.
func (p *planner) isResponding(id kv.NodeID) bool { return p.findNode(id).Status != nil }
