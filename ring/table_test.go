package ring

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/trials"
)

// tableSizes are the cluster sizes at which placement is measured, at n=3 and with at least 64 partitions per
// node.
var tableSizes = []int{3, 4, 5, 10, 30, 100, 300, 1000}

// TestTable prints the measurements of placement quality and checks them against the goals. DESIGN.md
// explains the columns.
func TestTable(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for _, shares := range [][]int{nil, {1, 1, 1}, {6, 5, 4, 3, 2}} {
		var out strings.Builder
		fmt.Fprintf(&out, "\nmembers of equal weight, zones %v\n", shares)
		fmt.Fprintf(&out, "%5s %6s | %5s %5s %5s %5s %6s | %5s %5s %5s %5s | %4s | %7s %7s | %6s %6s\n",
			"nodes", "parts", "n=1", "n=2", "n=3", "n=5", "share", "join", "leave", "x2", "x1/2", "zone", "first", "join", "lookup", "allocs")
		for _, nodes := range tableSizes {
			if (testing.Short() || underRace) && nodes > 30 || !trials.Slow() && nodes > 100 {
				t.Logf("SKIPPED under -short or -race, or without SLOW=1: %d nodes", nodes)
				continue
			}
			r := measure(t, nodes, shares)
			fmt.Fprintln(&out, r)
			r.checkGoals(t)
		}
		t.Log(out.String())
	}
}

// row holds the measurements for one cluster size.
type row struct {
	nodes, partitions int
	peak              [4]float64 // busiest member's partition count over the mean, for 1, 2, 3 and 5 replicas
	share             float64    // largest ratio of a member's load to its fair share at n = 3, over all changes
	join, leave       float64    // data moved by a join and by a leave, divided by the minimum
	double, half      float64    // data moved when one weight doubles or halves, divided by the minimum
	zones             int        // number of owner lists spread unevenly over zones, summed over all changes
	first, again      time.Duration
	lookup            float64 // nanoseconds per lookup
	allocs            float64
}

func (r *row) String() string {
	return fmt.Sprintf("%5d %6d | %5.3f %5.3f %5.3f %5.3f %6.3f | %5.3f %5.3f %5.3f %5.3f | %4d | %7s %7s | %4.1fns %6g",
		r.nodes, r.partitions, r.peak[0], r.peak[1], r.peak[2], r.peak[3], r.share, r.join, r.leave, r.double, r.half,
		r.zones, r.first.Round(100*time.Microsecond), r.again.Round(100*time.Microsecond), r.lookup, r.allocs)
}

func measure(t *testing.T, nodes int, shares []int) *row {
	t.Helper()
	r := &row{nodes: nodes, partitions: min(MaxPartitions, powerOfTwo(64*nodes))}
	all := members(nodes+1, shares...)
	ms := all[:nodes]

	start := time.Now()
	l := compute(t, ms, r.partitions, nil)
	r.first = time.Since(start)
	for i, n := range []int{1, 2, 3, 5} {
		r.peak[i] = peakOverMean(l, n)
	}
	r.share, r.zones = peakOverQuota(l, setSize), zoneViolations(l)

	start = time.Now()
	joined := compute(t, all, r.partitions, l)
	r.again = time.Since(start)
	r.join = r.measureChange(l, joined)
	r.leave = r.measureChange(l, compute(t, ms[1:], r.partitions, l))
	ms = slices.Clone(ms)
	ms[1].Weight *= 2
	r.double = r.measureChange(l, compute(t, ms, r.partitions, l))
	ms[1].Weight /= 4
	r.half = r.measureChange(l, compute(t, ms, r.partitions, l))

	r.lookup, r.allocs = timeLookup(l)
	return r
}

// measureChange returns the data moved by a membership change, divided by the minimum. It also updates
// r.share and r.zones with the balance and zone violations of the new layout.
func (r *row) measureChange(l, to *Layout) float64 {
	r.share = max(r.share, peakOverQuota(to, setSize))
	r.zones += zoneViolations(to)
	got, least := countMoved(l, to, setSize), leastMoved(l, to, setSize)
	if least == 0 {
		// The ratio is undefined, because no data had to move. Return 1, the best score, plus the number of
		// needless moves.
		return float64(1 + got)
	}
	return float64(got) / float64(least)
}

func timeLookup(l *Layout) (nanoseconds, allocs float64) {
	const rounds = 1 << 20
	hash, sum := uint64(1), uint64(0)
	start := time.Now()
	for range rounds {
		hash = hash*0x9e3779b97f4a7c15 + 1
		sum += uint64(l.Owners(l.Partition(hash))[0])
	}
	nanoseconds = float64(time.Since(start)) / rounds
	allocs = testing.AllocsPerRun(100, func() { sum += uint64(l.Owners(l.Partition(sum))[0]) })
	return nanoseconds, allocs
}

func (r *row) checkGoals(t *testing.T) {
	t.Helper()
	if r.share > 1.05 {
		t.Errorf("%d nodes: a node has %.3f of its share, goal 1.05", r.nodes, r.share)
	}
	if worst := max(r.join, r.leave, r.double, r.half); worst > 1.10 {
		t.Errorf("%d nodes: a change moves %.3f times the lower bound, goal 1.10", r.nodes, worst)
	}
	if r.zones > 0 || r.allocs > 0 {
		t.Errorf("%d nodes: %d zone violations, %g allocations, goal 0", r.nodes, r.zones, r.allocs)
	}
}

func BenchmarkCompute(b *testing.B) {
	for _, nodes := range tableSizes {
		all := members(nodes+1, 1, 1, 1)
		partitions := min(MaxPartitions, powerOfTwo(64*nodes))
		l := compute(b, all[:nodes], partitions, nil)
		b.Run(fmt.Sprintf("first/nodes=%d", nodes), func(b *testing.B) {
			for b.Loop() {
				compute(b, all[:nodes], partitions, nil)
			}
		})
		b.Run(fmt.Sprintf("join/nodes=%d", nodes), func(b *testing.B) {
			for b.Loop() {
				compute(b, all, partitions, l)
			}
		})
	}
}

func BenchmarkOwners(b *testing.B) {
	for _, nodes := range tableSizes {
		l := compute(b, members(nodes), min(MaxPartitions, powerOfTwo(64*nodes)), nil)
		b.Run(fmt.Sprintf("nodes=%d", nodes), func(b *testing.B) {
			b.ReportAllocs()
			hash, sum := uint64(1), uint64(0)
			for b.Loop() {
				hash = hash*0x9e3779b97f4a7c15 + 1
				sum += uint64(l.Owners(l.Partition(hash))[0])
			}
			_ = sum
		})
	}
}

func BenchmarkDecodeLayout(b *testing.B) {
	encoded := compute(b, members(1000), MaxPartitions, nil).Append(nil)
	for b.Loop() {
		if _, err := DecodeLayout(encoded); err != nil {
			b.Fatal(err)
		}
	}
}
