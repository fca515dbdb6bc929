package plan

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/core"
)

// numbering says for which writes a client sends X-Starling-Attempt.
type numbering int

const (
	numbersAll         numbering = iota // the Python and TypeScript clients, and the Go client since 0.7
	numbersConditional                  // the Go client up to 0.6
	numbersNone                         // a program that chooses its own write IDs
)

// device describes the library and the clock of one client.
type device struct {
	numbering  numbering
	clockError time.Duration
	jumps      bool // the clock may have another error at each request
}

// WithDevices returns the plan with realistic clients: their clocks are wrong and jump, some uploads are slow, and each numbers its
// attempts as one of the released libraries does. Every refusal in such a plan is checked.
func (p Plan) WithDevices() Plan {
	rng := random.NewRand(p.Seed, random.SaltDevices)
	devices := make(map[int]*device)
	p.HasDevices, p.Ops = true, slices.Clone(p.Ops)
	for i := range p.Ops {
		o := &p.Ops[i]
		if !o.HasWriteID {
			continue
		}
		d := devices[o.Client]
		if d == nil {
			d = &device{pick(rng, numbersAll, numbersAll, numbersAll, numbersConditional, numbersNone), p.drawClockError(rng), rng.IntN(4) == 0}
			devices[o.Client] = d
		}
		if d.jumps && rng.IntN(3) == 0 {
			d.clockError = p.drawClockError(rng)
		}
		isConditional := o.Condition == IfMatch || o.Condition == IfAbsent
		o.MarksFirstAttempt = d.numbering == numbersAll || (d.numbering == numbersConditional && isConditional)
		o.ClockError = d.clockError
		if o.Upload == 0 && rng.IntN(20) == 0 {
			o.Upload = time.Duration(rng.Int64N(int64(maxUpload)))
		}
	}
	return p
}

const maxUpload = 1500 * time.Millisecond

// drawClockError returns how far a client's clock is ahead, which may be negative. An aging plan gets only small errors, because
// its nodes remember a write ID only for [IDMemory].
func (p Plan) drawClockError(rng *rand.Rand) time.Duration {
	limit := pick(rng, 0, 300*time.Millisecond, 3*time.Second, 3*time.Second, time.Minute, 150*time.Second)
	if p.Aging {
		limit = min(limit, IDMemory/10)
	}
	return time.Duration((2*rng.Float64() - 1) * float64(limit)).Truncate(Tick)
}

// roundLength is the time from the start of one round of a contended plan to the next.
const roundLength = 2500 * time.Millisecond

// contentionGenerator draws a contended plan. Each of its stories has a key and clients of its own, so that no later write hides
// what a story has left.
type contentionGenerator struct {
	mixGenerator

	start time.Duration // when the faults of the current round begin
	roles []int         // the nodes in random order; the first is the one that the round's faults cut off
}

// DrawContended generates a short run in which clients with wrong clocks overwrite, remove and increment the same data, while
// barely enough nodes are reachable. The checkers of mixed plans apply to it.
func DrawContended(seed uint64) Plan {
	const rounds = 2
	g := &contentionGenerator{mixGenerator: mixGenerator{rng: random.NewRand(seed, random.SaltContended)}}
	g.Plan = Plan{Seed: seed, Nodes: pick(g.rng, 3, 3, 3, 4, 5), Length: rounds * roundLength, Mix: &Mix{CounterKey: -1}}
	g.Mix.Bucket.N, g.Mix.Bucket.Policy = 3, pick(g.rng, bucket.Siblings, bucket.Siblings, bucket.LWW)
	g.Repairs = core.RepairOptions{
		Exchange: 10 * time.Second, SecondLook: 200 * time.Millisecond, Scrub: time.Hour,
		ReapEvery: time.Hour, Reap: reap.Rules{After: time.Hour, IDMemory: time.Hour},
	}
	for i := range rounds {
		g.start, g.roles = time.Duration(i)*roundLength+time.Second/2, g.rng.Perm(g.Nodes)
		g.drawOutages()
		for _, drawStory := range []func(){g.drawRace, g.drawRace, g.drawRace, g.drawRemoval, g.drawTypedWrites} {
			drawStory()
			g.Keys++
		}
	}
	slices.SortStableFunc(g.Faults, func(a, b Fault) int { return cmp.Compare(a.At, b.At) })
	if g.Plan = g.WithDevices(); g.withChance(8) {
		g.drawBusyKey()
		g.Keys++
	}
	return g.Plan
}

// drawOutages may cut off one node for a part of the round, and take another down for most of it.
func (g *contentionGenerator) drawOutages() {
	if g.withChance(70) {
		kind := pick(g.rng, Stall, Stall, Stall, Isolate, Isolate, Cut, Lag, SlowDisk)
		g.addFault(kind, g.start, g.between(time.Second/2, 3*time.Second/2), g.roles[0])
	}
	if g.withChance(60) {
		g.addFault(pick(g.rng, Kill, Kill, Isolate, Stall), g.start, g.between(time.Second, 2*time.Second), g.roles[1])
	}
}

// storyClients is the number of clients that a story may use.
const storyClients = 3

// addRequest adds a request with majorities to the current story, at a time relative to the round's faults.
func (g *contentionGenerator) addRequest(kind OpKind, client int, at time.Duration) *Op {
	o := Op{
		ID: len(g.Ops), At: g.start + at, Client: g.Keys*storyClients + client, Key: g.Keys, Kind: kind, N: 3, R: 2, W: 2, Context: NoContext,
		Node: pick(g.rng, g.roles[0], g.roles[2], g.rng.IntN(g.Nodes)), Timeout: g.between(time.Second, 2*time.Second) | 1,
	}
	if kind == Write || kind == Delete {
		o.Condition = Overwrite
	}
	g.Ops = append(g.Ops, o)
	return &g.Ops[o.ID]
}

// addWrite adds a write with random options. weakChance is the percentage of writes without a strict majority.
func (g *contentionGenerator) addWrite(kind OpKind, client int, at time.Duration, weakChance int) *Op {
	o := g.addRequest(kind, client, at)
	if g.withChance(weakChance) {
		if o.W, o.Sloppy = 1, g.withChance(40); o.Sloppy {
			o.W = pick(g.rng, 1, 2)
		}
	}
	o.HasWriteID = g.withChance(80)
	if o.Retry = o.HasWriteID && g.withChance(80); o.Retry && g.withChance(70) {
		o.Patience = g.between(Tick, pick(g.rng, 10*Tick, time.Second/2, time.Second/2))
		o.AwaitsFirst = o.ID%2 == 1
	}
	if o.HasWriteID && g.withChance(25) {
		o.Upload = g.between(0, maxUpload)
	}
	return o
}

// drawRace lets several clients overwrite a key that nobody deletes.
func (g *contentionGenerator) drawRace() {
	weakChance, span := pick(g.rng, 0, 0, 50), pick(g.rng, 5*Tick, time.Second/3, time.Second/3, time.Second)
	from := pick(g.rng, 0, -5*Tick) // a fault may also begin between the read and the write of an attempt
	for i := range pick(g.rng, 2, 2, 3, 4) {
		g.addWrite(Write, i%storyClients, from+g.between(0, span), weakChance)
	}
}

// drawRemoval deletes or overwrites a value that all replicas have, and may then write the key again.
func (g *contentionGenerator) drawRemoval() {
	g.addRequest(Write, 0, -time.Second/4).W = 3
	g.addWrite(pick(g.rng, Delete, Delete, Write), 1, g.between(0, time.Second), 50)
	if g.withChance(40) {
		g.addWrite(Write, 1, time.Second, 30).Condition = pick(g.rng, Always, Overwrite)
	}
	g.addRequest(Read, 1, time.Second)
}

// drawTypedWrites increments a counter, and sets and removes hash fields, of which all replicas have the first.
func (g *contentionGenerator) drawTypedWrites() {
	g.addRequest(SetField, 0, -time.Second/4).W = 3
	for i := range 4 {
		o := g.addWrite(pick(g.rng, AddToCounter, SetField, RemoveField), i%storyClients, g.between(0, time.Second), 60)
		if o.Slot = i; o.Kind != AddToCounter {
			o.Slot = g.rng.IntN(HashFields)
		}
	}
}

// drawBusyKey lets one client write a key more often than the key remembers write IDs, after the last round. Two more writes follow
// from another device.
func (g *contentionGenerator) drawBusyKey() {
	busy := kv.MaxIDs + g.rng.IntN(10)
	clockError := g.drawClockError(g.rng).Abs()
	for i := range busy + 2 {
		o := g.addRequest(Write, 0, roundLength)
		o.HasWriteID, o.MarksFirstAttempt, o.ClockError = true, g.withChance(95), clockError
		if i < busy {
			o.Node, o.Context, o.Condition = g.roles[2], LastContext, Always
		} else {
			o.ClockError = pick(g.rng, 0, 0, g.drawClockError(g.rng))
		}
	}
}
