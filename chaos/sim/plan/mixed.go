package plan

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/node/core"
)

// Mix holds the features that a mixed plan combines, apart from those in its operations and faults.
type Mix struct {
	Bucket     bucket.Change // properties of the default bucket, which are set before the run
	CounterKey int           // number of the key that holds a counter, or -1
	Watchers   []Watcher
}

// Watcher describes when a watching client is connected.
type Watcher struct {
	MaxConnection time.Duration // each connection is cut after a random time up to this
	// The watcher is disconnected from OfflineAt until OnlineAt. If OnlineAt is 0, it is never disconnected for long.
	OfflineAt, OnlineAt time.Duration
}

// IsLastWriteWins reports whether the bucket hides all but the latest of concurrent values.
func (m *Mix) IsLastWriteWins() bool { return m.Bucket.Policy == bucket.LWW }

// String returns the line that lists the features in a failure report.
func (m *Mix) String() string {
	b := m.Bucket
	return fmt.Sprintf("bucket: lww=%t home=%t n=%d ttl=%v replicas_only=%t reap_after=%v; watchers: %+v",
		m.IsLastWriteWins(), b.Home, b.N, b.TTL, b.ReplicasOnly, b.ReapAfter, m.Watchers)
}

// Operations and short faults come in bursts, so that they meet. Between two bursts, replicas catch up with sessions,
// tombstones are garbage-collected, and layout changes finish.
const (
	burstLength = 3 * time.Second
	burstPeriod = 11 * time.Second
)

// mixGenerator draws a mixed plan.
type mixGenerator struct {
	Plan

	rng        *rand.Rand
	bursts     int
	increments int

	hasSessions, hasTTLs, hasWeakQuorums, hasWriteIDs, hasMove bool
}

// DrawMixed generates a run that combines features at random: bucket properties, sessions, TTLs, watchers, latency,
// topology changes, and a member that stays down. Unlike in the plans of [Draw], no disk loses synced data and no clock is
// wrong, so the checkers can require more.
func DrawMixed(seed uint64) Plan {
	g := &mixGenerator{rng: random.NewRand(seed, random.SaltMixed)}
	g.Plan = Plan{Seed: seed, Nodes: pick(g.rng, 3, 3, 3, 4, 4, 5, 6), Keys: 2 + g.rng.IntN(5), Aging: true, Mix: &Mix{CounterKey: -1}}
	g.bursts = pick(g.rng, 2, 2, 3)
	g.Length = time.Duration(g.bursts)*burstPeriod + pick(g.rng, 0, 0, IDMemory)
	g.RoundTrip = DrawRoundTrip(seed, g.withChance(25))
	g.hasSessions, g.hasTTLs, g.hasWeakQuorums, g.hasWriteIDs = g.withChance(60), g.withChance(60), g.withChance(30), g.withChance(50)
	g.Repairs = core.RepairOptions{
		Exchange: g.between(10*time.Second, 30*time.Second), SecondLook: 200 * time.Millisecond, Scrub: time.Hour,
		ReapEvery: g.between(2*time.Second, 5*time.Second), OldWrites: time.Second, Patience: burstLength,
		Reap: reap.Rules{After: pick(g.rng, time.Second, 2*time.Second, 5*time.Second, time.Hour), Skew: time.Second, IDMemory: IDMemory},
	}
	g.drawBucket()
	g.drawWatchers()
	g.drawTopology()
	for i := range g.bursts {
		g.drawBurst(time.Duration(i) * burstPeriod)
	}
	slices.SortStableFunc(g.Faults, func(a, b Fault) int { return cmp.Compare(a.At, b.At) })
	return g.Plan
}

func pick[T any](rng *rand.Rand, choices ...T) T { return choices[rng.IntN(len(choices))] }

func (g *mixGenerator) withChance(percent int) bool { return g.rng.IntN(100) < percent }

func (g *mixGenerator) between(least, most time.Duration) time.Duration {
	return least + time.Duration(g.rng.Int64N(int64(most-least)))
}

func (g *mixGenerator) drawBucket() {
	b := &g.Mix.Bucket
	b.N, b.Home, b.ReplicasOnly = min(g.Nodes, pick(g.rng, 3, 3, 3, 3, 3, 3, 3, 1, 1, 2, 4, 5)), g.withChance(20), g.withChance(50)
	b.Policy = pick(g.rng, bucket.Siblings, bucket.LWW)
	if g.hasTTLs && g.withChance(30) {
		b.TTL = g.drawTTL(time.Second)
	}
	if g.withChance(50) {
		b.ReapAfter = g.between(time.Second, 6*time.Second).Truncate(time.Second)
	}
	if g.withChance(25) {
		g.Mix.CounterKey = 0
	}
}

// drawTTL returns a TTL for a request at the given time. It usually runs out in the middle of the next burst.
func (g *mixGenerator) drawTTL(at time.Duration) time.Duration {
	if g.withChance(20) {
		return g.between(MinTTL, burstLength).Truncate(Tick)
	}
	return (burstPeriod - at%burstPeriod + g.between(burstLength/3, 2*burstLength/3)).Truncate(Tick)
}

func (g *mixGenerator) drawWatchers() {
	for range pick(g.rng, 0, 1, 1, 2) {
		w := Watcher{MaxConnection: pick(g.rng, 10*time.Second, time.Hour, time.Hour)}
		if g.withChance(60) {
			w.OfflineAt = g.between(time.Second, burstPeriod+burstLength)
			w.OnlineAt = pick(g.rng, g.between(w.OfflineAt, g.Length), time.Hour, time.Hour)
		}
		g.Mix.Watchers = append(g.Mix.Watchers, w)
	}
}

// drawTopology may add a member that stays down, and a topology change.
func (g *mixGenerator) drawTopology() {
	roles, n := g.rng.Perm(g.Nodes), g.Mix.Bucket.N
	spare := g.Nodes - max(n, 3)
	hasOutage, at := n >= 3 && g.withChance(40), g.between(time.Second, g.Length)
	if hasOutage {
		down := g.between(time.Second, burstPeriod+burstLength)
		g.addFault(Outage, down, time.Hour, roles[0])
		at = g.between(down, g.Length)
	}
	switch draw := g.rng.IntN(10); {
	case draw == 0:
		g.addJoin(at, 1)
	case draw == 1:
		g.addFault(SetWeight, at, 1, roles[1])
	case !hasOutage && n <= 3 && (spare >= n || draw == 9):
		g.drawMove(at, n-spare)
	case draw < 5 && spare > 0:
		g.addFault(Leave, at, 1, roles[1])
	}
}

// drawMove replaces all replicas of a key, after the missing number of nodes has joined. The old replicas' knowledge must move too,
// so the plan gets time for garbage collection, and a watcher that misses the move. It has few keys, because a reset that one key
// causes would hide a missed delete of another.
func (g *mixGenerator) drawMove(at time.Duration, missing int) {
	if g.hasMove = true; missing > 0 {
		g.addJoin(g.between(time.Second/2, time.Second), missing)
	}
	g.Keys, g.Length = 1+g.rng.IntN(2), time.Duration(g.bursts)*burstPeriod+IDMemory
	g.addFault(MoveReplicas, pick(g.rng, at, g.Length-burstLength, g.Length-time.Second), 1, 0).Key = 1
	sleeper := Watcher{MaxConnection: time.Hour, OfflineAt: g.between(time.Second, burstPeriod), OnlineAt: time.Hour}
	g.Mix.Watchers = append(g.Mix.Watchers, sleeper)
}

// addJoin lets new machines join. They start before any fault, because a node's first start needs all members.
func (g *mixGenerator) addJoin(at time.Duration, count int) {
	for i := range count {
		g.addFault(StartGuest, 0, 1, g.Nodes+i)
	}
	g.addFault(JoinGuests, at, 1, 0)
}

func (g *mixGenerator) addFault(kind FaultKind, at, length time.Duration, node int) *Fault {
	other := (node + 1 + g.rng.IntN(g.Nodes-1)) % g.Nodes
	g.Faults = append(g.Faults, Fault{Kind: kind, At: at, For: length, Node: node, Other: other, Size: g.rng.Float64(), Seed: g.rng.Uint64()})
	return &g.Faults[len(g.Faults)-1]
}

// drawBurst adds the faults and operations of one burst.
func (g *mixGenerator) drawBurst(start time.Duration) {
	focus := Fault{At: start, For: burstLength, Node: g.rng.IntN(g.Nodes)}
	for range pick(g.rng, 0, 1, 1, 1, 1, 2, 3) {
		kind := pick(g.rng, Isolate, pick(g.rng, Cut, CutOneWay, Flap, Lag, MessageLoss, Duplication, Kill, PowerCut, Pause))
		focus = *g.addFault(kind, start+g.between(0, burstLength/6), g.between(2*burstLength/3, burstLength), g.rng.IntN(g.Nodes))
	}
	for key := range g.Keys {
		g.drawWriters(start, key, focus)
		// A reader stays with one key, and for a burst with one node. Its session token is then often old enough for one replica.
		read := Op{Kind: Read, Client: g.Keys + 1 + key, Node: pick(g.rng, focus.Node, focus.Node, g.rng.IntN(g.Nodes)), Key: key}
		lateInFault, afterBurst := focus.At+focus.For-g.between(0, time.Second/2), start+g.between(burstLength, 2*burstLength)
		for _, read.At = range []time.Duration{lateInFault, afterBurst, start + g.between(0, burstPeriod/2)} {
			g.addOp(read)
		}
	}
}

// drawWriters adds a burst's operations on a key by its two writers, which it shares with the neighboring keys. They use
// only a few kinds of write, because otherwise a key would hardly ever stay deleted or live until its TTL runs out.
func (g *mixGenerator) drawWriters(start time.Duration, key int, focus Fault) {
	kinds := pick(g.rng, []OpKind{Write}, []OpKind{Write, Delete}, []OpKind{Delete})
	switch {
	case start == 0:
		kinds = append(kinds, Write)
	case g.hasMove && g.withChance(50):
		kinds = []OpKind{Delete}
	case g.hasTTLs:
		kinds = pick(g.rng, kinds, []OpKind{Expire}, []OpKind{Expire}, append(kinds, Expire))
	}
	add := func(at time.Duration, node int) {
		o := Op{Kind: pick(g.rng, kinds...), Key: key, Client: key + pick(g.rng, 0, 0, 0, 1), At: at, Node: node}
		g.addOp(o)
		if g.withChance(40) { // check the effect before the next write hides it
			o.Kind, o.Node = Read, g.drawNodeAvoiding(focus.Node)
			g.addOp(o)
		}
	}
	for range 1 + g.rng.IntN(3) {
		add(focus.At+g.between(0, pick(g.rng, time.Second/2, 2*time.Second)), g.drawNodeAvoiding(focus.Node))
	}
	if g.withChance(60) { // a node is furthest behind when its fault ends
		add(focus.At+focus.For+g.between(-150*time.Millisecond, 20*time.Millisecond), focus.Node)
	}
}

// drawNodeAvoiding returns any machine, but rarely the faulty one, at which a client would spend the burst waiting.
func (g *mixGenerator) drawNodeAvoiding(faulty int) int {
	for {
		if node := g.rng.IntN(g.LastMachine() + 1); node != faulty || g.withChance(20) {
			return node
		}
	}
}

// addOp draws the options of an operation, and adds it to the plan.
func (g *mixGenerator) addOp(o Op) {
	isCounter := o.Key == g.Mix.CounterKey
	if isCounter && o.Kind == Write {
		if g.increments == counterSlots {
			return
		}
		o.Kind, o.Slot = AddToCounter, g.increments
		g.increments++
	}
	o.ID, o.Context = len(g.Ops), NoContext
	o.Timeout = (g.between(300*time.Millisecond, 2*time.Second) + 4*g.RoundTrip) | 1
	o.InSession = g.hasSessions && (o.Client > g.Keys || o.Client%4 > 0) && o.Kind != Expire && o.Kind != AddToCounter
	if !isCounter && o.Kind != Expire && g.withChance(30) {
		o.Context = pick(g.rng, LastContext, LastContext, OldContext)
	}
	g.drawQuorums(&o)
	if o.Kind != Read {
		g.drawWriteOptions(&o)
	}
	g.Ops = append(g.Ops, o)
}

func (g *mixGenerator) drawQuorums(o *Op) {
	b := g.Mix.Bucket
	o.N, o.R, o.W = b.N, b.N/2+1, b.N/2+1
	switch {
	case o.InSession && o.Kind == Read:
		o.R = pick(g.rng, 1, 1, 1, 1, 1, o.R)
	case g.hasWeakQuorums && !o.InSession && !b.Home && g.withChance(50):
		o.R, o.W = 1+g.rng.IntN(b.N), 1+g.rng.IntN(b.N)
		o.Sloppy = !b.ReplicasOnly && g.withChance(30)
	default:
		o.BucketDefaults = true
	}
}

func (g *mixGenerator) drawWriteOptions(o *Op) {
	if o.HasWriteID = g.hasWriteIDs && g.withChance(70); o.HasWriteID {
		o.Retry, o.MarksFirstAttempt = g.withChance(50), g.withChance(50)
	}
	if o.Retry && o.MarksFirstAttempt { // as the client libraries do
		o.Patience, o.AwaitsFirst = time.Second, true
	}
	switch {
	case o.Kind == Expire:
		o.TTL = pick(g.rng, 0, time.Hour, g.drawTTL(o.At), g.drawTTL(o.At))
	case o.Kind == Write && g.hasTTLs && g.withChance(70):
		o.TTL = g.drawTTL(o.At)
	}
	isOverwrite := o.Kind == Delete || (o.Kind == Write && (g.Mix.IsLastWriteWins() || g.withChance(60)))
	if isOverwrite && o.Context == NoContext {
		o.Condition = Overwrite
	}
}
