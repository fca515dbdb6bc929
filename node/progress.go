package node

import (
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/node/api/schema"
)

// Rebalancing returns the change of the layout that is under way, nil if none is, as far
// as this node knows. It reads memory only.
func (c *Core) Rebalancing() *schema.Change {
	view, prospect := layouts{c}.known()
	if view.Newest() == nil || prospect.Proposed == nil && len(view.Active()) == 1 {
		return nil
	}
	ahead, roots := view.Ahead(prospect), view.Roots()
	next := ahead.Newest()
	out := &schema.Change{
		Layout: next.Version(), From: roots[0].Version(), What: rebalance.Difference(roots[0], next, prospect.IsGone),
		Phase: schema.PhaseCopy, Back: rebalance.CanCancel(view, prospect), Waits: []schema.Wait{},
	}
	for _, l := range slices.Backward(view.Active()) {
		out.InForce = append(out.InForce, l.Version())
	}
	if out.What == "" {
		out.What = fmt.Sprintf("layout %d is taken back", next.Version()-1)
	}
	switch {
	case len(view.Active()) > 1:
		out.Phase = schema.PhaseCatchUp
	case prospect.Paused():
		out.Phase = schema.PhasePaused
	}
	now := c.repairs.steward.Progress()
	if now.To != next.Hash() {
		return out // nobody has looked yet
	}
	out.Seconds, out.Still = now.Age.Seconds(), now.Still.Seconds()
	out.Left, out.Replicas, out.Bytes = now.Left, now.Replicas, now.Bytes
	for _, w := range now.Waits {
		if w.Reason == rebalance.Paused {
			continue
		}
		out.Waits = append(out.Waits, schema.Wait{Node: c.NodeName(w.Node), Why: w.Reason.String(), Seconds: w.For.Round(time.Millisecond).Seconds()})
	}
	return out
}
