package sim

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/rebalance"
)

// part cuts the nodes of the seed's bits off from all others.
func (w *world) part(f Fault) (heal func()) {
	var links []link
	for _, a := range w.machines {
		for _, b := range w.machines {
			if f.names(a.index) != f.names(b.index) {
				links = append(links, link{from: a.id, to: b.id})
			}
		}
	}
	return w.net.cutting(links...)
}

// names reports whether the bits of the seed stand for a node.
func (f Fault) names(node int) bool { return f.Seed>>node&1 == 1 }

// expel has a member remove others, which go on beyond a cut.
func (w *world) expel(f Fault) {
	m := w.machines[f.Node]
	o := rebalance.Order{Kind: rebalance.OrderRemove, Minority: true}
	for _, victim := range w.machines {
		if f.names(victim.index) {
			o.Nodes = append(o.Nodes, victim.name)
		}
	}
	if m.process == nil || len(o.Nodes) == 0 {
		return
	}
	w.history.parted = true
	w.startReviews()
	w.bid(m, o, f, nil, 1)
}

// startReviews begins with what every node does: only once somebody may be gone without
// knowing it, it makes a difference.
func (w *world) startReviews() {
	if !w.reviews {
		w.reviews = true
		w.review()
	}
}

// review ends, once a second, the connections of nodes that are gone, as
// [transport.TCP.Review] does. Only the gate may look into several nodes at once.
func (w *world) review() {
	var ended []link
	for _, to := range w.machines {
		for _, from := range w.machines {
			if from != to && from.process != nil && to.process != nil && to.process.endpoint.disowns(from.process.endpoint) {
				ended = append(ended, link{from: from.id, to: to.id})
			}
		}
	}
	w.net.setDisconnected(ended)
	w.gate.schedule(w.gate.now()+time.Second, "review", w.review)
}

// astray reports whether a read may have been answered by a side of a cut that others
// have removed: nothing is promised of it.
func (w *world) astray(r *record) bool {
	if !w.history.parted {
		return false
	}
	return r.begin < w.history.united || w.divided()
}

// divided reports whether a node is up that another one holds for gone.
func (w *world) divided() bool {
	return slices.ContainsFunc(w.machines, func(m *machine) bool { return m.process != nil && m.isGone() })
}

// parted has a cut last until its sides have removed each other, mostly, while clients
// write on both.
func (s *stage) parted() {
	one := 1 + uint64(s.rng.IntN(1<<s.Nodes-2))
	sides := []uint64{one, 1<<s.Nodes - 1 - one}
	end := s.between(12*time.Second, 20*time.Second)
	s.fault(0, end, Part, 0, 0).Seed = one
	for i, side := range sides {
		if i == 1 && s.rng.IntN(4) == 0 {
			break // it bears it
		}
		at, victims := s.between(6*time.Second, 9*time.Second), sides[1-i]
		if s.rng.IntN(4) == 0 {
			victims &= victims - 1 // all but one
		}
		s.fault(at, at+1, Expel, s.oneOf(side), 0).Seed = victims
	}
	for at := 10 * time.Millisecond; at < end+5*time.Second; at += s.between(200*time.Millisecond, 2*time.Second) {
		write := s.op(at, Write, s.rng.IntN(s.Nodes), 1+s.rng.IntN(2))
		write.Context, write.Timeout = NoContext, s.between(100*time.Millisecond, time.Second)|1
		read := s.op(at+s.between(time.Millisecond, 200*time.Millisecond), Read, s.rng.IntN(s.Nodes), 2)
		read.Context, read.Timeout = NoContext, write.Timeout
	}
}

// oneOf draws one of the nodes that the bits stand for.
func (s *stage) oneOf(side uint64) int {
	for {
		if node := s.rng.IntN(s.Nodes); side>>node&1 == 1 {
			return node
		}
	}
}
