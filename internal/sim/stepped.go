package sim

import (
	"slices"
	"time"
)

// ofNetworks are the faults beside which values must last as long as they were written for.
// Where all nodes are down at once, the first of them may start with the wrong clock alone.
var ofNetworks = []FaultKind{Pause, Cut, CutOneWay, Isolate, Flap, Loss, Duplication, SlowNet, Lag}

// stepped has the clock of one machine be wrong, and set, again and again, while values end
// that are written and read through all nodes. Its node starts anew in between.
func (s *stage) stepped() {
	s.Ages = true
	s.Faults = slices.DeleteFunc(s.Faults, func(f Fault) bool { return !slices.Contains(ofNetworks, f.Kind) })
	cast := s.owners()
	wrong := cast[0]
	for at := time.Duration(0); at < 12*time.Second; at += s.between(time.Second, 5*time.Second) {
		s.fault(at, at+1, ClockJump, wrong, wrong).Seed = uint64(s.rng.IntN(3)) // up to ten minutes either way
	}
	down := s.between(2*time.Second, 6*time.Second)
	s.fault(down, down+s.between(time.Millisecond, 500*time.Millisecond), Kill, wrong, wrong)
	for at := s.between(0, time.Second); at < 14*time.Second; at += s.between(time.Second, 3*time.Second) {
		write := s.op(at, Write, cast[s.rng.IntN(3)], 2)
		write.TTL = shortestTTL + s.between(0, 4*time.Second)
		for read := at; read < at+write.TTL; read += s.between(100*time.Millisecond, 2*time.Second) {
			s.op(read, Read, cast[s.rng.IntN(3)], 2)
		}
	}
}

// leeway is how much earlier than it was written for a value may end. A node with a wrong
// clock that starts knows the time only as exactly as messages are fast.
func (p Plan) leeway() time.Duration {
	if p.Ages && slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == ClockJump }) {
		return time.Second
	}
	return tick
}
