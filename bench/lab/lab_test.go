package lab

import (
	"fmt"
	"os"
	"strings"
	"testing"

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
			Per100k: 3.14, OfSkeleton: 0.87, StarlingOver: 1, Others: 0.4, Failed: 1, Missing: 2,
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
