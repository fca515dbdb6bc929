package sim

import (
	"math/rand/v2"
	"slices"
	"time"
)

// Scene is a few operations and faults that belong together, played in half of
// the plans beside all else: what breaks there takes more steps in one order than
// come about by chance. It has a key and a client of its own, and its moments and
// roles are drawn.
type Scene string

// The scenes.
const (
	SceneLost   Scene = "lost"   // who lost a write is asked together with who missed it
	SceneKept   Scene = "kept"   // the only owner that took a write loses it; a stand-in has it
	SceneFolded Scene = "folded" // clocks are folded while what was said before is under way
	SceneRotten Scene = "rotten" // a record rots twice, and writes meet it

	SceneReplaced Scene = "replaced" // a directory that was replaced is started again
	SceneZoned    Scene = "zoned"    // a zone is cut off, while quorums are counted by zones
	SceneMoved    Scene = "moved"    // the owners of a key change, and some of them cannot be reached
	SceneParted   Scene = "parted"   // the sides of a cut remove each other, and it heals
	SceneGuest    Scene = "guest"    // who is no member serves reads, and does not know that the owners changed
	SceneStuck    Scene = "stuck"    // a newcomer cannot copy, nor say so
	SceneSurplus  Scene = "surplus"  // a former owner is the last one that has a write
	SceneForked   Scene = "forked"   // both sides of a cut change the layout, and it heals
	SceneCounted  Scene = "counted"  // several clients change a counter and fields under one key
	SceneHidden   Scene = "hidden"   // a key is written anew that a disk has and does not show
	SceneResized  Scene = "resized"  // the n of a bucket changes, and not everybody hears of it
	SceneTaken    Scene = "taken"    // clients take numbers by programs, while owners come and go
	SceneCopied   Scene = "copied"   // programs write by what they have read, while clients change that
	SceneSaved    Scene = "saved"    // a backup is made when stand-ins alone have a write
	SceneStepped  Scene = "stepped"  // a clock is wrong, and is set while values end

	SceneRecovered Scene = "recovered" // a backup of another cluster is restored, while nodes reap
	SceneHomed     Scene = "homed"     // clients take numbers of a key that has a home, while its owners fail
	SceneListed    Scene = "listed"    // clients push and pop at both ends of a list, while its owners fail
	SceneRevived   Scene = "revived"   // an old disk comes back with a value whose delete was reaped
)

// Scenes lists all of them.
func Scenes() []Scene {
	return []Scene{
		SceneLost, SceneKept, SceneFolded, SceneRotten, SceneReplaced, SceneZoned, SceneMoved, SceneParted, SceneGuest, SceneStuck, SceneSurplus, SceneForked, SceneCounted, SceneHidden, SceneResized, SceneTaken, SceneCopied,
		SceneSaved, SceneRecovered, SceneStepped, SceneHomed, SceneListed, SceneRevived,
	}
}

// sceneBuilder is a plan to which a scene is added.
type sceneBuilder struct {
	*Plan

	rng    *rand.Rand
	bitRot bool // records may rot, and so no disk may forget
	start  time.Duration
	key    int
	client int
}

// compatibleScenes says which scenes go with a plan.
func (p Plan) compatibleScenes(cfg Config, bitRot bool) map[Scene]bool {
	return map[Scene]bool{
		SceneLost: true, SceneKept: !bitRot && p.Nodes > 3, SceneFolded: true, SceneRotten: bitRot, SceneReplaced: !bitRot, SceneZoned: true, SceneMoved: true,
		SceneParted: !bitRot && !p.changesLayout(cfg), SceneGuest: true, SceneStuck: true, SceneSurplus: !bitRot, SceneForked: !bitRot,
		SceneCounted: true, SceneHidden: bitRot, SceneResized: true, SceneTaken: true, SceneCopied: true, SceneSaved: !bitRot && p.Nodes > 3,
		SceneRecovered: true, SceneStepped: !bitRot && !p.changesLayout(cfg), SceneHomed: true, SceneListed: true, SceneRevived: !bitRot && !p.hasClockFaults(),
	}
}

// withScene adds a scene to half of the plans, one that goes with what the plan may
// contain already.
func (p Plan) withScene(cfg Config, bitRot bool) Plan {
	may := cfg.Scenes
	if may == nil && cfg.Ops == 0 && cfg.Faults == nil && cfg.Workloads == nil {
		may = Scenes()
	}
	fits := p.compatibleScenes(cfg, bitRot)
	may = slices.DeleteFunc(slices.Clone(may), func(s Scene) bool { return !fits[s] })
	rng := NewRand(p.Seed, SaltScene)
	plays := rng.IntN(2) == 1
	if cfg.Scenes == nil {
		may, plays = p.chooseRareScene(may, plays)
	}
	if !plays || len(may) == 0 || p.Nodes < 3 {
		return p
	}
	p.Keys += 1 + rng.IntN(32) // the last has the scene: its place should differ
	span := p.Length           // in half of the short plans most other faults have ended
	if !p.Aging {
		span *= 2
	}
	s := &sceneBuilder{Plan: &p, rng: rng, bitRot: bitRot, start: time.Duration(rng.Int64N(int64(span)) + 1), key: p.Keys - 1}
	for _, o := range p.Ops {
		s.client = max(s.client, o.Client+1)
	}
	map[Scene]func(){
		SceneLost: s.buildLost, SceneKept: s.buildKept, SceneFolded: s.buildFolded, SceneRotten: s.buildRotten, SceneReplaced: s.buildReplaced, SceneZoned: s.buildZoned, SceneMoved: s.buildMoved,
		SceneParted: s.buildParted, SceneGuest: s.buildGuest, SceneStuck: s.buildStuck, SceneSurplus: s.buildSurplus, SceneForked: s.buildForked, SceneCounted: s.buildCounted,
		SceneHidden: s.buildHidden, SceneResized: s.buildResized, SceneTaken: s.buildTaken, SceneCopied: s.buildCopied, SceneSaved: s.buildSaved, SceneRecovered: s.buildRecovered,
		SceneStepped: s.buildStepped, SceneHomed: s.buildHomed, SceneListed: s.buildListed, SceneRevived: s.buildRevived,
	}[may[rng.IntN(len(may))]]()
	for _, f := range p.Faults {
		p.Length = max(p.Length, f.At+time.Millisecond)
	}
	slices.SortStableFunc(p.Faults, func(a, b Fault) int { return int(a.At - b.At) })
	return p
}

// chooseRareScene draws the last scenes for some of the plans that would have none: the others
// stay as they are.
func (p Plan) chooseRareScene(may []Scene, plays bool) ([]Scene, bool) {
	for _, s := range []struct {
		Scene

		salt uint64
	}{
		{SceneReplaced, SaltReplaced},
		{SceneZoned, SaltZoned},
		{SceneMoved, SaltMoved},
		{SceneParted, SaltParted},
		{SceneGuest, SaltGuest},
		{SceneStuck, SaltStuck},
		{SceneSurplus, SaltSurplus},
		{SceneForked, SaltForked},
		{SceneCounted, SaltCounted},
		{SceneHidden, SaltHidden},
		{SceneResized, SaltResized},
		{SceneTaken, SaltTaken},
		{SceneCopied, SaltCopied},
		{SceneSaved, SaltSaved},
		{SceneRecovered, SaltRecovered},
		{SceneStepped, SaltStepped},
		{SceneHomed, SaltHomed},
		{SceneListed, SaltListed},
		{SceneRevived, SaltRevived},
	} {
		i := slices.Index(may, s.Scene)
		if i < 0 {
			continue
		}
		if !plays && NewRand(p.Seed, s.salt).IntN(8) == 0 {
			return []Scene{s.Scene}, true
		}
		may = slices.Delete(may, i, i+1)
	}
	return may, plays
}

// between draws a time.
func (s *sceneBuilder) between(least, most time.Duration) time.Duration {
	return least + time.Duration(s.rng.Int64N(int64(most-least)))
}

func (s *sceneBuilder) flipCoin() bool { return s.rng.IntN(2) == 0 }

// shuffledOwners draws an order of the first three owners of the key.
func (s *sceneBuilder) shuffledOwners() [3]int {
	layout := initialView(s.Nodes).Newest()
	ids := layout.Owners(layout.Partition(DefaultKey(s.key).Hash()))
	out := [3]int{int(ids[0]) - 1, int(ids[1]) - 1, int(ids[2]) - 1}
	s.rng.Shuffle(3, func(i, j int) { out[i], out[j] = out[j], out[i] })
	return out
}

// addOp adds an operation on three owners. What is moved in it is up to the caller.
func (s *sceneBuilder) addOp(at time.Duration, kind OpKind, node, w int) *Op {
	s.Ops = append(s.Ops, Op{
		ID: len(s.Ops), At: s.start + at, Client: s.client, Node: node, Key: s.key, Kind: kind,
		N: 3, R: 2, W: w, Context: LastContext, Timeout: s.between(time.Second, 3*time.Second) | 1,
	})
	return &s.Ops[len(s.Ops)-1]
}

// addFault adds a fault that begins and ends at these moments of the scene.
func (s *sceneBuilder) addFault(from, to time.Duration, kind FaultKind, node, other int) *Fault {
	s.Faults = append(s.Faults, Fault{
		At: s.start + from, For: to - from, Kind: kind, Node: node, Other: other, Size: s.rng.Float64(), Seed: s.rng.Uint64(),
	})
	return &s.Faults[len(s.Faults)-1]
}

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

// buildFolded has a clock folded soon after a write replaced another one, both without
// a write id, which would be remembered, while some of what is said comes late.
func (s *sceneBuilder) buildFolded() {
	layout := initialView(s.Nodes).Newest()
	owners := layout.Owners(layout.Partition(DefaultKey(s.key).Hash()))
	reaper, others := int(owners[0])-1, make([]int, 0, s.Nodes)
	for _, id := range owners[1:] {
		others = append(others, int(id)-1)
	}
	slices.Sort(others) // the order in which they are asked to confirm
	s.Repairs.ReapEvery = s.between(100*time.Millisecond, 400*time.Millisecond)
	s.Repairs.Reap.FoldEntries, s.Repairs.Reap.FoldQuiet = 1, s.between(50*time.Millisecond, 300*time.Millisecond)
	if s.rng.IntN(3) == 0 {
		s.addWritesDuringRound(reaper, others)
	} else {
		s.addDelayedFirstWrite(reaper, others)
	}
}

// addUpdate adds a write that knows what the client read or wrote last.
func (s *sceneBuilder) addUpdate(at time.Duration, node int) {
	o := s.addOp(at, Write, node, 1)
	o.N, o.Timeout = s.Nodes, 5*time.Second|1
}

// addDelayedFirstWrite has the others hear late of the first write, of the member that is
// asked last, and perhaps that one of the second and of the round. Or only the
// first write comes late, and one of those that wait for it loses its disk, before
// the last was asked or after it, and perhaps comes back without a word of the
// reaper.
func (s *sceneBuilder) addDelayedFirstWrite(reaper int, others []int) {
	last, rest := others[len(others)-1], others[:len(others)-1]
	wipes := !s.bitRot && s.flipCoin()
	end, hears := 6*time.Second, 6*time.Second
	if wipes {
		hears = 250 * time.Millisecond
	}
	s.addUpdate(10*time.Millisecond, last)
	s.addUpdate(s.between(20*time.Millisecond, 100*time.Millisecond), reaper)
	for _, to := range rest {
		s.addFault(0, hears, Lag, last, to).Size = (3 + s.rng.Float64()) / 4
	}
	if s.rng.IntN(4) > 0 {
		s.addFault(0, end, Lag, reaper, last).Size = (1 + s.rng.Float64()) / 3 // up to one to two seconds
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

// addWritesDuringRound has all others hear late of the reaper, and makes two more writes, of
// which the second does not reach the author of the first.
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
