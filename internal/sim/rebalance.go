package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/internal/sim/check"
	"github.com/starling-kv/starling/internal/sim/plan"
	"github.com/starling-kv/starling/internal/sim/virtual"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	// operatorTimeout is how long an operator waits for an answer.
	operatorTimeout = 5 * time.Second
	// changeAttempts is how often the operator gives an order that has to wait, in all.
	changeAttempts = 5
)

// startChange has an operator give the order, and returns what ends it.
func (w *world) startChange(f plan.Fault) (heal func()) {
	m := w.machines[f.Node]
	if (f.Kind == plan.RemoveMember || f.Kind == plan.ReplaceMember) && w.isLastRemaining(m) {
		return nil // nobody would be left to hand anything over, or to take orders
	}
	o := rebalance.Order{Nodes: []string{m.name}}
	switch f.Kind {
	case plan.Join:
		w.startNewMachine(m)
		o.Kind = rebalance.OrderJoin
	case plan.Leave:
		o.Kind = rebalance.OrderLeave
	case plan.RemoveMember:
		o.Kind, heal = rebalance.OrderRemove, w.decommission(m, f)
	case plan.ReplaceMember:
		heal = w.decommission(m, f)
		w.startNewMachine(w.machines[f.Other])
		o.Kind, o.Nodes = rebalance.OrderReplace, append(o.Nodes, w.machines[f.Other].name)
	case plan.SetWeight:
		weight := 1 + uint32(f.Seed%3)
		o.Kind, o.Weight = rebalance.OrderSet, &weight
	case plan.CancelChange:
		o = rebalance.Order{Kind: rebalance.OrderCancel}
	default: // Hold
		o = rebalance.Order{Kind: rebalance.OrderPause}
		heal = func() { w.submitChange(rebalance.Order{Kind: rebalance.OrderResume}, f, changeAttempts) }
	}
	w.submitChange(o, f, changeAttempts)
	return heal
}

// isLastRemaining reports whether a machine is the last that is to stay a member and is not lost.
func (w *world) isLastRemaining(m *machine) bool {
	view, prospect := w.newestView()
	return !slices.ContainsFunc(w.machines, func(o *machine) bool {
		return o != m && !o.writtenOff && isMember(view.Ahead(prospect), o.id)
	})
}

// startNewMachine starts a machine that is no member. It knows what one of them does.
func (w *world) startNewMachine(m *machine) {
	m.notAdded = false
	w.restartMachine(m)
}

// decommission ends a machine, as whoever removes it must have made sure. Some come back all
// the same. Then they must not take part, unless the order was refused.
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

// submitChange has a member that the seed draws carry out an order, as it is known there.
func (w *world) submitChange(o rebalance.Order, f plan.Fault, tries int) {
	var able []*machine
	for _, m := range w.machines {
		if m.process != nil {
			if view, prospect := m.process.Known(); isMember(view, m.id) && !prospect.IsGone(m.id) { // others refuse some orders
				able = append(able, m)
			}
		}
	}
	if len(able) == 0 {
		return
	}
	w.submitChangeAt(able[f.Seed%uint64(len(able))], o, f, func() { w.submitChange(o, f, tries-1) }, tries)
}

// submitChangeAt has a member carry out an order. If that has to wait, again gives it once more.
func (w *world) submitChangeAt(m *machine, o rebalance.Order, f plan.Fault, again func(), tries int) {
	change, err := o.Plan(w.clusterStateAt(m))
	name := fmt.Sprintf("%s %s %v by %s", f.Kind, o.Kind, o.Nodes, m.name)
	if err != nil {
		w.sched.Tracef("%s: %v", name, err)
		if r, ok := errors.AsType[*rebalance.RefusedError](err); ok && !r.Mistaken && tries > 1 { // it has to wait for something
			w.sched.Schedule(w.sched.Now()+time.Second, "again: "+name, again)
		}
		return
	}
	core := m.process.Core
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), operatorTimeout)
		defer cancel()
		err := core.Carry(ctx, change)
		w.sched.Post(name, func(uint64) { w.sched.Tracef("%s: %v", name, err) })
	})
}

func isMember(v ring.View, id kv.NodeID) bool {
	_, is := v.Member(id)
	return is
}

// clusterStateAt is what a member would find out if it asked all others.
func (w *world) clusterStateAt(m *machine) rebalance.Known {
	k := rebalance.Known{N: 3}
	k.View, k.Prospect = m.process.Known()
	for _, o := range w.machines {
		if o.starts == 0 {
			continue
		}
		n := rebalance.Node{Member: plan.Members(o.index + 1)[o.index]}
		if o.process != nil && !w.net.IsKnownCut(m.id, o.id) {
			status := o.process.Change()
			status.Free = 1 << 40
			n.Status = &status
		}
		k.All = append(k.All, n)
	}
	return k
}

// newestView returns the view of the member that knows the newest layout, and what it
// knows beside that.
func (w *world) newestView() (view ring.View, prospect ring.Prospect) {
	view = w.view
	for _, m := range w.machines {
		if m.process == nil || m.isRemoved() {
			continue // who is gone may not have heard of it
		}
		v, p := m.process.Known()
		if isMember(v, m.id) && (prospect.Equal(ring.Prospect{}) || v.Newest().Version() > view.Newest().Version()) {
			view, prospect = v, p
		}
	}
	return view, prospect
}

// isLayoutStable reports whether no change of the layout is under way and all members know
// the same.
func (w *world) isLayoutStable() bool {
	view, _ := w.newestView()
	if len(view.Active()) != 1 || w.history.SplitBrain && w.hasRemovedNodeRunning() {
		return false
	}
	for _, member := range view.Members() {
		m := w.machines[int(member.ID)-1]
		if m.process == nil {
			return false
		}
		if v, p := m.process.Known(); v.Digest() != view.Digest() || v.Ahead(p).Digest() != view.Digest() {
			return false
		}
	}
	return true
}

// finishChanges has the operator see to it that the last change comes to its end. Whoever
// is no member then ends: what it holds is of no use to anybody.
func (w *world) finishChanges() bool {
	for begun := w.sched.Now(); !w.isLayoutStable(); w.changeTime = w.sched.Now() - begun {
		if w.changeTime > healTimeout {
			w.violatef("change", "the layout still changes on a healed cluster: %s", w.describeChanges())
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

// unblockChange repeats the orders without which a change would wait for ever.
func (w *world) unblockChange() {
	view, prospect := w.newestView()
	f := plan.Fault{Seed: w.plan.Seed}
	if prospect.Under(view).Paused() {
		w.submitChange(rebalance.Order{Kind: rebalance.OrderResume, Minority: true}, f, 1)
	}
	for _, m := range w.machines {
		if m.writtenOff && !prospect.IsGone(m.id) && isMember(view.Ahead(prospect), m.id) {
			w.submitChange(rebalance.Order{Kind: rebalance.OrderRemove, Nodes: []string{m.name}, Minority: true}, f, 1)
			return // one order at a time
		}
	}
	if w.hasLeaverWithQuarantine(view.Ahead(prospect)) {
		w.submitChange(rebalance.Order{Kind: rebalance.OrderCancel, Minority: true}, f, 1)
	}
}

// hasLeaverWithQuarantine reports whether a member that leaves has records in quarantine, which
// wait for a person.
func (w *world) hasLeaverWithQuarantine(ahead ring.View) bool {
	return slices.ContainsFunc(w.machines, func(m *machine) bool {
		if _, stays := ahead.Newest().Member(m.id); m.process == nil || stays || !isMember(ahead, m.id) {
			return false
		}
		return m.process.Quarantine().Len() > 0
	})
}

// describeChanges says for what the change waits, as each machine sees it.
func (w *world) describeChanges() string {
	var parts []string
	for _, m := range w.machines {
		if m.process != nil {
			parts = append(parts, fmt.Sprintf("%s: %+v", m.name, m.process.Change()))
		}
	}
	return strings.Join(parts, "; ")
}

// members returns the machines that are members.
func (w *world) members() []*machine {
	var list []*machine
	for _, m := range w.machines {
		if isMember(w.view, m.id) {
			list = append(list, m)
		}
	}
	return list
}

// isRemoved reports whether a machine is a member no more, for good, as any other knows.
func (m *machine) isRemoved() bool {
	return slices.ContainsFunc(m.w.machines, func(o *machine) bool {
		if o.process == nil {
			return false
		}
		_, prospect := o.process.Known()
		return prospect.IsGone(m.id)
	})
}

// forceChange has a member carry out an order whoever agrees: one of its side of a cut. None
// of them removes anybody who lives.
func (w *world) forceChange(f plan.Fault) {
	m, other := w.machines[f.Node], w.machines[f.Other]
	if m.process == nil {
		return
	}
	o := rebalance.Order{Kind: rebalance.OrderCancel, Minority: true}
	switch draw := f.Seed % 8; {
	case other.notAdded:
		w.startNewMachine(other)
		o.Kind, o.Nodes = rebalance.OrderJoin, []string{other.name}
	case draw < 3:
	case draw < 5 || other == m:
		weight := uint32(1 + f.Seed>>8%3)
		o.Kind, o.Nodes, o.Weight = rebalance.OrderSet, []string{other.name}, &weight
	case draw < 7:
		o.Kind, o.Nodes = rebalance.OrderLeave, []string{other.name}
	default:
		w.decommission(other, f) // for good
		o.Kind, o.Nodes = rebalance.OrderRemove, []string{other.name}
	}
	w.submitChangeAt(m, o, f, nil, 1)
}

// forceRemove has a member remove others, which go on beyond a cut.
func (w *world) forceRemove(f plan.Fault) {
	m := w.machines[f.Node]
	o := rebalance.Order{Kind: rebalance.OrderRemove, Minority: true}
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

// startReviews begins with what every node does: only once somebody may be gone without
// knowing it, it makes a difference.
func (w *world) startReviews() {
	if !w.reviewing {
		w.reviewing = true
		w.reviewConnections()
	}
}

// reviewConnections ends, once a second, the connections of nodes that are gone, as
// [transport.TCP.Review] does. Only the gate may look into several nodes at once.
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

// mayBeFromRemovedSide reports whether a read may have been answered by a side of a cut that others
// have removed: nothing is promised of it.
func (w *world) mayBeFromRemovedSide(r *check.Operation) bool {
	if !w.history.SplitBrain {
		return false
	}
	return r.Begin < w.history.ReunitedAt || w.hasRemovedNodeRunning()
}

// hasRemovedNodeRunning reports whether a node is up that another one holds for gone.
func (w *world) hasRemovedNodeRunning() bool {
	return slices.ContainsFunc(w.machines, func(m *machine) bool { return m.process != nil && m.isRemoved() })
}
