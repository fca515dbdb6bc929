package node

import (
	"context"
	"errors"
	"maps"
	"net/http"
	"runtime/metrics"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/procfs"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/redis/monitor"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/usage"
	"github.com/starling-kv/starling/node/usage/totals"
	"github.com/starling-kv/starling/ring"
)

// measureTimeout limits the wait for another node's measurement of its buckets.
const measureTimeout = 8 * time.Second

// usageService estimates the keys and bytes in each bucket. It implements [admin.Usage].
type usageService struct {
	*Node

	meter  *usage.Meter
	totals *totals.Tracker
	last   *atomic.Pointer[quotaSizes]
	// savedAt is the time of the latest size that the node had saved before it started, in Unix milliseconds. It stands for the time
	// at which the node stopped.
	savedAt int64
	// measureNow asks trackQuotas for a measurement, and hasMeasured is closed once it has made one on such a request.
	measureNow, hasMeasured chan struct{}
}

// quotaSizes is the result of a measurement for quotas.
type quotaSizes struct {
	known  usage.KnownSizes
	source *usage.Measurement // nil if the sizes come from the store
}

func newUsageService(n *Node) usageService {
	tracker := totals.NewTracker(n.Store(), func() time.Time { return n.Clock().Now().Time() }, n.Buckets, n.running.Done())
	n.ObserveCommits(tracker)
	u := usageService{
		Node: n, meter: n.newMeter(), totals: tracker, last: new(atomic.Pointer[quotaSizes]),
		measureNow: make(chan struct{}), hasMeasured: make(chan struct{}),
	}
	if err := errors.Join(tracker.Load(), u.loadKnownSizes()); err != nil {
		n.log.Warn("could not read the saved sizes of the buckets that have a quota; counting them again", zap.Error(err))
	}
	u.savedAt = u.last.Load().known.FindLatest()
	return u
}

func (n *Node) newMeter() *usage.Meter {
	return usage.NewMeter(n.Store(), n.Clock(), func(name string) bool {
		e, ok := n.Buckets().Get(name)
		return ok && e.Policy() == bucket.LWW
	})
}

// dataLayout returns the oldest layout in use. During a rebalancing, only its owners have all the data.
func (u usageService) dataLayout() (*ring.Layout, error) {
	roots := u.Views().Current().Roots()
	if len(roots) == 0 {
		return nil, httpd.NotReady("this node has no layout yet: wait until it has joined a cluster, or try another node")
	}
	return roots[0], nil
}

// MeasureNode measures this node's share of the partitions, if they are divided among q.Nodes.
func (u usageService) MeasureNode(ctx context.Context, q admin.UsageQuery) (schema.NodeUsage, error) {
	layout, err := u.dataLayout()
	if err != nil {
		return schema.NodeUsage{}, err
	}
	if !u.Registered() || u.Tracker().Stats().OutOfSync > 0 {
		return schema.NodeUsage{}, errCatchingUp
	}
	var assigned []bool
	if slices.Contains(q.Nodes, u.ID()) {
		assigned = usage.AssignPartitions(layout, q.Nodes, u.ID())
	}
	out := schema.NodeUsage{Layout: layout.Hash().String()}
	if len(q.Nodes) == 0 {
		if err := u.reportLag(&out); err != nil {
			return schema.NodeUsage{}, err
		}
	}
	if out.Buckets, out.Partitions, err = u.totals.Measure(ctx, assigned); err != nil || assigned == nil {
		return out, err
	}
	out.LastKnown = maps.Clone(u.last.Load().known)
	absent := len(layout.Members()) - len(q.Nodes)
	// A partition's last reachable replica may be stale, so the sizes are needed from one absent node fewer.
	maps.DeleteFunc(out.LastKnown, func(name string, _ schema.PartitionSizes) bool { return absent < max(u.countReplicas(name)-1, 1) })
	var sampled map[string]schema.Usage
	if !q.OnlyQuotas {
		sampled, err = u.meter.Measure(ctx, u.running.Done(), assigned, slices.Sorted(maps.Keys(out.Buckets)))
	}
	maps.DeleteFunc(out.Buckets, func(_ string, found schema.Usage) bool { return found == schema.Usage{Exact: true} })
	maps.Copy(out.Buckets, sampled)
	return out, err
}

var errCatchingUp = httpd.NotReady("it is catching up, and may lack keys")

// reportLag adds what this node knows about missed writes to its report.
func (u usageService) reportLag(out *schema.NodeUsage) error {
	stats := u.RepairStats()
	if stats.HintCounts == nil {
		return errCatchingUp
	}
	out.Hints, out.Uncompared = stats.HintCounts, make(map[kv.NodeID]int64)
	for id, lost := range stats.Contact.Uncompared {
		if out.Uncompared[id] = lost.UnixMilli(); lost.IsZero() {
			out.Uncompared[id] = u.savedAt
		}
	}
	return nil
}

// MeasureCluster returns the usage of each bucket, and why some members did not contribute to it. A bucket that has a quota gets
// the size by which that quota is enforced.
func (u usageService) MeasureCluster(ctx context.Context) (buckets map[string]schema.Usage, silent map[string]string, err error) {
	m, silent, err := u.measureMembers(ctx, false)
	if err != nil {
		return nil, nil, err
	}
	buckets = usage.Sum(m)
	known, _ := u.updateKnownSizes(m)
	for name, bytes := range known.SumBuckets() {
		if found, isFound := buckets[name]; isFound || bytes > 0 {
			found.Bytes = bytes
			buckets[name] = found
		}
	}
	return buckets, silent, nil
}

// measureMembers collects the members' reports. The map silent says why a member has sent none.
func (u usageService) measureMembers(ctx context.Context, onlyQuotas bool) (m usage.Measurement, silent map[string]string, err error) {
	layout, err := u.dataLayout()
	if err != nil {
		return m, nil, err
	}
	// First find the members that are able to measure, so that they can take over the partitions of the others.
	silent, m = make(map[string]string), usage.Measurement{Layout: layout, Replicas: u.countReplicas, Time: time.Now()}
	probe := func(kv.NodeID) admin.UsageQuery { return admin.UsageQuery{OnlyQuotas: onlyQuotas} }
	m.Lag, m.Asked, m.Lagging = usage.AssessLag(u.gatherUsage(ctx, layout, probe, statusTimeout, silent))
	m.Reports = u.gatherUsage(ctx, layout, func(id kv.NodeID) admin.UsageQuery {
		if slices.Contains(m.Lagging, id) { // it can still be the best or only replica of some data
			return admin.UsageQuery{Nodes: []kv.NodeID{id}, OnlyQuotas: onlyQuotas}
		}
		return admin.UsageQuery{Nodes: m.Asked, OnlyQuotas: onlyQuotas}
	}, measureTimeout, silent)
	return m, silent, nil
}

func (u usageService) countReplicas(name string) int {
	e, _ := u.Buckets().Get(name)
	return e.NOrDefault(u.cfg.Defaults.N)
}

// countKeys returns the figures of each bucket that the Redis command INFO shows.
func (u usageService) countKeys(ctx context.Context) (map[string]monitor.KeyCount, error) {
	buckets, _, err := u.MeasureCluster(ctx)
	counts := make(map[string]monitor.KeyCount, len(buckets))
	for name, b := range buckets {
		counts[name] = monitor.KeyCount{Keys: b.Keys, Expiring: b.Expiring, AverageTTL: b.TotalTTL / max(b.Expiring, 1) * 1000}
	}
	return counts, err
}

func formatUsageTarget(q admin.UsageQuery) string {
	ids := make([]string, len(q.Nodes))
	for i, id := range q.Nodes {
		ids[i] = id.String()
	}
	target := "/usage?nodes=" + strings.Join(ids, ",")
	if q.OnlyQuotas {
		target += "&quotas=true"
	}
	return target
}

// gatherUsage calls MeasureNode on the members of a layout concurrently, and returns their reports. It skips
// the members in silent, and adds those that fail.
func (u usageService) gatherUsage(
	ctx context.Context, layout *ring.Layout, query func(kv.NodeID) admin.UsageQuery, timeout time.Duration, silent map[string]string,
) map[kv.NodeID]schema.NodeUsage {
	isWanted := func(id kv.NodeID) bool {
		m, member := layout.Member(id)
		return member && silent[m.Name] == ""
	}
	peers := slices.DeleteFunc(slices.Clone(layout.Members()), func(m ring.Member) bool {
		return m.ID == u.ID() || !isWanted(m.ID) || m.IsPlaceholder() || u.PendingLayouts().IsGone(m.ID)
	})
	others := make(chan []core.Reply[schema.NodeUsage])
	go func() {
		others <- broadcast.CallMembers(peers, func(id kv.NodeID) (report schema.NodeUsage, err error) {
			if !u.tcp.Connected(id) && !u.gossip.Alive(id) { // a returning node has its connections before gossip agrees
				return report, broadcast.ErrNodeDown
			}
			ctx, cancel := u.WithTimeoutFor(ctx, id, timeout)
			defer cancel()
			err = u.callAdminAPI(ctx, id, http.MethodGet, formatUsageTarget(query(id)), &report)
			return report, err
		})
	}()
	own := core.Reply[schema.NodeUsage]{From: ring.Member{ID: u.ID(), Name: u.cfg.Name}}
	own.Value, own.Err = u.MeasureNode(ctx, query(u.ID()))
	reports := make(map[kv.NodeID]schema.NodeUsage)
	for _, reply := range append(<-others, own) {
		switch {
		case !isWanted(reply.From.ID):
		case reply.Err == nil:
			reports[reply.From.ID] = reply.Value
		case errors.Is(reply.Err, context.DeadlineExceeded):
			silent[reply.From.Name] = "it did not respond within " + timeout.String()
		default:
			silent[reply.From.Name] = reply.Err.Error()
		}
	}
	return reports
}

// measureResources returns the disk space, memory and client connections that the node uses.
func (n *Node) measureResources() *schema.Resources {
	out := &schema.Resources{DiskUsed: datadir.DiskUsed(n.cfg.Dir), Memory: measureMemory(), HTTPConnections: n.api.ClientConnections()}
	if _, total, err := datadir.DiskSpace(n.cfg.Dir); err == nil {
		out.DiskTotal = total
	}
	if n.redis != nil {
		out.RedisConnections = n.redis.OpenConnections()
	}
	return out
}

// measureMemory returns the resident memory of the process. It excludes mapped files, which the kernel can
// evict. Without Linux's /proc, it returns the memory that the Go runtime holds.
func measureMemory() uint64 {
	if self, err := procfs.Self(); err == nil {
		if statm, err := self.Statm(); err == nil && statm.Resident > statm.Shared {
			return statm.ResidentBytes() - statm.SHRBytes()
		}
	}
	held := []metrics.Sample{{Name: "/memory/classes/total:bytes"}, {Name: "/memory/classes/heap/released:bytes"}}
	metrics.Read(held)
	return held[0].Value.Uint64() - held[1].Value.Uint64()
}
