package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// The orders of an operator, who changes the layout while clients go on and faults
// strike. They are drawn, shrunk and reported as faults are.
const (
	Join          FaultKind = "join"       // a new machine starts and becomes a member
	Leave         FaultKind = "leave"      // a member hands over what it has
	RemoveMember  FaultKind = "remove"     // a member ends for ever, and counts as lost
	ReplaceMember FaultKind = "substitute" // likewise, and a new machine takes its place
	SetWeight     FaultKind = "reweigh"    // a member gets another weight
	CancelChange  FaultKind = "cancel"     // the change under way is taken back
	PauseChange   FaultKind = "hold"       // it is paused, and resumed at the end
)

// ChangeKinds lists the orders.
func ChangeKinds() []FaultKind {
	return []FaultKind{Join, Leave, RemoveMember, ReplaceMember, SetWeight, CancelChange, PauseChange}
}

// maxChanges is the maximum number of random layout changes in a plan.
const maxChanges = 5

const (
	// operatorTimeout is how long an operator waits for an answer.
	operatorTimeout = 5 * time.Second
	// changeAttempts is how often the operator gives an order that has to wait, in all.
	changeAttempts = 5
)

// changesLayout reports whether the layout is changed in the plan: in half of all.
func (p Plan) changesLayout(cfg Config) bool {
	return cfg.Faults == nil && cfg.Length == 0 && NewRand(p.Seed, SaltChanges).IntN(2) == 0
}

// withLayoutChanges adds up to five orders. The checker of zones goes by the first layout: with them
// there are none.
func (p Plan) withLayoutChanges(cfg Config) Plan {
	if !p.changesLayout(cfg) || p.Zones > 0 {
		return p
	}
	rng := NewRand(p.Seed, SaltChanges+1<<32)
	newcomers, members := 0, p.Nodes
	bitRot := slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == BitRot })
	moments := make([]time.Duration, 1+rng.IntN(maxChanges))
	orders := make([]Fault, 0, len(moments))
	for i := range moments {
		moments[i] = time.Duration(rng.Int64N(int64(p.Length)))
	}
	slices.Sort(moments)
	for _, at := range moments {
		f := Fault{
			At: at, For: 1 + time.Duration(rng.Int64N(int64(p.Length/4))), Node: rng.IntN(p.Nodes), Size: rng.Float64(), Seed: rng.Uint64(),
		}
		switch f.Kind = drawChangeKind(rng.IntN(20), members, bitRot); f.Kind {
		case Join:
			f.Node = p.Nodes + newcomers
			newcomers++
			members++
		case ReplaceMember:
			f.Other = p.Nodes + newcomers
			newcomers++
		case Leave, RemoveMember:
			members--
		default:
		}
		orders = append(orders, f)
	}
	p.Faults = append(p.Faults, orders...)
	slices.SortStableFunc(p.Faults, func(a, b Fault) int { return int(a.At - b.At) })
	return p
}

// drawChangeKind returns what the operator of a cluster of so many members orders. Where
// records rot no owner is removed: the other copy may be the only one.
func drawChangeKind(draw, members int, bitRot bool) FaultKind {
	switch {
	case draw < 8, members <= 3 && draw < 14:
		return Join
	case draw < 11:
		return Leave
	case draw < 13 && !bitRot:
		return RemoveMember
	case draw < 15 && !bitRot:
		return ReplaceMember
	case draw < 17:
		return SetWeight
	case draw < 19:
		return CancelChange
	}
	return PauseChange
}

// ChangesLayout reports whether the fault is what an operator orders.
func (f Fault) ChangesLayout() bool {
	return f.Kind == ForceChange || slices.Contains(ChangeKinds(), f.Kind)
}

// LastMachine is the machine of the highest number that the plan names.
func (p Plan) LastMachine() int {
	last := p.Nodes - 1
	for _, f := range p.Faults {
		last = max(last, f.Node, f.Other)
	}
	for _, o := range p.Ops {
		last = max(last, o.Node)
	}
	return last
}

// startChange has an operator give the order, and returns what ends it.
func (w *world) startChange(f Fault) (heal func()) {
	m := w.machines[f.Node]
	if (f.Kind == RemoveMember || f.Kind == ReplaceMember) && w.isLastRemaining(m) {
		return nil // nobody would be left to hand anything over, or to take orders
	}
	o := rebalance.Order{Nodes: []string{m.name}}
	switch f.Kind {
	case Join:
		w.startNewMachine(m)
		o.Kind = rebalance.OrderJoin
	case Leave:
		o.Kind = rebalance.OrderLeave
	case RemoveMember:
		o.Kind, heal = rebalance.OrderRemove, w.decommission(m, f)
	case ReplaceMember:
		heal = w.decommission(m, f)
		w.startNewMachine(w.machines[f.Other])
		o.Kind, o.Nodes = rebalance.OrderReplace, append(o.Nodes, w.machines[f.Other].name)
	case SetWeight:
		weight := 1 + uint32(f.Seed%3)
		o.Kind, o.Weight = rebalance.OrderSet, &weight
	case CancelChange:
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
func (w *world) decommission(m *machine, f Fault) (heal func()) {
	w.history.RecordLoss(m.name, DiskLoss{Hinted: w.hintedWrites(m)})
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
func (w *world) submitChange(o rebalance.Order, f Fault, tries int) {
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
func (w *world) submitChangeAt(m *machine, o rebalance.Order, f Fault, again func(), tries int) {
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
		n := rebalance.Node{Member: Members(o.index + 1)[o.index]}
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
	f := Fault{Seed: w.plan.Seed}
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
