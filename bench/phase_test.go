package bench

import (
	"testing"
	"testing/synctest"
)

func TestNewPhase(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := mustRun(t, testLoad(newFakeStore(1e7), "mix"))
		p := NewPhase("healthy", &r, Metrics{
			metricCalls: float64(r.Done) * 2 * 1.2, metricHedges: 10, metricRescues: 20, metricProbes: 30,
		})
		// Each request makes 2 calls to peers. The factor 1.2 above simulates the extra calls of the warm-up,
		// which lasts 20% as long as the run. NewPhase must exclude the warm-up and report 2.
		if !isNear(p.PeerCalls, 2) || !isNear(p.Extra, 60/(float64(r.Done)*2.4)) {
			t.Errorf("%+v", p)
		}
		if !isNear(p.Reads.P50, 10) || !isNear(p.Writes.P99, 10) || p.Throughput != r.Throughput {
			t.Errorf("%+v", p)
		}
		if p := NewPhase("", &r, nil); p.PeerCalls != 0 || p.Extra != 0 {
			t.Errorf("without counters: %+v", p)
		}
	})
}

func TestRecoveryTime(t *testing.T) {
	slice := func(p99 float64, failed, done int64) Interval {
		return Interval{Done: done, Failed: failed, Latency: Latency{P99: p99}}
	}
	good, bad, failing, silent := slice(1, 0, 9), slice(3, 0, 9), slice(1, 1, 9), slice(0, 0, 0)
	for _, tt := range []struct {
		name string
		all  []Interval
		at   float64
		ok   bool
	}{
		{"nothing", nil, 0, false},
		{"always healthy", []Interval{good, good}, 0, true},
		{"late", []Interval{bad, good, bad, good}, 3, true},
		{"failures", []Interval{failing, good}, 1, true},
		{"silence", []Interval{good, silent, good}, 2, true},
		{"never", []Interval{good, bad}, 2, false},
	} {
		for i := range tt.all {
			tt.all[i].At = float64(i + 1)
		}
		if at, ok := RecoveryTime(tt.all, 2); at != tt.at || ok != tt.ok {
			t.Errorf("%s: %v, %v", tt.name, at, ok)
		}
	}
	if b := WorstP99([]Interval{good, bad, good}); b != 3 {
		t.Errorf("a bound of %v", b)
	}
	if Ratio(3, 2) != 1.5 || Ratio(1, 0) != 0 {
		t.Error("Ratio(3, 2) must be 1.5, and Ratio(1, 0) must be 0")
	}
}
