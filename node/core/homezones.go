package core

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/tablesync/syncer"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// homeZones holds the zone that each partition prefers for its home. A preference only decides which replica is tried
// first, so nodes that disagree about it cause changes of home, but no wrong results.
type homeZones struct {
	resolved  atomic.Pointer[resolvedZones]
	suspended sync.Map // maps a [ring.Partition] to the time until which its preference is ignored
}

// resolvedZones is the result of [bucket.Table.ResolveHomeZones] for the table with the given digest.
type resolvedZones struct {
	table       uint64
	byPartition []bucket.HomePreference
}

// homeZoneSuspension is how long a partition ignores its preferred zone for a backup. It covers a change of home, and
// the backup command's longest pause between attempts.
const homeZoneSuspension = 15 * time.Second

// findHomePreference returns which replicas of a partition are tried first as its home. The node must know a layout.
func (c *Core) findHomePreference(p ring.Partition) bucket.HomePreference {
	preferred := c.resolveHomeZones()[p]
	if preferred.Zone != "" && c.homeZones.isSuspended(p) {
		return bucket.HomePreference{}
	}
	return preferred
}

// findPreferredHome returns the replica that is tried first as a partition's home, or 0 if the partition prefers no zone.
func (c *Core) findPreferredHome(partition uint16) kv.NodeID {
	preferred := c.findHomePreference(ring.Partition(partition))
	if preferred.Zone == "" {
		return 0
	}
	homes := quorum.Plan{View: c.views.Current(), Partition: ring.Partition(partition), N: preferred.N}.OrderHomes(preferred)
	if len(homes) == 0 {
		return 0
	}
	return homes[0]
}

// hashHomePreferences returns a number that changes whenever a result of [Core.findHomePreference] does.
func (c *Core) hashHomePreferences() uint64 {
	sum := c.Buckets().Digest()
	for key := range c.homeZones.suspended.Range {
		if p, ok := key.(ring.Partition); ok && c.homeZones.isSuspended(p) {
			sum += xxhash.Sum64([]byte{byte(p >> 8), byte(p)})
		}
	}
	return sum
}

func (c *Core) resolveHomeZones() []bucket.HomePreference {
	table, known := c.Buckets(), c.homeZones.resolved.Load()
	if known == nil || known.table != table.Digest() {
		l := c.views.Current().Newest()
		partitionOf := func(hash uint64) uint16 { return uint16(l.Partition(hash)) }
		known = &resolvedZones{table.Digest(), table.ResolveHomeZones(c.opts.Defaults.N, l.Partitions(), partitionOf)}
		c.homeZones.resolved.Store(known)
	}
	return known.byPartition
}

func (z *homeZones) isSuspended(p ring.Partition) bool {
	stored, _ := z.suspended.Load(p)
	until, ok := stored.(time.Time)
	return ok && time.Now().Before(until)
}

// suspend makes this node try a partition's replicas in layout order for a while.
func (z *homeZones) suspend(partition uint16) {
	z.suspended.Store(ring.Partition(partition), time.Now().Add(homeZoneSuspension))
}

// suspendHomeZones makes all live nodes ignore the preferred zones of the partitions for a while, so that this node becomes their
// home. It skips the partitions that already prefer this node.
func (c *Core) suspendHomeZones(ctx context.Context, partitions []uint16) {
	preferred := c.resolveHomeZones()
	partitions = slices.DeleteFunc(slices.Clone(partitions), func(p uint16) bool {
		return preferred[p].Zone == "" || c.findPreferredHome(p) == c.id
	})
	if len(partitions) == 0 {
		return
	}
	// A node that misses the request keeps the snapshot unsettled, and the next attempt sends it again.
	CallOthers(ctx, c, syncer.Timeout, func(ctx context.Context, id kv.NodeID) (struct{}, error) {
		return struct{}{}, c.client.SuspendHomeZones(ctx, id, partitions)
	})
	for _, p := range partitions {
		c.homeZones.suspend(p)
	}
}
