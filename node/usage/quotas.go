package usage

import (
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/ring"
)

// ListQuotas returns the quota of each bucket that has one.
func ListQuotas(t bucket.Table) map[string]uint64 {
	quotas := make(map[string]uint64)
	for name, e := range t.All() {
		if e.Quota != 0 {
			quotas[name] = e.Quota
		}
	}
	return quotas
}

// A Measurement holds the members' reports.
type Measurement struct {
	Layout   *ring.Layout
	Asked    []kv.NodeID // the members among which the partitions were divided
	Reports  map[kv.NodeID]schema.NodeUsage
	Replicas func(bucket string) int // returns the replication factor of a bucket
	Time     time.Time
}

// KnownSizes holds, for each bucket that has a quota, the last known size of each of its partitions, in their order.
//
// Unlike [Sum], a quota never extrapolates, because a few large values in the measured partitions would then make a half-empty
// bucket refuse writes. A partition without a reachable replica keeps the latest size that any reporting node has seen instead.
type KnownSizes map[string]schema.PartitionSizes

// Update returns the sizes after a measurement, for the buckets in totals. It does not modify k. The value in totals is used
// only if k lacks the bucket, as after an upgrade. ok is false if no partition of some bucket was measured.
func (k KnownSizes) Update(m Measurement, totals map[string]uint64) (next KnownSizes, ok bool) {
	// A node with another layout has measured other partitions.
	reports := maps.Clone(m.Reports)
	maps.DeleteFunc(reports, func(_ kv.NodeID, r schema.NodeUsage) bool { return r.Layout != m.Layout.Hash().String() })
	ranks := rankReporters(m.Layout, m.Asked, reports)
	next, ok = make(KnownSizes, len(totals)), true
	for name, total := range totals {
		first, end := bucket.PartitionRange(name, m.Layout.Partitions(), m.Layout.Partition)
		sizes := k.recallSizes(name, first, end, total, m.Reports)
		measured := make(map[kv.NodeID][]*schema.PartitionSize)
		for p, replicas := first, m.Replicas(name); p < end; p++ {
			if ranks[p] < replicas {
				id := m.Layout.Owners(ring.Partition(p))[ranks[p]]
				sizes[p-first].Bytes, sizes[p-first].Measured = 0, m.Time.UnixMilli()
				measured[id] = append(measured[id], &sizes[p-first])
			}
		}
		for id, share := range measured {
			applyReport(share, reports[id].Buckets[name].Bytes, reports[id].Partitions[name])
		}
		next[name], ok = sizes, ok && len(measured) > 0
	}
	return next, ok
}

// recallSizes returns the latest size of each partition in [first, end) that this node or a reporting one remembers.
func (k KnownSizes) recallSizes(name string, first, end int, total uint64, reports map[kv.NodeID]schema.NodeUsage) schema.PartitionSizes {
	sizes := make(schema.PartitionSizes, end-first)
	for i := range sizes {
		sizes[i] = schema.PartitionSize{Partition: uint16(first + i), Bytes: divideEvenly(total, len(sizes), i)}
	}
	if len(k[name]) == len(sizes) {
		copy(sizes, k[name])
	}
	for _, r := range reports {
		for _, s := range r.LastKnown[name] {
			if i := int(s.Partition) - first; i >= 0 && i < len(sizes) && s.Measured > sizes[i].Measured {
				sizes[i] = s
			}
		}
	}
	return sizes
}

// applyReport sets the sizes of the partitions that one node has measured, which are in ascending order. Release 0.6 reports
// only their total.
func applyReport(share []*schema.PartitionSize, total uint64, reported schema.PartitionSizes) {
	if len(reported) == 0 {
		for i, s := range share {
			s.Bytes = divideEvenly(total, len(share), i)
		}
	}
	compare := func(s *schema.PartitionSize, p uint16) int { return int(s.Partition) - int(p) }
	for _, s := range reported {
		if i, found := slices.BinarySearchFunc(share, s.Partition, compare); found {
			share[i].Bytes = s.Bytes
		}
	}
}

// divideEvenly returns part i of n. The parts add up to total.
func divideEvenly(total uint64, n, i int) uint64 { return (total + uint64(i)) / uint64(n) }

// SumBuckets returns the size of each bucket.
func (k KnownSizes) SumBuckets() map[string]uint64 {
	totals := make(map[string]uint64, len(k))
	for name, sizes := range k {
		var total uint64
		for _, s := range sizes {
			total += s.Bytes
		}
		totals[name] = total
	}
	return totals
}

// ListChanged returns the buckets that only one of k and old has, or whose sizes differ in some partition.
func (k KnownSizes) ListChanged(old KnownSizes) (names []string) {
	for name, sizes := range k {
		if !slices.EqualFunc(sizes, old[name], func(a, b schema.PartitionSize) bool { return a.Bytes == b.Bytes }) {
			names = append(names, name)
		}
	}
	for name := range old {
		if _, found := k[name]; !found {
			names = append(names, name)
		}
	}
	return names
}

const (
	// MinPause is the shortest time between two measurements of the buckets that have a quota.
	MinPause = 500 * time.Millisecond
	// MaxPause is the longest such time.
	MaxPause = time.Minute
	// IdlePause is the shortest such time while the sizes stay the same, on a node that sees no write to these buckets.
	IdlePause = 3 * time.Second
	// Every node queries all members, so a large cluster pauses for pausePerMember each, up to maxClusterPause.
	pausePerMember, maxClusterPause = 100 * time.Millisecond, 3 * time.Second
	// maxGrowth is a generous estimate of the bytes per second by which a bucket can grow, for each member.
	maxGrowth = 256 << 20
)

// ChoosePause returns how long the next measurement can wait: until some bucket could reach its quota at full speed. The pause
// at most doubles, because the first measurements may include nodes that do not know a new quota yet.
func ChoosePause(quotas, sizes map[string]uint64, members int, previous time.Duration) time.Duration {
	seconds := min(2*previous, MaxPause).Seconds()
	for name, quota := range quotas {
		seconds = min(seconds, float64(quota-min(quota, sizes[name]))/maxGrowth/float64(max(members, 1)))
	}
	return max(time.Duration(seconds*float64(time.Second)), MinPause, min(time.Duration(members)*pausePerMember, maxClusterPause))
}
