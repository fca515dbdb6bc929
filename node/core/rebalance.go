package core

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/ring"
)

// layoutService is what this node tells others of layouts and their changes, and hears of
// them. It implements [peer.Layouts].
type layoutService struct{ *Core }

// Told implements [peer.Layouts].
func (l layoutService) Told(_ context.Context, from kv.NodeID, w rebalance.Word) (rebalance.Reply, error) {
	reply, err := l.courier.Told(w)
	if err == nil && w.Ready && w.ViewDigest == reply.Knows.ViewDigest && w.ProspectDigest == reply.Knows.ProspectDigest {
		l.repairs.rebalancer.Heard(from)
	}
	return reply, err
}

// Consult makes this node and another one know the same of layouts and their changes,
// each durably, and returns how far the other is.
func (c *Core) Consult(ctx context.Context, to kv.NodeID) (rebalance.Status, error) {
	if to == c.id {
		return layoutService{c}.statusWithSizes(), nil
	}
	return c.courier.Consult(ctx, to, c.client.Tell)
}

// layoutHolder is what the courier goes by. It implements [change.Holder].
type layoutHolder struct{ layoutService }

// Known implements [change.Holder].
func (h layoutHolder) Known() (ring.View, ring.Prospect) { return h.durableLayouts() }

// Status implements [change.Holder].
func (h layoutHolder) Status() rebalance.Status { return h.statusWithSizes() }

// Ready implements [change.Holder].
func (h layoutHolder) Ready() bool { return h.repairs.rebalancer.Ready() }

// Known returns what this node knows durably of the layouts.
func (c *Core) Known() (ring.View, ring.Prospect) { return layoutService{c}.durableLayouts() }

// durableLayouts returns what this node knows durably.
func (l layoutService) durableLayouts() (ring.View, ring.Prospect) {
	return l.views.Durable(), l.pendingLayouts.Durable()
}

// Learn implements [change.Holder]. It learns the proposal first: who is named by the next
// one must not seem to be dropped. It does so once more after the view, which may withdraw
// another proposal that seemed to be the newer one.
//
// That it is gone itself it only learns from a side of the cluster to which it yields.
func (h layoutHolder) Learn(view ring.View, pending ring.Prospect) error {
	if pending.IsGone(h.id) && !h.pendingLayouts.Durable().Yields(0, pending.RemovedBy(h.id)) {
		return errRival
	}
	if err := h.pendingLayouts.Learn(pending); err != nil {
		return err
	}
	if err := h.views.Learn(view); err != nil {
		return err
	}
	return h.pendingLayouts.Learn(pending)
}

// statusWithSizes is the status with what the data of this node take.
func (l layoutService) statusWithSizes() rebalance.Status {
	s := l.currentStatus()
	s.Bytes, s.Widest = l.store.Size(), uint64(l.store.Widest())
	s.Progress = l.repairs.rebalancer.Progress()
	s.Free = math.MaxInt64 // a store that does not ask has room
	if l.opts.Storage.Free != nil {
		free := l.store.Stats().Free
		s.Free = free - min(free, l.opts.Storage.LowWater)
	}
	return s
}

// currentStatus is how far this node is. What it says of its standing and of its data holds for
// the view ahead that it names.
func (l layoutService) currentStatus() rebalance.Status {
	ahead := l.pendingLayouts.Ahead().Digest()
	merging := l.repairs.exchanger.Change(ahead)
	return rebalance.Status{
		View: l.views.Durable().Digest(), Ahead: ahead, Start: l.ledger.Start().Number, Wants: l.wantsToJoin(),
		Settled: l.ledger.Settled(ahead), Synced: l.admission.Registered() && merging.Synced,
		Behind: uint64(merging.Behind), Partitions: uint64(merging.Partitions),
		Surplus: l.repairs.cleaner.Surplus(), Owed: l.countHeldForOthers(),
	}
}

// wantsToJoin reports whether this node is no member and joins by itself.
func (c *Core) wantsToJoin() bool {
	ahead := c.pendingLayouts.Ahead()
	_, member := ahead.Member(c.id)
	return !member && !c.opts.JoinManual && ahead.Newest() != nil
}

// rebalancerAdapter is what the steward works with. It implements [change.Layouts].
type rebalancerAdapter struct{ layoutService }

// Known implements [change.Layouts].
func (s rebalancerAdapter) Known() (ring.View, ring.Prospect) { return s.durableLayouts() }

// Change implements [change.Layouts].
func (s rebalancerAdapter) Change(fn func(ring.View) (ring.View, error)) error {
	return s.views.Change(fn)
}

// Alive implements [change.Layouts].
func (s rebalancerAdapter) Alive(id kv.NodeID) bool { return s.discovery.Alive(id) }

// Newcomers implements [change.Layouts]. A node that has the name of a member is to replace
// that member, and does not join beside it.
func (c *Core) Newcomers() []ring.Member {
	pending, ahead := c.pendingLayouts.Current(), c.pendingLayouts.Ahead()
	members := ahead.Members()
	return slices.DeleteFunc(c.discovery.Met(ahead), func(m ring.Member) bool {
		return pending.IsGone(m.ID) || slices.ContainsFunc(members, func(o ring.Member) bool { return o.Name == m.Name })
	})
}

// Admit implements [change.Layouts]. What would speak against an operator's order does
// here, too.
func (s rebalancerAdapter) Admit(ctx context.Context, newcomers []ring.Member) error {
	order := rebalance.Order{Kind: rebalance.OrderJoin}
	for _, m := range newcomers {
		order.Nodes = append(order.Nodes, m.Name)
	}
	plan, err := order.Plan(s.surveyNodes(ctx, slices.Concat(s.pendingLayouts.Ahead().Members(), newcomers)))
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
	view, before := layoutService{c}.durableLayouts()
	if minority && p.Proposed == nil { // nobody is asked first
		p = p.Decided(view, before, []kv.NodeID{c.id})
	}
	if err := c.pendingLayouts.Learn(revocablePart(p)); err != nil {
		return err
	}
	var acks []kv.NodeID
	members := slices.Clone(view.Members())
	members = slices.DeleteFunc(members, func(m ring.Member) bool { return p.IsGone(m.ID) })
	for id, status := range c.repairs.rebalancer.Ask(ctx, members) {
		if status.Ahead == c.pendingLayouts.Ahead().Digest() {
			acks = append(acks, id)
		}
	}
	if 2*len(acks) > len(members) || minority || p.Proposed == nil {
		if err := c.pendingLayouts.Learn(p.Decided(view, before, acks)); err != nil {
			return err
		}
		c.repairs.rebalancer.Ask(ctx, members)
		return nil
	}
	return errors.Join(fmt.Errorf("%d of %d members know of the proposal: %w", len(acks), len(members), errMinority), c.withdrawProposal(p.Proposed))
}

// withdrawProposal takes a proposal back, unless it has become a layout. No older layout retires
// before all members say that they know the newer one, so that a member can tell. Another
// node cannot: it leaves the proposal to those who have heard of it.
func (c *Core) withdrawProposal(proposed *ring.Layout) error {
	if _, member := c.pendingLayouts.Present().Member(c.id); !member {
		return nil
	}
	return c.views.Change(func(now ring.View) (ring.View, error) {
		if now.Knows(proposed.Hash()) {
			return now, nil
		}
		return now.Withdraw(proposed)
	})
}

// revocablePart is the part of a prospect that can be withdrawn; all of it if it proposes
// nothing.
func revocablePart(p ring.Prospect) ring.Prospect {
	if p.Proposed != nil {
		p.Gone, p.Few = nil, nil
	}
	return p
}

// watchLayouts has the node draw the consequences of what it learns of the layouts.
func (c *Core) watchLayouts() {
	c.views.OnChange(func(ring.View) { c.onLayoutChange() })
	c.pendingLayouts.OnChange(func() {
		c.quitIfGone()
		c.onLayoutChange()
	})
	c.quitIfGone() // gossip began earlier
	c.quarantineIfNotJoining()
}

// recordDepartures remembers for good who has left the layouts, and logs that this node has
// joined.
func (c *Core) recordDepartures() {
	c.lastViewMu.Lock()
	before, now := c.lastView, c.views.Durable()
	c.lastView = now
	c.lastViewMu.Unlock()
	gone := rebalance.Dropped(before, now)
	_, was := before.Member(c.id)
	if _, is := now.Member(c.id); is && !was && before.Newest() != nil {
		c.world.Log.Info("this node is a member now", zap.Uint64("layout", now.Newest().Version()))
	}
	if err := c.pendingLayouts.Learn(ring.Prospect{Gone: gone}); err != nil {
		c.world.Log.Error("who left the cluster could not be stored: another member knows it too")
	}
}

// onLayoutChange wakes up all that goes by the layouts.
func (c *Core) onLayoutChange() {
	c.quarantineIfNotJoining()
	c.ledger.Review()
	c.admission.wake()
	c.repairs.exchanger.Wake()
	c.repairs.quarantine.Wake() // it may own more now
	c.repairs.rebalancer.Wake()
	c.repairs.cleaner.Wake()
	c.repairs.rivals.wake()
}

// errRemovesSelf refuses an order by which this very node would be gone: it would end
// before anybody else had heard of it.
var errRemovesSelf = errors.New("this node would be gone at once, and cannot tell the others: give the order to another node, with --endpoint")

// Carry tells the members of a plan, which is carried out from then on. It fails if too
// few of them hear of it.
func (c *Core) Carry(ctx context.Context, p rebalance.Plan) error {
	if p.Prospect.IsGone(c.id) {
		return errRemovesSelf
	}
	if err := c.updateView(p); err != nil {
		return err
	}
	if err := c.Propose(ctx, p.Prospect, p.Minority); err != nil {
		return err
	}
	view, pending := layoutService{c}.durableLayouts()
	next := p.Prospect.Proposed
	if next == nil || view.Knows(next.Hash()) || pending.Proposed != nil && pending.Proposed.Hash() == next.Hash() {
		return nil
	}
	return errors.New("another order came at the same moment, and is carried out: see starling cluster")
}

// errNotMember refuses an order at a node for which no step of a change waits.
var errNotMember = errors.New("this node is no member, and may not know how far the change is: give the order to a member, with --endpoint")

// updateView changes the view as a plan says. The proposal comes first, see [layoutHolder.Learn].
func (c *Core) updateView(p rebalance.Plan) error {
	if !p.Views() {
		return nil
	}
	if _, member := c.pendingLayouts.Present().Member(c.id); !member {
		return errNotMember
	}
	proposed := p.Prospect.Proposed
	if proposed != nil {
		if err := c.pendingLayouts.Learn(revocablePart(p.Prospect)); err != nil {
			return err
		}
	}
	err := c.views.Change(p.Enact)
	if err != nil && proposed != nil {
		return errors.Join(err, c.withdrawProposal(proposed))
	}
	return err
}

// Survey asks all known nodes for their rebalancing status. Afterward this node and the nodes that replied know the same layouts.
func (c *Core) Survey(ctx context.Context) rebalance.Known { return c.surveyNodes(ctx, c.allNodes()) }

// surveyNodes asks nodes how far they are, among which are all members. Then they know the
// same of the layouts.
func (c *Core) surveyNodes(ctx context.Context, all []ring.Member) rebalance.Known {
	statuses := c.repairs.rebalancer.Ask(ctx, all)
	known := rebalance.Known{All: make([]rebalance.Node, len(all)), N: c.opts.Defaults.N}
	known.View, known.Prospect = layoutService{c}.durableLayouts()
	for i, m := range all {
		n := &known.All[i]
		n.Member = m
		if status, replied := statuses[m.ID]; replied {
			n.Status = &status
			known.Widest = max(known.Widest, int(status.Widest))
		}
	}
	return known
}

// Rebalancing returns the change of the layout that is under way, nil if none is, as far
// as this node knows. It reads memory only.
func (c *Core) Rebalancing() *schema.Change {
	view, pending := layoutService{c}.durableLayouts()
	if view.Newest() == nil || pending.Proposed == nil && len(view.Active()) == 1 {
		return nil
	}
	ahead, roots := view.Ahead(pending), view.Roots()
	next := ahead.Newest()
	out := &schema.Change{
		Layout: next.Version(), From: roots[0].Version(), What: rebalance.Difference(roots[0], next, pending.IsGone),
		Phase: schema.PhaseCopy, Back: rebalance.CanCancel(view, pending), Waits: []schema.Wait{},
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
	case pending.Paused():
		out.Phase = schema.PhasePaused
	}
	now := c.repairs.rebalancer.Progress()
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
