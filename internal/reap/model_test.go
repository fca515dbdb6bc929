package reap

import (
	"flag"
	"fmt"
	"math/bits"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// This file model-checks a partition with three or four members and several concurrent reapers. Any message
// may be delayed, duplicated or lost. The checks use complete causal histories instead of vector clocks:
//
//   - A value that a write or delete replaced is not visible on any node that knows of the replacement, and
//     not visible at all once the replicas have converged.
//   - A value that nothing replaced is visible once the replicas have converged.
//
// The planted bugs that the model must find are injected through the interfaces, without changing the code
// under test.

// The default must stay above 1,000 runs, because only then does TestModel also check that the model
// exercises every case.
var runs = flag.Int("model.runs", max(1200, int(trials.Of(3000))), "random runs of the model")

var firstSeed = flag.Uint64("model.seed", 1, "seed of the model's first run")

var rates = flag.Bool("model.rates", false, "count in how many runs of the model each planted mistake shows")

const (
	modelKeys  = 2
	modelSteps = 160
	idWindow   = 12 * time.Second // how long retries with the same write ID are accepted
	maxAhead   = 2 * time.Second  // maximum difference between two clocks
)

var modelRules = Rules{
	After: time.Second, Skew: 3 * time.Second, IDMemory: idWindow + 2*maxAhead, FoldEntries: 1, FoldTotals: 1, FoldQuiet: time.Second,
}

// flaw is a bug that is deliberately planted in the model.
type flaw string

const (
	flawNone       flaw = ""
	flawNotRaised  flaw = "confirming does not raise the number"
	flawNotEqual   flaw = "a record is reaped although it has changed"
	flawAdopted    flaw = "a learned number counts as a confirmation"
	flawOwnOnly    flaw = "fallback copies are not checked"
	flawTaken      flaw = "records read under a lower number are accepted"
	flawReadBefore flaw = "a record is read before its reap number"
	flawMissing    flaw = "one member is not asked"
	flawMine       flaw = "an actor is reused after its clock entry is folded"
	flawIDs        flaw = "write IDs are forgotten while retries are accepted"
	flawEarly      flaw = "values are dropped before they expire"
)

func (m *model) failf(format string, args ...any) {
	if m.violation == "" {
		m.violation = fmt.Sprintf(format, args...)
	}
}

func (m *model) eventOf(k int, d vclock.Dot) int {
	return slices.IndexFunc(m.events[k], func(e event) bool { return e.dot == d })
}

// checkVisible fails the run if n shows a value of key k that it knows to be replaced.
func (n *modelNode) checkVisible(k int) {
	at := n.slots[ownSlot(k)]
	values, _ := at.record.Visible(n.clock())
	for _, v := range values {
		e := n.eventOf(k, v.Dot)
		for known := uint64(at.known); known != 0; known &= known - 1 {
			if f := bits.TrailingZeros64(known); n.events[k][f].seen.has(e) {
				n.failf("node %d shows event %d of key %d, which event %d replaced", n.id, e, k, f)
			}
		}
	}
}

// checkFinalState merges all copies of each key and compares the result with the history.
func (m *model) checkFinalState() {
	for k := range modelKeys {
		var all kv.Record
		for _, n := range m.nodes {
			all = all.Merge(n.slots[ownSlot(k)].record)
			for _, o := range m.nodes {
				all = all.Merge(n.slots[kv.Slot{Target: o.id, Key: modelKey(k)}].record)
			}
		}
		if _, err := kv.DecodeRecord(kv.AppendRecord(nil, all)); err != nil {
			m.failf("key %d: %v", k, err)
		}
		m.compareWithHistory(k, all)
	}
}

func (m *model) compareWithHistory(k int, all kv.Record) {
	latest := m.now.Add(maxAhead)
	values, _ := all.Visible(m.now)
	shown := make(map[int]bool) // keyed by the index of the write
	for _, v := range values {
		shown[m.events[k][m.eventOf(k, v.Dot)].write] = true
	}
	for w, in := range m.writes {
		if in.key != k || in.sibling.Kind == kv.KindTombstone {
			continue
		}
		attempts, expires := eventSet(0), false
		for i, e := range m.events[k] {
			if e.write == w {
				attempts |= 1 << i
				expires = expires || !e.expires.IsZero() && !e.expires.After(latest)
			}
		}
		replaced := slices.ContainsFunc(m.events[k], func(e event) bool { return e.seen&attempts != 0 })
		switch {
		case replaced && shown[w]:
			m.failf("write %d of key %d was resurrected", w, k)
		case attempts != 0 && !replaced && !expires && !shown[w]:
			m.failf("write %d of key %d is lost", w, k)
		}
	}
}

// runModel runs the model for one seed. The returned model records the first violation, if any.
func runModel(t *testing.T, seed uint64, f flaw, views []ring.View, trace bool) *model {
	t.Helper()
	m := newModel(t, seed, f, views)
	m.trace = trace
	for i := 0; i < modelSteps && m.violation == ""; i++ {
		m.step()
	}
	for i := 0; i < modelSteps && len(m.inFlight) > 0 && m.violation == ""; i++ {
		m.deliverOne()
	}
	m.checkFinalState()
	return m
}

func modelViews(tb testing.TB) []ring.View {
	tb.Helper()
	return []ring.View{viewOf(tb, 3, 1), viewOf(tb, 4, 1)}
}

// TestModel checks that deleted values stay deleted and no write is lost. -model.runs sets the number of
// runs, and -model.seed replays one.
func TestModel(t *testing.T) {
	views := modelViews(t)
	var reaped, folded, expired, resent int
	for seed := *firstSeed; seed < *firstSeed+uint64(*runs); seed++ {
		m := runModel(t, seed, flawNone, views, false)
		if m.violation != "" {
			runModel(t, seed, flawNone, views, true)
			t.Fatalf("-model.seed=%d: %s", seed, m.violation)
		}
		reaped, folded, expired, resent = reaped+m.reaped, folded+m.folded, expired+m.expired, resent+m.resent
	}
	t.Logf("%d runs: %d records reaped, %d folded, %d with expired values dropped, %d messages rejected and resent",
		*runs, reaped, folded, expired, resent)
	if *runs > 1000 && min(reaped, folded, expired, resent) < *runs/40 {
		t.Error("the model rarely exercises garbage collection")
	}
}

// TestModelFindsMistakes checks that the model detects each planted bug. With -model.rates it counts the runs
// that detect it.
func TestModelFindsMistakes(t *testing.T) {
	findMistakes(t, runModel, []flaw{
		flawNotRaised, flawNotEqual, flawAdopted, flawOwnOnly, flawTaken, flawReadBefore, flawMissing, flawMine, flawIDs, flawEarly,
	})
}

// detectingSeeds has the first seed that detects each of the rarer planted bugs. The search starts there
// instead of at seed 1. An outdated entry only makes the search longer.
var detectingSeeds = map[flaw]uint64{
	flawAdopted: 1272, flawTaken: 887, flawReadBefore: 751, flawIDs: 974, flawEarly: 139,
	flawNoCut: 674, flawOwnFirst: 122, flawAnyEnd: 261, flawValueEnd: 54, flawSlowClock: 2128, flawFoldEarly: 321, flawTakeOver: 199,
}

// findMistakes fails the test unless some seed detects each of the flaws.
func findMistakes(t *testing.T, run func(*testing.T, uint64, flaw, []ring.View, bool) *model, flaws []flaw) {
	t.Helper()
	views := modelViews(t)
	for _, f := range flaws {
		t.Run(string(f), func(t *testing.T) {
			first, most, found := uint64(1), 20_000, 0
			if *rates {
				most = *runs
			} else {
				first = max(first, detectingSeeds[f])
			}
			for seed := first; seed <= uint64(most) && (found == 0 || *rates); seed++ {
				if m := run(t, seed, f, views, false); m.violation != "" {
					found++
				}
			}
			if *rates {
				t.Logf("%d of %d runs", found, most)
			}
			if found == 0 {
				t.Errorf("planted bug not detected by any seed up to %d", most)
			}
		})
	}
}

// TestLearntNumberConfirmsNothing checks that a member must itself agree to a garbage collection round.
// Having learned the round's number from a peer is not enough, because the member may still hold a deleted
// value.
//
// Random runs rarely hit this case, so it is scripted. A member misses a delete, learns the round's number,
// and sends the deleted value to a peer. Only then does the member receive the delete.
func TestLearntNumberConfirmsNothing(t *testing.T) {
	for _, f := range []flaw{flawNone, flawAdopted} {
		m := newModel(t, 1, f, modelViews(t)[:1])
		slot := ownSlot(0)
		a, b, absent := m.nodes[0], m.nodes[1], m.nodes[2]
		m.writes = []clientWrite{{sibling: kv.Sibling{Kind: kv.KindValue}}, {sibling: kv.Sibling{Kind: kv.KindTombstone}}}
		a.coordinateWrite(0)
		absent.merge(slot, a.slots[slot])
		m.writes[1].seen = readContext{a.slots[slot].record.Clock, a.slots[slot].known}
		a.coordinateWrite(1)
		b.merge(slot, a.slots[slot])
		m.now, m.inFlight = m.now.Add(time.Hour), nil

		a.startRound(a.dueItems())
		a.rounds[0].doubted = b.id
		oldest := func() { do := m.inFlight[0]; m.inFlight = m.inFlight[1:]; do() }
		for range 4 { // deliver four messages, after which nodes a and b have agreed to remove the tombstone
			oldest()
		}
		absent.offerRecord(a, slot)
		ask, refused := m.inFlight[0], m.inFlight[1]
		m.inFlight = nil
		refused()
		oldest() // a's rejection arrives with the new round number, and the outdated node resends its value with that number
		late := m.inFlight[0]
		m.inFlight = nil
		absent.merge(slot, a.slots[slot])
		ask()
		for len(m.inFlight) > 0 {
			oldest()
		}
		late()
		m.checkFinalState()
		if back := m.violation != ""; back != (f == flawAdopted) {
			t.Errorf("%q: %q", f, m.violation)
		}
	}
}
