package rebalance

import (
	"slices"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// This file decides when a topology change goes on without members that are down. DESIGN.md explains the rules.

// Sighting is a node's memory of an absent member's disk, by which it can detect a rollback when that member returns.
type Sighting struct {
	Node     kv.NodeID
	Start    uint64 // the number of the member's latest known start
	Evidence []byte // encoded by package recovery
}

func (s Status) findStartOf(id kv.NodeID) uint64 {
	if i := slices.IndexFunc(s.Sightings, func(o Sighting) bool { return o.Node == id }); i >= 0 {
		return s.Sightings[i].Start
	}
	return 0
}

// findExcused returns the absent members if the step does not need them, and otherwise nil. It ignores the other
// members that have not reported for the current layouts, because those block the step anyway.
func (s Situation) findExcused(step Step) []kv.NodeID {
	next, pending := s.findTarget(step), s.View.Ahead(s.Prospect)
	outage := ring.Outage{Absent: slices.DeleteFunc(slices.Clone(next.Absent()), s.Prospect.IsGone), Gone: s.Prospect.Gone, N: s.N}
	if len(outage.Absent) == 0 {
		return nil
	}
	for _, m := range pending.Members() {
		status := s.Statuses[m.ID]
		if status.NeedsAbsent && !next.IsAbsent(m.ID) {
			return nil
		}
		outage.MaxN = max(outage.MaxN, int(status.MaxN))
	}
	if slices.ContainsFunc(s.View.Active(), func(l *ring.Layout) bool { return l != next && !outage.Allows(l, next) }) ||
		slices.ContainsFunc(outage.Absent, func(id kv.NodeID) bool { return s.wouldForgetStart(id, next) }) {
		return nil
	}
	return outage.Absent
}

// wouldForgetStart reports whether a leaving member knows a start of an absent one that too few of the others know. The
// absent member could then return with an older disk, and register with a quorum that notices nothing.
func (s Situation) wouldForgetStart(absent kv.NodeID, next *ring.Layout) bool {
	var latest uint64
	for _, m := range s.View.Members() {
		if _, stays := next.Member(m.ID); !stays {
			latest = max(latest, s.Statuses[m.ID].findStartOf(absent))
		}
	}
	others, know := 0, 0
	for _, m := range next.Members() {
		if m.ID == absent || s.isGone(m) {
			continue
		}
		others++
		if s.Statuses[m.ID].findStartOf(absent) >= latest {
			know++
		}
	}
	return 2*know <= others
}

// bypassDownMembers returns a variant of the planned layout that the cluster can reach without the members that are
// down. It returns the planned layout if there is no such variant.
func (p *planner) bypassDownMembers(planned *ring.Layout) *ring.Layout {
	outage := ring.Outage{Gone: p.plan.Prospect.Gone, N: p.N, MaxN: p.MaxN}
	for _, m := range planned.Members() {
		if _, was := p.View.Newest().Member(m.ID); was && !p.isResponding(m.ID) && !p.findNode(m.ID).Connected {
			outage.Absent = append(outage.Absent, m.ID)
		}
	}
	if len(outage.Absent) == 0 {
		return planned
	}
	if next, ok := p.plan.View.Bypass(planned, outage); ok {
		return next
	}
	return planned
}

// listDownMembers returns the names of the members that do not respond, divided by whether the change needs them.
func (p *planner) listDownMembers() (needed, bypassed []string) {
	pending := p.plan.View.Ahead(p.plan.Prospect)
	isBlocked := len(p.listRecovering()) > 0
	for _, m := range pending.Members() {
		switch {
		case p.isResponding(m.ID):
		case pending.Newest().IsAbsent(m.ID) && !isBlocked:
			bypassed = append(bypassed, m.Name)
		default:
			needed = append(needed, m.Name)
		}
	}
	return needed, bypassed
}

// listRecovering returns the names of the members that may have lost data which only an absent member has.
func (p *planner) listRecovering() (names []string) {
	for _, m := range p.plan.View.Ahead(p.plan.Prospect).Members() {
		if status := p.findNode(m.ID).Status; status != nil && status.NeedsAbsent {
			names = append(names, m.Name)
		}
	}
	return names
}

// warnOfPlaceholders warns about the partitions in which a removed node cannot be replaced yet.
func (p *planner) warnOfPlaceholders(next *ring.Layout) {
	replicas, count := next.Replicas(p.N), 0
	for _, m := range next.Members() {
		if m.IsPlaceholder() {
			count += replicas[m.ID]
		}
	}
	if count > 0 {
		p.warnf("%s replicas of removed nodes are rebuilt only after the members that are down return or are removed: "+
			"those members may have the last copy of a write", humanize.Comma(int64(count)))
	}
}

// PlanBalance plans the change that follows the return of an absent member, and moves the partitions that were left in
// place for it. It refuses a change that would have to wait for another member. Any error is a [*RefusedError].
func PlanBalance(k ClusterState) (Plan, error) {
	p := newPlanner(ChangeRequest{}, k)
	if !(Situation{View: k.View, Prospect: k.Prospect}).isIdle() || !slices.ContainsFunc(k.View.Newest().Absent(), p.isResponding) {
		p.refusef("no absent member has returned, or another change is in progress")
		return Plan{}, &p.refused
	}
	p.proposeMembers(p.remainingMembers(k.View.Newest()))
	if needed, _ := p.listDownMembers(); len(needed) > 0 {
		p.refusef("%s", formatClause(needed, "does not respond", "do not respond"))
	}
	return p.finishPlan()
}

// IsBalancing reports whether a change between two layouts with the same members follows the return of an absent one.
func IsBalancing(l, next *ring.Layout) bool {
	return slices.ContainsFunc(l.Absent(), func(id kv.NodeID) bool { return !next.IsAbsent(id) })
}
