package plan

import (
	"slices"
	"time"
)

// buildLost tests that a replica that has lost a write does not count toward read quorums too early. Replica
// A misses a write, replica B loses it, and then replica C becomes unreachable. Only C still has the write,
// so B may serve reads only if it caught up from C while C was reachable.
//
// In a cluster of three, the roles are not random. A restarted node needs its peers' acknowledgment before it
// serves. If it can reach only one peer, that must be the node with the next higher ID.
func (s *sceneBuilder) buildLost() {
	kind := BitRot
	if !s.bitRot {
		kind = []FaultKind{Wipe, Wipe, PowerCut}[s.rng.IntN(3)]
	}
	late := kind == Wipe && s.flipCoin()
	owners := s.shuffledOwners()
	victim, behind, unreachable := owners[0], owners[1], owners[2]
	if s.Nodes == 3 {
		behind, unreachable = (victim+1)%3, (victim+2)%3
		if late {
			behind, unreachable = unreachable, behind
		}
	}
	write := s.addOp(10*time.Millisecond, Write, []int{victim, unreachable}[s.rng.IntN(2)], 2)
	loss := s.between(20*time.Millisecond, 300*time.Millisecond)
	if kind == PowerCut { // a power cut loses only a write that is not synced yet
		write.Async, loss = true, s.between(12*time.Millisecond, 40*time.Millisecond)
	}
	back, swap := loss+s.between(time.Millisecond, 200*time.Millisecond), loss
	missing, end := Isolate, swap+2*time.Second
	if late {
		swap = back + s.between(20*time.Millisecond, 600*time.Millisecond)
		// Kill the replica that misses the write, instead of isolating it. A killed node refuses connections,
		// so the wiped replica does not wait for it while catching up.
		missing, end = Kill, swap+4*time.Second
	}
	s.addFault(0, swap, missing, behind, unreachable)
	s.addFault(loss, back, kind, victim, unreachable).Key = 1 + s.key
	s.addFault(swap, end, Isolate, unreachable, behind)
	at := max(swap, back) + s.between(time.Millisecond, 100*time.Millisecond)
	for ; at < end; at += s.between(100*time.Millisecond, 500*time.Millisecond) {
		read := s.addOp(at, Read, []int{victim, behind}[s.rng.IntN(2)], 2)
		read.Context, read.Timeout = NoContext, s.between(50*time.Millisecond, 500*time.Millisecond)|1
	}
}

// buildKept lets one replica and a fallback node acknowledge a write. That replica then loses its disk before
// the other replicas become reachable.
func (s *sceneBuilder) buildKept() {
	owners := s.shuffledOwners()
	s.addOp(10*time.Millisecond, Write, owners[0], 2).Sloppy = true
	loss := s.between(200*time.Millisecond, time.Second)
	back := loss + s.between(time.Millisecond, 500*time.Millisecond)
	s.addFault(0, back, Isolate, owners[1], owners[0])
	s.addFault(0, back, Isolate, owners[2], owners[0])
	s.addFault(loss, back, Wipe, owners[0], owners[1])
}

// buildRotten corrupts a record and writes to its key, and does both again after the record has been
// repaired.
func (s *sceneBuilder) buildRotten() {
	owners := s.shuffledOwners()
	s.addOp(10*time.Millisecond, Write, owners[1], 3)
	at := time.Duration(0)
	for range 2 {
		at += s.between(500*time.Millisecond, 3*time.Second)
		s.addFault(at, at+1, BitRot, owners[0], owners[1]).Key = 1 + s.key
		s.addOp(at+s.between(time.Millisecond, 300*time.Millisecond), Write, owners[1], 2)
	}
}

// buildHidden tests that reads do not lose a write whose record cannot be found because of disk corruption.
// Replica A misses the write. On replica B, a bit flips in the record's storage key. Replica C then becomes
// unreachable, and a client writes the key again without a context token. Reads go to A and B immediately,
// before anti-entropy has compared them.
func (s *sceneBuilder) buildHidden() {
	owners := s.shuffledOwners()
	victim, behind, unreachable := owners[0], owners[1], owners[2]
	s.addOp(10*time.Millisecond, Write, unreachable, 2)
	at := s.between(100*time.Millisecond, 400*time.Millisecond)
	s.addFault(0, at, Isolate, behind, unreachable)
	rot := s.addFault(at, at+1, BitRot, victim, unreachable)
	rot.Key, rot.Seed = 1+s.key, rot.Seed%(1<<32)
	end := at + s.between(time.Second, 3*time.Second)
	s.addFault(at, end, Isolate, unreachable, behind)
	at += s.between(time.Millisecond, 30*time.Millisecond)
	s.addOp(at, Write, []int{victim, behind}[s.rng.IntN(2)], 2).Context = NoContext
	for ; at < end; at += s.between(10*time.Millisecond, 300*time.Millisecond) {
		s.addOp(at, Read, []int{victim, behind}[s.rng.IntN(2)], 2).Context = NoContext
	}
}

// buildReplaced tests that an outdated data directory cannot serve stale reads. A node's directory is
// replaced with an empty one. A second process then starts on the old directory at another address, sometimes
// while the real node is down. Clients read through the second process. That process lacks the latest write,
// and can reach only a replica that lacks the write too.
func (s *sceneBuilder) buildReplaced() {
	owners := s.shuffledOwners()
	victim, behind, unreachable := owners[0], owners[1], owners[2]
	s.addOp(10*time.Millisecond, Write, unreachable, 2)
	loss := s.between(20*time.Millisecond, 300*time.Millisecond)
	back := loss + s.between(time.Millisecond, 200*time.Millisecond)
	s.addFault(loss, back, ReplaceDisk, victim, unreachable)
	again := back + s.between(500*time.Millisecond, 3*time.Second)
	end := again + s.between(8*time.Second, 12*time.Second)
	s.addFault(again, end, StartReplaced, victim, unreachable)
	if s.flipCoin() {
		s.addFault(again-time.Millisecond, again+s.between(time.Millisecond, 5*time.Second), Kill, victim, unreachable)
	}
	missed := again + s.between(time.Second, 6*time.Second)
	swap := missed + 100*time.Millisecond
	s.addFault(missed, swap, Isolate, behind, unreachable)
	s.addOp(missed+10*time.Millisecond, Write, unreachable, 2)
	s.addFault(swap, end, Isolate, unreachable, behind)
	for at := swap; at < end; at += s.between(100*time.Millisecond, 500*time.Millisecond) {
		read := s.addOp(at, Read, victim, 2)
		read.AtReplaced, read.Context, read.Timeout = true, NoContext, s.between(50*time.Millisecond, 500*time.Millisecond)|1
	}
}

// buildSaved tests backups of a write that exists only as hints. It isolates all replicas of a key, so that
// only fallback nodes acknowledge the write. It then reconnects the replicas, and takes backups both before
// and after hinted handoff has delivered the write.
func (s *sceneBuilder) buildSaved() {
	owners := s.shuffledOwners()
	others := make([]int, 0, s.Nodes)
	for i := range s.Nodes {
		if !slices.Contains(owners[:], i) {
			others = append(others, i)
		}
	}
	write := s.addOp(10*time.Millisecond, Write, others[s.rng.IntN(len(others))], 1+s.rng.IntN(len(others)))
	write.Sloppy, write.Timeout = true, 3*time.Second
	back := s.between(500*time.Millisecond, 3*time.Second)
	for i, owner := range owners {
		s.addFault(0, back, Isolate, owner, owners[(i+1)%3])
		if s.flipCoin() { // sometimes keep the next replica isolated for longer than this one
			back += s.between(time.Millisecond, time.Second)
		}
	}
	for range 4 {
		back += s.between(time.Millisecond, 400*time.Millisecond)
		s.addFault(back, back+1, Backup, owners[0], owners[1]).Key = 1 + s.key
	}
}

// buildRecovered tests disaster recovery. At the end of the run, the cluster restores a backup that was taken
// from a different cluster.
func (s *sceneBuilder) buildRecovered() { s.RestoresForeign = true }
