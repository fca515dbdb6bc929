package plan

import (
	"slices"
	"time"
)

// buildLost has one owner miss a write and another one lose it; then the third cannot
// be reached any more. One that lost all may have caught up from the third before,
// but not from the one that missed the write.
//
// In a cluster of three a node can start with its witness alone, which is the next.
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
	if kind == PowerCut { // of what is not synced yet
		write.Async, loss = true, s.between(12*time.Millisecond, 40*time.Millisecond)
	}
	back, swap := loss+s.between(time.Millisecond, 200*time.Millisecond), loss
	missing, end := Isolate, swap+2*time.Second
	if late {
		swap = back + s.between(20*time.Millisecond, 600*time.Millisecond)
		missing, end = Kill, swap+4*time.Second // refused at once, and so not waited for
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

// buildKept has a write acknowledged by one owner and a stand-in, and that owner lose
// its disk before the others can be reached.
func (s *sceneBuilder) buildKept() {
	owners := s.shuffledOwners()
	s.addOp(10*time.Millisecond, Write, owners[0], 2).Sloppy = true
	loss := s.between(200*time.Millisecond, time.Second)
	back := loss + s.between(time.Millisecond, 500*time.Millisecond)
	s.addFault(0, back, Isolate, owners[1], owners[0])
	s.addFault(0, back, Isolate, owners[2], owners[0])
	s.addFault(loss, back, Wipe, owners[0], owners[1])
}

// buildRotten has a record rot, be met by a write, and rot again once it is mended.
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

// buildHidden has one owner miss a write, and another one hide it: its disk has it under another
// key. Then the third cannot be reached any more, and the key is written anew by who has not
// seen the write. These two are asked at once, before they are compared.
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

// buildReplaced has a node lose its directory, an empty one take its place, and the old
// one start again elsewhere, perhaps while the new one is down. Then the old one is
// asked for what it cannot know, together with an owner that missed it.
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

// buildSaved has stand-ins alone acknowledge a write, while its owners are cut off. Backups are
// made as these come back, before and after they are given what they missed.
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
		if s.flipCoin() { // one is away for longer than the next
			back += s.between(time.Millisecond, time.Second)
		}
	}
	for range 4 {
		back += s.between(time.Millisecond, 400*time.Millisecond)
		s.addFault(back, back+1, Backup, owners[0], owners[1]).Key = 1 + s.key
	}
}

// buildRecovered has a backup of another cluster restored at the end of the plan.
func (s *sceneBuilder) buildRecovered() { s.RestoresForeign = true }
