package plan

import (
	"slices"
	"time"
)

// buildFolded tests that compacting (folding) a vector clock does not revive an overwritten value. One write
// replaces another, and garbage collection compacts the key's clock while messages with the old value are
// still in flight. The writes carry no IDs for deduplication, because a replica would recognize the old write
// by its ID, which would hide the bug.
func (s *sceneBuilder) buildFolded() {
	layout := initialView(s.Nodes).Newest()
	owners := layout.Owners(layout.Partition(DefaultKey(s.key).Hash()))
	reaper, others := int(owners[0])-1, make([]int, 0, s.Nodes)
	for _, id := range owners[1:] {
		others = append(others, int(id)-1)
	}
	slices.Sort(others) // garbage collection contacts the nodes in this order, so the scene can tell which is last
	s.Repairs.ReapEvery = s.between(100*time.Millisecond, 400*time.Millisecond)
	s.Repairs.Reap.FoldEntries, s.Repairs.Reap.FoldQuiet = 1, s.between(50*time.Millisecond, 300*time.Millisecond)
	if s.rng.IntN(3) == 0 {
		s.addWritesDuringRound(reaper, others)
	} else {
		s.addDelayedFirstWrite(reaper, others)
	}
}

// addUpdate adds a write with w=1 that uses all nodes as replicas. It sends the context token of the client's
// latest reply.
func (s *sceneBuilder) addUpdate(at time.Duration, node int) {
	o := s.addOp(at, Write, node, 1)
	o.N, o.Timeout = s.Nodes, 5*time.Second|1
}

// addDelayedFirstWrite adds two writes, and delays the replication of the first so that it races with a round
// of garbage collection. The node "reaper" leads the round, and contacts the other nodes in the order given.
//
// The first write goes through the node that is contacted last, and that node's messages are delayed. The
// second write goes through the leader. The leader's messages to the last node may be delayed too.
//
// In some runs, a third node loses its disk before the first write has reached it. That node may then restart
// without a connection to the leader.
func (s *sceneBuilder) addDelayedFirstWrite(reaper int, others []int) {
	last, rest := others[len(others)-1], others[:len(others)-1]
	wipes := !s.bitRot && s.flipCoin()
	end, lagEnd := 6*time.Second, 6*time.Second
	if wipes {
		lagEnd = 250 * time.Millisecond
	}
	s.addUpdate(10*time.Millisecond, last)
	s.addUpdate(s.between(20*time.Millisecond, 100*time.Millisecond), reaper)
	for _, to := range rest {
		s.addFault(0, lagEnd, Lag, last, to).Size = (3 + s.rng.Float64()) / 4
	}
	if s.rng.IntN(4) > 0 {
		s.addFault(0, end, Lag, reaper, last).Size = (1 + s.rng.Float64()) / 3 // the delay is at most Size times 3 s, so 1 to 2 s
	}
	if !wipes {
		return
	}
	victim, at := rest[s.rng.IntN(len(rest))], s.between(300*time.Millisecond, 1500*time.Millisecond)
	back := at + s.between(time.Millisecond, 100*time.Millisecond)
	s.addFault(at, back, Wipe, victim, reaper)
	if s.flipCoin() {
		s.addFault(at, back+s.between(100*time.Millisecond, time.Second), Cut, victim, reaper)
	}
}

// addWritesDuringRound makes four writes overlap a round of garbage collection. It prolongs the round by
// delaying all messages from the node that leads it (reaper). The last two writes go through different nodes,
// and the link between those two nodes is cut before the last write.
func (s *sceneBuilder) addWritesDuringRound(reaper int, others []int) {
	s.rng.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	s.addUpdate(10*time.Millisecond, others[0])
	s.addUpdate(s.between(20*time.Millisecond, 100*time.Millisecond), reaper)
	for _, to := range others {
		s.addFault(0, 4*time.Second, Lag, reaper, to).Size = 0.3 * s.rng.Float64()
	}
	at := s.between(150*time.Millisecond, 3*time.Second)
	cut := at + s.between(10*time.Millisecond, 50*time.Millisecond)
	s.addUpdate(at, others[1])
	s.addFault(cut, cut+s.between(500*time.Millisecond, 2*time.Second), Cut, others[0], others[1])
	s.addUpdate(cut+s.between(time.Millisecond, 50*time.Millisecond), others[0])
}

// buildRevived deletes a value, waits until the tombstone has been garbage-collected, and then rolls a
// replica back to a disk that still has the value. The scene begins after all other faults have ended,
// because the detection of a rollback is not guaranteed during another fault.
func (s *sceneBuilder) buildRevived() {
	if length := s.Length; !s.Aging {
		*s.Plan = s.withAging(s.rng)
		s.Aging, s.Length = true, length
	}
	for _, f := range s.Faults {
		s.start = max(s.start, f.At+f.For+2*time.Second)
	}
	owners := s.shuffledOwners()
	s.addOp(10*time.Millisecond, Write, owners[1], 3)
	s.addOp(time.Second, Delete, owners[1], 3).HasWriteID = true
	saved, at := s.between(300*time.Millisecond, 900*time.Millisecond), IDMemory+s.between(6*time.Second, 12*time.Second)
	back := at + s.between(time.Millisecond, time.Second)
	s.addFault(at, back, Rollback, owners[0], owners[1]).Size = float64(s.start+saved) / float64(s.start+at)
	s.addOp(back+s.between(time.Second, 3*time.Second), Read, owners[0], 2).Context = NoContext
}

// networkFaults are the only random faults that buildStepped allows while it makes a clock jump. TTLs must
// stay correct in spite of them. Crashes are excluded: if all nodes were down together, the node with the
// wrong clock might restart first, with no peer to correct its time.
var networkFaults = []FaultKind{Pause, Cut, CutOneWay, Isolate, Flap, MessageLoss, Duplication, SlowNet, Lag}

// buildStepped makes one machine's clock jump repeatedly, and restarts its node once. Meanwhile, clients
// write values with a TTL and read them through all replicas.
func (s *sceneBuilder) buildStepped() {
	s.Aging = true
	s.Faults = slices.DeleteFunc(s.Faults, func(f Fault) bool { return !slices.Contains(networkFaults, f.Kind) })
	owners := s.shuffledOwners()
	wrong := owners[0]
	for at := time.Duration(0); at < 12*time.Second; at += s.between(time.Second, 5*time.Second) {
		// a Seed of 0, 1 or 2 limits the jump to a second, a minute or ten minutes
		s.addFault(at, at+1, ClockJump, wrong, wrong).Seed = uint64(s.rng.IntN(3))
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
