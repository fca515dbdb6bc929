package plan

import (
	"time"

	"github.com/starling-kv/starling/chaos/sim/virtual"
)

// buildAbsent changes the topology twice while a member is unreachable. That member is down, loses its disk, or keeps
// serving its own clients behind a network partition. Clients use a random n, and quorums that barely overlap.
func (s *sceneBuilder) buildAbsent() {
	s.Nodes = 5 + s.rng.IntN(2)
	roles := s.rng.Perm(s.Nodes)
	absent, began := roles[0], time.Second
	kind := []FaultKind{Kill, Isolate, Isolate, Rollback}[s.rng.IntN(4)]
	at := began + s.between(time.Millisecond, time.Second)
	if kind == Isolate {
		at += virtual.DetectionTime
	}
	for i := range 2 {
		newcomer := s.Nodes + i
		s.addFault(0, 1, StartGuest, newcomer, 0) // a first start needs all members, because simulated nodes never stop waiting
		change, node := []FaultKind{Join, Join, Leave, RemoveMember, ReplaceMember}[s.rng.IntN(5)], roles[1+i]
		if change == Join {
			node = newcomer
		}
		s.addFault(at, at+1, change, node, newcomer)
		at += s.between(3*time.Second, 9*time.Second)
	}
	s.addFault(began, at, kind, absent, 0)
	s.addOverlappingOps(at + 2*time.Second)
}

// addOverlappingOps adds writes and reads with r + w = n + 1 through random nodes, until the given time.
func (s *sceneBuilder) addOverlappingOps(end time.Duration) {
	n := 3
	if s.flipCoin() {
		n = 1 + s.rng.IntN(s.Nodes)
	}
	w := 1 + s.rng.IntN(n)
	for at := time.Duration(0); at < end; at += s.between(100*time.Millisecond, 1500*time.Millisecond) {
		for i, kind := range []OpKind{Write, Read} {
			o := s.addOp(at+time.Duration(i)*s.between(time.Millisecond, 100*time.Millisecond), kind, s.rng.IntN(s.Nodes), w)
			o.N, o.R, o.Client, o.Timeout = n, n+1-w, s.client+i, s.between(100*time.Millisecond, 500*time.Millisecond)|1
			if kind == Read {
				o.Context = NoContext
			}
		}
	}
}
