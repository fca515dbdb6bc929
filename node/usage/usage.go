// Package usage estimates how many keys and bytes each bucket holds.
//
// Every partition is assigned to one of its replicas, so that each key counts once. Each node measures its
// partitions with a [Meter], and [Sum] adds up the nodes' reports. Nodes do this only on request, and
// periodically for the buckets that have a quota. Writes pay nothing.
//
// A node measures a bucket in two steps. It first counts the key names: in the key index or, if the bucket
// has too many, in a fraction of the Merkle leaves. It then reads a random sample of these keys, to learn how
// many are not deleted and how large they are. A small bucket is read completely, and its figures are exact.
package usage

import (
	"context"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
)

// AssignPartitions returns the partitions that the node self measures, given the nodes that take part. A
// partition goes to the first of its owners that takes part.
func AssignPartitions(l *ring.Layout, nodes []kv.NodeID, self kv.NodeID) []bool {
	assigned := make([]bool, l.Partitions())
	for p := range assigned {
		owners := l.Owners(ring.Partition(p))
		rank := findFirst(owners, nodes)
		assigned[p] = rank >= 0 && owners[rank] == self
	}
	return assigned
}

// findFirst returns the index of the first owner that is among nodes, or -1.
func findFirst(owners, nodes []kv.NodeID) int {
	return slices.IndexFunc(owners, func(id kv.NodeID) bool { return slices.Contains(nodes, id) })
}

// Sum adds up the nodes' reports, and returns the usage by bucket name. The partitions were divided among the
// nodes in asked, and replicas returns the replication factor of a bucket. If no replica of some partitions
// has reported, Sum extrapolates from the others.
func Sum(
	l *ring.Layout, asked []kv.NodeID, reports map[kv.NodeID]schema.NodeUsage, replicas func(bucket string) int,
) map[string]schema.Usage {
	ranks := make([]int, l.Partitions()) // for each partition, the index of the owner that has measured it
	for p := range ranks {
		owners := l.Owners(ring.Partition(p))
		if ranks[p] = findFirst(owners, asked); ranks[p] < 0 || reports[owners[ranks[p]]].Layout == "" {
			ranks[p] = math.MaxInt
		}
	}
	total, sameLayout := make(map[string]schema.Usage), true
	for _, report := range reports {
		sameLayout = sameLayout && report.Layout == l.Hash().String()
		for name, u := range report.Buckets {
			sum, seen := total[name]
			sum.Exact = sum.Exact || !seen
			total[name] = addUsage(sum, u)
		}
	}
	for name, u := range total {
		first, end := bucket.PartitionRange(name, l.Partitions(), l.Partition)
		measured := countBelow(ranks[first:end], replicas(name))
		u.Exact = u.Exact && sameLayout && measured == end-first
		if measured > 0 {
			u = scaleUsage(u, float64(end-first)/float64(measured))
		}
		total[name] = u
	}
	return total
}

func countBelow(values []int, limit int) (count int) {
	for _, v := range values {
		if v < limit {
			count++
		}
	}
	return count
}

func addUsage(a, b schema.Usage) schema.Usage {
	return schema.Usage{
		Keys: a.Keys + b.Keys, Bytes: a.Bytes + b.Bytes, Exact: a.Exact && b.Exact,
		Expiring: a.Expiring + b.Expiring, TotalTTL: a.TotalTTL + b.TotalTTL,
	}
}

func scaleUsage(u schema.Usage, factor float64) schema.Usage {
	for _, n := range []*uint64{&u.Keys, &u.Bytes, &u.Expiring, &u.TotalTTL} {
		*n = uint64(math.Round(float64(*n) * factor))
	}
	return u
}

const (
	// A measurement is reused for reuseFactor times as long as it took, up to maxReuse. A small store is
	// therefore always up to date, and polling a large one takes little processor time.
	reuseFactor = 50
	maxReuse    = 10 * time.Second
	// maxQuotaReuse replaces maxReuse for the measurements by which quotas are enforced.
	maxQuotaReuse = 4 * time.Second
)

// Meter measures the buckets in one node's store, and caches the result. It is safe for concurrent use.
type Meter struct {
	store    *storage.Store
	clock    *kv.Clock
	isLWW    func(bucket string) bool
	hasQuota func(bucket string) bool
	limits   limits

	turn       chan struct{} // a lock for the fields below, for which a caller can stop waiting
	partitions []bool
	only       []string
	result     map[string]schema.Usage
	expiry     time.Time
	tallies    map[collectionID]tally
}

// NewMeter returns a meter for a store. isLWW reports whether a bucket's policy is last write wins. If hasQuota
// is true for a bucket, its size includes the attributes of its values.
func NewMeter(store *storage.Store, clock *kv.Clock, isLWW, hasQuota func(bucket string) bool) *Meter {
	return &Meter{store: store, clock: clock, isLWW: isLWW, hasQuota: hasQuota, limits: defaultLimits, turn: make(chan struct{}, 1)}
}

// ListBuckets returns the sorted names of the buckets that have records in the store, including tombstones.
func (m *Meter) ListBuckets() ([]string, error) {
	names, _, err := (&survey{Meter: m}).listBuckets()
	return names, err
}

// Measure returns the usage of the buckets that have keys in the given partitions. The caller must not modify
// the result.
//
// ctx limits only the wait for another caller's measurement. A measurement that has begun continues until
// stop is closed, so that a retry finds its result even if the disk is too slow for one request.
func (m *Meter) Measure(ctx context.Context, stop <-chan struct{}, partitions []bool) (map[string]schema.Usage, error) {
	return m.measureCached(ctx, &survey{Meter: m, assigned: partitions, stop: stop}, maxReuse)
}

// MeasureQuotas is like [Meter.Measure], but measures only the buckets that have a quota in t. A meter caches one result, so
// each of the two methods should have a meter of its own.
func (m *Meter) MeasureQuotas(
	ctx context.Context, stop <-chan struct{}, partitions []bool, t bucket.Table,
) (map[string]schema.Usage, error) {
	only := slices.AppendSeq([]string{}, maps.Keys(ListQuotas(t)))
	slices.Sort(only)
	return m.measureCached(ctx, &survey{Meter: m, assigned: partitions, only: only, stop: stop}, maxQuotaReuse)
}

func (m *Meter) measureCached(ctx context.Context, s *survey, maxAge time.Duration) (map[string]schema.Usage, error) {
	select {
	case m.turn <- struct{}{}:
		defer func() { <-m.turn }()
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
	begun := time.Now()
	if begun.Before(m.expiry) && slices.Equal(s.assigned, m.partitions) && slices.Equal(s.only, m.only) {
		return m.result, nil
	}
	if begun.Sub(m.expiry) > maxTallyAge {
		m.tallies = nil
	}
	s.now, s.visited = m.clock.Now(), make(map[collectionID]tally)
	result, err := s.measureBuckets()
	if err != nil {
		return nil, err
	}
	m.tallies = s.visited
	m.partitions, m.only, m.result, m.expiry = s.assigned, s.only, result, time.Now().Add(min(reuseFactor*time.Since(begun), maxAge))
	return result, nil
}
