package fanout

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	// HedgeFloor and HedgeCap bound the wait before another replica is asked.
	// The cap is fixed because a sick node drags its own percentile up.
	HedgeFloor = time.Millisecond
	HedgeCap   = 25 * time.Millisecond
	// firstGuess is the estimate for a node never heard from.
	firstGuess = 2 * time.Millisecond
	// leastEstimate and mostEstimate bound what is believed of a node. Whoever is
	// slower than the most is avoided just the same, and comes back sooner.
	leastEstimate = 10 * time.Microsecond
	mostEstimate  = 4 * HedgeCap
	// forgetting is how much of its estimate a node loses each time that it is
	// passed over for faster ones, so that reads try it again.
	forgetting = 1.0 / 1024
	// A node is shunned, that is tried by no read that can do without it, once it
	// is late so often, by its own estimate, that the number of late calls, each of
	// which counts less with every one that is in time, reaches avoidThreshold: about as
	// many in a row, or one in ten for long. At its 98th percentile, the number of
	// a healthy node is about lateMemory / 50.
	avoidThreshold = 4.5
	lateMemory     = 64.0
	// A shunned node is probed beside one read in ProbeEvery that passes it over.
	// After probation answers in a row, none of which took more than grace times
	// the estimate of those that are asked instead, it is trusted again, with
	// parole late calls to its name. One that loses one call in ten passes about
	// once in 1500 probes.
	ProbeEvery = 32
	Probation  = 48
	parole     = 2.5
	grace      = 2.0
	// A node of another zone is asked before one of this node's own only if it seems
	// to answer so many times faster.
	remoteZoneFactor = 2.0
)

// Latencies estimates how fast each replica answers reads. Safe for concurrent
// use.
type Latencies struct {
	mu  sync.Mutex
	per map[kv.NodeID]*estimate
}

// estimate follows the 98th percentile of a stream: each sample above moves it
// up by 49 times what a sample below moves it down, in steps proportional to
// itself (the stochastic approximation of Robbins and Monro, 1951; as "frugal
// streaming" in Ma, Muthukrishnan and Sandler, 2013).
type estimate struct {
	p98   float64
	heard bool
	late  float64 // calls, the older the less

	avoided bool
	passed  int           // reads since it was last probed
	limit   time.Duration // within which it must answer
	good    int           // answers in a row that did
	worst   time.Duration // of these
}

const step = 1.0 / 16

// addSample takes in a call that was answered after d, or not by then. The first
// answer says of what order its time is.
func (e *estimate) addSample(d time.Duration, answered bool) {
	if answered && !e.heard {
		e.heard, e.p98 = true, min(max(e.p98, 2*float64(d)), float64(mostEstimate))
	}
	late := !answered || float64(d) > e.p98
	if late {
		e.p98 = min(e.p98+e.p98*step*0.98, float64(mostEstimate))
	} else {
		e.p98 = max(e.p98-e.p98*step*0.02, float64(leastEstimate))
	}
	switch {
	case e.avoided:
		e.addProbe(d, answered)
	case late:
		e.late++
		e.avoided = e.late > avoidThreshold
		e.passed, e.good, e.worst = 0, 0, 0
	default:
		e.late -= e.late / lateMemory
	}
}

// addProbe takes in a call to a shunned node.
func (e *estimate) addProbe(d time.Duration, answered bool) {
	if !answered || d > e.limit {
		e.good, e.worst = 0, 0
		return
	}
	e.good++
	e.worst = max(e.worst, d)
	if e.good == Probation {
		e.p98 = min(e.p98, float64(max(e.worst, leastEstimate)))
		e.avoided, e.late = false, parole
	}
}

// passOver passes over the node for others, the slowest of which has that estimate.
// It reports whether the node is to be probed. One that is passed over for its zone,
// since it seems no slower, keeps its estimate.
func (e *estimate) passOver(slowest float64, class int) bool {
	if !e.avoided {
		if class != classFar || e.p98 > slowest {
			e.p98 *= 1 - forgetting
		}
		return false
	}
	e.limit = max(time.Duration(grace*slowest), HedgeFloor)
	e.passed++
	if e.passed < ProbeEvery {
		return false
	}
	e.passed = 0
	return true
}

func newLatencies() *Latencies { return &Latencies{per: make(map[kv.NodeID]*estimate)} }

// Observe records that id answered after d, or had not answered by then. What
// was waited for as long as anything ever is counts as late, whatever was
// believed.
func (l *Latencies) Observe(id kv.NodeID, d time.Duration, answered bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if e := l.estimateOf(id); answered || float64(d) > e.p98 || d >= HedgeCap {
		e.addSample(d, answered)
	}
}

// snapshot returns the estimate of every node heard of.
func (l *Latencies) snapshot() map[kv.NodeID]time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	all := make(map[kv.NodeID]time.Duration, len(l.per))
	for id, e := range l.per {
		all[id] = time.Duration(e.p98)
	}
	return all
}

// HedgeDelay is how long to wait for id before another is asked.
func (l *Latencies) HedgeDelay(id kv.NodeID) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return min(max(time.Duration(l.estimateOf(id).p98), HedgeFloor), HedgeCap)
}

// The classes of nodes, by which they are asked before they are by speed.
const (
	classSelf = iota
	classNear // in this node's zone, and alive as far as is known
	classFar  // in another zone, and alive as far as is known
	classNew  // a member by newer layouts alone: it is busy with what others held before
	classDead
)

// Sort sorts nodes, in place and stably: this node, those alive, new ones, those that
// seem dead; shunned ones last among their like, then by speed and zone.
func (l *Latencies) Sort(ids []kv.NodeID, class func(kv.NodeID) int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	slices.SortStableFunc(ids, func(a, b kv.NodeID) int {
		groupA, costA := l.estimateOf(a).computeRank(class(a))
		groupB, costB := l.estimateOf(b).computeRank(class(b))
		return cmp.Or(cmp.Compare(groupA, groupB), cmp.Compare(costA, costB))
	})
}

// computeRank is the place of a node among others: the lower group first, and in it the
// lower cost.
func (e *estimate) computeRank(class int) (group int, cost float64) {
	group, cost = 2*class, e.p98
	if class == classFar {
		group, cost = 2*classNear, remoteZoneFactor*e.p98
	}
	if e.avoided {
		group++
	}
	return group, cost
}

// PassOver takes in that a read asks some nodes and does without others. It returns
// one of those that is to be probed, or zero.
func (l *Latencies) PassOver(others, asked []kv.NodeID, class func(kv.NodeID) int) (probe kv.NodeID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	var slowest float64
	for _, id := range asked {
		if c := class(id); c == classNear || c == classFar {
			slowest = max(slowest, l.estimateOf(id).p98)
		}
	}
	for _, id := range others {
		if c := class(id); c < classNew && l.estimateOf(id).passOver(slowest, c) {
			probe = id
		}
	}
	return probe
}

func (l *Latencies) estimateOf(id kv.NodeID) *estimate {
	e, ok := l.per[id]
	if !ok {
		e = &estimate{p98: float64(firstGuess)}
		l.per[id] = e
	}
	return e
}

// Budget is a token bucket filled by calls, not by time: each call earns a
// twentieth of a hedge or probe, so that these stay within 5% of replica calls.
// Safe for concurrent use.
type Budget struct{ calls atomic.Int64 }

const (
	CallsPerHedge = 20
	BudgetBurst   = 100
)

func newBudget() *Budget {
	b := new(Budget)
	b.Earn(BudgetBurst * CallsPerHedge)
	return b
}

func (b *Budget) Earn(calls int) {
	for {
		had := b.calls.Load()
		has := min(had+int64(calls), BudgetBurst*CallsPerHedge)
		if has == had || b.calls.CompareAndSwap(had, has) { // nearly always it is full
			return
		}
	}
}

// Spend reports whether there is enough for so many hedges, and takes it.
func (b *Budget) Spend(hedges int) bool {
	for {
		had, price := b.calls.Load(), int64(hedges)*CallsPerHedge
		if had < price {
			return false
		}
		if b.calls.CompareAndSwap(had, had-price) {
			return true
		}
	}
}

// zones says which members are in another zone than this node, under one view, and which
// ones are new. Members without a zone share one.
type zones struct {
	view  uint64 // its digest
	class map[kv.NodeID]int
}

// Locality is where this node stands among the others.
type Locality struct {
	*Pool

	zones *zones
}

// Locality returns this node's place under a view.
func (c *Pool) Locality(v ring.View) Locality {
	if z := c.zones.Load(); z != nil && z.view == v.Digest() {
		return Locality{c, z}
	}
	z := &zones{view: v.Digest(), class: make(map[kv.NodeID]int)}
	self, _ := v.Member(c.Self)
	oldest := v.Active()[len(v.Active())-1]
	for _, m := range v.Members() {
		if m.Zone != self.Zone {
			z.class[m.ID] = classFar
		}
		if _, old := oldest.Member(m.ID); !old {
			z.class[m.ID] = classNew
		}
	}
	c.zones.Store(z)
	return Locality{c, z}
}

// Class puts this node first, and those that seem dead last.
func (p Locality) Class(id kv.NodeID) int {
	switch {
	case id == p.Self:
		return classSelf
	case !p.Cluster.Alive(id):
		return classDead
	}
	return cmp.Or(p.zones.class[id], classNear)
}

// ReadOrder lists the owners as they are best asked: this node, then the fastest,
// those of its zone preferred; those that seem dead come last.
func (c *Pool) ReadOrder(p quorum.Plan, here Locality) []kv.NodeID {
	owners := slices.DeleteFunc(p.Owners(max(p.N, p.MaxN)), p.IsDown)
	c.Latencies.Sort(owners, here.Class)
	return owners
}

// DeferEarlierOwners moves the owners that precede this node in the layout to the end of a read order. This node is
// the home only because they have failed, which its own measurements may not show yet.
func (c *Pool) DeferEarlierOwners(p quorum.Plan, order []kv.NodeID) {
	layout := p.View.Owners(p.Partition, p.N)
	earlier := layout[:max(slices.Index(layout, c.Self), 0)]
	rank := func(id kv.NodeID) int {
		if slices.Contains(earlier, id) || c.IsUnreachable(id) {
			return 1
		}
		return 0
	}
	if len(earlier) > 0 {
		slices.SortStableFunc(order, func(a, b kv.NodeID) int { return rank(a) - rank(b) })
	}
}

// PeerLatencies returns the 98th percentile of the time that each node takes to
// answer a read, as this node believes it to be: at least 10 microseconds and at
// most 100 milliseconds.
func (c *Pool) PeerLatencies() map[kv.NodeID]time.Duration { return c.Latencies.snapshot() }
