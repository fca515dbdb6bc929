package lab

import (
	"cmp"
	"fmt"
	"io"
	"math"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/node"
)

// formatTable returns a table as text, with cells separated by "|".
func formatTable(t Table) string {
	var b strings.Builder
	for _, row := range t {
		for i, cell := range row {
			if i > 0 {
				b.WriteString("|")
			}
			fmt.Fprint(&b, cell)
		}
		b.WriteString("\n")
	}
	return b.String()
}

func TestComparisonTable(t *testing.T) {
	report := &bench.Report{
		Config: bench.ReportConfig{
			Rounds: 5, Seconds: 5, Settle: 30,
			Keys: 1_000_000, LargeKeys: 100_000, KeySize: 16, Overwrites: 2, Machine: bench.Machine{Cores: 2, Kernel: "6.18", Go: "go1.26"},
		},
		Systems: []bench.ReportSystem{
			{Name: "starling", Version: "abc", Setting: "3 nodes"},
			{Name: "etcd", Missing: "etcd is not installed: apt-get install etcd-server"},
		},
		Rows: []bench.ReportRow{{Row: bench.Row{Name: "mix"}, Cells: []bench.ReportCell{{
			Variant: "starling async", Throughput: 45678.9, Slowest: 44000, Fastest: 47000, P50: 1.25, P99: 3.5, P999: 9,
			Per100k: 3.14, Client: 2.5, OfSkeleton: 0.87, StarlingOver: 1, Others: 0.4, Failed: 1, Missing: 2,
		}}}},
	}
	golden, err := os.ReadFile("testdata/comparison.txt")
	if got := formatTable(comparisonTable(report)); err != nil || got != string(golden) {
		t.Errorf("%v\n%s", err, got)
	}
}

func TestGrayTable(t *testing.T) {
	phase := bench.Phase{Name: "slow", Seconds: 1, Reads: bench.Latency{P99: 3}, Writes: bench.Latency{P99: 2}, Extra: 0.01}
	healthy := phase
	healthy.Reads.P99 = 2
	standstill := phase
	standstill.Reads.P99 = 300
	parts := []bench.Phase{standstill, healthy, healthy}
	f := GrayFault{Fault: "slow", Detected: Recovery{Seconds: 0.25, OK: true}, During: phase}
	f.checkGoals(Series{Rounds: parts})
	if !f.Met || f.ReadsP99 != 1.5 || f.WritesP99 != 1 {
		t.Errorf("%+v", f)
	}
	f.During.Extra = 0.06
	if f.checkGoals(Series{Rounds: parts}); f.Met {
		t.Error("the goals were met despite too many extra calls")
	}
	phase.Extra = 0.06
	r := &GrayReport{Healthy: healthy, Faults: []GrayFault{{Fault: "slow", During: phase, After: healthy}}}
	r.Faults[0].Onset.Timeline = []bench.Interval{{At: 0.25, Latency: bench.Latency{P99: 9}}, {At: 0.5, Done: 1}}
	var table Table
	r.checkGoals(&table)
	out := formatTable(table)
	for _, want := range []string{"slow", "0.25 s", "not in 0.00 s", "1.50", "missed"} {
		if !strings.Contains(out, want) {
			t.Errorf("no %q in\n%s", want, out)
		}
	}
}

// Like a build from a source archive, a test binary records neither a commit nor a module version.
func TestReportWithoutCommitNamesRelease(t *testing.T) {
	if got := thisMachine().Version; got != node.Release {
		t.Errorf("the report names version %q, want %q", got, node.Release)
	}
}

// makeSamples returns a write every 10 ms for five seconds. The function took gives the latency of each from its scheduled time.
func makeSamples(from time.Time, took func(at time.Duration) time.Duration) (all bench.Samples) {
	for at := time.Duration(0); at < 5*time.Second; at += 10 * time.Millisecond {
		all = append(all, bench.Sample{Op: bench.Update, Due: from.Add(at), End: from.Add(at + took(at))})
	}
	return all
}

func TestOverloadRecovery(t *testing.T) {
	const ms = time.Millisecond
	began := time.Unix(1000, 0)
	r := &OverloadReport{
		Normal:    bench.Phase{Latency: bench.Latency{P99: 10}},
		Overload:  bench.Phase{Began: began, Seconds: 10},
		Aftermath: bench.Phase{Began: began.Add(10500 * ms), Seconds: 5}, // the waiting requests took half a second to finish
	}
	for name, tt := range map[string]struct {
		isSlow func(at time.Duration) bool
		want   Recovery
	}{
		"immediately":           {func(time.Duration) bool { return false }, Recovery{Seconds: 0.5, OK: true}},
		"a later spike":         {func(at time.Duration) bool { return at/(100*ms) == 30 }, Recovery{Seconds: 0.5, OK: true}},
		"slow at first":         {func(at time.Duration) bool { return at < 2*time.Second }, Recovery{Seconds: 2.5, OK: true}},
		"no whole good seconds": {func(at time.Duration) bool { return at%(900*ms) < 100*ms }, Recovery{Seconds: 5.5}},
	} {
		samples := makeSamples(r.Aftermath.Began, func(at time.Duration) time.Duration {
			if tt.isSlow(at) {
				return 21 * ms
			}
			return 19 * ms
		})
		if got := r.findRecovery(samples); got != tt.want {
			t.Errorf("%s: %+v, want %+v", name, got, tt.want)
		}
	}
	samples := makeSamples(r.Aftermath.Began, func(time.Duration) time.Duration { return ms })
	samples[95].Err = io.EOF
	if got := r.findRecovery(samples); got.Seconds != 1.5 {
		t.Errorf("with a failure in the first second: %+v", got)
	}
}

// A request counts if it was in flight when the fault began, and also if it failed.
func TestGrayRunCountsFromFirstMoment(t *testing.T) {
	const ms = time.Millisecond
	from := time.Unix(1000, 0)
	samples := makeSamples(from, func(at time.Duration) time.Duration {
		return cmp.Or(map[time.Duration]time.Duration{0: 900 * ms, 990 * ms: 400 * ms}[at], ms)
	})
	samples[99].Err = io.EOF
	run := GrayRun{Store: storeEtcdAll, Role: roleLeader, Fault: faultPause}
	run.summarize(samples, from.Add(time.Second), 4*time.Second, 200*ms)
	if run.Writes.Requests != 401 || run.Reads.Requests != 0 || math.Abs(run.OverStall-2) > 0.02 || run.Trace[19].Failed != 1 {
		t.Errorf("%+v", run)
	}
	r := GrayComparison{Seconds: 4, Stall: 0.2, Every: 1, Runs: []GrayRun{run}, Skipped: []string{"no root"}}
	out := formatTable(r.buildTable())
	for _, want := range []string{"pause|etcd, leader|", "|1|2.01|-|-", "1 of 401 PUTs failed with: connection: EOF", "SKIPPED: no root"} {
		if !strings.Contains(out, want) {
			t.Errorf("no %q in\n%s", want, out)
		}
	}
}
