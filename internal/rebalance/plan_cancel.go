package rebalance

import (
	"fmt"
	"slices"

	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// planCancel restores the membership from before the current change. Nodes that the change added leave
// permanently: immediately if they do not respond, otherwise after handing off the data that they received.
func (p *planner) planCancel() {
	roots := p.View.Roots()
	if len(roots) > 1 {
		p.refusef("two layouts that were made apart are becoming one, which cannot be taken back: wait for its end")
		return
	}
	root, target := roots[0], p.targetLayout()
	stay := p.remainingMembers(root)
	if !p.membersDiffer(target, stay) {
		p.refusef("%s", p.explainNothingToCancel(root))
		return
	}
	p.plan.Title = fmt.Sprintf("layout %d is taken back", target.Version())
	gone := p.nodesToDrop(root)
	// A removed member never returns, and must not appear in any later layout.
	removed := len(stay) < len(root.Members())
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
	p := &planner{Known: Known{View: v, Prospect: prospect}, plan: Plan{Prospect: prospect}}
	roots := v.Roots()
	return len(roots) == 1 && p.membersDiffer(p.targetLayout(), p.remainingMembers(roots[0]))
}

// explainNothingToCancel returns the error text for a cancel that would have no effect.
func (p *planner) explainNothingToCancel(root *ring.Layout) string {
	var removed []string
	for _, m := range root.Members() {
		if p.Prospect.IsGone(m.ID) {
			removed = append(removed, m.Name)
		}
	}
	if len(removed) == 0 {
		return "the change is being taken back already: wait for its end"
	}
	return fmt.Sprintf("%s counts as lost for good, and nothing else is changing: have another node join instead",
		english.WordSeries(removed, "and"))
}

// nodesToDrop returns the new nodes that a cancel drops immediately, because they own no data yet or do not
// respond. Other new nodes hand off their data first.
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

// membersDiffer reports whether the remaining members of l differ from members in ID, weight or zone.
func (p *planner) membersDiffer(l *ring.Layout, members []ring.Member) bool {
	return !slices.EqualFunc(p.remainingMembers(l), members, func(a, b ring.Member) bool {
		return a.ID == b.ID && a.Weight == b.Weight && a.Zone == b.Zone
	})
}

// planPause pauses or resumes the proposal.
func (p *planner) planPause() {
	stop := p.Kind == OrderPause
	switch proposed := p.Prospect.Proposed; {
	case len(p.View.Active()) > 1:
		p.refusef("layout %d is in force already, beside the one before: what is left is short, and cannot wait", p.View.Newest().Version())
	case stop == p.Prospect.Paused() && stop:
		p.refusef("layout %d is paused already: starling cluster resume has it go on", proposed.Version())
	case stop == p.Prospect.Paused():
		p.refusef("layout %d is not paused", proposed.Version())
	case stop:
		p.plan.Title = fmt.Sprintf("layout %d waits until you say: starling cluster resume", proposed.Version())
		p.plan.Prospect.Pauses++
	default:
		p.plan.Title = fmt.Sprintf("layout %d goes on", proposed.Version())
		p.plan.Prospect.Pauses++
	}
}
