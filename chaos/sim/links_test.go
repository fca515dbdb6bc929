package sim

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/kv"
)

// TestLinkHistories runs random histories of two or three linked clusters. It continues after a failure.
func TestLinkHistories(t *testing.T) {
	trials.SkipUnlessSlow(t)
	first, count := *fromFlag, cmp.Or(*seedsFlag, runCount(12, 300))
	if *seedFlag >= 0 {
		first, count = uint64(*seedFlag), 1
	}
	sums, failed := make(map[string]int), 0
	for i := range count {
		if !t.Run(strconv.FormatUint(first+i, 10), func(t *testing.T) {
			for name, n := range runLinked(t, first+i, playRandomLinks).counts {
				sums[name] += n
			}
		}) {
			failed++
			_, _ = fmt.Fprintf(os.Stdout, "broken: replay it with -test.run=TestLinkHistories -sim.seed=%d -sim.log\n", first+i)
		}
		if (i+1)%500 == 0 || i+1 == count {
			_, _ = fmt.Fprintf(os.Stdout, "%d of %d histories of links failed; the others had %v\n", failed, i+1, sums)
		}
	}
}

func TestLinkHistoriesRepeat(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for i := range cmp.Or(*seedsFlag, runCount(2, 20)) {
		seed := *fromFlag + i
		if first := runLinked(t, seed, playRandomLinks); first.trace != runLinked(t, seed, playRandomLinks).trace {
			t.Errorf("seed %d has two different traces", seed)
		}
	}
}

// randomLinks draws one history.
type randomLinks struct {
	*linkRun

	rng        *rand.Rand
	length     time.Duration  // of the period with clients and faults
	leaf       *linkedCluster // the last cluster
	faults     []linkFault
	late       []*linkMessage // requests that arrive after everything has been deleted and collected
	changesEnd time.Duration  // until then, the operator repeats refused layout changes
	isAdding   bool
	isHealed   bool
}

// linkFault affects a share of the requests that one cluster sends or receives.
type linkFault struct {
	from, until time.Duration
	cluster     *linkedCluster
	isOneWay    bool
	onlyBatches bool
	share       float64
	apply       func(*linkMessage)
}

func playRandomLinks(r *linkRun) {
	h := &randomLinks{linkRun: r, rng: random.NewRand(r.seed, random.SaltLinks)}
	h.length = time.Duration(pickOne(h.rng, 3, 5, 14, 22)) * time.Second // a position takes about 10 s to reach garbage collection
	h.startClusters()
	r.intercept = h.routeMessage
	r.watchAlarms()
	for _, c := range r.clusters {
		h.scheduleFaults(c)
	}
	h.drawLinkFaults()
	h.scheduleCommands()
	h.scheduleClients()
	r.wait(h.length)
	for _, c := range r.clusters {
		r.counts["records collected during faults"] += int(c.reapedSoFar())
	}
	h.healClusters()
	h.finishCommands()
	if r.checkConverged(); r.t.Failed() {
		return
	}
	victim := pickOne(h.rng, r.listLinked()...)
	rollBack := victim.takeSnapshots()
	r.deleteAll(pickOne(h.rng, r.listLinked()...))
	h.deliverLateRequests()
	if h.rng.IntN(8) == 0 && len(r.listLinked()) > 1 {
		r.wait(3 * time.Second) // a shorter rollback may go unnoticed
		r.checkRollback(victim, rollBack)
	}
}

func (h *randomLinks) startClusters() {
	rng := h.rng
	h.policy, h.types = pickOne(rng, bucket.Siblings, bucket.LWW), rng.IntN(3) == 0
	h.latency = time.Duration(pickOne(rng, 1, 10, 40)) * time.Millisecond
	sizes := pickOne(rng, []int{1, 1}, []int{1, 2}, []int{1, 3}, []int{1, 3}, []int{1, 3}, []int{1, 4}, []int{1, 1, 1}, []int{1, 1, 2},
		[]int{1, 1, 3}, []int{2 + rng.IntN(2), 3})
	rng.Shuffle(len(sizes), func(i, j int) { sizes[i], sizes[j] = sizes[j], sizes[i] })
	for i, size := range sizes {
		n := min(size, pickOne(rng, 1, 2, 3, 3, 3, 3))
		h.leaf = h.addCluster(size, n, pickOne(rng, 0, drawDuration(rng, maxClusterSkew*9/10)))
		if size > n && rng.IntN(3) == 0 {
			h.changeBucket(h.leaf, bucket.Properties{ReplicasOnly: true})
			h.leaf.waitForNewN()
		}
		if i == 0 {
			continue
		}
		h.leaf.source = h.clusters[rng.IntN(i)]
		if h.leaf.isJoining = i == len(sizes)-1 && rng.IntN(5) == 0; !h.leaf.isJoining {
			h.require(h.addLink(h.leaf, h.leaf.source))
		}
	}
	h.sched.Tracef("PLAN sizes %v, policy %v, types %t, length %v", sizes, h.policy, h.types, h.length)
}

// scheduleFaults gives a cluster some passing faults, and at most one that loses or moves data.
func (h *randomLinks) scheduleFaults(c *linkedCluster) {
	rng, nodes, earliest := h.rng, c.plan.Nodes, time.Duration(0)
	c.zero = h.sched.Now()
	draw := func(kinds ...plan.FaultKind) plan.Fault {
		return plan.Fault{
			Kind: pickOne(rng, kinds...), At: earliest + drawDuration(rng, h.length-earliest), For: drawDuration(rng, 3*time.Second),
			Node: rng.IntN(nodes), Other: rng.IntN(nodes), Size: rng.Float64(), Seed: rng.Uint64(),
		}
	}
	var faults []plan.Fault
	switch x := rng.IntN(8); {
	case x < 3 && c.n == 3:
		f := draw(plan.Wipe, plan.Wipe, plan.Rollback, plan.Rollback, plan.ReplaceMember)
		if f.Other, f.Seed, c.losesDisk = nodes, 0, true; f.Kind == plan.Rollback { // the others must receive a later checkpoint first
			f.At, f.Size = h.length*9/10, f.Size/4
			earliest = f.At
			h.scheduleAfter(f.At-f.RollbackAge()+time.Millisecond, "write after the snapshot", func() { h.startRandomOp(c, linkedValue) })
		}
		faults = append(faults, f)
	case x == 3:
		f := draw(plan.Join)
		f.Node, earliest = nodes, f.At
		faults = append(faults, f, draw(plan.Leave, plan.Kill))
		earliest = 0
	case x == 4 && nodes > 1:
		faults = append(faults, draw(plan.Leave, plan.Leave, plan.SetWeight))
	case x == 5 && nodes > 1:
		faults = append(faults, draw(plan.ChangeN))
	}
	for range rng.IntN(nodes + 2) {
		f := draw(plan.Kill, plan.Kill, plan.PowerCut, plan.PowerCut, plan.Blackout, plan.Isolate, plan.CutOneWay, plan.Pause,
			plan.MessageLoss, plan.Duplication, plan.SlowNet, plan.SlowDisk)
		if f.Kind == plan.Kill || f.Kind == plan.Isolate {
			f.For = drawDuration(rng, h.length)
		}
		faults = append(faults, f)
	}
	h.injectFaults(c, faults)
}

func (h *randomLinks) injectFaults(c *linkedCluster, faults []plan.Fault) {
	for _, f := range faults {
		if h.counts[string(f.Kind)]++; f.ChangesLayout() {
			h.changesEnd = max(h.changesEnd, c.zero+f.At+changeAttempts*time.Second)
		}
		h.sched.Tracef("PLAN %s, n=%d: %v", c.name, c.n, f)
		c.scheduleFault(f)
	}
}

func (h *randomLinks) drawLinkFaults() {
	for range h.rng.IntN(4) {
		from, delay := h.sched.Now()+drawDuration(h.rng, h.length), drawDuration(h.rng, h.length)
		h.faults = append(h.faults, linkFault{
			from: from, until: from + drawDuration(h.rng, h.length), cluster: pickOne(h.rng, h.clusters...),
			isOneWay: h.rng.IntN(2) == 0, onlyBatches: h.rng.IntN(2) == 0, share: pickOne(h.rng, 0.3, 0.7, 1),
			apply: pickOne(h.rng,
				(*linkMessage).refuse,
				func(m *linkMessage) { m.deliver(delay, 0) },
				func(m *linkMessage) { m.deliver(0, delay) },
				func(m *linkMessage) { m.deliver(0, longTTL) },
				func(m *linkMessage) { h.late = append(h.late, m) },
			),
		})
	}
}

func (h *randomLinks) routeMessage(m *linkMessage) {
	for i, f := range h.faults {
		isActive := f.from <= h.sched.Now() && h.sched.Now() < f.until
		matches := (m.cluster == f.cluster || m.peer == f.cluster && !f.isOneWay) && (m.isBatch() || !f.onlyBatches)
		if isActive && matches && random.Fraction(random.Mix(m.id, uint64(i))) < f.share {
			h.counts["link requests lost or delayed"]++
			f.apply(m)
			return
		}
	}
	m.deliver(0, 0)
}

func (h *randomLinks) deliverLateRequests() {
	late := slices.DeleteFunc(h.late, func(m *linkMessage) bool { return m.Method != link.MethodMerge })
	for _, m := range late {
		m.deliver(0, 0)
	}
	if h.counts["merges after collection"] += len(late); len(late) > 0 {
		h.wait(300 * time.Millisecond)
		h.awaitEmpty(h.listLinked()...)
	}
}

func (h *randomLinks) pickMachine(c *linkedCluster) *machine {
	if running := c.runningMembers(); len(running) > 0 {
		return pickOne(h.rng, running...)
	}
	return c.machines[0]
}

// scheduleCommands adds, removes or resyncs the last link during the faults.
func (h *randomLinks) scheduleCommands() {
	at, command := drawDuration(h.rng, h.length), buildRemove(h.leaf.source)
	switch x := h.rng.IntN(12); {
	case h.leaf.isJoining:
		h.scheduleAfter(at/2, "link add", h.tryToJoin)
		return
	case x == 0:
		h.leaf.isAbandoned = true
		h.counts["links removed"]++
	case x == 1:
		command = func(ctx context.Context, p *process) error {
			_, err := p.LinkSetup().Resync(ctx, linkedBucket)
			return err
		}
	default:
		return
	}
	h.scheduleAfter(at, "link remove or resync", func() { h.startCall(h.pickMachine(h.leaf), command, func(error) {}) })
}

func (h *randomLinks) tryToJoin() {
	if h.isHealed {
		return
	}
	h.isAdding = true
	limit := pickOne(h.rng, 3*time.Second, drawDuration(h.rng, 100*time.Millisecond+20*h.latency))
	h.startCall(h.pickMachine(h.leaf), h.buildAdd(h.leaf, h.leaf.source, limit), func(err error) {
		h.sched.Tracef("OP link add: %v", err)
		if h.isAdding, h.leaf.isJoining = false, err != nil; err != nil {
			h.counts["link adds that failed"]++
			h.scheduleAfter(drawDuration(h.rng, 2*time.Second), "link add", h.tryToJoin)
		}
	})
}

// finishCommands repeats an unfinished command, and follows the advice of its errors.
func (h *randomLinks) finishCommands() {
	if h.leaf.isAbandoned {
		h.removeLink(h.leaf, h.leaf.source)
	}
	hasMoved := func(c *linkedCluster) bool { return c.plan.Nodes == 1 && c.machines[0].process == nil }
	for _, c := range h.listLinked()[1:] {
		if !c.isJoining && (hasMoved(c) || hasMoved(c.source)) { // the peer may know none of the new addresses
			h.require(h.addLink(c, c.source))
		}
	}
	if !h.leaf.isJoining {
		return
	}
	var err error
	h.pollUntil(linkPatience, func() bool {
		if err = h.addLink(h.leaf, h.leaf.source); err != nil && strings.Contains(err.Error(), "has an earlier link") {
			h.removeLink(h.leaf.source, h.leaf)
		}
		return err == nil
	})
	h.require(err)
}

// scheduleClients sends bursts of requests, so that they conflict, and leaves pauses for garbage collection.
func (h *randomLinks) scheduleClients() {
	keys := []kv.Key{linkedValue, linkedValue, plan.DefaultKey(1), plan.DefaultKey(2)}
	if h.types {
		keys = []kv.Key{linkedValue, linkedCounter, linkedCounter, linkedField}
	}
	for burst := range 3 + h.rng.IntN(4) {
		key, at := pickOne(h.rng, keys...), drawDuration(h.rng, h.length-time.Second)
		if burst < 2 {
			at /= 8
		}
		for range 1 + h.rng.IntN(4) {
			h.scheduleAfter(at+drawDuration(h.rng, time.Second), "client", func() { h.startRandomOp(pickOne(h.rng, h.clusters...), key) })
		}
	}
}

func (h *randomLinks) startRandomOp(c *linkedCluster, key kv.Key) {
	if c.isJoining {
		c = h.leaf.source
	}
	rng := h.rng
	o := &linkedOp{key: key, isDelete: rng.IntN(3) == 0, overwrite: rng.IntN(5) == 0, isLarge: rng.IntN(5) == 0 && key.Kind == 0}
	if o.isBlind = !o.isDelete && rng.IntN(3) == 0; !o.isDelete && !h.types {
		o.ttl = pickOne(rng, 0, 0, longTTL, plan.MinTTL+drawDuration(rng, 4*time.Second).Truncate(time.Millisecond))
	}
	switch rng.IntN(5) {
	case 0:
		o.options.W = quorum.Exactly(1)
	case 1:
		o.options.Sloppy = true
	}
	h.startOp(c, h.pickMachine(c), o)
}

// healClusters ends all faults but the clock differences, and waits for the requests and the changes of layouts and of n.
func (h *randomLinks) healClusters() {
	h.isHealed, h.intercept = true, nil
	for _, c := range h.clusters {
		for _, end := range c.heals {
			end.do()
		}
		c.net.Heal()
	}
	isPending := func(o *linkedOp) bool { return o.outcome == check.Pending }
	h.pollUntil(linkPatience, func() bool { return !h.isAdding && !slices.ContainsFunc(h.ops, isPending) })
	h.wait(max(500*time.Millisecond, h.changesEnd-h.sched.Now()))
	for _, c := range h.clusters {
		if !h.pollUntil(healTimeout, func() bool { return h.settleCluster(c) }) {
			h.require(fmt.Errorf("%s does not recover: %s%s", c.name, c.describeChanges(), h.describeClusters()))
		}
	}
}

func (h *randomLinks) settleCluster(c *linkedCluster) bool {
	if !c.isLayoutStable() {
		c.unblockChange()
		return false
	}
	c.finishChanges()
	h.counts["quarantined records"] += len(c.scanQuarantine())
	h.discardQuarantine(c)
	return c.isLayoutStable() && c.allInSync() && len(c.scanQuarantine()) == 0 && !slices.ContainsFunc(c.members(), (*machine).hasMixedN)
}
