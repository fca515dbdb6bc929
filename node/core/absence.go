package core

import (
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// listSightings returns this node's memory of the members that are absent in any of the layouts.
func (c *Core) listSightings(v ring.View) (sightings []rebalance.Sighting) {
	var absent []kv.NodeID
	for _, l := range v.Active() {
		absent = append(absent, l.Absent()...)
	}
	slices.Sort(absent)
	for _, id := range slices.Compact(absent) {
		start, evidence := c.ledger.ExportEvidence(id)
		sightings = append(sightings, rebalance.Sighting{Node: id, Start: start, Evidence: evidence})
	}
	return sightings
}

// storeSightings lets a joining node remember the absent members, which cannot announce themselves to it.
func (c *Core) storeSightings(sightings []rebalance.Sighting) error {
	for _, s := range sightings {
		if err := c.ledger.ImportEvidence(s.Node, s.Evidence); err != nil {
			return err
		}
	}
	return nil
}

// isRecovering reports whether this node has lost data, and has yet to merge it from some other replica.
func (c *Core) isRecovering() bool {
	return c.ledger.SuspectCount() > 0 || len(c.ledger.OutOfSyncPartitions()) > 0
}

var errAbsent = errors.New("the change in progress does not wait for this node, which was down when it began: " +
	"send the request to another member with --endpoint")

// checkNotAbsent refuses an operator's request that would withdraw a proposal in which this node is absent. The other
// members may have adopted it, and would then ignore the withdrawal. Only the last survivors may force a removal.
func (c *Core) checkNotAbsent(p rebalance.Plan) error {
	proposed := c.pendingLayouts.Current().Proposed
	withdraws := p.Kind == rebalance.KindCancel || (p.Kind == rebalance.KindRemove && !p.Minority)
	if withdraws && proposed != nil && proposed.IsAbsent(c.id) {
		return errAbsent
	}
	return nil
}

// Balance proposes the layout that follows the return of an absent member.
func (s rebalancerAdapter) Balance(ctx context.Context) error {
	plan, err := rebalance.PlanBalance(s.Survey(ctx))
	if err != nil {
		return err
	}
	return s.ApplyPlan(ctx, plan)
}
