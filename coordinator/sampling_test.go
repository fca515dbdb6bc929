package coordinator

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/diagnostics/whatif"
	"github.com/starling-kv/starling/kv"
)

// estimate waits for the sampled requests in flight. It returns the report, from all nodes' samples, of how
// other values of r and w would perform.
func (w *world) estimate() whatif.Report {
	w.sleep(3 * time.Second)
	all := make(whatif.Buckets)
	for _, n := range w.nodes {
		for name, counts := range n.WhatIf(whatif.LastHour) {
			all.Add(name, counts)
		}
	}
	return whatif.Estimate(all)
}

func (n *node) clientReads(times int, o Options) {
	n.world.t.Helper()
	for range times {
		if _, err := (Sampler{n.Coordinator}).Get(n.world.t.Context(), Get{Key: key, Options: o}); err != nil {
			n.world.t.Fatal(err)
		}
	}
}

func TestSurveyAsksAllOwners(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		o := w.owners(key)
		o[1].setFault(nodeFault{slow: 10 * time.Millisecond})
		o[2].setFault(nodeFault{silent: true})
		begun := time.Now()
		o[0].clientReads(5*whatif.SampleInterval, Options{R: One})
		if took := time.Since(begun); took > 0 {
			t.Errorf("reads waited for surveys: %v", took)
		}
		got := w.estimate()
		if got.Surveyed != 5 || o[1].received("fetch") != 5 {
			t.Fatalf("%d surveys, %d calls to the second replica", got.Surveyed, o[1].received("fetch"))
		}
		one, two, three := got.ByR[0], got.ByR[1], got.ByR[2]
		if !one.Now || one.P99 > 0.001 || math.Abs(two.P50-0.01) > 0.002 || two.Failed.Ratio != 0 || three.Failed.Ratio != 1 {
			t.Errorf("%+v", got.ByR)
		}
	})
}

func TestSurveyCountsNoOwnerThatCatchesUp(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		o := w.owners(key)
		o[2].setFault(nodeFault{recovering: true})
		o[0].clientReads(whatif.SampleInterval, Options{})
		if got := w.estimate().ByR; !got[1].Now || got[1].Failed.Ratio != 0 || got[2].Failed.Ratio != 1 {
			t.Errorf("%+v", got)
		}
	})
}

func TestSurveyChangesNothing(t *testing.T) {
	var believed [2]map[kv.NodeID]time.Duration
	for i := range believed {
		runWorld(t, 3, func(w *world) {
			o := w.owners(key)
			o[2].setFault(nodeFault{refused: true})
			o[0].mustPut(putOf("missed by the third"))
			w.sleep(time.Second)
			o[0].takeReports()
			o[2].setFault(nodeFault{slow: 20 * time.Millisecond})
			for range 10 * whatif.SampleInterval {
				if i == 0 {
					o[0].mustGet(Get{Key: key, Options: Options{R: One}})
				} else {
					o[0].clientReads(1, Options{R: One})
				}
			}
			if got := w.estimate().Surveyed; got != uint64(10*i) {
				t.Errorf("%d surveys", got)
			}
			if reports := o[0].takeReports(); len(reports) > 0 || o[0].Stats() != (Stats{}) || !o[0].pool.HedgeBudget.Spend(fanout.BudgetBurst) {
				t.Errorf("repairs: %q, stats: %+v; or the hedge budget is not full", reports, o[0].Stats())
			}
			believed[i] = o[0].PeerLatencies()
		})
	}
	if !maps.Equal(believed[0], believed[1]) {
		t.Errorf("latencies without surveys: %v, with them: %v", believed[0], believed[1])
	}
}

func TestWritesTimeAllOwners(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		o := w.owners(key)
		o[0].setFault(nodeFault{queue: 2 * time.Millisecond, disk: time.Millisecond})
		o[1].setFault(nodeFault{slow: 40 * time.Millisecond})
		o[2].setFault(nodeFault{slow: 8 * time.Millisecond})
		for range whatif.SampleInterval {
			o[0].mustPut(Put{Key: key, Overwrite: true, Options: Options{W: One}})
		}
		got := w.estimate()
		if got.Timed != 1 || !got.ByW[0].Now {
			t.Fatalf("%+v", got)
		}
		for i, want := range []float64{0.003, 0.010, 0.042} {
			if p50 := got.ByW[i].P50; math.Abs(p50-want) > want/5 {
				t.Errorf("w=%d takes %g s, want %g", i+1, p50, want)
			}
		}
	})
}

func TestFailedWritesCount(t *testing.T) {
	for name, c := range map[string]struct {
		second, third nodeFault
		failed        []float64
	}{
		"one is silent":          {third: nodeFault{silent: true}, failed: []float64{0, 0, 1}},
		"two refuse connections": {nodeFault{refused: true}, nodeFault{refused: true}, []float64{0, 1, 1}},
	} {
		runWorld(t, 3, func(w *world) {
			o := w.owners(key)
			o[1].setFault(c.second)
			o[2].setFault(c.third)
			for range whatif.SampleInterval {
				_, _ = o[0].Put(w.t.Context(), Put{Key: key, Overwrite: true})
			}
			got := w.estimate().ByW
			if len(got) < 3 || !slices.Equal([]float64{got[0].Failed.Ratio, got[1].Failed.Ratio, got[2].Failed.Ratio}, c.failed) {
				t.Errorf("%s: %+v", name, got)
			}
		})
	}
}

func TestSurveyComparesItems(t *testing.T) {
	for name, c := range map[string]struct {
		look   Query
		missed float64
	}{
		"the item":          {Query{Items: []Item{item("z")}}, 1},
		"another item":      {Query{Items: []Item{item("10")}}, 0},
		"all items":         {Query{Ranges: []Range{{Kind: kv.ItemSet, Limit: 100}}}, 1},
		"a page without it": {Query{Ranges: []Range{{Kind: kv.ItemSet, Limit: 5}}}, 0},
	} {
		runWorld(t, 3, func(w *world) {
			o := w.owners(cart)
			for i := range 2 * read.MinPage {
				mustMutate(t, o[0], set(item(strconv.Itoa(i)), ""))
			}
			w.sleep(time.Second)
			o[2].setFault(nodeFault{refused: true})
			mustMutate(t, o[0], set(item("z"), ""))
			w.sleep(time.Second)
			o[2].setFault(nodeFault{})
			c.look.Key, c.look.R = cart, One
			for range whatif.SampleInterval / 2 {
				_, err := Sampler{o[2].Coordinator}.Query(w.t.Context(), c.look)
				_, errs := queryAll(Sampler{o[2].Coordinator}, c.look)
				if err != nil || errs[0] != nil {
					t.Fatal(err, errs)
				}
			}
			if got := w.estimate(); got.Surveyed != 1 || got.ByR[0].Missed.Ratio != c.missed {
				t.Errorf("%s: %d surveys, missed: %+v", name, got.Surveyed, got.ByR[0].Missed)
			}
		})
	}
}

// The estimated share of stale reads matches the share that a client observes. In virtual time the client has
// no latency to its node, so it knows exactly which writes were acknowledged.
func TestEstimateMatchesWhatClientsSee(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for _, c := range []struct {
		w, r  int
		pause time.Duration // the pause between two writes
		truth float64       // the approximate share of stale reads
	}{
		{1, 1, 47 * time.Millisecond, 0.38},
		{2, 1, 47 * time.Millisecond, 0.19},
		{2, 2, 47 * time.Millisecond, 0},
		{1, 1, time.Millisecond, 1}, // frequent writes: the slow replica always lacks acknowledged writes, so every read is stale
	} {
		runWorld(t, 3, func(w *world) {
			o := w.owners(key)
			o[0].setFault(nodeFault{disk: 9 * time.Millisecond})
			o[1].setFault(nodeFault{disk: 17 * time.Millisecond})
			o[2].setFault(nodeFault{slow: 30 * time.Millisecond})
			truth := missedByClient(w, o[0], o[2], Options{W: quorum.Exactly(c.w), R: quorum.Exactly(c.r)}, c.pause)
			got := w.estimate().ByR[c.r-1].Missed
			if math.Abs(truth-c.truth) > 0.03 || math.Abs(got.Ratio-truth) > 0.07 || truth == 0 && got.Ratio != 0 {
				t.Errorf("%+v: clients missed %.3f, the estimate is %+v", c, truth, *got)
			}
		})
	}
}

// missedByClient returns the share of reads that lack an acknowledged write.
func missedByClient(w *world, writer, reader *node, o Options, pause time.Duration) float64 {
	const reads = 200 * whatif.SampleInterval
	var acked, missed atomic.Int64
	var ended atomic.Bool
	var writing sync.WaitGroup
	writing.Go(func() {
		for n := int64(1); !ended.Load(); n++ {
			if _, err := writer.Put(w.t.Context(), Put{Key: key, Value: fmt.Append(nil, n), Overwrite: true, Options: o}); err == nil {
				acked.Store(n)
			}
			w.sleep(pause + 13*time.Nanosecond) // the odd offset keeps writes from coinciding with reads
		}
	})
	for range reads {
		w.sleep(731 * time.Microsecond)
		known, n := acked.Load(), int64(0)
		got, err := Sampler{reader.Coordinator}.Get(w.t.Context(), Get{Key: key, Options: o})
		if err == nil && len(got.Values) > 0 {
			n, _ = strconv.ParseInt(string(got.Values[0].Data), 10, 64)
		}
		if n < known {
			missed.Add(1)
		}
	}
	ended.Store(true)
	writing.Wait()
	return float64(missed.Load()) / reads
}
