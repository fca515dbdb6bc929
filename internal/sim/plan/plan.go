package plan

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/sim/random"
	"github.com/starling-kv/starling/node/core"
)

// Plan is everything that is to be done in a run, drawn from its seed before it
// begins. A part of a plan is a plan too: that is how failures are shrunk.
type Plan struct {
	Seed   uint64
	Nodes  int
	Zones  int // over which the nodes are dealt; 0: they have none
	Keys   int
	Length time.Duration // over which operations and faults are spread
	// Repairs say when the nodes repair, and what they reap.
	Repairs core.RepairOptions
	// Aging says that values expire and that deletes are reaped while the plan is
	// carried out. It takes long, and no clock is wrong in it: when something is
	// gone depends on clocks.
	Aging bool
	// RandomYields has the goroutines of the nodes let others run first, now and then.
	// That may change nothing.
	RandomYields bool
	// RestoresForeign says that at the end a backup of another cluster is restored.
	RestoresForeign bool
	// Watched has a client watch the keys from the beginning to the end.
	Watched bool
	// HomedKey is the key whose bucket has homes: its number and one; 0: none.
	HomedKey int
	Ops      []Op
	Faults   []Fault
}

// Config narrows what is drawn. In the zero Config the seed decides it all.
type Config struct {
	Nodes     int           // 0: 3 to 5
	Ops       int           // 0: 5 to 30, in plans that age three times as many
	Length    time.Duration // 0: 100 ms to 6.4 s, in plans that age 50 s to 2 min; else none ages
	Faults    []FaultKind   // the kinds that may occur; nil: some of all kinds
	Workloads []Workload    // what clients do; nil: some of all
	Scenes    []Scene       // nil: any of them, where nothing else is narrowed but nodes and length
	Watched   bool          // see [Plan]
}

// Workload is a habit of clients. Those of a plan are combined.
type Workload string

// The workloads.
const (
	SingleWriters Workload = "single writers"    // each key is written by one client
	Contexts      Workload = "contexts"          // writers that read before they write
	Blind         Workload = "blind writers"     // writers that send no context
	Deletes       Workload = "deletes"           // and re-creation after them
	Quorums       Workload = "mixed n, r and w"  // else n=3, r=w=2
	Sloppy        Workload = "sloppy"            // stand-ins allowed
	Async         Workload = "async"             // acknowledged before they are synced
	ManyKeys      Workload = "many keys"         // else one or two hot ones
	Conditions    Workload = "conditions"        // If-Match, If-None-Match and overwrite
	Retries       Workload = "retries"           // failed writes repeated under the same id
	LargeValues   Workload = "large values"      // stored beside the record
	Floors        Workload = "reads with floors" // sessions
)

// Workloads lists all of them.
func Workloads() []Workload {
	return []Workload{SingleWriters, Contexts, Blind, Deletes, Quorums, Sloppy, Async, ManyKeys, Conditions, Retries, LargeValues, Floors}
}

// Draw returns the plan of a seed.
func Draw(seed uint64, cfg Config) Plan {
	rng := random.NewRand(seed, random.SaltPlan)
	p := Plan{
		Seed: seed, Nodes: 3 + rng.IntN(3), Keys: 1 + rng.IntN(2),
		Length: time.Duration(float64(100*time.Millisecond) * float64(uint(1)<<rng.IntN(7))),
	}
	p.Repairs = core.RepairOptions{
		Exchange: time.Duration(1+rng.IntN(20)) * time.Second, SecondLook: 200 * time.Millisecond,
		Chapter: time.Duration(1+rng.IntN(200)) * time.Millisecond, Scrub: time.Hour,
		ReapEvery: time.Duration(200+rng.IntN(3000)) * time.Millisecond,
		Reap: reap.Rules{
			After: time.Duration(rng.IntN(1000)) * time.Millisecond, FoldEntries: 1 + rng.IntN(4), FoldTotals: 1, FoldQuiet: time.Second,
			// Some clusters take minutes to heal. The checkers look for deletes then, which go once
			// no attempt at them is taken any more.
			IDMemory: time.Hour,
		},
	}
	ops := 5 + rng.IntN(26)
	workloads := chooseSubset(rng, Workloads(), cfg.Workloads)
	faults := chooseSubset(rng, FaultKinds(), cfg.Faults)
	if faults[BitRot] = faults[BitRot] && (cfg.Faults != nil || rng.IntN(2) == 0); faults[BitRot] {
		// Of what rots another owner has it; no other disk forgets that one.
		faults[PowerCut], faults[Blackout], faults[Wipe], faults[Rollback], faults[SyncError] = false, false, false, false, false
	}
	ages := random.NewRand(seed, random.SaltAging)
	if p.Aging = ages.IntN(6) == 0 && cfg.Length == 0; p.Aging {
		p = p.withAging(ages)
		ops *= 3
		workloads[Deletes], faults[ClockJump], faults[ClockDrift] = true, false, false
	}
	if random.NewRand(seed, random.SaltTargeted).IntN(2) == 0 { // see aimed: a node takes a while to start again
		p.Length = max(p.Length, 3*time.Second)
	}
	if p.changesLayout(cfg) { // a change takes a while, and requests are to meet all of its steps
		p.Length = max(p.Length, 5*time.Second)
	}
	p.Nodes = cmp.Or(cfg.Nodes, p.Nodes)
	p.Watched = cfg.Watched
	ops = cmp.Or(cfg.Ops, ops)
	p.Length = cmp.Or(cfg.Length, p.Length)
	if workloads[ManyKeys] {
		p.Keys = 3 + rng.IntN(max(1, ops/3))
	}
	d := opGenerator{rng: rng, plan: &p, workloads: workloads, clients: 1 + rng.IntN(4)}
	for i := range ops {
		p.Ops = append(p.Ops, d.drawOp(i))
	}
	if p.Aging {
		p.alignOpsWithReaping(ages)
	}
	p.Faults = drawFaults(rng, p, faults)
	if p.Aging && faults[SlowNet] {
		p.Faults = append(p.Faults, p.drawSlowPeriods(ages)...)
		slices.SortStableFunc(p.Faults, func(a, b Fault) int { return int(a.At - b.At) })
	}
	p = p.withScene(cfg, faults[BitRot]).withLayoutChanges(cfg)
	if slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == BitRot }) {
		p.Repairs.Scrub = 5 * time.Second
	}
	return p
}

// chooseSubset draws about half of all, or takes what was given.
func chooseSubset[T comparable](rng *rand.Rand, all, given []T) map[T]bool {
	set := make(map[T]bool)
	for _, x := range all {
		set[x] = rng.IntN(2) == 0
	}
	if given != nil {
		clear(set)
		for _, x := range given {
			set[x] = true
		}
	}
	return set
}

// String lists the plan as a person would read it, in the order of time.
func (p Plan) String() string {
	type line struct {
		at   time.Duration
		text string
	}
	lines := make([]line, 0, len(p.Ops)+len(p.Faults))
	for _, o := range p.Ops {
		lines = append(lines, line{o.At, o.String()})
	}
	for _, f := range p.Faults {
		lines = append(lines, line{f.At, f.String()})
	}
	slices.SortStableFunc(lines, func(a, b line) int { return int(a.at - b.at) })
	var b strings.Builder
	fmt.Fprintf(&b, "%d nodes, %d keys, %v\n", p.Nodes, p.Keys, p.Length)
	for _, l := range lines {
		b.WriteString(l.text + "\n")
	}
	return b.String()
}

// LastMachine is the machine of the highest number that the plan names.
func (p Plan) LastMachine() int {
	last := p.Nodes - 1
	for _, f := range p.Faults {
		last = max(last, f.Node, f.Other)
	}
	for _, o := range p.Ops {
		last = max(last, o.Node)
	}
	return last
}

const (
	// IDMemory is after how long attempts at a write are taken to have ended in
	// plans that age: far more than the retries of a client take, and longer than
	// faults can hold a message up.
	IDMemory = 20 * time.Second
	// maxAgingFault bounds faults in plans that age.
	maxAgingFault = 3 * time.Second
	// MinTTL is the shortest time to live that is taken.
	MinTTL = coordinator.MinTTL
)

// withAging makes a plan long enough for rounds of reaping.
func (p Plan) withAging(rng *rand.Rand) Plan {
	p.Length = time.Duration(2+rng.IntN(4))*(IDMemory+4*time.Second) + 4*time.Second
	p.Repairs.ReapEvery = time.Duration(100+rng.IntN(2000)) * time.Millisecond
	p.Repairs.Reap = reap.Rules{
		After: time.Duration(1+rng.IntN(2000)) * time.Millisecond, Skew: time.Duration(1+rng.IntN(500)) * time.Millisecond,
		IDMemory: IDMemory, FoldEntries: 1 + rng.IntN(2), FoldTotals: 1,
		FoldQuiet: time.Duration(1+rng.IntN(1000)) * time.Millisecond,
	}
	return p
}

// drawSlowPeriods are faults that stretch the rounds of reaping, so that writes come
// between their steps, and messages from before them come after.
func (p Plan) drawSlowPeriods(rng *rand.Rand) []Fault {
	var faults []Fault
	for at := time.Duration(0); at < p.Length; at += IDMemory + p.Repairs.Reap.After {
		faults = append(faults, Fault{At: at, For: maxAgingFault, Kind: SlowNet, Size: rng.Float64()})
	}
	return faults
}

// alignOpsWithReaping moves most operations to the moments at which what was done a while
// before is reaped, and has values expire.
func (p Plan) alignOpsWithReaping(rng *rand.Rand) {
	for i := range p.Ops {
		o := &p.Ops[i]
		if rng.IntN(10) > 0 {
			moments := int64(p.Length / IDMemory)
			o.At = time.Duration(rng.Int64N(moments))*(IDMemory+p.Repairs.Reap.After) + time.Duration(rng.Int64N(int64(3*time.Second)))
		}
		if o.Kind == Write && rng.IntN(3) == 0 {
			o.TTL = MinTTL + time.Duration(rng.Int64N(int64(6*time.Second)))
		}
		if o.Kind == Write && rng.IntN(3) == 0 {
			o.Kind, o.TTL, o.Large, o.HasWriteID, o.Condition, o.Context = Delete, 0, false, true, Always, LastContext
		}
	}
}

// hasClockFaults reports whether a clock is wrong in the plan, which therefore cannot age.
func (p Plan) hasClockFaults() bool {
	return slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == ClockJump || f.Kind == ClockDrift })
}

// Tick is the resolution of the times of write ids and of siblings.
const Tick = time.Millisecond

// ExpiryTolerance is how much earlier than it was written for a value may end. A node with a wrong
// clock that starts knows the time only as exactly as messages are fast.
func (p Plan) ExpiryTolerance() time.Duration {
	if p.Aging && slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == ClockJump }) {
		return time.Second
	}
	return Tick
}
