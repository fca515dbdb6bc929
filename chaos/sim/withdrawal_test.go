package sim

import (
	"context"
	"slices"
	"testing"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/ring"
)

// startJoin proposes a layout that adds the fourth machine to three members. It returns the layout, and the view of a node
// that has withdrawn it.
func (d director) startJoin() (proposed *ring.Layout, withdrawn ring.View) {
	d.t.Helper()
	d.runStep("propose a join", func(context.Context) (err error) {
		if proposed, err = d.w.view.Succeed(plan.Members(4)); err != nil {
			return err
		}
		if withdrawn, err = d.w.view.Withdraw(proposed); err != nil {
			return err
		}
		return d.w.machines[0].process.PendingLayouts().Learn(ring.Prospect{Proposed: proposed})
	})
	return proposed, withdrawn
}

// useOnly returns the condition that l is the only active layout on all of the machines.
func useOnly(l *ring.Layout, machines ...*machine) func() bool {
	return func() bool {
		return !slices.ContainsFunc(machines, func(m *machine) bool {
			if m.process == nil {
				return true
			}
			v := m.process.Views().Current()
			return len(v.Active()) != 1 || v.Newest().Hash() != l.Hash()
		})
	}
}

// Only a non-member knows that a proposal was withdrawn, as if the member that withdrew it had lost its disk. The withdrawal
// reaches a member that has reported its catch-up, and has yet to learn that the old layout is retired. The member must not
// return to the old layout, whose quorums need not overlap those of the new one.
func TestLostWithdrawalAfterTheLastReport(t *testing.T) {
	for name, deliver := range map[string]func(ctx context.Context, from, to *process){
		"gossip": func(_ context.Context, from, to *process) { _ = to.Views().Learn(from.Views().Durable()) },
		"sync":   func(ctx context.Context, from, to *process) { _, _ = from.Sync(ctx, to.ID()) },
	} {
		t.Run(name, func(t *testing.T) {
			directScene(t, 3, core.RepairOptions{}, func(t *testing.T, w *world, d director) {
				t.Helper()
				w.addNodes(2)
				leader, member, outsider := w.machines[0], w.machines[1], w.machines[4]
				d.runUntil("the non-member has started", outsider.isInSync)
				reconnect := w.net.Cut(linksBetween(outsider, w.machines[:4]...)...)
				proposed, withdrawn := d.startJoin()
				d.runStep("learn the withdrawal", func(context.Context) error { return outsider.process.Views().Learn(withdrawn) })
				d.runUntil("the leader has retired the old layout", useOnly(proposed, leader))

				resume := w.net.Stall(linksBetween(leader, w.machines[1:]...)...)
				reconnect()
				d.runStep("deliver the withdrawal", func(ctx context.Context) error {
					ctx, cancel := context.WithTimeout(ctx, operatorTimeout/10)
					defer cancel()
					deliver(ctx, outsider.process, member.process)
					return nil
				})
				if useOnly(withdrawn.Newest(), member)() {
					t.Error("the member has returned to the retired layout")
				}
				resume()
				d.runUntil("all members use the new layout", useOnly(proposed, w.machines[:4]...))
			})
		})
	}
}

// A member withdraws a proposal just as the leader adopts it. The leader must follow, because that member will never report
// the new layout.
func TestWithdrawalRacesWithAdoption(t *testing.T) {
	directScene(t, 3, core.RepairOptions{}, func(_ *testing.T, w *world, d director) {
		w.addNodes(1)
		leader, member := w.machines[0], w.machines[1]
		proposed, withdrawn := d.startJoin()
		d.runUntil("the leader has adopted the layout", func() bool { return leader.process.Views().Current().Knows(proposed.Hash()) })
		resume := w.net.Stall(linksBetween(leader, w.machines[1:]...)...)
		d.runStep("withdraw", func(context.Context) error { return member.process.Views().Learn(withdrawn) })
		resume()
		d.runUntil("all members use the old layout", useOnly(withdrawn.Newest(), w.machines[:3]...))
	})
}

// After a change is complete, a member loses its disk. The first view that it learns has withdrawn the cluster's layout.
func TestEmptyMemberLearnsALostWithdrawal(t *testing.T) {
	directScene(t, 3, core.RepairOptions{}, func(_ *testing.T, w *world, d director) {
		w.addNodes(1)
		proposed, withdrawn := d.startJoin()
		d.runUntil("the change is complete", useOnly(proposed, w.machines...))
		w.view = withdrawn // a starting machine learns this view
		d.loseDisk(w.machines[1], plan.Wipe)
		d.runUntil("all members use the new layout", useOnly(proposed, w.machines...))
		d.runUntil("the member has caught up", w.machines[1].isInSync)
	})
}

// After a change is complete, a member's disk is rolled back to the time of the proposal. An operator cancels the change
// there before the member has reached any other. The member must not withdraw the layout that it has already reported.
func TestRolledBackMemberWithdrawsNothing(t *testing.T) {
	directScene(t, 3, core.RepairOptions{}, func(t *testing.T, w *world, d director) {
		t.Helper()
		w.addNodes(1)
		member := w.machines[0]
		proposed, _ := d.startJoin()
		member.snapshot = member.disk.Clone()
		d.runUntil("the change is complete", useOnly(proposed, w.machines...))
		w.net.Stall(linksBetween(member, w.machines[1:]...)...)
		d.loseDisk(member, plan.Rollback)
		cancel, err := rebalance.ChangeRequest{Kind: rebalance.KindCancel}.Plan(w.clusterStateAt(member))
		if err != nil {
			t.Fatal(err)
		}
		err = w.runCall("cancel", func(ctx context.Context) error { return member.process.ApplyPlan(ctx, cancel) })
		if err == nil || member.process.Views().Current().Knows(proposed.Hash()) {
			t.Errorf("the member has withdrawn the cluster's layout (error: %v)", err)
		}
	})
}
