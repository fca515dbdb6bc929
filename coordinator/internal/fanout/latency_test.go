package fanout

import (
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

// The latency estimate settles around the 98th percentile of its samples, follows when the node slows down,
// and returns when the node recovers.
func TestEstimateFollowsThePercentile(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	fast := func() time.Duration { return time.Duration((0.5 + random.ExpFloat64()) * float64(time.Millisecond)) }
	slow := func() time.Duration { return 20 * fast() }
	l := newLatencies(assumeNearby)
	for _, tt := range []struct {
		name    string
		draw    func() time.Duration
		samples int
	}{{"new node", fast, 2000}, {"slower", slow, 2000}, {"fast again", fast, 6000}} {
		sample := make([]time.Duration, 10_000)
		for i := range sample {
			sample[i] = tt.draw()
		}
		slices.Sort(sample)
		p98 := float64(sample[9800])
		for range tt.samples {
			l.Observe(1, tt.draw(), true)
		}
		var sum float64
		const many = 2000
		for range many {
			l.Observe(1, tt.draw(), true)
			sum += l.estimateOf(1).p98
		}
		if mean := sum / many; math.Abs(math.Log(mean/p98)) > math.Log(1.3) {
			t.Errorf("%s: the estimate is %v, want about %v", tt.name, time.Duration(mean), time.Duration(p98))
		}
	}
}

func TestEstimateIsBounded(t *testing.T) {
	l := newLatencies(assumeNearby)
	if got := l.HedgeDelay(1); got != initialEstimate {
		t.Errorf("the hedge delay of an unknown node is %v, want the initial estimate", got)
	}
	for range 100_000 {
		l.Observe(1, 0, true)
		l.Observe(2, time.Hour, true)
	}
	if fast, slow := l.HedgeDelay(1), l.HedgeDelay(2); fast != HedgeFloor || slow != HedgeCap {
		t.Errorf("the hedge delays are %v and %v, want HedgeFloor and HedgeCap", fast, slow)
	}
	if p := l.estimateOf(2).p98; p > float64(maxEstimate) {
		t.Errorf("the estimate is %v, above the maximum", time.Duration(p))
	}
}

// A canceled call gives only a lower bound on the latency. It may raise the estimate, but must not lower it.
func TestEstimateOfCancelledCalls(t *testing.T) {
	l := newLatencies(assumeNearby)
	before := l.estimateOf(1).p98
	l.Observe(1, time.Microsecond, false)
	if l.estimateOf(1).p98 != before {
		t.Error("an early cancellation counted as a fast reply")
	}
	l.Observe(1, time.Second, false)
	if l.estimateOf(1).p98 <= before {
		t.Error("a late cancellation did not count")
	}
}

// chooseNodes simulates how a read picks k replicas: it sorts ids so that the best k come first. It returns a
// skipped node that is due for a latency probe, or zero if there is none.
func (l *Latencies) chooseNodes(ids []kv.NodeID, k int, class func(kv.NodeID) int) (probe kv.NodeID) {
	l.Sort(ids, class)
	return l.NoteSkipped(ids[k:], ids[:k], class)
}

// A node that was slow is eventually tried again, because its latency estimate shrinks each time a read skips
// it.
func TestSlowNodeIsTriedAgain(t *testing.T) {
	l := newLatencies(assumeNearby)
	for range 200 {
		l.Observe(1, 50*time.Millisecond, true)
		l.Observe(2, time.Millisecond, true)
		l.Observe(3, 2*time.Millisecond, true)
	}
	class := func(id kv.NodeID) int {
		if id == 9 {
			return 0
		}
		return 1
	}
	ids := []kv.NodeID{1, 2, 3, 9}
	l.chooseNodes(ids, 2, class)
	if want := []kv.NodeID{9, 2, 3, 1}; !slices.Equal(ids, want) {
		t.Errorf("order %v, want %v", ids, want)
	}
	passed := 0
	for ids[0] != 1 {
		l.Observe(ids[0], time.Millisecond, true)
		l.chooseNodes(ids, 1, func(kv.NodeID) int { return 0 })
		if passed++; passed > 10_000 {
			t.Fatal("the slow node was never tried again")
		}
	}
}

// simulateReads runs reads against two replicas. Each read calls the faster replica, and probes the other if
// a probe is due. respond returns a node's latency and whether it replies. The results are the number of
// reads that called node 1, and the number of probes.
func simulateReads(l *Latencies, reads int, respond func(kv.NodeID) (time.Duration, bool)) (asked, probes int) {
	class := func(kv.NodeID) int { return classNear }
	for range reads {
		ids := []kv.NodeID{1, 2}
		if probe := l.chooseNodes(ids, 1, class); probe != 0 {
			probes++
			d, ok := respond(probe)
			l.Observe(probe, d, ok)
		}
		if ids[0] == 1 {
			asked++
		}
		if d, ok := respond(ids[0]); ok {
			l.Observe(ids[0], d, true)
		} else {
			l.Observe(ids[0], l.HedgeDelay(ids[0])+time.Microsecond, false) // the hedged call to the other replica replied first
		}
	}
	return asked, probes
}

// A node that stops replying, or becomes much slower, is avoided after a few dozen reads. From then on it
// gets only probes, until it recovers and gets its share of reads again.
func TestUnhealthyNodesAreOnlyProbed(t *testing.T) {
	healthy := func(kv.NodeID) (time.Duration, bool) { return 2 * time.Millisecond, true }
	for name, faulty := range map[string]func() (time.Duration, bool){
		"stalled": func() (time.Duration, bool) { return time.Second, false },
		"slow":    func() (time.Duration, bool) { return 20 * time.Millisecond, true },
	} {
		l := newLatencies(assumeNearby)
		simulateReads(l, 5000, healthy)
		oneFaulty := func(id kv.NodeID) (time.Duration, bool) {
			if id == 1 {
				return faulty()
			}
			return healthy(id)
		}
		if asked, _ := simulateReads(l, 200, oneFaulty); asked > 30 {
			t.Errorf("%s: %d of the first 200 reads called the node", name, asked)
		}
		asked, probes := simulateReads(l, 50_000, oneFaulty)
		if asked > 0 || probes < 50_000/ProbeEvery-1 || probes > 50_000/ProbeEvery+1 {
			t.Errorf("%s: %d of 50,000 reads called the node, %d probes", name, asked, probes)
		}
		simulateReads(l, (ProbationProbes+1)*ProbeEvery, healthy)
		if got := l.snapshot()[1]; got > 4*time.Millisecond {
			t.Errorf("%s: after its recovery the node's estimate is still %v", name, got)
		}
		if asked, probes := simulateReads(l, 10_000, healthy); asked < 1000 || probes > 0 {
			t.Errorf("%s: after its recovery %d of 10,000 reads called the node, %d probes", name, asked, probes)
		}
	}
}

// Reads must keep avoiding a node that loses one call in ten. The node sometimes passes enough probes by luck
// to be used again, but that must delay only a few reads.
func TestLossyNodesAreAvoided(t *testing.T) {
	random := rand.New(rand.NewPCG(3, 4))
	l := newLatencies(assumeNearby)
	asked, _ := simulateReads(l, 500_000, func(id kv.NodeID) (time.Duration, bool) {
		return time.Millisecond, id != 1 || random.IntN(10) > 0
	})
	// Allow 2% of the reads to call the lossy node. It loses a tenth of those calls, so about 0.2% of all
	// reads are delayed.
	if asked > 10_000 {
		t.Errorf("%d of 500,000 reads called the node", asked)
	}
}

// Reads use replicas in the coordinator's zone while those are healthy, even if another zone is slightly
// faster. They use another zone only for as long as the local replicas are silent or much slower.
func TestReadsPreferTheirZone(t *testing.T) {
	random := rand.New(rand.NewPCG(5, 6))
	const near, far = 1, 2
	class := func(id kv.NodeID) int { return map[kv.NodeID]int{near: classNear, far: classFar}[id] }
	around := func(d time.Duration) time.Duration { return time.Duration((0.5 + random.Float64()) * float64(d)) }
	l := newLatencies(assumeNearby)
	for _, tt := range []struct {
		name            string
		near, far       time.Duration
		silent          bool
		reads           int
		atLeast, atMost int // bounds on the number of reads that go to another zone
	}{
		{"equally fast", time.Millisecond, time.Millisecond, false, 20_000, 0, 20},
		{"suddenly a little slower", 1400 * time.Microsecond, time.Millisecond, false, 20_000, 0, 50 * ProbeEvery},
		{"always a little slower", 1400 * time.Microsecond, time.Millisecond, false, 20_000, 0, 20},
		{"silent", time.Second, time.Millisecond, true, 2000, 1960, 2000},
		{"healthy again", time.Millisecond, time.Millisecond, false, 20_000, 1000, 4000},
		{"much slower", 10 * time.Millisecond, time.Millisecond, false, 20_000, 18_000, 20_000},
		{"fast again", time.Millisecond, time.Millisecond, false, 20_000, 0, 4000},
		{"still fast", time.Millisecond, time.Millisecond, false, 20_000, 0, 20},
	} {
		left := 0
		observe := func(id kv.NodeID) {
			took := around(map[kv.NodeID]time.Duration{near: tt.near, far: tt.far}[id])
			if id == near && tt.silent {
				l.Observe(id, HedgeCap, false)
				return
			}
			l.Observe(id, took, true)
		}
		for range tt.reads {
			ids := []kv.NodeID{far, near}
			if probe := l.chooseNodes(ids, 1, class); probe != 0 {
				observe(probe)
			}
			if ids[0] == far {
				left++
			}
			observe(ids[0])
		}
		if left < tt.atLeast || left > tt.atMost {
			t.Errorf("%s: %d of %d reads left the zone, want %d to %d", tt.name, left, tt.reads, tt.atLeast, tt.atMost)
		}
	}
}

// A node that stops replying must drop to the last rank. The hard case is a node whose latency estimate is
// already above HedgeCap: reads give up on it sooner than its estimate, which could make it look faster.
func TestSilenceCountsDespiteHighEstimate(t *testing.T) {
	l := newLatencies(assumeNearby)
	for range 1000 {
		l.Observe(1, 40*time.Millisecond, true)
		l.Observe(2, 50*time.Millisecond, true)
	}
	for range 20 {
		l.Observe(1, HedgeCap, false)
	}
	if b := l.snapshot(); b[1] <= b[2] {
		t.Errorf("estimates %v: the silent node 1 is not ranked as the slower one", b)
	}
}

func TestWritesLeavePausedNodeAmongAvoidedOnes(t *testing.T) {
	l, ids := newLatencies(assumeNearby), []kv.NodeID{1, 2}
	for range 20 {
		l.Observe(1, HedgeCap, false)
		l.Observe(2, HedgeCap, false)
	}
	l.ObserveWrite(2, time.Now(), false) // node 1 is now slightly faster for writes
	for range 5 {
		l.Observe(1, HedgeCap, false)
	}
	if l.SortForWrite(ids, func(kv.NodeID) int { return classNear }); ids[0] != 2 {
		t.Error("writes still prefer the node that answers no ping")
	}
}

// A node that gossip believes to be dead gets neither reads nor probes.
func TestDeadNodesAreNotProbed(t *testing.T) {
	l := newLatencies(assumeNearby)
	for range 200 {
		l.Observe(1, time.Second, true)
	}
	class := func(id kv.NodeID) int { return map[kv.NodeID]int{1: classDead, 2: classNear}[id] }
	for range 10 * ProbeEvery {
		if id := l.chooseNodes([]kv.NodeID{1, 2}, 1, class); id != 0 {
			t.Fatal("the dead node was probed")
		}
	}
}

func TestBudget(t *testing.T) {
	b := newBudget()
	spent := 0
	for b.Spend(1) {
		spent++
	}
	if spent != BudgetBurst {
		t.Errorf("a new budget allows %d hedges, want %d", spent, BudgetBurst)
	}
	const calls = 100_000
	spent = 0
	for range calls {
		b.Earn(1)
		for b.Spend(1) {
			spent++
		}
	}
	if share := float64(spent) / calls; share*CallsPerHedge > 1 || share*CallsPerHedge < 0.99 {
		t.Errorf("%v of the calls were hedged, want 1/CallsPerHedge", share)
	}
	b.Earn(1 << 30)
	for spent = 0; b.Spend(1); {
		spent++
	}
	if spent != BudgetBurst {
		t.Errorf("a full budget allows %d hedges, want %d", spent, BudgetBurst)
	}
}

func TestDistanceIsNotLateness(t *testing.T) {
	distances := map[kv.NodeID]time.Duration{1: 300 * time.Millisecond, 2: 150 * time.Millisecond}
	l := newLatencies(func(id kv.NodeID) time.Duration { return distances[id] })
	for range 100 {
		l.Observe(1, distances[1]+time.Millisecond, true)
		l.Observe(2, distances[2]+time.Millisecond, true)
		l.Observe(3, HedgeCap, false)
	}
	if got := l.HedgeDelay(2) - distances[2]; got < time.Millisecond || got >= HedgeCap {
		t.Errorf("a read hedges %v after the round trip", got)
	}
	ids := []kv.NodeID{1, 2, 3, 4}
	if l.Sort(ids, func(kv.NodeID) int { return classNear }); !slices.Equal(ids, []kv.NodeID{4, 3, 2, 1}) {
		t.Errorf("order = %v, want the nearby nodes first, and then the others by distance", ids)
	}
}
