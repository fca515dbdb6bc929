package rebalance

import (
	"fmt"
	"slices"

	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// cancel goes back to the members that there were before the change. Whoever it
// brought is gone: a newcomer that does not answer at once, others once they have
// handed over what they took.
func (p *planner) cancel() {
	roots := p.View.Roots()
	if len(roots) > 1 {
		p.refusef("two layouts that were made apart are becoming one, which cannot be taken back: wait for its end")
		return
	}
	root, under := roots[0], p.outlook()
	stay := p.staying(root)
	if !p.changes(under, stay) {
		p.refusef("%s", p.nothingToCancel(root))
		return
	}
	p.plan.Title = fmt.Sprintf("layout %d is taken back", under.Version())
	gone := p.inVain(root)
	removed := len(stay) < len(root.Members()) // and is no member again, nor in any layout to come
	if len(p.View.Active()) > 1 && !removed {
		view, err := p.View.With(p.View.Ahead(p.Prospect).Restore(root))
		if err != nil {
			p.refusef("%v", err)
			return
		}
		p.plan.View = view
	}
	if removed {
		p.propose(stay)
	} else {
		p.withdraw()
	}
	p.plan.Prospect = p.plan.Prospect.Merge(ring.Prospect{Gone: gone})
}

// CanCancel reports whether there is anything that cancel takes back.
func CanCancel(v ring.View, prospect ring.Prospect) bool {
	p := &planner{Known: Known{View: v, Prospect: prospect}, plan: Plan{Prospect: prospect}}
	roots := v.Roots()
	return len(roots) == 1 && p.changes(p.outlook(), p.staying(roots[0]))
}

// nothingToCancel says why all that is under way goes back already.
func (p *planner) nothingToCancel(root *ring.Layout) string {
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

// inVain returns the newcomers who are to go at once: those who own nothing yet, and
// those who do not answer. Others hand over first what they took.
func (p *planner) inVain(root *ring.Layout) (gone []kv.NodeID) {
	for _, m := range p.View.Ahead(p.Prospect).Members() {
		_, stays := root.Member(m.ID)
		_, owns := p.View.Member(m.ID)
		if !stays && (!owns || !p.answers(m.ID)) {
			gone = append(gone, m.ID)
		}
	}
	return gone
}

// changes reports whether a layout means anything else than the members, which stay.
func (p *planner) changes(l *ring.Layout, members []ring.Member) bool {
	return !slices.EqualFunc(p.staying(l), members, func(a, b ring.Member) bool {
		return a.ID == b.ID && a.Weight == b.Weight && a.Zone == b.Zone
	})
}

// pause has the proposal wait, or go on.
func (p *planner) pause() {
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
