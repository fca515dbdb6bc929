package sim

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/node/transport"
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
	rng := NewRand(p.Seed, SaltTargeted)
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

// injectFault makes the fault happen and returns what ends it, nil if it ends by
// itself.
func (w *world) injectFault(f Fault) (heal func()) {
	m := w.machines[f.Node]
	switch f.Kind {
	case Kill, PowerCut, Blackout, Wipe, Rollback, ReplaceDisk:
		return w.injectCrash(f, m)
	case StartReplaced:
		return w.startReplaced(m)
	case SplitCluster:
		return w.splitCluster(f)
	case StartGuest:
		w.startNewMachine(m)
		return nil
	case ForceChange:
		w.forceChange(f)
		return nil
	case ForceRemove:
		w.forceRemove(f)
		return nil
	case ChangeN:
		w.changeN(f)
		return nil
	case Backup:
		w.takePartitionBackup(f.Key - 1)
		return nil
	case EnableHomes:
		w.enableHomes(f)
		return nil
	case Cut, CutOneWay, Isolate, Flap, MessageLoss, Duplication, SlowNet, Lag, Pause:
		return w.injectNetworkFault(f, m)
	case ClockJump:
		m.clock.offset.Add(clockJumpNanos(f))
		return nil
	case ClockDrift:
		m.clock.drift.Store(int64((f.Size - 0.5) * 2e8)) // up to a tenth
		return func() { m.clock.drift.Store(0) }
	case CommitError, AmbiguousCommit, SyncError, FullDisk, SlowDisk, BitRot:
		return w.injectDiskFault(f, m)
	case Join, Leave, RemoveMember, ReplaceMember, SetWeight, CancelChange, PauseChange:
		return w.startChange(f)
	}
	panic("unknown fault " + f.Kind)
}

// clockJumpNanos is how far the clock jumps, in nanoseconds: often seconds, at times years.
func clockJumpNanos(f Fault) int64 {
	reach := []time.Duration{time.Second, time.Minute, 10 * time.Minute, 10 * 365 * 24 * time.Hour}[f.Seed%4]
	return int64((f.Size*2 - 1) * float64(reach))
}

func (w *world) injectCrash(f Fault, m *machine) func() {
	struck := []*machine{m}
	if f.Kind == Blackout {
		struck = w.machines
	}
	for _, m := range struck {
		m.downFaults++
		w.crashMachine(f, m)
	}
	return func() {
		for _, m := range struck {
			m.downFaults--
			w.restartMachine(m)
		}
	}
}

// crashMachine ends the process of a node in the way of the fault.
func (w *world) crashMachine(f Fault, m *machine) {
	if slices.Contains([]FaultKind{Wipe, ReplaceDisk, Rollback}, f.Kind) && w.isLastMember(m) {
		f.Kind = Kill // who removed all others and forgets it would wait for them for ever
	}
	switch f.Kind {
	case Kill:
		m.crash(loseNothing, true)
	case PowerCut, Blackout:
		m.reboots++
		w.history.RecordLoss(m.name, DiskLoss{Unsynced: true})
		m.crash(memory.LoseSome(f.Seed), f.Size < 0.3)
	case Wipe:
		w.history.RecordLoss(m.name, DiskLoss{Hinted: w.hintedWrites(m)})
		m.crash(memory.LoseAll, true)
		m.disk.Disk, m.snapshot = memory.New(), nil
		m.newDirectory = m.replaced != nil // an empty directory is no later one unless it says so
	case ReplaceDisk:
		w.replaceDisk(m)
	default: // Rollback
		if m.snapshot == nil {
			m.crash(memory.LoseAll, true)
			w.history.RecordLoss(m.name, DiskLoss{Unsynced: true})
			return
		}
		w.history.RecordLoss(m.name, DiskLoss{Unnoticed: !w.isRollbackDetectable(f), SnapshotAt: m.snapshotAt, Hinted: w.hintedWrites(m)})
		m.crash(memory.LoseAll, true)
		m.disk.Disk, m.snapshot = m.snapshot, nil
	}
}

// isLastMember reports whether there were other nodes, and all are gone for good.
func (w *world) isLastMember(m *machine) bool {
	gone := 0
	for _, o := range w.machines {
		switch {
		case o == m || o.starts == 0:
		case !o.isRemoved():
			return false
		default:
			gone++
		}
	}
	return gone > 0
}

// maxProgressDelay is how long a node may take to tell the others how far it has
// come: a chapter, a review of the keeper, and a call.
const maxProgressDelay = time.Second

// isRollbackDetectable reports whether a node must find out before it takes part that its
// disk was set back: the backup is old enough for it to have told all others
// since, and nothing has kept it from that.
func (w *world) isRollbackDetectable(f Fault) bool {
	from := f.At - f.RollbackAge()
	return f.RollbackAge() >= maxProgressDelay && !slices.ContainsFunc(w.plan.Faults, func(o Fault) bool {
		return o != f && o.At <= f.At && o.At+o.For >= from
	})
}

// RollbackAge is how old the backup of a rollback is.
func (f Fault) RollbackAge() time.Duration { return f.At - time.Duration(float64(f.At)*f.Size) }

// restartMachine starts a node that nothing keeps down. A disk that cannot be written
// may keep it from starting; then it is tried again.
func (w *world) restartMachine(m *machine) {
	if m.downFaults > 0 || m.process != nil || m.notAdded {
		return
	}
	m.writtenOff = false // whatever kept it down, it is back
	slow := m.disk.CommitTime.Swap(0)
	defer m.disk.CommitTime.Store(slow)
	err := m.start()
	if errors.Is(err, transport.ErrGone) {
		m.writtenOff = true // it would go on as a new node, if somebody wanted it back
		return
	}
	if err != nil {
		w.sched.Schedule(w.sched.Now()+100*time.Millisecond, "start "+m.name, func() { w.restartMachine(m) })
	}
}
