package plan

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/sim/random"
)

// Scene is a scripted sequence of operations and faults that is added to some plans. Scenes target bugs that
// need more steps in a specific order than random faults are likely to produce. A scene has its own key and
// clients, and the seed chooses its timing and the roles of the nodes.
type Scene string

// These are the scripted scenarios. README.md of package sim describes them in more detail.
const (
	SceneLost   Scene = "lost"   // a read reaches one replica that lost a write and one that missed it
	SceneKept   Scene = "kept"   // the only replica with a write loses it, while a fallback node has it
	SceneFolded Scene = "folded" // vector clocks are compacted while older messages are in flight
	SceneRotten Scene = "rotten" // a record is corrupted twice, and a client writes the key after each corruption

	SceneReplaced Scene = "replaced" // a process starts on a node's old data directory after the node got a new one
	SceneZoned    Scene = "zoned"    // a zone is partitioned while clients use per-zone quorums
	SceneMoved    Scene = "moved"    // a key's replicas change while some of them are unreachable
	SceneParted   Scene = "parted"   // the sides of a network partition remove each other, then reconnect
	SceneGuest    Scene = "guest"    // a non-member with an outdated ring layout serves reads
	SceneStuck    Scene = "stuck"    // a joining node can neither copy its data nor report that it is behind
	SceneSurplus  Scene = "surplus"  // a former replica has the last copy of a write
	SceneForked   Scene = "forked"   // both sides of a network partition change the ring layout, then reconnect
	SceneCounted  Scene = "counted"  // several clients change a counter and hash fields under one key
	SceneHidden   Scene = "hidden"   // a key is written again while disk corruption hides its record
	SceneResized  Scene = "resized"  // a bucket's n changes, and some nodes miss the change
	SceneSaved    Scene = "saved"    // a backup is taken while only fallback nodes have a write
	SceneStepped  Scene = "stepped"  // one clock is wrong and jumps while values expire

	SceneRecovered Scene = "recovered" // another cluster's backup is restored during garbage collection
	SceneHomed     Scene = "homed"     // clients take sequence numbers from a linearizable key while replicas fail
	SceneListed    Scene = "listed"    // clients push and pop at both ends of a list while replicas fail
	SceneRevived   Scene = "revived"   // a rolled-back disk has a value whose tombstone was garbage-collected
	SceneAbsent    Scene = "absent"    // the topology changes twice while a member is down or partitioned
)

// Scenes returns all scripted scenarios that a plan can include.
func Scenes() []Scene {
	return []Scene{
		SceneLost, SceneKept, SceneFolded, SceneRotten, SceneReplaced, SceneZoned, SceneMoved, SceneParted, SceneGuest,
		SceneStuck, SceneSurplus, SceneForked, SceneCounted, SceneHidden, SceneResized, SceneSaved,
		SceneRecovered, SceneStepped, SceneHomed, SceneListed, SceneRevived, SceneAbsent,
	}
}

// compatibleScenes returns the set of scenes that can be combined with the plan's faults and cluster size.
func (p Plan) compatibleScenes(cfg Config, bitRot bool) map[Scene]bool {
	return map[Scene]bool{
		SceneLost: true, SceneKept: !bitRot && p.Nodes > 3, SceneFolded: true, SceneRotten: bitRot, SceneReplaced: !bitRot,
		SceneZoned: true, SceneMoved: true, SceneParted: !bitRot && !p.changesLayout(cfg), SceneGuest: true,
		SceneStuck: true, SceneSurplus: !bitRot, SceneForked: !bitRot, SceneCounted: true, SceneHidden: bitRot,
		SceneResized: true, SceneSaved: !bitRot && p.Nodes > 3, SceneRecovered: true,
		SceneStepped: !bitRot && !p.changesLayout(cfg), SceneHomed: true, SceneListed: true,
		SceneRevived: !bitRot && !p.HasClockFaults(), SceneAbsent: !bitRot,
	}
}

// withScene returns the plan, often with a scripted scenario added that is compatible with its faults. If cfg
// names scenarios, half of all plans get one of them.
func (p Plan) withScene(cfg Config, bitRot bool) Plan {
	candidates := cfg.Scenes
	if candidates == nil && cfg.Ops == 0 && cfg.Faults == nil && cfg.Workloads == nil {
		candidates = Scenes()
	}
	fits := p.compatibleScenes(cfg, bitRot)
	candidates = slices.DeleteFunc(slices.Clone(candidates), func(s Scene) bool { return !fits[s] })
	rng := random.NewRand(p.Seed, random.SaltScene)
	plays := rng.IntN(2) == 1
	if cfg.Scenes == nil {
		candidates, plays = p.chooseRareScene(candidates, plays)
	}
	if !plays || len(candidates) == 0 || p.Nodes < 3 {
		return p
	}
	p.Keys += 1 + rng.IntN(32) // the scenario uses the last key, so this randomizes which partition it is in
	// Start the scenario at a random time. Except in the long runs that test garbage collection, choose from
	// twice the plan's length, so that half of the scenarios start after most random faults are over.
	span := p.Length
	if !p.Aging {
		span *= 2
	}
	s := &sceneBuilder{Plan: &p, rng: rng, bitRot: bitRot, start: time.Duration(rng.Int64N(int64(span)) + 1), key: p.Keys - 1}
	for _, o := range p.Ops {
		s.client = max(s.client, o.Client+1)
	}
	map[Scene]func(){
		SceneLost: s.buildLost, SceneKept: s.buildKept, SceneFolded: s.buildFolded, SceneRotten: s.buildRotten,
		SceneReplaced: s.buildReplaced, SceneZoned: s.buildZoned, SceneMoved: s.buildMoved, SceneParted: s.buildParted,
		SceneGuest: s.buildGuest, SceneStuck: s.buildStuck, SceneSurplus: s.buildSurplus, SceneForked: s.buildForked,
		SceneCounted: s.buildCounted, SceneHidden: s.buildHidden, SceneResized: s.buildResized,
		SceneSaved: s.buildSaved, SceneRecovered: s.buildRecovered, SceneStepped: s.buildStepped,
		SceneHomed: s.buildHomed, SceneListed: s.buildListed, SceneRevived: s.buildRevived, SceneAbsent: s.buildAbsent,
	}[candidates[rng.IntN(len(candidates))]]()
	for _, f := range p.Faults {
		p.Length = max(p.Length, f.At+time.Millisecond)
	}
	slices.SortStableFunc(p.Faults, func(a, b Fault) int { return int(a.At - b.At) })
	return p
}

// chooseRareScene sometimes gives one of the rare scripted scenarios to a plan that has no scenario yet.
// plays says whether the plan has one, and candidates lists those from which it is chosen. The results are
// the new values of these two arguments.
//
// Each rare scenario has its own random generator. Appending a scenario to the table below therefore does not
// change the plans that already have one.
func (p Plan) chooseRareScene(candidates []Scene, plays bool) ([]Scene, bool) {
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
		{SceneSaved, random.SaltSaved},
		{SceneRecovered, random.SaltRecovered},
		{SceneStepped, random.SaltStepped},
		{SceneHomed, random.SaltHomed},
		{SceneListed, random.SaltListed},
		{SceneRevived, random.SaltRevived},
		{SceneAbsent, random.SaltAbsent},
	} {
		i := slices.Index(candidates, s.Scene)
		if i < 0 {
			continue
		}
		if !plays && random.NewRand(p.Seed, s.salt).IntN(8) == 0 {
			return []Scene{s.Scene}, true
		}
		candidates = slices.Delete(candidates, i, i+1)
	}
	return candidates, plays
}

// sceneBuilder adds the operations and faults of a scene to a plan. The times passed to its methods are
// relative to start.
type sceneBuilder struct {
	*Plan

	rng *rand.Rand
	// bitRot is true if the plan's random faults may corrupt a record. The scenario must then not destroy
	// data on any disk, because the repair needs the other copies.
	bitRot bool
	start  time.Duration
	key    int
	client int
}

// between returns a random duration in [least, most).
func (s *sceneBuilder) between(least, most time.Duration) time.Duration {
	return least + time.Duration(s.rng.Int64N(int64(most-least)))
}

func (s *sceneBuilder) flipCoin() bool { return s.rng.IntN(2) == 0 }

// pickNode returns a random node from the bit mask side.
func (s *sceneBuilder) pickNode(side uint64) int {
	for {
		if node := s.rng.IntN(s.Nodes); side>>node&1 == 1 {
			return node
		}
	}
}

// shuffledOwners returns the machine indexes of the key's first three replicas, in random order.
func (s *sceneBuilder) shuffledOwners() [3]int {
	layout := initialView(s.Nodes).Newest()
	ids := layout.Owners(layout.Partition(DefaultKey(s.key).Hash()))
	out := [3]int{int(ids[0]) - 1, int(ids[1]) - 1, int(ids[2]) - 1}
	s.rng.Shuffle(3, func(i, j int) { out[i], out[j] = out[j], out[i] })
	return out
}

// addOp adds an operation on the scene's key with n=3 and r=2. The caller may adjust it through the returned
// pointer.
func (s *sceneBuilder) addOp(at time.Duration, kind OpKind, node, w int) *Op {
	s.Ops = append(s.Ops, Op{
		ID: len(s.Ops), At: s.start + at, Client: s.client, Node: node, Key: s.key, Kind: kind,
		N: 3, R: 2, W: w, Context: LastContext, Timeout: s.between(time.Second, 3*time.Second) | 1,
	})
	return &s.Ops[len(s.Ops)-1]
}

// addFault adds a fault whose beginning and end are relative to the start of the scenario. The caller may
// adjust it through the returned pointer.
func (s *sceneBuilder) addFault(from, to time.Duration, kind FaultKind, node, other int) *Fault {
	s.Faults = append(s.Faults, Fault{
		At: s.start + from, For: to - from, Kind: kind, Node: node, Other: other, Size: s.rng.Float64(), Seed: s.rng.Uint64(),
	})
	return &s.Faults[len(s.Faults)-1]
}
