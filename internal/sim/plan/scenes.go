package plan

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/sim/random"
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
	rng := random.NewRand(p.Seed, random.SaltScene)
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
		{SceneReplaced, random.SaltReplaced},
		{SceneZoned, random.SaltZoned},
		{SceneMoved, random.SaltMoved},
		{SceneParted, random.SaltParted},
		{SceneGuest, random.SaltGuest},
		{SceneStuck, random.SaltStuck},
		{SceneSurplus, random.SaltSurplus},
		{SceneForked, random.SaltForked},
		{SceneCounted, random.SaltCounted},
		{SceneHidden, random.SaltHidden},
		{SceneResized, random.SaltResized},
		{SceneTaken, random.SaltTaken},
		{SceneCopied, random.SaltCopied},
		{SceneSaved, random.SaltSaved},
		{SceneRecovered, random.SaltRecovered},
		{SceneStepped, random.SaltStepped},
		{SceneHomed, random.SaltHomed},
		{SceneListed, random.SaltListed},
		{SceneRevived, random.SaltRevived},
	} {
		i := slices.Index(may, s.Scene)
		if i < 0 {
			continue
		}
		if !plays && random.NewRand(p.Seed, s.salt).IntN(8) == 0 {
			return []Scene{s.Scene}, true
		}
		may = slices.Delete(may, i, i+1)
	}
	return may, plays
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

// between draws a time.
func (s *sceneBuilder) between(least, most time.Duration) time.Duration {
	return least + time.Duration(s.rng.Int64N(int64(most-least)))
}

func (s *sceneBuilder) flipCoin() bool { return s.rng.IntN(2) == 0 }

// pickNode draws one of the nodes that the bits stand for.
func (s *sceneBuilder) pickNode(side uint64) int {
	for {
		if node := s.rng.IntN(s.Nodes); side>>node&1 == 1 {
			return node
		}
	}
}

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
