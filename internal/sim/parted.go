package sim

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/rebalance"
)

// splitCluster cuts the nodes of the seed's bits off from all others.
func (w *world) splitCluster(f Fault) (heal func()) {
	var links []Link
	for _, a := range w.machines {
		for _, b := range w.machines {
			if f.Includes(a.index) != f.Includes(b.index) {
				links = append(links, Link{From: a.id, To: b.id})
			}
		}
	}
	return w.net.Cut(links...)
}

// Includes reports whether the bits of the seed stand for a node.
func (f Fault) Includes(node int) bool { return f.Seed>>node&1 == 1 }

// forceRemove has a member remove others, which go on beyond a cut.
func (w *world) forceRemove(f Fault) {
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
	var ended []Link
	for _, to := range w.machines {
		for _, from := range w.machines {
			if from != to && from.process != nil && to.process != nil && to.process.endpoint.HasRemoved(from.process.endpoint) {
				ended = append(ended, Link{From: from.id, To: to.id})
			}
		}
	}
	w.net.SetDisconnected(ended)
	w.sched.Schedule(w.sched.Now()+time.Second, "review", w.reviewConnections)
}

// mayBeFromRemovedSide reports whether a read may have been answered by a side of a cut that others
// have removed: nothing is promised of it.
func (w *world) mayBeFromRemovedSide(r *Operation) bool {
	if !w.history.SplitBrain {
		return false
	}
	return r.Begin < w.history.ReunitedAt || w.hasRemovedNodeRunning()
}

// hasRemovedNodeRunning reports whether a node is up that another one holds for gone.
func (w *world) hasRemovedNodeRunning() bool {
	return slices.ContainsFunc(w.machines, func(m *machine) bool { return m.process != nil && m.isRemoved() })
}

// buildParted has a cut last until its sides have removed each other, mostly, while clients
// write on both.
func (s *sceneBuilder) buildParted() {
	one := 1 + uint64(s.rng.IntN(1<<s.Nodes-2))
	sides := []uint64{one, 1<<s.Nodes - 1 - one}
	end := s.between(12*time.Second, 20*time.Second)
	s.addFault(0, end, SplitCluster, 0, 0).Seed = one
	for i, side := range sides {
		if i == 1 && s.rng.IntN(4) == 0 {
			break // it bears it
		}
		at, victims := s.between(6*time.Second, 9*time.Second), sides[1-i]
		if s.rng.IntN(4) == 0 {
			victims &= victims - 1 // all but one
		}
		s.addFault(at, at+1, ForceRemove, s.pickNode(side), 0).Seed = victims
	}
	for at := 10 * time.Millisecond; at < end+5*time.Second; at += s.between(200*time.Millisecond, 2*time.Second) {
		write := s.addOp(at, Write, s.rng.IntN(s.Nodes), 1+s.rng.IntN(2))
		write.Context, write.Timeout = NoContext, s.between(100*time.Millisecond, time.Second)|1
		read := s.addOp(at+s.between(time.Millisecond, 200*time.Millisecond), Read, s.rng.IntN(s.Nodes), 2)
		read.Context, read.Timeout = NoContext, write.Timeout
	}
}

// pickNode draws one of the nodes that the bits stand for.
func (s *sceneBuilder) pickNode(side uint64) int {
	for {
		if node := s.rng.IntN(s.Nodes); side>>node&1 == 1 {
			return node
		}
	}
}
