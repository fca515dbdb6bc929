package rebalance

import (
	"fmt"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"
	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Kind is the type of a [ChangeRequest].
type Kind string

// The kinds of change requests.
const (
	KindJoin   Kind = "join"   // add the nodes as members
	KindLeave  Kind = "leave"  // let the nodes hand off their data and leave
	KindSet    Kind = "set"    // change the weight or zone of the nodes
	KindRemove Kind = "remove" // declare the nodes permanently lost
	// KindReplace replaces the first node with the second. Given one name, it replaces that member with a new
	// node of the same name.
	KindReplace Kind = "replace"
	KindCancel  Kind = "cancel" // undo the change in progress
	KindPause   Kind = "pause"  // pause the change in progress
	KindResume  Kind = "resume" // resume a paused change
)

// ChangeRequest is an operator's request to change the topology of the cluster.
type ChangeRequest struct {
	Kind  Kind     `json:"order"`
	Nodes []string `json:"nodes,omitempty"`
	// Weight and Zone are the new values for [KindSet]. A nil value leaves the setting unchanged.
	Weight *uint32 `json:"weight,omitempty"`
	Zone   *string `json:"zone,omitempty"`
	// Minority allows the change even if only half of the members, or fewer, respond, or if it gives up a majority of a
	// partition's replicas.
	Minority bool `json:"minority,omitempty"`
}

// Includes reports whether the request names the given node.
func (o ChangeRequest) Includes(name string) bool { return slices.Contains(o.Nodes, name) }

// ClusterState is the input from which a [Plan] is computed.
type ClusterState struct {
	View     ring.View
	Prospect ring.Prospect
	All      []Node // the members and all other known nodes
	N        int    // default replication factor
	MaxN     int    // highest replication factor of any stored key
	BucketNs []int  // replication factors that buckets use
}

// Node is the latest information about one node.
type Node struct {
	// Member is the node's own description of itself. For a node that was never contacted, it comes from the
	// newest ring layout.
	ring.Member
	Status *Status // nil if the node does not respond
	// Connected is set if the node seems to be running, so that a missing status is probably only late.
	Connected bool
	// Unreachable has one explanation for each connectivity problem between this node and a member.
	Unreachable []string
}

// Plan describes how a change request will be carried out and what its effects are.
type Plan struct {
	ChangeRequest

	Title string `json:"title"`
	// Basis is a hash of the request, and of the ring layouts before and after the plan. It ignores disk
	// usage.
	Basis string `json:"basis"`
	// Layout is the version of the ring layout that results from the plan.
	Layout uint64 `json:"layout"`
	// Done is set if the plan takes full effect as soon as it is applied, so that no rebalancing follows.
	Done   bool    `json:"done"`
	Shares []Share `json:"shares,omitempty"`
	// Replicas is the total number of partition replicas, and Moved is how many of them move to another node.
	// Bytes is the size of the moved data, and Seconds the estimated time to copy it.
	Moved    int     `json:"moved_replicas"`
	Replicas int     `json:"replicas"`
	Bytes    uint64  `json:"moved_bytes"`
	Seconds  float64 `json:"seconds"`
	// Lost names the members that are considered lost as soon as the plan is applied.
	Lost     []string `json:"lost,omitempty"`
	Warnings []string `json:"warnings,omitempty"`

	// View (the active ring layouts) and Prospect (the proposed layout and removed nodes) are the state after
	// the plan. They must be sent to all nodes.
	View     ring.View     `json:"-"`
	Prospect ring.Prospect `json:"-"`
	from     ring.View     // the ring layouts from which the plan was computed
}

// ChangesView reports whether the plan changes which ring layouts are active or retired. It returns false for
// a plan that only proposes a new layout.
func (p Plan) ChangesView() bool { return p.View.Digest() != p.from.Digest() }

// NextView returns the ring layouts that apply after the plan, given the current ones. It fails if the
// layouts have changed since the plan was computed, because an outdated plan is dangerous. For example, the
// plan may cancel a proposed layout that has since become the only active one, and so leave the cluster
// without any layout.
func (p Plan) NextView(now ring.View) (ring.View, error) {
	if now.Digest() != p.from.Digest() {
		return now, errViewChanged
	}
	return p.View, nil
}

// RefusedError explains why a change request cannot be carried out and how to fix that.
type RefusedError struct {
	Reasons []string
	// Invalid is set if the request itself is wrong, so that retrying later will not help.
	Invalid bool
}

func (r *RefusedError) Error() string { return strings.Join(r.Reasons, "; ") }

// planner computes a plan. It collects all objections, so that the operator sees them together.
type planner struct {
	ChangeRequest
	ClusterState

	plan    Plan
	refused RefusedError
}

// Plan computes the plan for the request. Any error is a [*RefusedError].
func (o ChangeRequest) Plan(k ClusterState) (Plan, error) {
	p := newPlanner(o, k)
	if p.checkRequest(); len(p.refused.Reasons) == 0 {
		p.computeLayout()
	}
	return p.finishPlan()
}

func newPlanner(o ChangeRequest, k ClusterState) *planner {
	k.Prospect = k.Prospect.Under(k.View)
	return &planner{ChangeRequest: o, ClusterState: k, plan: Plan{ChangeRequest: o, View: k.View, Prospect: k.Prospect, from: k.View}}
}

// finishPlan returns the plan with its effects, or the objections to it.
func (p *planner) finishPlan() (Plan, error) {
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
	p.checkLoss()
	p.plan.Layout = p.plan.View.Ahead(p.plan.Prospect).Newest().Version()
	p.plan.Done = p.Kind == KindPause || p.plan.Prospect.Proposed == nil && len(p.plan.View.Active()) == 1
	if next := p.newProposal(); next != nil {
		p.computeShares(next)
		p.warnOfZones(next)
		p.warnOfSize(next)
		p.warnOfPlaceholders(next)
	}
	p.warnOfWait()
}

// computeLayout computes the layout that results from the request.
func (p *planner) computeLayout() {
	switch p.Kind {
	case KindJoin:
		p.planJoin()
	case KindLeave:
		p.planLeave()
	case KindSet:
		p.planSet()
	case KindRemove:
		p.planRemove()
	case KindReplace:
		p.planReplace()
	case KindCancel:
		p.planCancel()
	case KindPause, KindResume:
		p.planPause()
	}
}

// newProposal returns the ring layout that the plan proposes, or nil if there is none. Canceling a change
// usually needs no proposal: the cluster can return to the previous layout without copying data first.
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
	p.refused.Invalid = true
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

// checkRequest validates the parts of a topology change request that do not depend on the resulting ring
// layout.
func (p *planner) checkRequest() {
	switch {
	case p.View.Newest() == nil:
		p.refusef("there is no cluster yet: start one node with --bootstrap")
		return
	case len(p.View.Heads()) > 1:
		p.refusef("two concurrently created layouts are being merged: try again shortly")
		return
	}
	p.checkNames()
	p.checkChangeInProgress()
	p.checkMajority()
	if p.Kind == KindSet && p.Weight == nil && p.Zone == nil {
		p.invalidf("nothing to set: specify a weight, a zone, or both")
	}
}

// checkNames checks that the number of node names, and each name, fit the kind of request.
func (p *planner) checkNames() {
	count := len(p.Nodes)
	switch p.Kind {
	case KindJoin, KindLeave, KindSet, KindRemove:
		if count == 0 {
			p.invalidf("specify at least one node")
		}
	case KindReplace:
		if count != 1 && count != 2 {
			p.invalidf("specify two nodes: the one to replace, and its replacement")
		}
	case KindCancel, KindPause, KindResume:
		if count > 0 {
			p.invalidf("this command applies to the whole change: do not specify a node")
		}
	default:
		p.invalidf("unknown kind of change request %q", p.Kind)
	}
	for i, name := range p.Nodes {
		if slices.Contains(p.Nodes[:i], name) {
			p.invalidf("%s is named twice", name)
			continue
		}
		p.checkName(name, p.Kind == KindJoin || p.Kind == KindReplace && i == 1)
	}
}

// checkName rejects an unknown name, a member where a new node is expected, and a new node where a member is
// expected.
func (p *planner) checkName(name string, incoming bool) {
	has, member := p.findMember(name)
	_, met := p.findNewcomer(name)
	switch {
	case p.Kind == KindJoin && member && met && !p.Prospect.IsGone(has.ID):
		p.invalidf("a member is already named %s: run %s to replace it with the new node",
			name, shell.Command("starling cluster replace %s", name))
	case !member && !met:
		p.invalidf("there is no node %s: the known nodes are %s", name, strings.Join(p.allNames(), ", "))
	case incoming && !met:
		p.invalidf("%s is already a member", name)
	case !incoming && !member:
		p.invalidf("%s is not a member: add it with %s", name, shell.Command("starling cluster join %s", name))
	case p.Kind == KindReplace && len(p.Nodes) == 1 && !met:
		p.invalidf("there is no new node named %s: start one with an empty directory and --rejoin-empty, "+
			"or specify the replacement node", name)
	}
}

// checkChangeInProgress rejects a new change while another is running, and a cancel, pause or resume while
// none is.
func (p *planner) checkChangeInProgress() {
	version := p.targetLayout().Version()
	idle := p.Prospect.Proposed == nil && len(p.View.Active()) == 1
	switch p.Kind {
	case KindJoin, KindLeave, KindSet, KindReplace:
		if !idle {
			p.refusef("the change to layout %d is still in progress, and only one can run at a time: wait for it, "+
				"or undo it with starling cluster cancel", version)
		}
	case KindCancel, KindPause, KindResume:
		if idle {
			p.refusef("no change is in progress: layout %d is active", version)
		}
	case KindRemove:
	}
}

// checkMajority rejects the request unless a majority of the members responds or Minority is set.
func (p *planner) checkMajority() {
	var members, silent int
	for _, m := range p.View.Members() {
		if p.Prospect.IsGone(m.ID) {
			continue
		}
		members++
		if p.findNode(m.ID).Status == nil {
			silent++
		}
	}
	if 2*(members-silent) <= members && !p.Minority {
		p.refusef("only %d of %d members respond, and a majority must agree: start the others, or reduce their load; "+
			"or, if they are lost and not running elsewhere, add --minority", members-silent, members)
	}
}

// checkNewcomer rejects a new node that cannot become a member.
func (p *planner) checkNewcomer(n Node) {
	switch {
	case p.Prospect.IsGone(n.ID):
		p.refusef("%s was dropped from the cluster and cannot rejoin with the same ID: restart it, which makes it a new node", n.Name)
	case n.Status == nil:
		p.refusef("%s does not respond: start it, or check its log", n.Name)
	}
	for _, why := range n.Unreachable {
		p.refusef("%s", why)
	}
}

// findMember returns the member with the given name, even if it is joining, leaving or already removed.
func (p *planner) findMember(name string) (Node, bool) {
	for _, l := range slices.Concat([]*ring.Layout{p.targetLayout()}, p.View.Active()) {
		if m, ok := l.MemberByName(name); ok {
			return p.findNode(m.ID), true
		}
	}
	return Node{}, false
}

// findNewcomer returns the non-member with the given name. If several nodes have used the name, it prefers
// one that can join.
func (p *planner) findNewcomer(name string) (found Node, ok bool) {
	pending := p.View.Ahead(p.Prospect)
	for _, n := range p.All {
		if _, member := pending.Member(n.ID); n.Name != name || member {
			continue
		}
		if !ok || p.Prospect.IsGone(found.ID) || found.Status == nil && n.Status != nil {
			found, ok = n, true
		}
	}
	return found, ok
}

// namedIDs returns the IDs of the members that the request names.
func (p *planner) namedIDs() []kv.NodeID {
	ids := make([]kv.NodeID, len(p.Nodes))
	for i, name := range p.Nodes {
		n, _ := p.findMember(name)
		ids[i] = n.ID
	}
	return ids
}

// allNames returns the names of all nodes in natural order (n2 before n10).
func (p *planner) allNames() []string {
	names := make([]string, 0, len(p.All))
	for _, n := range p.All {
		names = append(names, n.Name)
	}
	slices.SortFunc(names, compareNames)
	return slices.Compact(names)
}

// DescribeChange describes in words how the members differ between the ring layouts l and next, or returns ""
// if they do not. The wording for a node replacement must not change: package doctor matches it, also in
// replies from older releases.
func DescribeChange(l, next *ring.Layout, gone func(kv.NodeID) bool) string {
	var join, replaced, leave, lost []string
	for _, m := range next.Members() {
		_, is := l.Member(m.ID)
		_, named := l.MemberByName(m.Name)
		switch {
		case is:
		case named:
			replaced = append(replaced, m.Name)
		default:
			join = append(join, m.Name)
		}
	}
	for _, m := range l.Members() {
		_, stays := next.Member(m.ID)
		switch {
		case slices.Contains(replaced, m.Name), m.IsPlaceholder():
		case gone(m.ID):
			lost = append(lost, m.Name)
		case !stays:
			leave = append(leave, m.Name)
		}
	}
	var parts []string
	for _, p := range []struct {
		names        []string
		one, several string
	}{
		{join, "joins", "join"},
		{replaced, "is replaced by a new node of its name", "are replaced by new nodes of their names"},
		{leave, "leaves", "leave"},
		{lost, "is removed", "are removed"},
	} {
		if len(p.names) > 0 {
			parts = append(parts, formatClause(p.names, p.one, p.several))
		}
	}
	return strings.Join(append(parts, describeSettings(l, next)...), ", ")
}

// describeSettings describes the changes in weight and zone of the members that are in both layouts.
func describeSettings(l, next *ring.Layout) (parts []string) {
	for _, m := range next.Members() {
		was, is := l.Member(m.ID)
		if !is {
			continue
		}
		if was.Weight != m.Weight {
			parts = append(parts, fmt.Sprintf("%s gets weight %d", m.Name, m.Weight))
		}
		switch {
		case was.Zone == m.Zone:
		case m.Zone == "":
			parts = append(parts, m.Name+" is in no zone")
		default:
			parts = append(parts, fmt.Sprintf("%s is in zone %s", m.Name, m.Zone))
		}
	}
	return parts
}

// formatClause returns the sorted names followed by the singular or plural verb, as in "n1 and n2 leave".
func formatClause(names []string, one, several string) string {
	slices.SortFunc(names, compareNames)
	return english.WordSeries(names, "and") + " " + english.PluralWord(len(names), one, several)
}
