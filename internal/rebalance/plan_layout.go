package rebalance

import (
	"fmt"
	"slices"

	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// targetLayout returns the ring layout that the cluster is moving to: the proposed one if there is one, and
// otherwise the newest active one.
func (p *planner) targetLayout() *ring.Layout { return p.View.Ahead(p.Prospect).Newest() }

// remainingMembers returns the members of l, except for permanently removed nodes and those listed in the
// argument out.
func (p *planner) remainingMembers(l *ring.Layout, out ...kv.NodeID) []ring.Member {
	return slices.DeleteFunc(slices.Clone(l.Members()), func(m ring.Member) bool {
		return p.plan.Prospect.IsGone(m.ID) || m.IsPlaceholder() || slices.Contains(out, m.ID)
	})
}

// countMembers returns the number of members of l, without placeholders.
func countMembers(l *ring.Layout) int {
	return len(slices.DeleteFunc(slices.Clone(l.Members()), ring.Member.IsPlaceholder))
}

// proposeMembers proposes a ring layout with the given members, replacing any existing proposal. The new
// layout is derived from that proposal, so data already copied for it need not be copied again.
func (p *planner) proposeMembers(members []ring.Member) {
	if p.refuseIfEmpty(members) {
		return
	}
	next, err := p.plan.View.Ahead(p.Prospect).Succeed(p.withCurrentAddresses(members))
	p.setProposal(next, err)
}

// refuseIfEmpty rejects the request, and returns true, if none of members would own data.
func (p *planner) refuseIfEmpty(members []ring.Member) (refused bool) {
	if slices.ContainsFunc(members, func(m ring.Member) bool { return m.Weight > 0 }) {
		return false
	}
	if len(members) > 0 {
		p.refusef("no node would own data: give at least one node a weight of 1 or more")
	} else {
		p.refusef("no node would be left: add another node first, or stop the processes to shut down the cluster")
	}
	return true
}

func (p *planner) setProposal(next *ring.Layout, err error) {
	if err != nil {
		p.refusef("%v", err)
		return
	}
	p.withdrawProposal()
	p.plan.Prospect.Proposed, p.plan.Prospect.Pauses = p.bypassDownMembers(next), 0
}

// withdrawProposal cancels the proposed ring layout, if there is one.
func (p *planner) withdrawProposal() {
	if p.Prospect.Proposed == nil {
		return
	}
	view, err := p.plan.View.Withdraw(p.Prospect.Proposed)
	if err != nil {
		p.refusef("%v", err)
		return
	}
	p.plan.View = view
	p.plan.Prospect = p.plan.Prospect.Under(view)
}

// withCurrentAddresses returns a copy of members with up-to-date addresses. Addresses must be unique in a
// ring layout, so if another node has taken over the address of an unreachable member, that member gets an
// invalid address as a placeholder.
func (p *planner) withCurrentAddresses(members []ring.Member) []ring.Member {
	members = slices.Clone(members)
	taken := make(map[string]bool, len(members))
	for _, answers := range []bool{true, false} {
		for i := range members {
			m := &members[i]
			if p.isResponding(m.ID) != answers {
				continue
			}
			if now := p.findNode(m.ID).Address; now != "" {
				m.Address = now
			}
			if taken[m.Address] {
				m.Address = fmt.Sprintf("%s.invalid:1", m.ID)
			}
			taken[m.Address] = true
		}
	}
	return members
}

func (p *planner) planJoin() {
	members := p.remainingMembers(p.targetLayout())
	for _, name := range p.Nodes {
		n, _ := p.findNewcomer(name)
		p.checkNewcomer(n)
		members = append(members, n.Member)
	}
	if len(p.refused.Reasons) == 0 {
		p.proposeMembers(members)
	}
	p.setResizeTitle(countMembers(p.View.Newest()), len(members))
}

func (p *planner) setResizeTitle(before, after int) {
	if next := p.newProposal(); next != nil {
		p.plan.Title = fmt.Sprintf("layout %d: %s", next.Version(), describeResize(before, after))
	}
}

func describeResize(before, after int) string {
	return fmt.Sprintf("%s %s %d", english.Plural(before, "member", ""), english.PluralWord(before, "becomes", "become"), after)
}

func (p *planner) planLeave() {
	before := p.remainingMembers(p.targetLayout())
	members := p.remainingMembers(p.targetLayout(), p.namedIDs()...)
	for _, name := range p.Nodes {
		if n, _ := p.findMember(name); n.Status == nil {
			p.refusef("%s does not respond, so it cannot hand off its data: try again, unless starling status shows it as down. "+
				"In that case, start it, with --rejoin-empty if its disk is lost; or, if it will not return: %s",
				name, shell.Command("starling cluster remove %s", name))
		}
	}
	p.proposeMembers(members)
	p.setResizeTitle(len(before), len(members))
}

func (p *planner) planSet() {
	members := p.remainingMembers(p.targetLayout())
	for i := range members {
		m := &members[i]
		if !p.Includes(m.Name) {
			continue
		}
		if p.Weight != nil {
			m.Weight = *p.Weight
		}
		if p.Zone != nil {
			m.Zone = *p.Zone
		}
	}
	if !p.membersDiffer(p.targetLayout(), members) {
		p.refusef("the weight and zone of %s already have these values: there is nothing to change", english.WordSeries(p.Nodes, "and"))
		return
	}
	p.proposeMembers(members)
	if next := p.newProposal(); next != nil {
		p.plan.Title = fmt.Sprintf("layout %d: %s", next.Version(), DescribeChange(p.View.Newest(), next, p.plan.Prospect.IsGone))
	}
}

func (p *planner) planRemove() {
	if p.isProposalForeign() {
		p.planOverride()
		return
	}
	target, current := p.targetLayout(), p.View.Newest()
	before := len(p.remainingMembers(target))
	p.markLost(p.namedIDs()...)
	members := p.remainingMembers(target)
	p.plan.Title = "the change continues without " + english.WordSeries(p.Nodes, "and")
	switch {
	case len(members) == countMembers(target) && (p.Prospect.Proposed == nil || len(target.Absent()) == 0):
		// The nodes to remove are already leaving, so no new ring layout is needed. Beside absent members, they may
		// need placeholders.
	case p.Prospect.Proposed != nil && len(members) == countMembers(current) && !p.membersDiffer(current, members):
		// Without the removed nodes, the proposed layout has the same members as the current one, so it is
		// not needed.
		p.withdrawProposal()
		p.plan.Title = fmt.Sprintf("layout %d is canceled", target.Version())
	case len(members) == 0:
		p.keepLeavingMembers()
	default:
		p.proposeMembers(members)
		p.setResizeTitle(before, len(members))
	}
}

// keepLeavingMembers proposes a layout with the members that were leaving, because all others are removed.
func (p *planner) keepLeavingMembers() {
	staying := slices.DeleteFunc(slices.Clone(p.View.Members()), func(m ring.Member) bool {
		return p.plan.Prospect.IsGone(m.ID) || m.IsPlaceholder()
	})
	p.proposeMembers(staying)
	if next := p.newProposal(); next != nil {
		p.plan.Title = fmt.Sprintf("layout %d: the leaving members stay, because no other is left", next.Version())
	}
}

func (p *planner) isProposalForeign() bool {
	return Situation{View: p.View, Prospect: p.Prospect}.isProposalForeign()
}

// planOverride removes the named nodes, and overrides a proposal from the removed side of a network partition. A layout
// that is derived from that proposal would drop the surviving members. [Situation.amendPlan] explains why the proposal
// cannot be withdrawn.
func (p *planner) planOverride() {
	before := len(p.remainingMembers(p.View.Newest()))
	p.markLost(p.namedIDs()...)
	next, err := Situation{View: p.View, Prospect: p.plan.Prospect}.overrideProposal(p.Prospect.Proposed)
	if err != nil {
		p.refusef("%v", err)
		return
	}
	p.plan.Prospect.Proposed, p.plan.Prospect.Pauses = next, 0
	p.setResizeTitle(before, len(next.Members()))
}

// markLost declares the nodes permanently lost.
func (p *planner) markLost(ids ...kv.NodeID) {
	p.plan.Prospect = p.plan.Prospect.Merge(ring.Prospect{Gone: slices.Sorted(slices.Values(ids))})
	for _, id := range ids {
		if m, counts := p.View.Member(id); counts {
			p.plan.Lost = append(p.plan.Lost, m.Name)
		}
	}
}

func (p *planner) planReplace() {
	old := p.namedIDs()[0]
	by, _ := p.findNewcomer(p.Nodes[len(p.Nodes)-1])
	p.checkNewcomer(by)
	was, is := p.targetLayout().Member(old)
	if !is {
		p.refusef("%s is already leaving: add %s with starling cluster join instead", p.Nodes[0], by.Name)
	}
	if len(p.refused.Reasons) > 0 {
		return
	}
	by.Weight = was.Weight // the new node inherits the weight of the member that it replaces
	if by.Zone == "" {
		by.Zone = was.Zone
	}
	if !p.isResponding(old) {
		p.markLost(old)
	}
	members := append(p.remainingMembers(p.targetLayout(), old), by.Member)
	if !p.refuseIfEmpty(members) {
		p.setProposal(p.View.Replace(old, by.ID, p.withCurrentAddresses(members)))
	}
	if next := p.newProposal(); next != nil {
		p.plan.Title = fmt.Sprintf("layout %d: %s replaces %s", next.Version(), by.Name, was.Name)
		if by.Name == was.Name {
			p.plan.Title = fmt.Sprintf("layout %d: a new %s replaces the old one", next.Version(), by.Name)
		}
	}
}

// planCancel restores the membership from before the current change. Nodes that the change added leave
// permanently: immediately if they do not respond, otherwise after handing off the data that they received.
func (p *planner) planCancel() {
	if p.isProposalForeign() {
		p.refusef("layout %d comes from nodes that have been removed, and the cluster replaces it automatically: "+
			"run starling cluster to see what it waits for", p.Prospect.Proposed.Version())
		return
	}
	roots := p.View.Roots()
	if len(roots) > 1 {
		p.refusef("two concurrently created layouts are being merged, which cannot be canceled: wait until that finishes")
		return
	}
	root, target := roots[0], p.targetLayout()
	stay := p.remainingMembers(root)
	if !p.membersDiffer(target, stay) {
		p.refusef("%s", p.explainNothingToCancel(root))
		return
	}
	p.plan.Title = fmt.Sprintf("layout %d is canceled", target.Version())
	gone := p.nodesToDrop(root)
	// The cluster can return to its original layout only if none of that layout's members has been
	// permanently removed. Otherwise a new layout with the remaining members is proposed.
	removed := len(stay) < countMembers(root)
	if len(p.View.Active()) > 1 && !removed {
		view, err := p.View.With(p.View.Ahead(p.Prospect).Restore(root))
		if err != nil {
			p.refusef("%v", err)
			return
		}
		p.plan.View = view
	}
	if removed {
		p.proposeMembers(stay)
	} else {
		p.withdrawProposal()
	}
	p.plan.Prospect = p.plan.Prospect.Merge(ring.Prospect{Gone: gone})
}

// CanCancel reports whether there is a topology change that a cancel would undo.
func CanCancel(v ring.View, prospect ring.Prospect) bool {
	p := &planner{ClusterState: ClusterState{View: v, Prospect: prospect}, plan: Plan{Prospect: prospect}}
	roots := v.Roots()
	return len(roots) == 1 && !p.isProposalForeign() && p.membersDiffer(p.targetLayout(), p.remainingMembers(roots[0]))
}

// explainNothingToCancel returns the error text for a cancel that would have no effect.
func (p *planner) explainNothingToCancel(root *ring.Layout) string {
	var removed []string
	for _, m := range root.Members() {
		if p.Prospect.IsGone(m.ID) && !m.IsPlaceholder() {
			removed = append(removed, m.Name)
		}
	}
	if len(removed) == 0 && IsBalancing(root, p.targetLayout()) {
		return "the change only balances the partitions of a member that has returned: postpone it with starling cluster pause"
	}
	if len(removed) == 0 {
		return "the change is already being canceled: wait until that finishes"
	}
	return fmt.Sprintf("the removal of %s is permanent, and there is no other change to cancel: add a new node instead",
		english.WordSeries(removed, "and"))
}

// nodesToDrop returns the joining nodes that are removed immediately when their join is canceled, because
// they own no data yet or do not respond. Other joining nodes hand off their data first.
func (p *planner) nodesToDrop(root *ring.Layout) (gone []kv.NodeID) {
	for _, m := range p.View.Ahead(p.Prospect).Members() {
		_, stays := root.Member(m.ID)
		_, owns := p.View.Member(m.ID)
		if !stays && (!owns || !p.isResponding(m.ID)) {
			gone = append(gone, m.ID)
		}
	}
	return gone
}

// membersDiffer compares the members of layout l with the given list, and reports whether they differ in ID,
// weight or zone. It ignores members of l that have been permanently removed.
func (p *planner) membersDiffer(l *ring.Layout, members []ring.Member) bool {
	return !slices.EqualFunc(p.remainingMembers(l), members, func(a, b ring.Member) bool {
		return a.ID == b.ID && a.Weight == b.Weight && a.Zone == b.Zone
	})
}

// planPause pauses or resumes rebalancing toward the proposed ring layout.
func (p *planner) planPause() {
	stop := p.Kind == KindPause
	switch proposed := p.Prospect.Proposed; {
	case len(p.View.Active()) > 1:
		p.refusef("layout %d is already active: the remaining steps are short and cannot be paused", p.View.Newest().Version())
	case stop == p.Prospect.Paused() && stop:
		p.refusef("layout %d is already paused: run starling cluster resume to continue", proposed.Version())
	case stop == p.Prospect.Paused():
		p.refusef("layout %d is not paused", proposed.Version())
	case stop:
		p.plan.Title = fmt.Sprintf("layout %d is paused until you run: starling cluster resume", proposed.Version())
		p.plan.Prospect.Pauses++
	default:
		p.plan.Title = fmt.Sprintf("layout %d is resumed", proposed.Version())
		p.plan.Prospect.Pauses++
	}
}
