package fanout

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// The parameters of hedging and of the latency estimates.
const (
	// HedgeFloor and HedgeCap bound how long a read waits before it hedges, that is, calls one more replica.
	// Between the bounds, the delay follows the replica's measured latency. Without a fixed cap, reads would
	// wait ever longer for a replica that is getting slower.
	HedgeFloor = time.Millisecond
	HedgeCap   = 25 * time.Millisecond
	// initialEstimate is the latency estimate for a node that has never replied.
	initialEstimate = 2 * time.Millisecond
	// minEstimate and maxEstimate bound a node's latency estimate. A node at maxEstimate is already a read's
	// last choice. Letting its estimate grow further would only delay its return to use once it recovers.
	minEstimate = 10 * time.Microsecond
	maxEstimate = 4 * HedgeCap
	// skipDecay is the fraction by which a node's latency estimate shrinks whenever a read prefers faster
	// nodes, so that reads eventually try the node again.
	skipDecay = 1.0 / 1024
	// avoidThreshold is the lateness score at which reads start to avoid a node. Each late reply adds 1 to
	// the score, and each punctual reply shrinks it by the fraction 1/lateMemory.
	//
	// A healthy node is late for one reply in 50, and scores about 1.3. A node reaches the threshold after
	// about five late replies in a row, or if one reply in ten is late over a long period.
	avoidThreshold = 4.5
	lateMemory     = 64.0
	// ProbeEvery and the next three constants decide when reads start to use a slow node again.
	//
	// One in every ProbeEvery reads sends the slow node an extra request, called a probe. A probe passes if
	// it takes at most probeTolerance times as long as is expected of the nodes in use. The node is used
	// again after ProbationProbes probes in a row have passed. Its count of late replies then restarts at
	// lateAfterProbation.
	//
	// A bad node rarely passes by luck. If it loses one call in ten, it needs about 1500 probes.
	ProbeEvery         = 32
	ProbationProbes    = 48
	lateAfterProbation = 2.5
	probeTolerance     = 2.0
	// remoteZoneFactor is how much faster a node in another zone must seem before it is preferred to one in this zone.
	remoteZoneFactor = 2.0
)

// Latencies estimates how fast each replica replies to reads, and to writes, which also wait for its disk. The estimates and their bounds
// exclude the time on a long link, so a replica does not count as late merely for being far away. It is safe for concurrent use.
type Latencies struct {
	roundTrip func(kv.NodeID) time.Duration

	mu     sync.Mutex
	byNode map[kv.NodeID]*estimate
}

// percentile tracks the 98th percentile of a latency. A sample above the estimate moves it up 49 times
// as far as a sample below moves it down, in steps proportional to the estimate. This is the stochastic
// approximation of Robbins and Monro (1951), called "frugal streaming" by Ma, Muthukrishnan and Sandler
// (2013).
type percentile struct {
	p98        float64
	hasReplied bool
}

const estimateStep = 1.0 / 16

// update adds a call that got its reply after d, or had none by then, and reports whether that was late. The
// first reply raises the estimate to the right order of magnitude immediately.
func (p *percentile) update(d time.Duration, replied bool) (late bool) {
	if replied && !p.hasReplied {
		p.hasReplied, p.p98 = true, min(max(p.p98, 2*float64(d)), float64(maxEstimate))
	}
	if late = !replied || float64(d) > p.p98; late {
		p.p98 = min(p.p98+p.p98*estimateStep*0.98, float64(maxEstimate))
	} else {
		p.p98 = max(p.p98-p.p98*estimateStep*0.02, float64(minEstimate))
	}
	return late
}

// estimate is what is known about the speed of one node.
type estimate struct {
	percentile // of reads and pings

	writes    percentile
	repliedAt time.Time // when the node last replied to a read, ping or write
	missedAt  time.Time // when a read or ping last gave up on it, after at least HedgeCap
	late      float64   // count of late replies to reads and pings; it decays with each reply that is on time

	avoided      bool
	skips        int           // reads that have skipped this slow node since it was last sent a test request
	probeLimit   time.Duration // a test request to a slow node passes if it returns within this time
	goodProbes   int           // test requests in a row that the slow node has answered in time
	slowestProbe time.Duration // highest latency in the current run of successful test requests
}

// addSample adds a read or ping that got its reply after d, or had none by then.
func (e *estimate) addSample(d time.Duration, replied bool) {
	late := e.update(d, replied)
	switch {
	case e.avoided:
		e.addProbe(d, replied)
	case late:
		e.late++
		e.avoided = e.late > avoidThreshold
		e.skips, e.goodProbes, e.slowestProbe = 0, 0, 0
	default:
		e.late -= e.late / lateMemory
	}
}

// addProbe records a call to an avoided node, and stops avoiding the node after enough fast replies in a row.
func (e *estimate) addProbe(d time.Duration, replied bool) {
	if !replied || d > e.probeLimit {
		e.goodProbes, e.slowestProbe = 0, 0
		return
	}
	e.goodProbes++
	e.slowestProbe = max(e.slowestProbe, d)
	if e.goodProbes == ProbationProbes {
		e.p98 = min(e.p98, float64(max(e.slowestProbe, minEstimate)))
		e.avoided, e.late = false, lateAfterProbation
	}
}

// noteSkipped records that a read has preferred other nodes to this estimate's node. It makes sure that a
// skipped node gets another chance:
//
//   - A node that is avoided as slow gets an occasional test request. noteSkipped returns true when one is
//     due.
//   - For any other node, the latency estimate shrinks a little, unless the node was skipped only for being
//     in another zone.
//
// slowest is the highest latency estimate among the preferred nodes.
func (e *estimate) noteSkipped(slowest float64, class int) bool {
	if !e.avoided {
		if class != classFar || e.p98 > slowest {
			e.p98 *= 1 - skipDecay
		}
		return false
	}
	e.probeLimit = max(time.Duration(probeTolerance*slowest), HedgeFloor)
	e.skips++
	if e.skips < ProbeEvery {
		return false
	}
	e.skips = 0
	return true
}

func newLatencies(roundTrip func(kv.NodeID) time.Duration) *Latencies {
	return &Latencies{roundTrip: roundTrip, byNode: make(map[kv.NodeID]*estimate)}
}

// distanceTo returns the round-trip time to a node, or 0 if the node is nearby.
func (l *Latencies) distanceTo(id kv.NodeID) time.Duration {
	if d := l.roundTrip(id); deadline.IsDistant(d) {
		return d
	}
	return 0
}

// Observe updates a node's latency estimate with a read or ping that took d. If replied is false, the caller stopped
// waiting after d. Such a call is ignored unless d exceeds the current estimate or reaches [HedgeCap].
func (l *Latencies) Observe(id kv.NodeID, d time.Duration, replied bool) {
	d = max(d-l.distanceTo(id), 0)
	l.mu.Lock()
	defer l.mu.Unlock()
	e := l.estimateOf(id)
	if replied {
		e.repliedAt = time.Now()
	} else if d >= HedgeCap {
		e.missedAt = time.Now()
	}
	if replied || float64(d) > e.p98 || d >= HedgeCap {
		e.addSample(d, replied)
	}
}

// ObserveWrite updates a node's latency estimate with the reply to a write that was sent at the given time. If isStored is false, the
// node has refused the write as overloaded, which counts as late.
func (l *Latencies) ObserveWrite(id kv.NodeID, sent time.Time, isStored bool) {
	took := time.Since(sent)
	d := max(took-l.distanceTo(id), 0)
	l.mu.Lock()
	defer l.mu.Unlock()
	e := l.estimateOf(id)
	e.repliedAt = sent.Add(took)
	e.writes.update(d, isStored)
}

// MoveDelay returns how long a write waits for the store of the node self, before it moves to another of the given replicas. That is
// twice what the slowest of them needs for a write. So writes stay where they are if all disks are slow, or a replica is far away.
func (l *Latencies) MoveDelay(self kv.NodeID, replicas []kv.NodeID) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	slowest := HedgeFloor
	for _, id := range replicas {
		if id != self {
			slowest = max(slowest, l.distanceTo(id)+time.Duration(l.estimateOf(id).writes.p98))
		}
	}
	return 2 * slowest
}

// PromptDelay returns how long the given nodes may take for a read, besides the time on the network, while they are healthy.
func (l *Latencies) PromptDelay(nodes []kv.NodeID) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	var slowest time.Duration
	for _, id := range nodes {
		slowest = max(slowest, time.Duration(l.estimateOf(id).p98))
	}
	return 2 * (HedgeCap + slowest)
}

// silenceMemory is how long a missing reply counts against a node. An idle cluster sends no request that would show
// that the node has recovered.
const silenceMemory = time.Second

// ListSilent returns the nodes other than self that have just left a read unanswered, and have not replied since.
func (l *Latencies) ListSilent(self kv.NodeID) (silent []kv.NodeID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for id, e := range l.byNode {
		if id != self && e.missedAt.After(e.repliedAt) && time.Since(e.missedAt) < silenceMemory {
			silent = append(silent, id)
		}
	}
	return silent
}

// measureSilence returns for how long a node has not replied to this one.
func (l *Latencies) measureSilence(id kv.NodeID) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return time.Since(l.estimateOf(id).repliedAt)
}

// snapshot returns the latency estimates of all known nodes.
func (l *Latencies) snapshot() map[kv.NodeID]time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	all := make(map[kv.NodeID]time.Duration, len(l.byNode))
	for id, e := range l.byNode {
		all[id] = min(l.distanceTo(id)+time.Duration(e.p98), maxEstimate)
	}
	return all
}

// HedgeDelay returns how long a read or ping waits for the node id before it also calls another replica.
func (l *Latencies) HedgeDelay(id kv.NodeID) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.distanceTo(id) + min(max(time.Duration(l.estimateOf(id).p98), HedgeFloor), HedgeCap)
}

// The classes into which reads sort nodes, by location and health. Within a class, faster nodes come first.
const (
	classSelf = iota
	classNear // in this node's zone, and alive as far as is known
	classFar  // in another zone, and alive as far as is known
	classNew  // a new member, which is busy receiving its data
	classDead
)

// Sort stably sorts nodes from best to worst: this node, live nodes, new members, and nodes that seem dead. Within a
// class, avoided and distant nodes come last, and speed and zone decide the rest.
func (l *Latencies) Sort(ids []kv.NodeID, class func(kv.NodeID) int) { l.sortNodes(ids, class, false) }

// SortForWrite is [Latencies.Sort] by the speed of writes.
func (l *Latencies) SortForWrite(ids []kv.NodeID, class func(kv.NodeID) int) {
	l.sortNodes(ids, class, true)
}

func (l *Latencies) sortNodes(ids []kv.NodeID, class func(kv.NodeID) int, forWrite bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	slices.SortStableFunc(ids, func(a, b kv.NodeID) int {
		groupA, costA := l.estimateOf(a).computeRank(class(a), l.distanceTo(a), forWrite)
		groupB, costB := l.estimateOf(b).computeRank(class(b), l.distanceTo(b), forWrite)
		return cmp.Or(cmp.Compare(groupA, groupB), cmp.Compare(costA, costB))
	})
}

// computeRank returns a node's sort key, which decides the order in which requests try replicas. Nodes are
// compared by group, which reflects their health, and then by cost, which reflects their latency. Lower is
// better.
func (e *estimate) computeRank(class int, distance time.Duration, forWrite bool) (group int, cost float64) {
	group, cost = 2*class, e.p98
	switch {
	case forWrite && e.avoided: // if all replicas are avoided, only its late pings show which of them has paused
		cost += e.writes.p98
	case forWrite:
		cost = e.writes.p98
	}
	if class == classFar {
		group, cost = 2*classNear, remoteZoneFactor*cost
	}
	if e.avoided || distance > 0 { // a slow node nearby may still be faster than a distant one
		group++
	}
	if e.avoided && distance > 0 {
		cost += float64(maxEstimate)
	}
	return group, cost + float64(distance)
}

// NoteSkipped records that a read calls the nodes in asked and skips the nodes in others. It returns a
// skipped node that is due for a latency probe, or zero.
func (l *Latencies) NoteSkipped(others, asked []kv.NodeID, class func(kv.NodeID) int) (probe kv.NodeID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	var slowest float64
	for _, id := range asked {
		if c := class(id); c == classNear || c == classFar {
			slowest = max(slowest, l.estimateOf(id).p98)
		}
	}
	for _, id := range others {
		if c := class(id); c < classNew && l.estimateOf(id).noteSkipped(slowest, c) {
			probe = id
		}
	}
	return probe
}

// NoteForward is [Latencies.NoteSkipped] for a write that is forwarded to the node chosen. In a large cluster, this node may send
// the others no write at all, and would never notice that they have become faster.
func (l *Latencies) NoteForward(chosen kv.NodeID, others []kv.NodeID, class func(kv.NodeID) int) (probe kv.NodeID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	best := l.estimateOf(chosen)
	for _, id := range others {
		switch e, c := l.estimateOf(id), class(id); {
		case id == chosen || c == classSelf || c >= classNew:
		case e.avoided && e.noteSkipped(best.p98, c):
			probe = id
		case e.writes.p98 > best.writes.p98:
			e.writes.p98 *= 1 - skipDecay
		}
	}
	return probe
}

func (l *Latencies) estimateOf(id kv.NodeID) *estimate {
	e, ok := l.byNode[id]
	if !ok {
		initial := percentile{p98: float64(initialEstimate)}
		e = &estimate{percentile: initial, writes: initial}
		l.byNode[id] = e
	}
	return e
}

// Budget limits hedges and latency probes. It is a token bucket that is filled by calls instead of
// time: each call to a replica earns a twentieth of a hedge or probe, so these stay within 5% of the calls.
// Only hedged pings may exceed it. It is safe for concurrent use.
type Budget struct{ calls atomic.Int64 }

// CallsPerHedge is how many ordinary calls earn one hedged read, and BudgetBurst is how many hedged reads a
// full [Budget] allows.
const (
	CallsPerHedge = 20
	BudgetBurst   = 100
)

func newBudget() *Budget {
	b := new(Budget)
	b.Earn(BudgetBurst * CallsPerHedge)
	return b
}

// Earn credits the budget for the given number of ordinary calls. Every CallsPerHedge calls pay for one
// hedged read.
func (b *Budget) Earn(calls int) {
	for {
		had := b.calls.Load()
		has := min(had+int64(calls), BudgetBurst*CallsPerHedge)
		if has == had || b.calls.CompareAndSwap(had, has) { // skip the atomic write if the budget is full, as it nearly always is
			return
		}
	}
}

// Spend deducts the cost of the given number of hedged reads from the budget. It returns false if the budget
// is too low.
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

// nodeClasses caches which members reads should rank lower: those that are still joining the cluster, and
// those in a different zone from this node. Members without a zone count as one zone.
type nodeClasses struct {
	view  uint64 // digest of the cluster view from which the map below was computed
	class map[kv.NodeID]int
}

// Locality classifies other nodes by their distance from this one.
type Locality struct {
	pool *Pool

	classes *nodeClasses
}

// Locality returns the classification of the members of the cluster view v by their distance from this node.
func (p *Pool) Locality(v ring.View) Locality {
	if z := p.classes.Load(); z != nil && z.view == v.Digest() {
		return Locality{p, z}
	}
	z := &nodeClasses{view: v.Digest(), class: make(map[kv.NodeID]int)}
	self, _ := v.Member(p.Self)
	oldest := v.Active()[len(v.Active())-1]
	for _, m := range v.Members() {
		if m.Zone != self.Zone {
			z.class[m.ID] = classFar
		}
		if _, old := oldest.Member(m.ID); !old {
			z.class[m.ID] = classNew
		}
	}
	p.classes.Store(z)
	return Locality{p, z}
}

// Class returns a node's rank for [Latencies.Sort]. From best to worst, the ranks are: this node, same zone,
// another zone, still joining the cluster, and dead.
func (l Locality) Class(id kv.NodeID) int {
	switch {
	case id == l.pool.Self:
		return classSelf
	case !l.pool.Cluster.Alive(id):
		return classDead
	}
	return cmp.Or(l.classes.class[id], classNear)
}

// ReadOrder returns the replicas in the order in which a read tries them: this node, and then the fastest, preferring
// this node's zone. Replicas that seem dead come last.
func (p *Pool) ReadOrder(pl quorum.Plan, locality Locality) []kv.NodeID {
	owners := slices.DeleteFunc(pl.Owners(max(pl.N, pl.MaxN)), pl.IsMarkedDown)
	p.Latencies.Sort(owners, locality.Class)
	return owners
}

// DeferEarlierOwners moves replicas that have probably failed to the end of the slice, so that they are read
// last. These are the unreachable replicas, and those that precede this node in [Pool.OrderHomes].
//
// It is called by a key's leader in a linearizable bucket. A node becomes leader only if the replicas before
// it have failed, which their latency estimates may not show yet.
func (p *Pool) DeferEarlierOwners(pl quorum.Plan, order []kv.NodeID) {
	homes := p.OrderHomes(pl)
	earlier := homes[:max(slices.Index(homes, p.Self), 0)]
	rank := func(id kv.NodeID) int {
		if slices.Contains(earlier, id) || p.IsUnreachable(id) {
			return 1
		}
		return 0
	}
	if len(earlier) > 0 {
		slices.SortStableFunc(order, func(a, b kv.NodeID) int { return rank(a) - rank(b) })
	}
}

// PeerLatencies returns this node's estimate of the 98th percentile of each node's read latency. The estimates lie
// between 10 microseconds and 100 milliseconds.
func (p *Pool) PeerLatencies() map[kv.NodeID]time.Duration { return p.Latencies.snapshot() }
