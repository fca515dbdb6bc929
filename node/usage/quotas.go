package usage

import (
	"time"

	"github.com/starling-kv/starling/internal/bucket"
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

const (
	// MinPause is the shortest time between two measurements of the buckets that have a quota.
	MinPause = 500 * time.Millisecond
	// MaxPause is the longest such time.
	MaxPause = time.Minute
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
