package plan

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/sim/random"
)

// FaultKind is something that goes wrong.
type FaultKind string

// The kinds of fault.
const (
	Kill            FaultKind = "kill"         // kill -9; the disk keeps all it was given
	PowerCut        FaultKind = "power cut"    // of one node: some of what was not synced is gone
	Blackout        FaultKind = "blackout"     // a power cut of all nodes
	Wipe            FaultKind = "wipe"         // a crash, then a start with an empty disk
	Rollback        FaultKind = "rollback"     // a crash, then a start with an older disk
	Pause           FaultKind = "pause"        // the node neither hears nor says anything
	Cut             FaultKind = "cut"          // a link, both ways
	CutOneWay       FaultKind = "one-way cut"  // a link, one way
	Isolate         FaultKind = "isolate"      // a node from all others
	Flap            FaultKind = "flap"         // a link, on and off
	MessageLoss     FaultKind = "loss"         // of some messages
	Duplication     FaultKind = "duplication"  // of some requests
	SlowNet         FaultKind = "slow network" // and with it far more reordering
	ClockJump       FaultKind = "clock jump"
	ClockDrift      FaultKind = "clock drift"
	CommitError     FaultKind = "commit error" // nothing of a batch is done
	AmbiguousCommit FaultKind = "unclear disk" // a batch is done and reported as failed
	SyncError       FaultKind = "sync error"
	FullDisk        FaultKind = "full disk"
	SlowDisk        FaultKind = "slow disk"
	BitRot          FaultKind = "rot"     // one bit of what is on the disk is flipped
	Lag             FaultKind = "lag"     // what one node says to another comes late
	ReplaceDisk     FaultKind = "replace" // an empty directory takes the place of a node's
	StartReplaced   FaultKind = "former"  // the directory that was replaced is started too
	SplitCluster    FaultKind = "part"    // some nodes are cut off from all others: the bits of the seed
	ForceRemove     FaultKind = "expel"   // a node is told to remove members for good: likewise
	StartGuest      FaultKind = "visit"   // a new machine starts, and does not become a member
	ForceChange     FaultKind = "impose"  // a member changes the layout, whoever agrees: the seed says how
	ChangeN         FaultKind = "resize"  // a node gives the bucket another n: the other node's number and one
	Backup          FaultKind = "save"    // no fault: a backup is made of the key's partition
	EnableHomes     FaultKind = "home"    // not a fault: a node turns on homes for HomedBucket
)

// FaultKinds lists those that are drawn: the last ones are only part of scenes.
func FaultKinds() []FaultKind {
	return []FaultKind{
		Kill, PowerCut, Blackout, Wipe, Rollback, Pause, Cut, CutOneWay, Isolate, Flap, MessageLoss, Duplication, SlowNet,
		ClockJump, ClockDrift, CommitError, AmbiguousCommit, SyncError, FullDisk, SlowDisk, BitRot,
	}
}

// The orders of an operator, who changes the layout while clients go on and faults
// strike. They are drawn, shrunk and reported as faults are.
const (
	Join          FaultKind = "join"       // a new machine starts and becomes a member
	Leave         FaultKind = "leave"      // a member hands over what it has
	RemoveMember  FaultKind = "remove"     // a member ends for ever, and counts as lost
	ReplaceMember FaultKind = "substitute" // likewise, and a new machine takes its place
	SetWeight     FaultKind = "reweigh"    // a member gets another weight
	CancelChange  FaultKind = "cancel"     // the change under way is taken back
	PauseChange   FaultKind = "hold"       // it is paused, and resumed at the end
)

// ChangeKinds lists the orders.
func ChangeKinds() []FaultKind {
	return []FaultKind{Join, Leave, RemoveMember, ReplaceMember, SetWeight, CancelChange, PauseChange}
}

// Fault is one thing that goes wrong, from At for the time For.
type Fault struct {
	At, For time.Duration
	Kind    FaultKind
	Node    int
	Other   int     // the other end of a link
	Key     int     // whose record rots: its number and one; 0: any
	Size    float64 // how bad, from 0 to 1
	Seed    uint64
}

// String is the line of a failure's report.
func (f Fault) String() string {
	line := fmt.Sprintf("%10v FAULT %s of n%d (n%d) for %v, size %.2f", f.At, f.Kind, f.Node, f.Other, f.For, f.Size)
	if f.Key > 0 {
		line += fmt.Sprintf(", k%d", f.Key-1)
	}
	return line
}

// ChangesLayout reports whether the fault is what an operator orders.
func (f Fault) ChangesLayout() bool {
	return f.Kind == ForceChange || slices.Contains(ChangeKinds(), f.Kind)
}

// Includes reports whether the bits of the seed stand for a node.
func (f Fault) Includes(node int) bool { return f.Seed>>node&1 == 1 }

// RollbackAge is how old the backup of a rollback is.
func (f Fault) RollbackAge() time.Duration { return f.At - time.Duration(float64(f.At)*f.Size) }

// drawFaults draws up to eight faults.
func drawFaults(rng *rand.Rand, p Plan, kinds map[FaultKind]bool) []Fault {
	var may []FaultKind
	for _, k := range FaultKinds() {
		if kinds[k] {
			may = append(may, k)
		}
	}
	count := rng.IntN(3 + len(p.Ops)/3)
	if len(may) == 0 {
		return nil
	}
	longest := p.Length / 2
	if p.Aging {
		longest = maxAgingFault
	}
	faults := make([]Fault, 0, count)
	for range count {
		f := Fault{
			At:   time.Duration(rng.Int64N(int64(p.Length))),
			For:  time.Duration(rng.Int64N(int64(longest)) + 1),
			Kind: may[rng.IntN(len(may))], Node: rng.IntN(p.Nodes), Size: rng.Float64(), Seed: rng.Uint64(),
		}
		f.Other = (f.Node + 1 + rng.IntN(max(1, p.Nodes-1))) % p.Nodes
		faults = append(faults, f)
	}
	faults = append(faults, drawTargetedFaults(p, kinds, longest)...)
	slices.SortStableFunc(faults, func(a, b Fault) int { return int(a.At - b.At) })
	return faults
}

// drawTargetedFaults draws, for some plans, faults that belong together: one node misses what
// is written, then a second one loses its disk, or part of it, while a third
// cannot be reached. Who is left must not take what the first two make of it for
// the truth.
func drawTargetedFaults(p Plan, kinds map[FaultKind]bool, longest time.Duration) []Fault {
	rng := random.NewRand(p.Seed, random.SaltTargeted)
	aims := rng.IntN(2) == 0
	var losses []FaultKind
	for _, k := range []FaultKind{PowerCut, Wipe, Rollback, BitRot} {
		if kinds[k] {
			losses = append(losses, k)
		}
	}
	if len(losses) == 0 || p.Nodes < 3 || !aims {
		return nil
	}
	w, r, ok := drawWriteAndRead(rng, p.Ops, p.Length/8, longest)
	if !ok {
		return nil
	}
	at := w.At + (r.At-w.At)/3
	victim, behind, unreachable := drawRoles(rng, p, w, r)
	fault := func(at, span time.Duration, kind FaultKind, node int) Fault {
		at = max(at, 0)
		return Fault{At: at, For: min(span, longest), Kind: kind, Node: node, Other: unreachable, Size: rng.Float64(), Seed: rng.Uint64()}
	}
	return []Fault{
		fault(w.At-10*time.Millisecond, at-w.At+10*time.Millisecond, Isolate, behind),
		fault(at, r.At-at+time.Second, Isolate, unreachable),
		fault(at, time.Duration(rng.Int64N(int64(r.At-at)/4)), losses[rng.IntN(len(losses))], victim),
	}
}

// drawWriteAndRead draws a write and a read of its key, from least to most later.
func drawWriteAndRead(rng *rand.Rand, ops []Op, least, most time.Duration) (w, r Op, ok bool) {
	for range 50 {
		w, r = ops[rng.IntN(len(ops))], ops[rng.IntN(len(ops))]
		if w.Kind != Read && r.Kind == Read && w.Key == r.Key && r.At > w.At+least && r.At < w.At+most {
			return w, r, true
		}
	}
	return w, r, false
}

// drawRoles draws three owners of the key, so that neither the write nor the read is
// asked of one that is cut off then. In a small cluster the second is the witness
// of the first: with it alone that one can start.
func drawRoles(rng *rand.Rand, p Plan, w, r Op) (victim, behind, unreachable int) {
	if p.Nodes == 3 {
		victim = r.Node
		if w.Node == (r.Node+1)%3 {
			victim = (r.Node + 2) % 3
		}
		return victim, (victim + 1) % 3, (victim + 2) % 3
	}
	layout := initialView(p.Nodes).Newest()
	owners := slices.Clone(layout.Owners(layout.Partition(DefaultKey(w.Key).Hash()))[:3])
	for range 10 {
		rng.Shuffle(3, func(i, j int) { owners[i], owners[j] = owners[j], owners[i] })
		if victim, behind, unreachable = int(owners[0])-1, int(owners[1])-1, int(owners[2])-1; behind != w.Node && unreachable != r.Node {
			break
		}
	}
	return victim, behind, unreachable
}

// maxChanges is the maximum number of random layout changes in a plan.
const maxChanges = 5

// changesLayout reports whether the layout is changed in the plan: in half of all.
func (p Plan) changesLayout(cfg Config) bool {
	return cfg.Faults == nil && cfg.Length == 0 && random.NewRand(p.Seed, random.SaltChanges).IntN(2) == 0
}

// withLayoutChanges adds up to five orders. The checker of zones goes by the first layout: with them
// there are none.
func (p Plan) withLayoutChanges(cfg Config) Plan {
	if !p.changesLayout(cfg) || p.Zones > 0 {
		return p
	}
	rng := random.NewRand(p.Seed, random.SaltChanges+1<<32)
	newcomers, members := 0, p.Nodes
	bitRot := slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == BitRot })
	moments := make([]time.Duration, 1+rng.IntN(maxChanges))
	orders := make([]Fault, 0, len(moments))
	for i := range moments {
		moments[i] = time.Duration(rng.Int64N(int64(p.Length)))
	}
	slices.Sort(moments)
	for _, at := range moments {
		f := Fault{
			At: at, For: 1 + time.Duration(rng.Int64N(int64(p.Length/4))), Node: rng.IntN(p.Nodes), Size: rng.Float64(), Seed: rng.Uint64(),
		}
		switch f.Kind = drawChangeKind(rng.IntN(20), members, bitRot); f.Kind {
		case Join:
			f.Node = p.Nodes + newcomers
			newcomers++
			members++
		case ReplaceMember:
			f.Other = p.Nodes + newcomers
			newcomers++
		case Leave, RemoveMember:
			members--
		default:
		}
		orders = append(orders, f)
	}
	p.Faults = append(p.Faults, orders...)
	slices.SortStableFunc(p.Faults, func(a, b Fault) int { return int(a.At - b.At) })
	return p
}

// drawChangeKind returns what the operator of a cluster of so many members orders. Where
// records rot no owner is removed: the other copy may be the only one.
func drawChangeKind(draw, members int, bitRot bool) FaultKind {
	switch {
	case draw < 8, members <= 3 && draw < 14:
		return Join
	case draw < 11:
		return Leave
	case draw < 13 && !bitRot:
		return RemoveMember
	case draw < 15 && !bitRot:
		return ReplaceMember
	case draw < 17:
		return SetWeight
	case draw < 19:
		return CancelChange
	}
	return PauseChange
}
