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

// QuotaSums adds up the nodes' reports for the buckets that have a quota. Unlike [Sum] it never extrapolates, because a few
// large values in the measured partitions would then make a half-empty bucket refuse writes. Instead, the partitions that no
// replica has measured keep the size that they had when they dropped out. The zero value is ready to use.
type QuotaSums struct {
	ranks   []int             // the result of rankReporters for the previous reports
	missing map[string]uint64 // by bucket, the bytes in the partitions that those reports left out
}

// Update returns the size of each bucket in previous, which holds the results of the last call, or 0 for a new quota. The other
// arguments are those of [Sum]. ok is false if no partition of some bucket was measured.
func (q *QuotaSums) Update(
	l *ring.Layout, asked []kv.NodeID, reports map[kv.NodeID]schema.NodeUsage, replicas func(bucket string) int, previous map[string]uint64,
) (sizes map[string]uint64, ok bool) {
	// A node with another layout has measured other partitions, some of which would count twice.
	reports = maps.Clone(reports)
	maps.DeleteFunc(reports, func(_ kv.NodeID, r schema.NodeUsage) bool { return r.Layout != l.Hash().String() })
	ranks, missing := rankReporters(l, asked, reports), make(map[string]uint64)
	isSameGap := slices.Equal(ranks, q.ranks)
	sizes, ok = make(map[string]uint64, len(previous)), true
	for name, before := range previous {
		var found uint64
		for _, r := range reports {
			found += r.Buckets[name].Bytes
		}
		first, end := bucket.PartitionRange(name, l.Partitions(), l.Partition)
		switch measured := countBelow(ranks[first:end], replicas(name)); {
		case measured == end-first:
		case measured == 0:
			missing[name], ok = before-min(before, found), false
		case isSameGap:
			missing[name] = q.missing[name]
		default:
			missing[name] = before - min(before, found)
		}
		sizes[name] = found + missing[name]
	}
	q.ranks, q.missing = ranks, missing
	return sizes, ok
}

// RestoreUncounted raises the size of each bucket that some node is still counting to its previous size. Otherwise a restart of
// all nodes would lift the quota of a full bucket until they have counted it again.
func RestoreUncounted(sizes, previous map[string]uint64, reports map[kv.NodeID]schema.NodeUsage) {
	for _, r := range reports {
		for name, u := range r.Buckets {
			if !u.Exact && previous[name] > sizes[name] {
				sizes[name] = previous[name]
			}
		}
	}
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
