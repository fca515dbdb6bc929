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
	Join       FaultKind = "join"       // a new machine starts and becomes a member
	Leave      FaultKind = "leave"      // a member hands over what it has
	Remove     FaultKind = "remove"     // a member ends for ever, and counts as lost
	Substitute FaultKind = "substitute" // likewise, and a new machine takes its place
	Reweigh    FaultKind = "reweigh"    // a member gets another weight
	Cancel     FaultKind = "cancel"     // the change under way is taken back
	Hold       FaultKind = "hold"       // it is paused, and resumed at the end
)

// OrderKinds lists the orders.
func OrderKinds() []FaultKind {
	return []FaultKind{Join, Leave, Remove, Substitute, Reweigh, Cancel, Hold}
}

const (
	maxOrders = 5
	// orderTime is how long an operator waits for an answer.
	orderTime = 5 * time.Second
	// orderTries is how often the operator gives an order that has to wait, in all.
	orderTries = 5
)

// ordered reports whether the layout is changed in the plan: in half of all.
func (p Plan) ordered(cfg Config) bool {
	return cfg.Faults == nil && cfg.Length == 0 && generator(p.Seed, saltOrders).IntN(2) == 0
}

// order adds up to five orders. The checker of zones goes by the first layout: with them
// there are none.
func (p Plan) order(cfg Config) Plan {
	if !p.ordered(cfg) || p.Zones > 0 {
		return p
	}
	rng := generator(p.Seed, saltOrders+1<<32)
	newcomers, members := 0, p.Nodes
	rots := slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == Rot })
	moments := make([]time.Duration, 1+rng.IntN(maxOrders))
	orders := make([]Fault, 0, len(moments))
	for i := range moments {
		moments[i] = time.Duration(rng.Int64N(int64(p.Length)))
	}
	slices.Sort(moments)
	for _, at := range moments {
		f := Fault{
			At: at, For: 1 + time.Duration(rng.Int64N(int64(p.Length/4))), Node: rng.IntN(p.Nodes), Size: rng.Float64(), Seed: rng.Uint64(),
		}
		switch f.Kind = drawOrder(rng.IntN(20), members, rots); f.Kind {
		case Join:
			f.Node = p.Nodes + newcomers
			newcomers++
			members++
		case Substitute:
			f.Other = p.Nodes + newcomers
			newcomers++
		case Leave, Remove:
			members--
		default:
		}
		orders = append(orders, f)
	}
	p.Faults = append(p.Faults, orders...)
	slices.SortStableFunc(p.Faults, func(a, b Fault) int { return int(a.At - b.At) })
	return p
}

// drawOrder returns what the operator of a cluster of so many members orders. Where
// records rot no owner is removed: the other copy may be the only one.
func drawOrder(draw, members int, rots bool) FaultKind {
	switch {
	case draw < 8, members <= 3 && draw < 14:
		return Join
	case draw < 11:
		return Leave
	case draw < 13 && !rots:
		return Remove
	case draw < 15 && !rots:
		return Substitute
	case draw < 17:
		return Reweigh
	case draw < 19:
		return Cancel
	}
	return Hold
}

// isOrder reports whether the fault is what an operator orders.
func (f Fault) isOrder() bool { return f.Kind == Impose || slices.Contains(OrderKinds(), f.Kind) }

// newest is the machine of the highest number that the plan names.
func (p Plan) newest() int {
	last := p.Nodes - 1
	for _, f := range p.Faults {
		last = max(last, f.Node, f.Other)
	}
	for _, o := range p.Ops {
		last = max(last, o.Node)
	}
	return last
}

// obey has an operator give the order, and returns what ends it.
func (w *world) obey(f Fault) (heal func()) {
	m := w.machines[f.Node]
	if (f.Kind == Remove || f.Kind == Substitute) && w.staysAlone(m) {
		return nil // nobody would be left to hand anything over, or to take orders
	}
	o := rebalance.Order{Nodes: []string{m.name}}
	switch f.Kind {
	case Join:
		w.arrive(m)
		o.Kind = rebalance.OrderJoin
	case Leave:
		o.Kind = rebalance.OrderLeave
	case Remove:
		o.Kind, heal = rebalance.OrderRemove, w.lose(m, f)
	case Substitute:
		heal = w.lose(m, f)
		w.arrive(w.machines[f.Other])
		o.Kind, o.Nodes = rebalance.OrderReplace, append(o.Nodes, w.machines[f.Other].name)
	case Reweigh:
		weight := 1 + uint32(f.Seed%3)
		o.Kind, o.Weight = rebalance.OrderSet, &weight
	case Cancel:
		o = rebalance.Order{Kind: rebalance.OrderCancel}
	default: // Hold
		o = rebalance.Order{Kind: rebalance.OrderPause}
		heal = func() { w.tell(rebalance.Order{Kind: rebalance.OrderResume}, f, orderTries) }
	}
	w.tell(o, f, orderTries)
	return heal
}

// staysAlone reports whether a machine is the last that is to stay a member and is not lost.
func (w *world) staysAlone(m *machine) bool {
	view, prospect := w.newest()
	return !slices.ContainsFunc(w.machines, func(o *machine) bool {
		return o != m && !o.lost && isMember(view.Ahead(prospect), o.id)
	})
}

// arrive starts a machine that is no member. It knows what one of them does.
func (w *world) arrive(m *machine) {
	m.awaited = false
	w.revive(m)
}

// lose ends a machine, as whoever removes it must have made sure. Some come back all
// the same. Then they must not take part, unless the order was refused.
func (w *world) lose(m *machine, f Fault) (heal func()) {
	w.history.lossy(m.name, loss{owed: w.owed(m)})
	m.crash(loseNothing, true)
	m.down++
	m.lost, m.removed = true, true
	w.startReviews()
	if f.Seed%2 == 0 {
		return nil
	}
	return func() {
		m.down--
		w.revive(m)
	}
}

// tell has a member that the seed draws carry out an order, as it is known there.
func (w *world) tell(o rebalance.Order, f Fault, tries int) {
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
	w.bid(able[f.Seed%uint64(len(able))], o, f, func() { w.tell(o, f, tries-1) }, tries)
}

// bid has a member carry out an order. If that has to wait, again gives it once more.
func (w *world) bid(m *machine, o rebalance.Order, f Fault, again func(), tries int) {
	plan, err := o.Plan(w.known(m))
	name := fmt.Sprintf("%s %s %v by %s", f.Kind, o.Kind, o.Nodes, m.name)
	if err != nil {
		w.gate.notef("%s: %v", name, err)
		if r, ok := errors.AsType[*rebalance.RefusedError](err); ok && !r.Mistaken && tries > 1 { // it has to wait for something
			w.gate.schedule(w.gate.now()+time.Second, "again: "+name, again)
		}
		return
	}
	core := m.process.Core
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), orderTime)
		defer cancel()
		err := core.Carry(ctx, plan)
		w.gate.post(name, func(uint64) { w.gate.notef("%s: %v", name, err) })
	})
}

func isMember(v ring.View, id kv.NodeID) bool {
	_, is := v.Member(id)
	return is
}

// known is what a member would find out if it asked all others.
func (w *world) known(m *machine) rebalance.Known {
	k := rebalance.Known{N: 3}
	k.View, k.Prospect = m.process.Known()
	for _, o := range w.machines {
		if o.starts == 0 {
			continue
		}
		n := rebalance.Node{Member: membersOf(o.index + 1)[o.index]}
		if o.process != nil && !w.net.deaf(m.id, o.id) {
			status := o.process.Change()
			status.Free = 1 << 40
			n.Status = &status
		}
		k.All = append(k.All, n)
	}
	return k
}

// newest returns the view of the member that knows the newest layout, and what it
// knows beside that.
func (w *world) newest() (view ring.View, prospect ring.Prospect) {
	view = w.view
	for _, m := range w.machines {
		if m.process == nil || m.isGone() {
			continue // who is gone may not have heard of it
		}
		v, p := m.process.Known()
		if isMember(v, m.id) && (prospect.Equal(ring.Prospect{}) || v.Newest().Version() > view.Newest().Version()) {
			view, prospect = v, p
		}
	}
	return view, prospect
}

// concluded reports whether no change of the layout is under way and all members know
// the same.
func (w *world) concluded() bool {
	view, _ := w.newest()
	if len(view.Active()) != 1 || w.history.parted && w.divided() {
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

// conclude has the operator see to it that the last change comes to its end. Whoever
// is no member then ends: what it holds is of no use to anybody.
func (w *world) conclude() bool {
	for begun := w.gate.now(); !w.concluded(); w.changing = w.gate.now() - begun {
		if w.changing > patience {
			w.violatef("change", "the layout still changes on a healed cluster: %s", w.waits())
			return false
		}
		w.insist()
		w.wait(time.Second)
	}
	w.view, _ = w.newest()
	for _, m := range w.machines {
		if !isMember(w.view, m.id) {
			m.crash(loseNothing, true)
		}
	}
	return true
}

// insist repeats the orders without which a change would wait for ever.
func (w *world) insist() {
	view, prospect := w.newest()
	f := Fault{Seed: w.plan.Seed}
	if prospect.Under(view).Paused() {
		w.tell(rebalance.Order{Kind: rebalance.OrderResume, Minority: true}, f, 1)
	}
	for _, m := range w.machines {
		if m.lost && !prospect.IsGone(m.id) && isMember(view.Ahead(prospect), m.id) {
			w.tell(rebalance.Order{Kind: rebalance.OrderRemove, Nodes: []string{m.name}, Minority: true}, f, 1)
			return // one order at a time
		}
	}
	if w.leavesQuarantine(view.Ahead(prospect)) {
		w.tell(rebalance.Order{Kind: rebalance.OrderCancel, Minority: true}, f, 1)
	}
}

// leavesQuarantine reports whether a member that leaves has records in quarantine, which
// wait for a person.
func (w *world) leavesQuarantine(ahead ring.View) bool {
	return slices.ContainsFunc(w.machines, func(m *machine) bool {
		if _, stays := ahead.Newest().Member(m.id); m.process == nil || stays || !isMember(ahead, m.id) {
			return false
		}
		return m.process.Quarantine().Len() > 0
	})
}

// waits says for what the change waits, as each machine sees it.
func (w *world) waits() string {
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

// isGone reports whether a machine is a member no more, for good, as any other knows.
func (m *machine) isGone() bool {
	return slices.ContainsFunc(m.w.machines, func(o *machine) bool {
		if o.process == nil {
			return false
		}
		_, prospect := o.process.Known()
		return prospect.IsGone(m.id)
	})
}
