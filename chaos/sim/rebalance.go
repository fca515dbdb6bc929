package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	// operatorTimeout is how long the simulated operator waits for a reply.
	operatorTimeout = 5 * time.Second
	// changeAttempts is the total number of times that the operator submits a layout change that is
	// temporarily refused.
	changeAttempts = 5
)

// startChange submits the layout change f as an operator would. It returns a function to call when f ends, or
// nil.
func (w *world) startChange(f plan.Fault) (heal func()) {
	m := w.machines[f.Node]
	if (f.Kind == plan.RemoveMember || f.Kind == plan.ReplaceMember) && w.isLastRemaining(m) {
		return nil // no member would be left to take over the data or to accept changes
	}
	o := rebalance.ChangeRequest{Nodes: []string{m.name}}
	switch f.Kind {
	case plan.Join:
		w.startNewMachine(m)
		o.Kind = rebalance.KindJoin
	case plan.Leave:
		o.Kind = rebalance.KindLeave
	case plan.JoinGuests:
		o.Kind, o.Nodes = rebalance.KindJoin, listNames(w.machines[w.plan.Nodes:])
	case plan.MoveReplicas:
		if len(w.runningMembers()) < 2*w.plan.Mix.Bucket.N {
			return nil // the successors have not joined
		}
		o.Kind, o.Nodes = rebalance.KindLeave, listNames(w.ownersOf(w.key(f.Key-1), w.plan.Mix.Bucket.N))
	case plan.RemoveMember:
		o.Kind, heal = rebalance.KindRemove, w.decommission(m, f)
	case plan.ReplaceMember:
		heal = w.decommission(m, f)
		w.startNewMachine(w.machines[f.Other])
		o.Kind, o.Nodes = rebalance.KindReplace, append(o.Nodes, w.machines[f.Other].name)
	case plan.SetWeight:
		weight := 1 + uint32(f.Seed%3)
		o.Kind, o.Weight = rebalance.KindSet, &weight
	case plan.CancelChange:
		o = rebalance.ChangeRequest{Kind: rebalance.KindCancel}
	default: // plan.PauseChange: pause the topology change, and resume it later
		o = rebalance.ChangeRequest{Kind: rebalance.KindPause}
		heal = func() { w.submitChange(rebalance.ChangeRequest{Kind: rebalance.KindResume}, f, changeAttempts) }
	}
	w.submitChange(o, f, changeAttempts)
	return heal
}

func listNames(machines []*machine) []string {
	names := make([]string, len(machines))
	for i, m := range machines {
		names[i] = m.name
	}
	return names
}

// isLastRemaining reports whether m is the only member that is expected to keep running. A node that is only in
// a proposed layout does not count, because it cannot accept changes, and needs a member to finish its join.
func (w *world) isLastRemaining(m *machine) bool {
	view, prospect := w.newestView()
	return !slices.ContainsFunc(w.machines, func(o *machine) bool {
		return o != m && !o.writtenOff && isMember(view, o.id) && !prospect.IsGone(o.id)
	})
}

// startNewMachine starts a machine that is not a member yet. The machine is given the cluster's initial ring
// layout.
func (w *world) startNewMachine(m *machine) {
	m.notAdded = false
	w.restartMachine(m)
}

// decommission stops a machine, as an operator must before removing it from the cluster. For half of the
// seeds, it returns a function that restarts the machine anyway. That tests that the cluster rejects a
// removed node.
func (w *world) decommission(m *machine, f plan.Fault) (heal func()) {
	w.history.RecordLoss(m.name, check.DiskLoss{Hinted: w.hintedWrites(m)})
	m.crash(loseNothing, true)
	m.downFaults++
	m.writtenOff, m.removalRequested = true, true
	w.startReviews()
	if f.Seed%2 == 0 {
		return nil
	}
	return func() {
		m.downFaults--
		w.restartMachine(m)
	}
}

// submitChange submits a layout change at a running member that the fault's seed selects.
func (w *world) submitChange(o rebalance.ChangeRequest, f plan.Fault, tries int) {
	var candidates []*machine
	for _, m := range w.machines {
		if m.process != nil {
			// non-members refuse some topology changes, and absent members refuse to cancel one
			view, prospect := m.process.KnownLayouts()
			refuses := o.Kind == rebalance.KindCancel && prospect.Proposed != nil && prospect.Proposed.IsAbsent(m.id)
			if isMember(view, m.id) && !prospect.IsGone(m.id) && !refuses {
				candidates = append(candidates, m)
			}
		}
	}
	if len(candidates) == 0 {
		return
	}
	w.submitChangeAt(candidates[f.Seed%uint64(len(candidates))], o, f, func() { w.submitChange(o, f, tries-1) }, tries)
}

// submitChangeAt plans and starts a layout change at the member m. If the change is temporarily refused and
// tries is greater than 1, it calls retry a second later.
func (w *world) submitChangeAt(m *machine, o rebalance.ChangeRequest, f plan.Fault, retry func(), tries int) {
	change, err := o.Plan(w.clusterStateAt(m))
	name := fmt.Sprintf("%s %s %v by %s", f.Kind, o.Kind, o.Nodes, m.name)
	if err != nil {
		w.sched.Tracef("%s: %v", name, err)
		if r, ok := errors.AsType[*rebalance.RefusedError](err); ok && !r.Invalid && tries > 1 { // the refusal is temporary
			w.sched.Schedule(w.sched.Now()+time.Second, "again: "+name, retry)
		}
		return
	}
	core := m.process.Core
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), operatorTimeout)
		defer cancel()
		err := core.ApplyPlan(ctx, change)
		w.sched.Post(name, func(uint64) { w.sched.Tracef("%s: %v", name, err) })
	})
}

func isMember(v ring.View, id kv.NodeID) bool {
	_, is := v.Member(id)
	return is
}

// clusterStateAt returns the state of the cluster that the member m would collect by polling all other nodes.
func (w *world) clusterStateAt(m *machine) rebalance.ClusterState {
	k := rebalance.ClusterState{N: 3}
	k.View, k.Prospect = m.process.KnownLayouts()
	for _, o := range w.machines {
		if o.starts == 0 {
			continue
		}
		n := rebalance.Node{Member: plan.Members(o.index + 1)[o.index]}
		if o.process != nil && !w.net.IsKnownCut(m.id, o.id) {
			status := o.process.RebalanceStatus()
			status.Free = 1 << 40
			n.Status, k.MaxN = &status, max(k.MaxN, int(o.process.Store().MaxN()))
		}
		k.All = append(k.All, n)
	}
	return k
}

// newestView returns the active and proposed ring layouts of the running member that knows the newest layout.
func (w *world) newestView() (view ring.View, prospect ring.Prospect) {
	view = w.view
	for _, m := range w.machines {
		if m.process == nil || m.isRemoved() {
			continue // a removed node may not know that it was removed
		}
		v, p := m.process.KnownLayouts()
		if isMember(v, m.id) && (prospect.Equal(ring.Prospect{}) || v.Newest().Version() > view.Newest().Version()) {
			view, prospect = v, p
		}
	}
	return view, prospect
}

// isLayoutStable reports whether no topology change is in progress or due, and all members are up and know the same
// ring layouts.
func (w *world) isLayoutStable() bool {
	view, _ := w.newestView()
	if len(view.Active()) != 1 || len(view.Newest().Absent()) > 0 || w.history.SplitBrain && w.hasRemovedNodeRunning() {
		return false
	}
	for _, member := range view.Members() {
		m := w.machines[int(member.ID)-1]
		if m.process == nil {
			return false
		}
		if v, p := m.process.KnownLayouts(); v.Digest() != view.Digest() || v.Ahead(p).Digest() != view.Digest() {
			return false
		}
	}
	return true
}

// finishChanges acts as the operator until the last layout change has finished, and reports whether it did
// within healTimeout. It then stops all machines that are not members, because the cluster must not depend on
// their data.
func (w *world) finishChanges() bool {
	for started := w.sched.Now(); !w.isLayoutStable(); w.changeTime = w.sched.Now() - started {
		if w.changeTime > healTimeout {
			w.violatef("change", "the layout change does not finish on a healed cluster: %s", w.describeChanges())
			return false
		}
		w.unblockChange()
		w.wait(time.Second)
	}
	w.view, _ = w.newestView()
	for _, m := range w.machines {
		if !isMember(w.view, m.id) {
			m.crash(loseNothing, true)
		}
	}
	return true
}

// unblockChange submits the requests without which a layout change would wait forever. It resumes a paused
// change, removes a member that will not return, or cancels a change that is blocked by quarantined records.
func (w *world) unblockChange() {
	view, prospect := w.newestView()
	f := plan.Fault{Seed: w.plan.Seed}
	if prospect.Under(view).Paused() {
		w.submitChange(rebalance.ChangeRequest{Kind: rebalance.KindResume, Minority: true}, f, 1)
	}
	for _, m := range w.machines {
		if m.writtenOff && !prospect.IsGone(m.id) && isMember(view.Ahead(prospect), m.id) {
			w.submitChange(rebalance.ChangeRequest{Kind: rebalance.KindRemove, Nodes: []string{m.name}, Minority: true}, f, 1)
			return // submit only one removal at a time
		}
	}
	if w.hasLeaverWithQuarantine(view.Ahead(prospect)) {
		w.submitChange(rebalance.ChangeRequest{Kind: rebalance.KindCancel, Minority: true}, f, 1)
	}
}

// hasLeaverWithQuarantine reports whether a leaving member has records in quarantine. Such a member cannot
// leave until an operator restores or discards them.
func (w *world) hasLeaverWithQuarantine(ahead ring.View) bool {
	return slices.ContainsFunc(w.machines, func(m *machine) bool {
		if _, stays := ahead.Newest().Member(m.id); m.process == nil || stays || !isMember(ahead, m.id) {
			return false
		}
		return m.process.Quarantine().Len() > 0
	})
}

// describeChanges returns the status of the layout change on each running machine, for a failure report.
func (w *world) describeChanges() string {
	var parts []string
	for _, m := range w.machines {
		if m.process != nil {
			parts = append(parts, fmt.Sprintf("%s: %+v", m.name, m.process.RebalanceStatus()))
		}
	}
	return strings.Join(parts, "; ")
}

// members returns the machines that are members in w.view.
func (w *world) members() []*machine {
	var list []*machine
	for _, m := range w.machines {
		if isMember(w.view, m.id) {
			list = append(list, m)
		}
	}
	return list
}

// isRemoved reports whether any running node knows that m has been permanently removed from the cluster.
func (m *machine) isRemoved() bool {
	return slices.ContainsFunc(m.w.machines, func(o *machine) bool {
		if o.process == nil {
			return false
		}
		_, prospect := o.process.KnownLayouts()
		return prospect.IsGone(m.id)
	})
}

// forceChange makes a member change the layout without the consent of a majority, as an operator might on one
// side of a network partition. It never removes a node that is still running.
func (w *world) forceChange(f plan.Fault) {
	m, other := w.machines[f.Node], w.machines[f.Other]
	if m.process == nil {
		return
	}
	o := rebalance.ChangeRequest{Kind: rebalance.KindCancel, Minority: true}
	switch draw := f.Seed % 8; {
	case other.notAdded:
		w.startNewMachine(other)
		o.Kind, o.Nodes = rebalance.KindJoin, []string{other.name}
	case draw < 3:
	case draw < 5 || other == m:
		weight := uint32(1 + f.Seed>>8%3)
		o.Kind, o.Nodes, o.Weight = rebalance.KindSet, []string{other.name}, &weight
	case draw < 7:
		o.Kind, o.Nodes = rebalance.KindLeave, []string{other.name}
	default:
		w.decommission(other, f) // the machine never restarts
		o.Kind, o.Nodes = rebalance.KindRemove, []string{other.name}
	}
	w.submitChangeAt(m, o, f, nil, 1)
}

// forceRemove makes a member remove other machines from the cluster, although they keep running on the other
// side of a network partition. [plan.Fault.Includes] tells which machines to remove.
func (w *world) forceRemove(f plan.Fault) {
	m := w.machines[f.Node]
	o := rebalance.ChangeRequest{Kind: rebalance.KindRemove, Minority: true}
	for _, victim := range w.machines {
		if f.Includes(victim.index) {
			o.Nodes = append(o.Nodes, victim.name)
		}
	}
	if m.process == nil || len(o.Nodes) == 0 {
		return
	}
	w.history.SplitBrain = true
	w.startReviews()
	w.submitChangeAt(m, o, f, nil, 1)
}

// startReviews starts the periodic check that closes connections from removed nodes, unless it is already
// running. Real nodes always run this check. The simulation does not need it until some node may have been
// removed.
func (w *world) startReviews() {
	if !w.reviewing {
		w.reviewing = true
		w.reviewConnections()
	}
}

// reviewConnections closes the connections from removed nodes once a second, as the real transport does. It
// runs as an event, because only the scheduler's goroutine may inspect several nodes together.
func (w *world) reviewConnections() {
	var ended []virtual.Link
	for _, to := range w.machines {
		for _, from := range w.machines {
			if from != to && from.process != nil && to.process != nil && to.process.endpoint.HasRemoved(from.process.endpoint) {
				ended = append(ended, virtual.Link{From: from.id, To: to.id})
			}
		}
	}
	w.net.SetDisconnected(ended)
	w.sched.Schedule(w.sched.Now()+time.Second, "review", w.reviewConnections)
}

// mayBeFromRemovedSide reports whether a read may have been served by nodes that the other side of a network
// partition has removed. Nothing is guaranteed for such a read.
func (w *world) mayBeFromRemovedSide(r *check.Operation) bool {
	if !w.history.SplitBrain {
		return false
	}
	return r.Begin < w.history.ReunitedAt || w.hasRemovedNodeRunning()
}

// hasSurvivorUnawareOf reports whether a running node that nobody has removed does not know that m was removed. If the
// nodes that know exit too, the operator must repeat the removal. That is never needed when two sides have removed
// each other entirely, because one of them must survive whole.
func (w *world) hasSurvivorUnawareOf(m *machine) bool {
	return slices.ContainsFunc(w.machines, func(o *machine) bool {
		if o.process == nil || o.isRemoved() {
			return false
		}
		_, prospect := o.process.KnownLayouts()
		return !prospect.IsGone(m.id)
	})
}

// recordLossesOfRemovedNodes tells the checker that the copies on removed nodes are lost. Such a node may keep running
// until it hears of its removal, but reads stop counting on it at once.
func (w *world) recordLossesOfRemovedNodes() {
	for _, m := range w.machines {
		if m.removalRequested && m.process != nil && m.isRemoved() {
			w.history.RecordLoss(m.name, check.DiskLoss{Hinted: w.hintedWrites(m)})
		}
	}
}

// hasRemovedNodeRunning reports whether a node is still running although another node has removed it.
func (w *world) hasRemovedNodeRunning() bool {
	return slices.ContainsFunc(w.machines, func(m *machine) bool { return m.process != nil && m.isRemoved() })
}
