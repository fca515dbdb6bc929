package ring

import (
	"math/bits"
	"slices"
)

// population holds the members to be placed, identified by their index in the layout and grouped by zone.
// Members with weight 0 are in no zone.
type population struct {
	partitions int
	weights    []uint32
	zoneOf     []int      // zone index of each member; -1 if its weight is 0
	zones      [][]uint16 // members of each zone, with zones ordered by name
}

func newPopulation(members []Member, partitions int) *population {
	pop := &population{
		partitions: partitions,
		weights:    make([]uint32, len(members)),
		zoneOf:     make([]int, len(members)),
	}
	var names []string
	for _, m := range members {
		if m.Weight > 0 {
			names = append(names, m.Zone)
		}
	}
	slices.Sort(names)
	names = slices.Compact(names)
	pop.zones = make([][]uint16, len(names))
	for i, m := range members {
		pop.weights[i], pop.zoneOf[i] = m.Weight, -1
		if m.Weight > 0 {
			z, _ := slices.BinarySearch(names, m.Zone)
			pop.zoneOf[i] = z
			pop.zones[z] = append(pop.zones[z], uint16(i))
		}
	}
	return pop
}

// zoneRule says how many of a partition's n replicas each zone may hold, so that replicas are spread as
// evenly as the zones' sizes allow. Zone z holds at least least[z] and at most most[z] replicas. extra is n
// minus the sum of the minimums.
//
// For example, with 4 replicas and 3 large zones, each zone holds 1 or 2, and extra is 1. If there are at
// least n zones, each holds 0 or 1.
type zoneRule struct {
	least, most []int
	extra       int
}

func (pop *population) zoneRuleFor(n int) zoneRule {
	s := zoneRule{least: make([]int, len(pop.zones)), most: make([]int, len(pop.zones))}
	for left := n; ; {
		s.extra = left
		for z, members := range pop.zones {
			s.least[z] = s.most[z]
			if s.most[z] < len(members) {
				s.most[z]++
				left--
			}
		}
		if left <= 0 {
			return s
		}
	}
}

// computeQuotas returns how many partitions each member should own at the replication factor n.
//
// These quotas are proportional to the members' weights, within two limits: a member owns a partition at most
// once, and each zone stays within the bounds of s. All quotas rise together until they reach a limit
// (water-filling). When rounding leaves partitions over, they go first to members that already own more than
// their rounded quota, so that little data moves.
func (pop *population) computeQuotas(n int, s zoneRule, load []int) []int {
	zoneQuota := pop.zoneQuotas(n, s, load)
	quota := make([]int, len(pop.weights))
	for z, members := range pop.zones {
		pop.shareInZone(quota, members, zoneQuota[z], load)
	}
	return quota
}

// zoneQuotas returns how many partition replicas each zone should hold in total, if every partition has n
// replicas.
func (pop *population) zoneQuotas(n int, s zoneRule, load []int) []int {
	at := func(level uint64, z int) int {
		sum := 0
		for _, m := range pop.zones[z] {
			sum += pop.loadAtLevel(level, m)
		}
		return min(max(sum, s.least[z]*pop.partitions), s.most[z]*pop.partitions)
	}
	total := func(level uint64) int {
		sum := 0
		for z := range pop.zones {
			sum += at(level, z)
		}
		return sum
	}
	level := pop.highestLevel(n*pop.partitions, total)
	quota, room, carried := make([]int, len(pop.zones)), make([]int, len(pop.zones)), make([]int, len(pop.zones))
	for z, members := range pop.zones {
		quota[z] = at(level, z)
		room[z] = at(level+1, z) - quota[z]
		for _, m := range members {
			carried[z] += load[m]
		}
	}
	distributeRemainder(n*pop.partitions, quota, room, carried)
	return quota
}

// shareInZone divides a zone's total number of partition replicas among its members, and stores each member's
// share in quota.
func (pop *population) shareInZone(quota []int, members []uint16, total int, load []int) {
	level := pop.highestLevel(total, func(level uint64) int {
		sum := 0
		for _, m := range members {
			sum += pop.loadAtLevel(level, m)
		}
		return sum
	})
	q, room, carried := make([]int, len(members)), make([]int, len(members)), make([]int, len(members))
	for i, m := range members {
		q[i] = pop.loadAtLevel(level, m)
		room[i] = pop.loadAtLevel(level+1, m) - q[i]
		carried[i] = load[m]
	}
	distributeRemainder(total, q, room, carried)
	for i, m := range members {
		quota[m] = q[i]
	}
}

// loadAtLevel returns how many partitions the member m owns if every unit of weight gets level partitions.
// The result is capped at the total number of partitions. level is a fixed-point number with 32 fractional
// bits, so that raising it by 1 adds at most one partition.
func (pop *population) loadAtLevel(level uint64, m uint16) int {
	hi, lo := bits.Mul64(uint64(pop.weights[m]), level)
	return int(min(hi<<32|lo>>32, uint64(pop.partitions)))
}

// highestLevel finds, by binary search, the largest number of partitions per unit of weight (level) at which
// the total load does not exceed limit. The function total computes that load, and must not decrease as the
// level rises. The search ends at the level where every member owns every partition.
func (pop *population) highestLevel(limit int, total func(level uint64) int) uint64 {
	low, top := uint64(0), uint64(pop.partitions)<<32
	for low < top {
		mid := low + (top-low+1)/2
		if total(mid) <= limit {
			low = mid
		} else {
			top = mid - 1
		}
	}
	return low
}

// distributeRemainder hands out the partitions that are left over after rounding the fair shares down, until
// the shares in quota add up to total. Entry i gets at most room[i] more. Entries that currently own more
// than their share (carried[i]) come first, so that little data moves.
func distributeRemainder(total int, quota, room, carried []int) {
	left := total
	for _, q := range quota {
		left -= q
	}
	give := func(i, most int) {
		g := max(0, min(left, most, room[i]))
		quota[i] += g
		room[i] -= g
		left -= g
	}
	for i := range quota {
		give(i, carried[i]-quota[i])
	}
	for i := range quota {
		give(i, room[i])
	}
}
