package plan

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/sim/random"
)

// FaultKind is a kind of fault or of operator action. Its string is part of the trace.
type FaultKind string

// The kinds of fault. Unless noted, a fault affects the machine Fault.Node.
const (
	Kill            FaultKind = "kill"         // kill -9: the disk keeps all writes, even unsynced ones
	PowerCut        FaultKind = "power cut"    // one machine loses power, and some of its unsynced writes
	Blackout        FaultKind = "blackout"     // all machines lose power
	Wipe            FaultKind = "wipe"         // a crash, then a restart with an empty disk
	Rollback        FaultKind = "rollback"     // a crash, then a restart with an older snapshot of the disk
	Pause           FaultKind = "pause"        // the node neither sends nor receives messages
	Cut             FaultKind = "cut"          // the link between two nodes fails in both directions
	CutOneWay       FaultKind = "one-way cut"  // the link from Fault.Node to Fault.Other fails
	Isolate         FaultKind = "isolate"      // the node is partitioned from all other nodes
	Flap            FaultKind = "flap"         // a link fails and recovers repeatedly
	MessageLoss     FaultKind = "loss"         // the network drops some messages
	Duplication     FaultKind = "duplication"  // the network delivers some requests twice
	SlowNet         FaultKind = "slow network" // all messages are delayed, and so reordered far more often
	ClockJump       FaultKind = "clock jump"
	ClockDrift      FaultKind = "clock drift"
	CommitError     FaultKind = "commit error" // a commit fails and writes nothing
	AmbiguousCommit FaultKind = "unclear disk" // a commit succeeds but returns an error
	SyncError       FaultKind = "sync error"
	FullDisk        FaultKind = "full disk"
	SlowDisk        FaultKind = "slow disk"
	BitRot          FaultKind = "rot"     // one bit on the disk is flipped
	Lag             FaultKind = "lag"     // messages from Fault.Node to Fault.Other are delayed
	ReplaceDisk     FaultKind = "replace" // an empty data directory replaces the node's directory
	StartReplaced   FaultKind = "former"  // a second process starts on the old data directory that ReplaceDisk set aside
	SplitCluster    FaultKind = "part"    // the nodes in the bit mask Fault.Seed are partitioned from the rest
	ForceRemove     FaultKind = "expel"   // the node forces other members out of the cluster; see Fault.Includes for which ones
	StartGuest      FaultKind = "visit"   // a new machine starts, but does not become a member
	ForceChange     FaultKind = "impose"  // the node changes the ring layout without a majority; Fault.Seed selects the change
	ChangeN         FaultKind = "resize"  // the node sets the bucket's n to Fault.Other+1
	Backup          FaultKind = "save"    // not a fault: the partition of Fault.Key is backed up
	EnableHomes     FaultKind = "home"    // not a fault: a node makes HomedBucket linearizable
)

// FaultKinds returns the kinds of fault that are drawn at random. The kinds from Lag to EnableHomes occur
// only in scripted scenarios; see [Scene].
func FaultKinds() []FaultKind {
	return []FaultKind{
		Kill, PowerCut, Blackout, Wipe, Rollback, Pause, Cut, CutOneWay, Isolate, Flap, MessageLoss, Duplication, SlowNet,
		ClockJump, ClockDrift, CommitError, AmbiguousCommit, SyncError, FullDisk, SlowDisk, BitRot,
	}
}

// These are the topology changes that an operator requests while clients run and faults occur. Plans and
// failure reports treat them like faults.
const (
	Join          FaultKind = "join"       // a new machine starts and becomes a member
	Leave         FaultKind = "leave"      // a member hands over its data and leaves
	RemoveMember  FaultKind = "remove"     // a member is stopped and removed, and its data counts as lost
	ReplaceMember FaultKind = "substitute" // a member is stopped, and a new machine takes its place
	SetWeight     FaultKind = "reweigh"    // a member gets a different weight
	CancelChange  FaultKind = "cancel"     // the topology change in progress is canceled
	PauseChange   FaultKind = "hold"       // the topology change in progress is paused, and later resumed
)

// These kinds occur only in mixed plans.
const (
	Outage       FaultKind = "outage"        // the node is killed, and stays down until the progress of the others has been checked
	JoinGuests   FaultKind = "join guests"   // all machines that StartGuest has started join in one change
	MoveReplicas FaultKind = "move replicas" // all replicas that Fault.Key had at the start leave in one change
)

// Stall holds back all messages to and from a node, as TCP does during a short network partition. It occurs only in contended plans.
const Stall FaultKind = "stall"

// ChangeKinds returns the kinds of layout change that an operator requests at random.
func ChangeKinds() []FaultKind {
	return []FaultKind{Join, Leave, RemoveMember, ReplaceMember, SetWeight, CancelChange, PauseChange}
}

// Fault is a fault or an operator action. It begins at the time At and lasts for the duration For.
type Fault struct {
	At, For time.Duration
	Kind    FaultKind
	Node    int
	Other   int     // the second machine involved, such as the other end of a link
	Key     int     // for BitRot, Backup and MoveReplicas, the index of the target key plus one; 0 means any key
	Size    float64 // severity of the fault, from 0 to 1
	Seed    uint64
}

// String returns the fault's line in a failure report. The line is also the name of the fault's event in the
// trace.
func (f Fault) String() string {
	line := fmt.Sprintf("%10v FAULT %s of n%d (n%d) for %v, size %.2f", f.At, f.Kind, f.Node, f.Other, f.For, f.Size)
	if f.Key > 0 {
		line += fmt.Sprintf(", k%d", f.Key-1)
	}
	return line
}

// ChangesLayout reports whether f is an operator's layout change rather than a failure.
func (f Fault) ChangesLayout() bool {
	return f.Kind == ForceChange || f.Kind == JoinGuests || f.Kind == MoveReplicas || slices.Contains(ChangeKinds(), f.Kind)
}

// Includes reports whether the machine with the given index is in the bit mask f.Seed.
func (f Fault) Includes(node int) bool { return f.Seed>>node&1 == 1 }

// RollbackAge returns the age of the disk snapshot that a Rollback fault restores.
func (f Fault) RollbackAge() time.Duration { return f.At - time.Duration(float64(f.At)*f.Size) }

// drawFaults draws random faults of the given kinds, sorted by time. Plans with more operations may get more
// faults.
func drawFaults(rng *rand.Rand, p Plan, kinds map[FaultKind]bool) []Fault {
	var candidates []FaultKind
	for _, k := range FaultKinds() {
		if kinds[k] {
			candidates = append(candidates, k)
		}
	}
	count := rng.IntN(3 + len(p.Ops)/3)
	if len(candidates) == 0 {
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
			Kind: candidates[rng.IntN(len(candidates))], Node: rng.IntN(p.Nodes), Size: rng.Float64(), Seed: rng.Uint64(),
		}
		f.Other = (f.Node + 1 + rng.IntN(max(1, p.Nodes-1))) % p.Nodes
		faults = append(faults, f)
	}
	faults = append(faults, drawTargetedFaults(p, kinds, longest)...)
	slices.SortStableFunc(faults, func(a, b Fault) int { return int(a.At - b.At) })
	return faults
}

// drawTargetedFaults returns, for some plans, three faults that try to make a read miss an acknowledged
// write. One replica misses the write. Then a second replica loses all or part of its disk while the third is
// unreachable. A correct cluster does not let the first two replicas serve the read as a quorum.
func drawTargetedFaults(p Plan, kinds map[FaultKind]bool, longest time.Duration) []Fault {
	rng := random.NewRand(p.Seed, random.SaltTargeted)
	targeted := rng.IntN(2) == 0
	var losses []FaultKind
	for _, k := range []FaultKind{PowerCut, Wipe, Rollback, BitRot} {
		if kinds[k] {
			losses = append(losses, k)
		}
	}
	if len(losses) == 0 || p.Nodes < 3 || !targeted {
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

// drawWriteAndRead picks a random write and a later read of the same key. The arguments least and most bound
// the time between them.
func drawWriteAndRead(rng *rand.Rand, ops []Op, least, most time.Duration) (w, r Op, ok bool) {
	for range 50 {
		w, r = ops[rng.IntN(len(ops))], ops[rng.IntN(len(ops))]
		if w.Kind != Read && r.Kind == Read && w.Key == r.Key && r.At > w.At+least && r.At < w.At+most {
			return w, r, true
		}
	}
	return w, r, false
}

// drawRoles picks the three replicas for a fault sequence that tries to make a read miss an acknowledged
// write:
//   - victim: the replica that loses its disk
//   - behind: the replica that misses the write
//   - unreachable: the replica that is cut off
//
// It tries not to isolate a node while a client sends it the write w or the read r. In a cluster of three,
// "behind" is the node with the next ID after the victim's. That is the only peer with which the restarted
// victim can rejoin the cluster while the other peer is cut off.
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

// changesLayout reports whether the plan gets random topology changes. Half of all plans do, unless
// cfg.Faults or cfg.Length is set.
func (p Plan) changesLayout(cfg Config) bool {
	return cfg.Faults == nil && cfg.Length == 0 && random.NewRand(p.Seed, random.SaltChanges).IntN(2) == 0
}

// withLayoutChanges returns the plan with up to maxChanges random layout changes. Plans with zones get none,
// because the checker of zone quorums assumes the initial layout.
func (p Plan) withLayoutChanges(cfg Config) Plan {
	if !p.changesLayout(cfg) || p.Zones > 0 {
		return p
	}
	rng := random.NewRand(p.Seed, random.SaltChanges+1<<32)
	newcomers, members := 0, p.Nodes
	bitRot := slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == BitRot })
	times := make([]time.Duration, 1+rng.IntN(maxChanges))
	orders := make([]Fault, 0, len(times))
	for i := range times {
		times[i] = time.Duration(rng.Int64N(int64(p.Length)))
	}
	slices.Sort(times)
	for _, at := range times {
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

// drawChangeKind maps a random number from 0 to 19 to a topology change for a cluster with the given number
// of members. It removes or replaces no member in plans with bit rot, because that member may hold the only
// intact copy of a record.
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
