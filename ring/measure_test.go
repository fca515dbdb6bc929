package ring

import (
	"fmt"
	"slices"
	"testing"

	"github.com/starling-kv/starling/internal/base/splitmix"
	"github.com/starling-kv/starling/kv"
)

var testCluster = ClusterID{0: 0xc1, 15: 0x05}

// member returns the i-th test member, whose id looks random.
func member(i int, zone string, weight uint32) Member {
	return Member{
		ID:      kv.NodeID(splitmix.Hash(uint64(i))),
		Name:    fmt.Sprintf("node-%d", i),
		Address: fmt.Sprintf("10.0.0.1:%d", i+1),
		Zone:    zone,
		Weight:  weight,
	}
}

// members returns n members of equal weight, spread over zones in proportion to shares. Without shares, the
// members have no zone.
func members(n int, shares ...int) []Member {
	zones := make([]string, 0, 20)
	for z, share := range shares {
		zones = append(zones, slices.Repeat([]string{fmt.Sprintf("zone-%d", z)}, share)...)
	}
	if len(zones) == 0 {
		zones = []string{""}
	}
	ms := make([]Member, n)
	for i := range ms {
		ms[i] = member(i, zones[i*7%len(zones)], 100)
	}
	return ms
}

func compute(tb testing.TB, ms []Member, partitions int, prev *Layout) *Layout {
	tb.Helper()
	version := uint64(1)
	if prev != nil {
		version = prev.Version() + 1
	}
	l, err := Compute(testCluster, version, ms, partitions, prev)
	if err != nil {
		tb.Fatal(err)
	}
	return l
}

// first returns the first n owners of p, or all owners if there are fewer.
func first(l *Layout, p, n int) []kv.NodeID {
	return l.Owners(Partition(p))[:min(n, l.Width())]
}

// loads returns, for each member, the number of partitions in which it is among the first n owners.
func loads(l *Layout, n int) map[kv.NodeID]int {
	count := make([]int, len(l.members))
	for row := range slices.Chunk(l.slots, l.width) {
		for _, m := range row[:min(n, l.width)] {
			count[m]++
		}
	}
	sum := make(map[kv.NodeID]int)
	for i, m := range l.members {
		if m.Weight > 0 {
			sum[m.ID] = count[i]
		}
	}
	return sum
}

// quotasOf returns each member's fair share of the partitions in l, at replication factor n. Where a share
// must be rounded, it is rounded toward what the member owned in the previous layout, "was".
func quotasOf(l, was *Layout, n int) map[kv.NodeID]int {
	load := make([]int, len(l.members))
	carried := loads(was, n)
	for i, m := range l.members {
		load[i] = carried[m.ID]
	}
	n = min(n, l.width)
	pop := newPopulation(l.members, l.partitions)
	quota := make(map[kv.NodeID]int)
	for i, q := range pop.computeQuotas(n, pop.zoneRuleFor(n), load) {
		quota[l.members[i].ID] = q
	}
	return quota
}

// peakOverMean returns the ratio of the largest load to the mean load.
func peakOverMean(l *Layout, n int) float64 {
	most, sum := 0, 0
	for _, load := range loads(l, n) {
		most, sum = max(most, load), sum+load
	}
	return float64(most) * float64(countOwners(l.members)) / float64(sum)
}

// peakOverQuota returns the largest ratio of a member's load to its quota, the fair share that weights and
// zones allow.
func peakOverQuota(l *Layout, n int) float64 {
	worst := 0.0
	quota := quotasOf(l, l, n)
	for id, load := range loads(l, n) {
		worst = max(worst, float64(load)/float64(quota[id]))
	}
	return worst
}

// countMoved returns the number of partition replicas that must be copied when the layout changes, at
// replication factor n.
func countMoved(from, to *Layout, n int) int {
	sum := 0
	for p := range to.Partitions() {
		for _, id := range first(to, p, n) {
			if !slices.Contains(first(from, p, n), id) {
				sum++
			}
		}
	}
	return sum
}

// leastMoved returns a lower bound on the number of partition replicas that must be copied to change from one
// layout to the other. Each member must receive at least its new fair share minus what it already has.
// Spreading replicas over zones may require more copies.
func leastMoved(from, to *Layout, n int) int {
	sum := 0
	before := loads(from, n)
	for id, quota := range quotasOf(to, from, n) {
		sum += max(0, quota-before[id])
	}
	return sum
}

// zoneViolations counts the prefixes of partition owner lists that are spread unevenly over zones. A prefix
// is uneven if one zone supplies at least two more owners than another zone that still has unused members. In
// a prefix with no more owners than there are zones, that means two owners share a zone.
func zoneViolations(l *Layout) int {
	number, zone := make(map[string]int), make(map[kv.NodeID]int)
	var size []int // number of members in each zone
	for _, m := range l.Members() {
		if m.Weight == 0 {
			continue
		}
		if _, ok := number[m.Zone]; !ok {
			number[m.Zone] = len(size)
			size = append(size, 0)
		}
		zone[m.ID] = number[m.Zone]
		size[zone[m.ID]]++
	}
	bad := 0
	for p := range l.Partitions() {
		seen, most := make([]int, len(size)), 0
		for _, id := range l.Owners(Partition(p)) {
			seen[zone[id]]++
			most = max(most, seen[zone[id]])
			for z := range seen {
				if seen[z] < size[z] && seen[z] < most-1 {
					bad++
				}
			}
		}
	}
	return bad
}
