package core

import (
	"cmp"
	"context"

	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// watchAdapter reaches the nodes for the watchers at this node. It implements [watch.Nodes].
type watchAdapter struct{ *Core }

// Members implements [watch.Nodes].
func (w watchAdapter) Members() []kv.NodeID {
	members := w.pendingLayouts.Ahead().Members()
	ids := make([]kv.NodeID, len(members))
	for i, m := range members {
		ids[i] = m.ID
	}
	return ids
}

// Partitions implements [watch.Nodes].
func (w watchAdapter) Partitions() int { return w.views.Current().Partitions() }

// Partition implements [watch.Nodes].
func (w watchAdapter) Partition(key kv.Key) uint16 { return uint16(w.PartitionOf(key)) }

// Owners implements [watch.Nodes].
func (w watchAdapter) Owners(bucket string, partition uint16) []kv.NodeID {
	properties, _ := w.lookUpBucket(bucket) // one that is not known has the defaults
	return w.views.Current().Owners(ring.Partition(partition), cmp.Or(properties.N, w.opts.Defaults.N, 3))
}

// News implements [watch.Nodes].
func (w watchAdapter) News(ctx context.Context, to kv.NodeID, req watch.NewsRequest) (watch.NewsReply, error) {
	if to == w.id {
		return w.watches.News(ctx, req)
	}
	return w.client.News(ctx, to, req)
}

// Scan implements [watch.Nodes].
func (w watchAdapter) Scan(ctx context.Context, to kv.NodeID, req watch.ScanRequest) (watch.ScanReply, error) {
	if to == w.id {
		return w.watches.Scan(ctx, req)
	}
	return w.client.Scan(ctx, to, req)
}

// CanWatch returns nil once all members can tell what changes.
func (c *Core) CanWatch(ctx context.Context) error {
	supported := c.schemaCapability(kv.SchemaTimes, "watchers")
	supported.enable = c.store.Watched
	return c.requireCapability(ctx, supported)
}

// Watch has take called with what changes in a bucket: see [watch.Watches.Follow].
func (c *Core) Watch(ctx context.Context, q watch.Query, from watch.Cursor, deliver func([]*watch.Event, watch.Cursor) error) error {
	if err := c.CanWatch(ctx); err != nil {
		return err
	}
	return c.watches.Follow(ctx, q, from, deliver)
}
