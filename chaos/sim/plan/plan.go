// Package plan generates the operations and faults of a simulation run from a seed, and shrinks plans that
// fail. It runs no node.
//
// [Draw] is a pure function of the seed and the configuration. The order of its random draws determines what
// every seed does, including the regression seeds, so a new choice should use a generator with a new salt.
//
// A plan contains only combinations of faults that the cluster must survive. For example, a plan with bit rot
// has no fault that makes another disk lose data.
package plan

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/merkle/segment"
	"github.com/starling-kv/starling/node/core"
)

// Plan lists the operations and faults of one run. It is drawn from the seed before the run begins. Any
// subset of its operations and faults is also a valid plan, which lets [Shrink] minimize a failure.
type Plan struct {
	Seed   uint64
	Nodes  int
	Zones  int // number of zones, assigned to the nodes round-robin; 0 for no zones
	Keys   int
	Length time.Duration // period over which the operations and faults are spread
	// PartitionsPerNode gives a large cluster at least so many partitions for each node, instead of [Partitions].
	PartitionsPerNode int
	// RoundTrip is the round-trip time between regions: see [Plan.Distance].
	RoundTrip time.Duration
	// Repairs configures the nodes' anti-entropy, scrubbing and tombstone garbage collection.
	Repairs core.RepairOptions
	// Segments sets how the nodes subdivide large Merkle leaves: see [DrawSegments].
	Segments segment.Limits
	// ForcesHedging makes every write that may move to another replica do so, and every forwarded write ping its coordinator first.
	ForcesHedging bool
	// Aging is true if values expire and tombstones are garbage-collected during the run. An aging plan is
	// long, and has no random clock faults, because clocks determine when data disappears.
	Aging bool
	// IsPaced gives the nodes a budget, so that their background work pauses for clients.
	IsPaced bool
	// RandomYields makes the nodes' goroutines yield the processor at random. That must not change the trace.
	RandomYields bool
	// RestoresForeign is true if a backup of another cluster is restored at the end of the run.
	RestoresForeign bool
	// Watched adds a client that watches the keys for changes during the whole run.
	Watched bool
	// HasDevices is true if the plan comes from [Plan.WithDevices].
	HasDevices bool
	// GroupsReads makes each read try the path of a shared connection first.
	GroupsReads bool
	// UpgradedNode is the index plus one of the node that changes its release, or 0 for none: see [Plan.WithUpgrade].
	UpgradedNode int
	// HomedKey selects the one key that is stored in a linearizable bucket ([HomedBucket]). It is the key's
	// number plus one, so that 0 means none.
	HomedKey int
	// ReplicasOnly gives the default bucket that property at the time ReplicasOnlyAt, or before the run if that is 0.
	ReplicasOnly   bool
	ReplicasOnlyAt time.Duration
	Mix            *Mix // nil unless the plan comes from [DrawMixed] or [DrawContended]
	Ops            []Op
	Faults         []Fault
}

// Config restricts what [Draw] generates. With the zero value, the seed decides everything.
type Config struct {
	Nodes int // cluster size; 0 draws 3 to 5 nodes
	Ops   int // number of operations; 0 picks 5 to 30, or three times as many if Plan.Aging is set
	// Length is the duration of the run. If it is 0, the seed picks 100 ms to 6.4 s, or 50 s to 2 min for a
	// run that tests expiry and garbage collection (Plan.Aging). Setting Length rules out such runs.
	Length    time.Duration
	Faults    []FaultKind // kinds of fault that may occur; nil draws a subset of all kinds
	Workloads []Workload  // client behaviors to combine; nil draws a subset of all workloads
	Scenes    []Scene     // scripted scenarios to choose from; nil allows all, unless Ops, Faults or Workloads is set
	Watched   bool        // adds a client that watches the keys for changes; see Plan.Watched
	Regions   bool        // puts the nodes far apart; see DrawRoundTrip
	Aging     bool        // makes every plan an aging one; see Plan.Aging
}

// Workload is a pattern of client behavior. A plan combines several workloads.
type Workload string

// These are the workloads. By default, clients send plain reads and writes. Each workload in a plan adds one
// variation.
const (
	SingleWriters Workload = "single writers"    // each client sticks to one key, chosen by its index, so writers rarely conflict
	Contexts      Workload = "contexts"          // most writes send the context token of an earlier reply
	Blind         Workload = "blind writers"     // most writes send no context token
	Deletes       Workload = "deletes"           // clients delete keys, and write them again
	Quorums       Workload = "mixed n, r and w"  // n, r and w vary, instead of n=3 and r=w=2
	Sloppy        Workload = "sloppy"            // some requests allow sloppy quorums
	Async         Workload = "async"             // some writes are acknowledged before they are synced to disk
	ManyKeys      Workload = "many keys"         // operations spread over many keys, instead of one or two
	Conditions    Workload = "conditions"        // some writes use If-Match, If-None-Match or overwrite
	Retries       Workload = "retries"           // failed writes are retried with the same write ID
	LargeValues   Workload = "large values"      // some values are too large to be stored inside their record
	Floors        Workload = "reads with floors" // reads send a context token, and so must reflect what the client has seen
)

// Workloads returns all workloads.
func Workloads() []Workload {
	return []Workload{SingleWriters, Contexts, Blind, Deletes, Quorums, Sloppy, Async, ManyKeys, Conditions, Retries, LargeValues, Floors}
}

// Draw generates the operations and faults of a run from a seed.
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
			// Zero would select the default of a day, with which a partition is scanned only every ten minutes.
			After:       time.Duration(max(1, rng.IntN(1000))) * time.Millisecond,
			FoldEntries: 1 + rng.IntN(4), FoldTotals: 1, FoldQuiet: time.Second,
			// A tombstone is not garbage-collected until its write ID is older than IDMemory. The final
			// checks need the tombstones, and may run only after minutes of recovery. One hour outlasts any
			// run.
			IDMemory: time.Hour,
		},
	}
	ops := 5 + rng.IntN(26)
	workloads := chooseSubset(rng, Workloads(), cfg.Workloads)
	faults := chooseSubset(rng, FaultKinds(), cfg.Faults)
	if faults[BitRot] = faults[BitRot] && (cfg.Faults != nil || rng.IntN(2) == 0); faults[BitRot] {
		// A corrupted record is repaired from another replica, so no other disk may lose data.
		faults[PowerCut], faults[Blackout], faults[Wipe], faults[Rollback], faults[SyncError] = false, false, false, false, false
	}
	agingRNG := random.NewRand(seed, random.SaltAging)
	if p.Aging = (agingRNG.IntN(6) == 0 || cfg.Aging) && cfg.Length == 0; p.Aging {
		p = p.withAging(agingRNG)
		ops *= 3
		workloads[Deletes], faults[ClockJump], faults[ClockDrift] = true, false, false
	}
	// Half of all plans may get extra faults that restart a node, so make their runs long enough for that.
	// drawTargetedFaults selects the same half, by repeating this random draw.
	if random.NewRand(seed, random.SaltTargeted).IntN(2) == 0 {
		p.Length = max(p.Length, 3*time.Second)
	}
	if p.changesLayout(cfg) { // leave time for requests to overlap every step of a layout change
		p.Length = max(p.Length, 5*time.Second)
	}
	p.Nodes = cmp.Or(cfg.Nodes, p.Nodes)
	p.Watched, p.RoundTrip = cfg.Watched, DrawRoundTrip(seed, cfg.Regions)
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
		p.alignOpsWithReaping(agingRNG)
	}
	p.Faults = drawFaults(rng, p, faults)
	if p.Aging && faults[SlowNet] {
		p.Faults = append(p.Faults, p.drawSlowPeriods(agingRNG)...)
		slices.SortStableFunc(p.Faults, func(a, b Fault) int { return int(a.At - b.At) })
	}
	p = p.withScene(cfg, faults[BitRot]).withLayoutChanges(cfg)
	if slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == BitRot }) {
		p.Repairs.Scrub = 5 * time.Second
	}
	return p
}

// chooseSubset returns the set of the given elements, or about half of all if given is nil. It makes the same
// random draws in both cases.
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

// String lists the plan's operations and faults in the order of time.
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
	if p.Mix != nil {
		fmt.Fprintf(&b, "%v; round trip %v\n", p.Mix, p.RoundTrip)
	}
	if p.ReplicasOnly {
		fmt.Fprintf(&b, "replicas_only from %v\n", p.ReplicasOnlyAt)
	}
	if p.UpgradedNode > 0 {
		fmt.Fprintf(&b, "n%d begins with the previous release, and changes it at each restart\n", p.UpgradedNode-1)
	}
	for _, l := range lines {
		b.WriteString(l.text + "\n")
	}
	return b.String()
}

// LastMachine returns the highest machine index that the plan uses.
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
	// IDMemory is how long nodes remember a write's ID in order to recognize retries, in runs that test
	// garbage collection. It must be short there, because a tombstone is not collected while its ID is
	// remembered. It is still far longer than a client's retries take, and longer than faults can delay a
	// message.
	IDMemory = 20 * time.Second
	// maxAgingFault is the maximum duration of a fault in a plan in which values expire and tombstones are
	// garbage-collected.
	maxAgingFault = 3 * time.Second
	// MinTTL is the shortest TTL that nodes accept.
	MinTTL = coordinator.MinTTL
)

// withAging returns the plan with a length and repair options that allow several rounds of tombstone garbage
// collection.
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

// drawSlowPeriods returns network slowdowns that coincide with the rounds of tombstone garbage collection. A
// slow round is more likely to race with client writes, and with messages that were sent before it began.
func (p Plan) drawSlowPeriods(rng *rand.Rand) []Fault {
	var faults []Fault
	for at := time.Duration(0); at < p.Length; at += IDMemory + p.Repairs.Reap.After {
		faults = append(faults, Fault{At: at, For: maxAgingFault, Kind: SlowNet, Size: rng.Float64()})
	}
	return faults
}

// alignOpsWithReaping makes operations race with garbage collection. It groups most operations into bursts,
// timed so that each burst runs while the tombstones of the previous burst are collected. It also gives some
// writes a TTL, and turns others into deletes.
func (p Plan) alignOpsWithReaping(rng *rand.Rand) {
	for i := range p.Ops {
		o := &p.Ops[i]
		if rng.IntN(10) > 0 {
			times := int64(p.Length / IDMemory)
			o.At = time.Duration(rng.Int64N(times))*(IDMemory+p.Repairs.Reap.After) + time.Duration(rng.Int64N(int64(3*time.Second)))
		}
		if o.Kind == Write && rng.IntN(3) == 0 {
			o.TTL = MinTTL + time.Duration(rng.Int64N(int64(6*time.Second)))
		}
		if o.Kind == Write && rng.IntN(3) == 0 {
			o.Kind, o.TTL, o.Large, o.HasWriteID, o.Condition, o.Context = Delete, 0, false, true, Always, LastContext
		}
	}
}

// HasClockFaults reports whether the plan makes a clock jump or drift. Such a plan cannot have Aging set,
// because clocks decide when data expires.
func (p Plan) HasClockFaults() bool {
	return slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == ClockJump || f.Kind == ClockDrift })
}

// Tick is the resolution of the timestamps in write IDs and siblings.
const Tick = time.Millisecond

// MaxProgressDelay is how long the other nodes may take to learn that a node's disk has reached a newer
// state. Only then can they notice if the disk is rolled back. The delay allows for one reporting interval,
// one timer tick of the reporting goroutine, and one network call.
const MaxProgressDelay = time.Second

// CompactsBeforeCheckpoints reports whether a vector clock may be compacted within [MaxProgressDelay] of its last write.
func (p Plan) CompactsBeforeCheckpoints() bool {
	quiet := p.Repairs.Reap.FoldQuiet
	return quiet > 0 && quiet < MaxProgressDelay
}

// ExpiryTolerance returns how early a value may expire without failing the check. It is larger in plans with
// clock jumps, because a node that starts with a wrong clock learns the time only as precisely as message
// delays allow.
func (p Plan) ExpiryTolerance() time.Duration {
	if p.Aging && slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == ClockJump }) {
		return time.Second
	}
	return Tick
}

// DrawSegments returns tiny limits for one seed in three, and the defaults for the others. A plan has so few records that no
// Merkle leaf would be subdivided otherwise.
func DrawSegments(seed uint64) segment.Limits {
	if seed%3 != 0 {
		return segment.Limits{}
	}
	return segment.Limits{LargeLeaf: 1, Fanout: 2, Records: 1 + int(seed%2), Work: []int{2, 100}[seed/2%2], Bytes: []int{500, 0}[seed/4%2]}
}
