package sim

import (
	"slices"
	"time"
)

// networkFaults are the faults beside which values must last as long as they were written for.
// Where all nodes are down at once, the first of them may start with the wrong clock alone.
var networkFaults = []FaultKind{Pause, Cut, CutOneWay, Isolate, Flap, MessageLoss, Duplication, SlowNet, Lag}

// buildStepped has the clock of one machine be wrong, and set, again and again, while values end
// that are written and read through all nodes. Its node starts anew in between.
func (s *sceneBuilder) buildStepped() {
	s.Aging = true
	s.Faults = slices.DeleteFunc(s.Faults, func(f Fault) bool { return !slices.Contains(networkFaults, f.Kind) })
	owners := s.shuffledOwners()
	wrong := owners[0]
	for at := time.Duration(0); at < 12*time.Second; at += s.between(time.Second, 5*time.Second) {
		s.addFault(at, at+1, ClockJump, wrong, wrong).Seed = uint64(s.rng.IntN(3)) // up to ten minutes either way
	}
	down := s.between(2*time.Second, 6*time.Second)
	s.addFault(down, down+s.between(time.Millisecond, 500*time.Millisecond), Kill, wrong, wrong)
	for at := s.between(0, time.Second); at < 14*time.Second; at += s.between(time.Second, 3*time.Second) {
		write := s.addOp(at, Write, owners[s.rng.IntN(3)], 2)
		write.TTL = MinTTL + s.between(0, 4*time.Second)
		for read := at; read < at+write.TTL; read += s.between(100*time.Millisecond, 2*time.Second) {
			s.addOp(read, Read, owners[s.rng.IntN(3)], 2)
		}
	}
}

// ExpiryTolerance is how much earlier than it was written for a value may end. A node with a wrong
// clock that starts knows the time only as exactly as messages are fast.
func (p Plan) ExpiryTolerance() time.Duration {
	if p.Aging && slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == ClockJump }) {
		return time.Second
	}
	return Tick
}
