package sim

import (
	"time"

	"github.com/starling-kv/starling/internal/rebalance"
)

// forceChange has a member carry out an order whoever agrees: one of its side of a cut. None
// of them removes anybody who lives.
func (w *world) forceChange(f Fault) {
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

// buildForked has both sides of a cut change the layout while clients write on both, and
// neither remove the other. Mostly a change is under way when the cut comes.
func (s *sceneBuilder) buildForked() {
	one := 1 + uint64(s.rng.IntN(1<<s.Nodes-2))
	sides := []uint64{one, 1<<s.Nodes - 1 - one}
	newcomer := s.Nodes
	parted := s.between(400*time.Millisecond, 1800*time.Millisecond)
	end := parted + s.between(3*time.Second, 12*time.Second)
	if s.rng.IntN(4) > 0 {
		s.addFault(0, 1, Join, newcomer, 0)
	}
	side := one
	if s.flipCoin() {
		side |= 1 << newcomer // the newcomer is on this side
	}
	s.addFault(parted, end, SplitCluster, 0, 0).Seed = side
	for i, members := range sides {
		for range 1 + s.rng.IntN(3) {
			at := s.between(parted, end)
			other := s.pickNode(members)
			if s.rng.IntN(3) == 0 {
				other = newcomer + s.rng.IntN(2+i)
			}
			s.addFault(at, at+1, ForceChange, s.pickNode(members), other)
		}
	}
	for at := 10 * time.Millisecond; at < end+3*time.Second; at += s.between(100*time.Millisecond, time.Second) {
		write := s.addOp(at, Write, s.rng.IntN(s.Nodes), 2)
		write.Context, write.Timeout = NoContext, s.between(100*time.Millisecond, time.Second)|1
		read := s.addOp(at+s.between(time.Millisecond, 200*time.Millisecond), Read, s.rng.IntN(s.Nodes), 2)
		read.Client, read.Context, read.Timeout = s.client+1, NoContext, write.Timeout
	}
}
