package node

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// stewardship is what the steward works with. It implements [change.Layouts].
type stewardship struct{ layouts }

// Known implements [change.Layouts].
func (s stewardship) Known() (ring.View, ring.Prospect) { return s.known() }

// Change implements [change.Layouts].
func (s stewardship) Change(fn func(ring.View) (ring.View, error)) error { return s.views.Change(fn) }

// Alive implements [change.Layouts].
func (s stewardship) Alive(id kv.NodeID) bool { return s.others.Alive(id) }

// Newcomers implements [change.Layouts]. A node that has the name of a member is to replace
// that member, and does not join beside it.
func (c *Core) Newcomers() []ring.Member {
	prospect, ahead := c.prospects.Current(), c.prospects.Ahead()
	members := ahead.Members()
	return slices.DeleteFunc(c.others.Met(ahead), func(m ring.Member) bool {
		return prospect.IsGone(m.ID) || slices.ContainsFunc(members, func(o ring.Member) bool { return o.Name == m.Name })
	})
}

// Admit implements [change.Layouts]. What would speak against an operator's order does
// here, too.
func (s stewardship) Admit(ctx context.Context, newcomers []ring.Member) error {
	order := rebalance.Order{Kind: rebalance.OrderJoin}
	for _, m := range newcomers {
		order.Nodes = append(order.Nodes, m.Name)
	}
	plan, err := order.Plan(s.surveyNodes(ctx, slices.Concat(s.prospects.Ahead().Members(), newcomers)))
	if err != nil {
		return err
	}
	return s.Carry(ctx, plan)
}

// errMinority refuses a change that too few members have heard of.
var errMinority = errors.New("half of the members or fewer can be reached, and the others might be changing the layout too")

// Propose tells all members of a proposal, and of nodes that are gone. It stands once
// more than half of the members, those who are gone left out, know it durably;
// otherwise it is withdrawn, and the error says so. With minority it stands in any case.
//
// A node that is gone cannot come back. So no member hears that it is gone before the
// proposal stands.
func (c *Core) Propose(ctx context.Context, p ring.Prospect, minority bool) error {
	view, before := layouts{c}.known()
	if minority && p.Proposed == nil { // nobody is asked first
		p = p.Decided(view, before, []kv.NodeID{c.id})
	}
	if err := c.prospects.Learn(revocable(p)); err != nil {
		return err
	}
	var agree []kv.NodeID
	members := slices.Clone(view.Members())
	members = slices.DeleteFunc(members, func(m ring.Member) bool { return p.IsGone(m.ID) })
	for id, status := range c.repairs.steward.Ask(ctx, members) {
		if status.Ahead == c.prospects.Ahead().Digest() {
			agree = append(agree, id)
		}
	}
	if 2*len(agree) > len(members) || minority || p.Proposed == nil {
		if err := c.prospects.Learn(p.Decided(view, before, agree)); err != nil {
			return err
		}
		c.repairs.steward.Ask(ctx, members)
		return nil
	}
	return errors.Join(fmt.Errorf("%d of %d members know of the proposal: %w", len(agree), len(members), errMinority), c.withdraw(p.Proposed))
}

// withdraw takes a proposal back, unless it has become a layout. No older layout retires
// before all members say that they know the newer one, so that a member can tell. Another
// node cannot: it leaves the proposal to those who have heard of it.
func (c *Core) withdraw(proposed *ring.Layout) error {
	if _, member := c.prospects.Present().Member(c.id); !member {
		return nil
	}
	return c.views.Change(func(now ring.View) (ring.View, error) {
		if now.Knows(proposed.Hash()) {
			return now, nil
		}
		return now.Withdraw(proposed)
	})
}

// revocable is the part of a prospect that can be withdrawn; all of it if it proposes
// nothing.
func revocable(p ring.Prospect) ring.Prospect {
	if p.Proposed != nil {
		p.Gone, p.Few = nil, nil
	}
	return p
}

// noteChanges has the node draw the consequences of what it learns of the layouts.
func (c *Core) noteChanges() {
	c.views.OnChange(func(ring.View) { c.changed() })
	c.prospects.OnChange(func() {
		c.quitIfGone()
		c.changed()
	})
	c.quitIfGone() // gossip began earlier
	c.startOver()
}

func (c *Core) quitIfGone() {
	if c.prospects.Gone(c.id) {
		c.world.Quit(errGone)
	}
}

// noteDropped remembers for good who has left the layouts, and logs that this node has
// joined.
func (c *Core) noteDropped() {
	c.dropping.Lock()
	before, now := c.told, c.views.Durable()
	c.told = now
	c.dropping.Unlock()
	gone := rebalance.Dropped(before, now)
	_, was := before.Member(c.id)
	if _, is := now.Member(c.id); is && !was && before.Newest() != nil {
		c.world.Log.Info("this node is a member now", zap.Uint64("layout", now.Newest().Version()))
	}
	if err := c.prospects.Learn(ring.Prospect{Gone: gone}); err != nil {
		c.world.Log.Error("who left the cluster could not be stored: another member knows it too")
	}
}

// changed wakes up all that goes by the layouts.
func (c *Core) changed() {
	c.startOver()
	c.ledger.Review()
	c.admission.wake()
	c.repairs.exchanger.Wake()
	c.repairs.quarantine.Wake() // it may own more now
	c.repairs.steward.Wake()
	c.repairs.handover.Wake()
	c.repairs.rivals.wake()
}
