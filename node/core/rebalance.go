package core

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/ring"
)

// layoutService exchanges ring layouts and rebalancing status with other nodes. It implements [peer.Layouts].
type layoutService struct{ *Core }

// Exchange merges the ring layouts that another node has sent, and replies with this node's layouts and
// rebalancing status.
func (l layoutService) Exchange(_ context.Context, from kv.NodeID, w rebalance.SyncMessage) (rebalance.Reply, error) {
	reply, err := l.courier.Handle(from, w)
	if err == nil && w.Ready && w.ViewDigest == reply.Message.ViewDigest && w.ProspectDigest == reply.Message.ProspectDigest {
		l.repairs.rebalancer.MarkReady(from)
	}
	return reply, err
}

// Sync exchanges the active and proposed ring layouts with another node, so that both have stored the same
// ones. It returns that node's rebalancing status.
func (c *Core) Sync(ctx context.Context, to kv.NodeID) (rebalance.Status, error) {
	if to == c.id {
		return layoutService{c}.statusWithSizes(), nil
	}
	return c.courier.Sync(ctx, to, c.client.ExchangeLayouts)
}

// layoutHolder exposes this node's ring layouts to the code that syncs them between nodes. It implements
// [rebalance.Holder].
type layoutHolder struct{ layoutService }

// Known returns the active ring layouts and the pending topology changes, as stored on this node's disk.
func (h layoutHolder) Known() (ring.View, ring.Prospect) { return h.durableLayouts() }

// Status returns this node's rebalancing status, including its data size and free space.
func (h layoutHolder) Status() rebalance.Status { return h.statusWithSizes() }

// Ready reports whether this node is ready for the next step of the rebalancing.
func (h layoutHolder) Ready() bool { return h.repairs.rebalancer.Ready() }

// KnownLayouts returns the active ring layouts and the pending topology changes, as stored on this node's
// disk.
func (c *Core) KnownLayouts() (ring.View, ring.Prospect) { return layoutService{c}.durableLayouts() }

// durableLayouts returns the active ring layouts and the pending topology changes, as stored on this node's
// disk.
func (l layoutService) durableLayouts() (ring.View, ring.Prospect) {
	return l.views.Durable(), l.pendingLayouts.Durable()
}

// Learn merges another node's active ring layouts (view) and proposed topology changes (pending) into this
// node's own.
//
// The proposal is merged twice. It goes first, so that a joining node, which only the proposal lists, is not
// mistaken for a node that has left. It is merged again last, because it may have lost to a competing
// proposal that view has since cancelled.
//
// Learn fails if the two sides of a network partition have removed each other, and the sender's side is the
// one that must leave. See [ring.Prospect.Yields].
func (h layoutHolder) Learn(from kv.NodeID, view ring.View, pending ring.Prospect) error {
	if pending.IsGone(h.id) && !h.pendingLayouts.Durable().Yields(0, pending.RemovedBy(h.id)) {
		return errRival
	}
	if err := h.pendingLayouts.Learn(pending); err != nil {
		return err
	}
	// The exchange must go on after an overruled view, so that the sender receives this node's view.
	if err := h.views.LearnFrom(from, view); err != nil && !errors.Is(err, ring.ErrOverruled) {
		return err
	}
	return h.pendingLayouts.Learn(pending)
}

// statusWithSizes returns the node's rebalancing status together with its data size, its free space and the
// overall progress.
func (l layoutService) statusWithSizes() rebalance.Status {
	s := l.currentStatus()
	s.Bytes, s.MaxN = l.store.Size(), uint64(l.store.MaxN())
	for p := range l.views.Durable().Partitions() {
		s.Records += l.store.CountBelow(uint16(p), kv.MaxN+1)
	}
	s.Progress = l.repairs.rebalancer.Progress()
	s.Free = math.MaxInt64 // report unlimited free space unless the store measures it
	if l.opts.Storage.Free != nil {
		free := l.store.Stats().Free
		s.Free = free - min(free, l.opts.Storage.LowWater)
	}
	return s
}

// currentStatus returns how far this node has got in copying the data that the active and proposed ring
// layouts assign to it.
func (l layoutService) currentStatus() rebalance.Status {
	pending := l.pendingLayouts.PendingView()
	ahead := pending.Digest()
	merging := l.repairs.exchanger.MergeStatus(ahead)
	mayProceed := l.admission.Registered() && !l.hasMarkAtRemovedNode() && l.linkSetup.HasReviewedChange(ahead)
	return rebalance.Status{
		View: l.views.Durable().Digest(), PendingView: ahead, Start: l.ledger.Start().Number, WantsToJoin: l.wantsToJoin(),
		Registered: l.ledger.Settled(ahead), Synced: mayProceed && merging.Synced,
		SyncedWithPresent: mayProceed && merging.SyncedWithPresent && !l.sessions.HasLiveMarks(),
		NeedsAbsent:       merging.NeedsAbsent || l.isRecovering(), Sightings: l.listSightings(pending),
		Behind: uint64(merging.Behind), Partitions: uint64(merging.Partitions), Fetched: merging.Fetched,
		Unowned: l.repairs.cleaner.Unowned(), ToHandOff: l.countHeldForOthers(), Transfer: rebalance.Transfer(merging.Transfer),
	}
}

// wantsToJoin reports whether this node is outside the cluster and will join it automatically.
func (c *Core) wantsToJoin() bool {
	ahead := c.pendingLayouts.PendingView()
	_, member := ahead.Member(c.id)
	return !member && !c.opts.JoinManual && ahead.Newest() != nil
}

// rebalancerAdapter connects the rebalancer to the node's ring layouts and to failure detection. It
// implements [rebalance.Layouts].
type rebalancerAdapter struct{ layoutService }

// Known returns the active ring layouts and the pending topology changes, as stored on this node's disk.
func (s rebalancerAdapter) Known() (ring.View, ring.Prospect) { return s.durableLayouts() }

// UpdateView durably replaces the node's set of ring layouts with the result of fn.
func (s rebalancerAdapter) UpdateView(fn func(ring.View) (ring.View, error)) error {
	return s.views.Change(fn)
}

// Alive reports whether the failure detector considers a node alive.
func (s rebalancerAdapter) Alive(id kv.NodeID) bool { return s.discovery.Alive(id) }

// Newcomers returns the live nodes that could join the cluster. It omits a node that has the same name as a
// member, because that node will replace the member instead.
func (c *Core) Newcomers() []ring.Member {
	pending, ahead := c.pendingLayouts.Current(), c.pendingLayouts.PendingView()
	members := ahead.Members()
	return slices.DeleteFunc(c.discovery.KnownNodes(ahead), func(m ring.Member) bool {
		return pending.IsGone(m.ID) || slices.ContainsFunc(members, func(o ring.Member) bool { return o.Name == m.Name })
	})
}

// Admit proposes a ring layout that adds the given nodes to the cluster. It applies the same checks as for an
// operator's join request.
func (s rebalancerAdapter) Admit(ctx context.Context, newcomers []ring.Member) error {
	order := rebalance.ChangeRequest{Kind: rebalance.KindJoin}
	for _, m := range newcomers {
		order.Nodes = append(order.Nodes, m.Name)
	}
	plan, err := order.Plan(s.surveyNodes(ctx, slices.Concat(s.pendingLayouts.PendingView().Members(), newcomers)))
	if err != nil {
		return err
	}
	return s.ApplyPlan(ctx, plan)
}

// errMinority rejects a layout change that a majority of the members has not acknowledged.
var errMinority = errors.New("no majority of the members is reachable, and the others might be changing the layout too")

// Propose sends a proposed layout and a list of removed nodes to all members. The proposal is accepted once a
// majority of the remaining members has stored it. Otherwise Propose withdraws it and returns an error. If
// minority is true, the proposal is accepted even without a majority.
//
// A removal cannot be undone, so Propose sends the list of removed nodes only after the proposal has been
// accepted.
func (c *Core) Propose(ctx context.Context, p ring.Prospect, minority bool) error {
	view, before := layoutService{c}.durableLayouts()
	// A forced removal (minority is true) needs no acknowledgements. Unless it comes with a new ring layout,
	// this node applies it immediately, before contacting any member.
	if minority && p.Proposed == nil {
		p = p.Decided(view, before, []kv.NodeID{c.id})
	}
	if err := c.pendingLayouts.Learn(revocablePart(p)); err != nil {
		return err
	}
	var acks []kv.NodeID
	members := slices.Clone(view.Members())
	members = slices.DeleteFunc(members, func(m ring.Member) bool { return p.IsGone(m.ID) })
	for id, status := range c.repairs.rebalancer.Poll(ctx, members) {
		if status.PendingView == c.pendingLayouts.PendingView().Digest() {
			acks = append(acks, id)
		}
	}
	if 2*len(acks) > len(members) || minority || p.Proposed == nil {
		if err := c.pendingLayouts.Learn(p.Decided(view, before, acks)); err != nil {
			return err
		}
		c.repairs.rebalancer.Poll(ctx, members)
		return nil
	}
	err := fmt.Errorf("%d of %d members acknowledged the proposal: %w", len(acks), len(members), errMinority)
	return errors.Join(err, c.withdrawProposal(p.Proposed))
}

// withdrawProposal cancels a proposed ring layout that has not become active yet. The member that proposed it can
// safely do so alone, because the old layout stays in use until that member has confirmed the new one. On a node that is
// not a member, withdrawProposal does nothing: only members decide the fate of a proposal.
func (c *Core) withdrawProposal(proposed *ring.Layout) error {
	if _, member := c.pendingLayouts.ActiveView().Member(c.id); !member {
		return nil
	}
	return c.views.Change(func(now ring.View) (ring.View, error) {
		if now.Knows(proposed.Hash()) {
			return now, nil
		}
		return now.Withdraw(proposed)
	})
}

// revocablePart returns the part of a topology change that can still be undone, and so may be sent out before
// a majority accepts the change. Removing a node is final. So if p proposes a ring layout, which might be
// rejected, the result omits p's removals. Any other change is returned whole.
func revocablePart(p ring.Prospect) ring.Prospect {
	if p.Proposed != nil {
		p.Gone, p.Few = nil, nil
	}
	return p
}

// watchLayouts registers the callbacks that react to changes of the active and proposed ring layouts.
func (c *Core) watchLayouts() {
	c.views.OnChange(func(ring.View) { c.onLayoutChange() })
	c.pendingLayouts.OnChange(func() {
		c.quitIfGone()
		c.onLayoutChange()
	})
	// Gossip was running before these callbacks were registered, and may already have reported this node's
	// removal.
	c.quitIfGone()
	c.quarantineIfNotJoining()
}

// recordDepartures permanently records the nodes that have disappeared from the ring layouts since the last
// call. It also logs when this node becomes a member.
func (c *Core) recordDepartures() {
	c.lastViewMu.Lock()
	before, now := c.lastView, c.views.Durable()
	c.lastView = now
	c.lastViewMu.Unlock()
	gone := rebalance.DroppedMembers(before, now)
	_, was := before.Member(c.id)
	if _, is := now.Member(c.id); is && !was && before.Newest() != nil {
		c.world.Log.Info("this node is now a member", zap.Uint64("layout", now.Newest().Version()))
	}
	if err := c.pendingLayouts.Learn(ring.Prospect{Gone: gone}); err != nil {
		c.world.Log.Error("could not record which nodes have left the cluster; the other members record them too")
	}
}

// onLayoutChange wakes every component that depends on the ring layouts.
func (c *Core) onLayoutChange() {
	c.checkBulkCopy()
	c.quarantineIfNotJoining()
	c.ledger.WakeAnnouncer()
	c.admission.wake()
	c.pledges.Wake()
	c.repairs.exchanger.Wake()
	c.repairs.quarantine.Wake() // this node may have become a replica of keys that it holds in quarantine
	c.repairs.rebalancer.Wake()
	c.repairs.cleaner.Wake()
	c.repairs.rivals.wake()
}

// errRemovesSelf rejects a request to remove the very node that received it. That node would exit before it
// could tell the other members.
var errRemovesSelf = errors.New("a node cannot remove itself: send the request to another node with --endpoint")

// ApplyPlan starts the rebalancing that a plan describes, by proposing it to the members. It fails if too few
// members acknowledge the proposal, or if a concurrent proposal wins.
func (c *Core) ApplyPlan(ctx context.Context, p rebalance.Plan) error {
	if p.Prospect.IsGone(c.id) {
		return errRemovesSelf
	}
	if err := c.refreshLayoutsAfterStart(ctx, p); err != nil {
		return err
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
	return errors.New("a concurrent change request took precedence: run starling cluster to see it")
}

// refreshLayoutsAfterStart makes a node that the members have not admitted yet sync with a majority before it applies
// a plan. Its disk may have been rolled back. It could then withdraw a proposal that has since become the cluster's
// only layout, after which its view and the others' could never be merged.
func (c *Core) refreshLayoutsAfterStart(ctx context.Context, p rebalance.Plan) error {
	if c.IsAdmitted() {
		return nil
	}
	members := slices.Clone(c.pendingLayouts.ActiveView().Members())
	members = slices.DeleteFunc(members, func(m ring.Member) bool { return p.Prospect.IsGone(m.ID) })
	if synced := len(c.repairs.rebalancer.Poll(ctx, members)); 2*synced <= len(members) && !p.Minority {
		return fmt.Errorf("this node has just started, and reaches %d of %d members: %w", synced, len(members), errMinority)
	}
	return nil
}

// errNotMember rejects a topology change that was sent to a node outside the cluster. Rebalancing does not
// wait for such a node, so its state may be out of date.
var errNotMember = errors.New("this node is not a member, so its state may be outdated: send the request to a member with --endpoint")

// updateView applies the plan's changes to the active ring layouts, if it has any. It stores the plan's
// proposed layout first, so that a node listed only there does not seem to have left.
func (c *Core) updateView(p rebalance.Plan) error {
	if !p.ChangesView() {
		return nil
	}
	if _, member := c.pendingLayouts.ActiveView().Member(c.id); !member {
		return errNotMember
	}
	if err := c.checkNotAbsent(p); err != nil {
		return err
	}
	proposed := p.Prospect.Proposed
	if proposed != nil {
		if err := c.pendingLayouts.Learn(revocablePart(p.Prospect)); err != nil {
			return err
		}
	}
	err := c.views.Change(p.NextView)
	if err != nil && proposed != nil {
		return errors.Join(err, c.withdrawProposal(proposed))
	}
	return err
}

// Survey asks all known nodes for their rebalancing status. As a side effect, it syncs the ring layouts with
// the nodes that reply.
func (c *Core) Survey(ctx context.Context) rebalance.ClusterState {
	return c.surveyNodes(ctx, c.allNodes())
}

// surveyNodes asks the given nodes, which must include all members, for their rebalancing status. As a side
// effect, it syncs the ring layouts with the nodes that reply.
func (c *Core) surveyNodes(ctx context.Context, all []ring.Member) rebalance.ClusterState {
	statuses := c.repairs.rebalancer.Poll(ctx, all)
	known := rebalance.ClusterState{All: make([]rebalance.Node, len(all)), N: c.opts.Defaults.N}
	known.View, known.Prospect = layoutService{c}.durableLayouts()
	var factors bucket.Factors
	for _, e := range c.Buckets().All() {
		factors |= e.Factors | bucket.FactorsOf(e.N)
	}
	known.BucketNs = factors.All()
	for i, m := range all {
		n := &known.All[i]
		n.Member, n.Connected = m, c.discovery.Alive(m.ID) && c.client.Connected(m.ID)
		if status, replied := statuses[m.ID]; replied {
			n.Status = &status
			known.MaxN = max(known.MaxN, int(status.MaxN))
		}
	}
	return known
}

// Rebalancing describes the rebalancing in progress as far as this node knows it, or returns nil if there is
// none. It does not access the disk or the network.
func (c *Core) Rebalancing() *schema.Change {
	view, pending := layoutService{c}.durableLayouts()
	if view.Newest() == nil || pending.Proposed == nil && len(view.Active()) == 1 {
		return nil
	}
	ahead, roots := view.Ahead(pending), view.Roots()
	next := ahead.Newest()
	out := &schema.Change{
		Layout: next.Version(), From: roots[0].Version(), Description: rebalance.DescribeChange(roots[0], next, pending.IsGone),
		Phase: schema.PhaseCopy, Cancelable: rebalance.CanCancel(view, pending), Waits: []schema.Wait{},
	}
	for _, l := range slices.Backward(view.Active()) {
		out.InForce = append(out.InForce, l.Version())
	}
	if out.Description == "" {
		out.Description = fmt.Sprintf("layout %d is rolled back", next.Version()-1)
		if rebalance.IsBalancing(roots[0], next) {
			out.Description = "the partitions of a member that has returned are balanced"
		}
	}
	switch {
	case len(view.Active()) > 1:
		out.Phase = schema.PhaseCatchUp
	case pending.Paused():
		out.Phase = schema.PhasePaused
	}
	now := c.repairs.rebalancer.Progress()
	if now.Target != next.Hash() {
		return out // no progress toward the new ring layout has been measured yet
	}
	out.Seconds, out.StalledSeconds = now.Age.Seconds(), now.Stalled.Seconds()
	out.Left, out.Replicas, out.Bytes = now.Remaining, now.Replicas, now.Bytes
	e := now.Estimate
	out.RecordsLeft, out.RecordRate, out.ByteRate, out.SecondsLeft = e.RecordsLeft, e.RecordRate, e.ByteRate, e.TimeLeft.Seconds()
	for _, w := range now.Blockers {
		if w.Reason == rebalance.ReasonPaused {
			continue
		}
		seconds := w.For.Round(time.Millisecond).Seconds()
		out.Waits = append(out.Waits, schema.Wait{Node: c.NodeName(w.Node), Reason: w.Reason.String(), Seconds: seconds})
	}
	return out
}
