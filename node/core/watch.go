package core

import (
	"cmp"
	"context"
	"time"

	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// watchAdapter lets this node's change watchers reach all members. It implements [watch.Nodes].
type watchAdapter struct{ *Core }

// Members returns the ids of all members and joining nodes.
func (w watchAdapter) Members() []kv.NodeID {
	return broadcast.MemberIDs(w.pendingLayouts.PendingView())
}

// Partitions returns the number of partitions in the cluster.
func (w watchAdapter) Partitions() int { return w.views.Current().Partitions() }

// Partition returns the partition of a key.
func (w watchAdapter) Partition(key kv.Key) uint16 { return uint16(w.PartitionOf(key)) }

// PartitionRange returns the partitions in which a bucket can have keys.
func (w watchAdapter) PartitionRange(name string) (first, end int) {
	view := w.views.Current()
	return bucket.PartitionRange(name, view.Partitions(), view.Partition)
}

// Owners returns the replicas of a partition, by the bucket's replication factor.
func (w watchAdapter) Owners(bucket string, partition uint16) []kv.NodeID {
	properties, _ := w.lookUpBucket(bucket) // an unknown bucket has the default properties
	return w.views.Current().Owners(ring.Partition(partition), cmp.Or(properties.N, w.opts.Defaults.N, 3))
}

// SettledLayout returns the digest of the ring layout, or 0 if another layout is active or proposed too. It is
// always 0 on a non-member, because a rebalancing does not wait until such a node has learned of it.
func (w watchAdapter) SettledLayout() uint64 {
	view := w.pendingLayouts.PendingView()
	if _, member := view.Member(w.id); !member || len(view.Active()) != 1 {
		return 0
	}
	return view.Digest()
}

// Retention implements [watch.Nodes].
func (w watchAdapter) Retention(bucket string) time.Duration {
	properties, _ := w.lookUpBucket(bucket) // an unknown bucket has the default properties
	tombstones, expired := w.opts.Repairs.Reap.Retention()
	return min(cmp.Or(properties.ReapAfter, tombstones), expired)
}

// Changes asks a member for its recent changes. A request to this node bypasses the network.
func (w watchAdapter) Changes(ctx context.Context, to kv.NodeID, req watch.ChangesRequest) (watch.ChangesReply, error) {
	if to == w.id {
		return w.watches.Changes(ctx, req)
	}
	return w.client.News(ctx, to, req)
}

// Scan asks a member to search its stored records for changes. A request to this node bypasses the network.
func (w watchAdapter) Scan(ctx context.Context, to kv.NodeID, req watch.ScanRequest) (watch.ScanReply, error) {
	if to == w.id {
		return w.watches.Scan(ctx, req)
	}
	return w.client.Scan(ctx, to, req)
}

// CanWatch enables the change feed of this node, and returns an error if its store cannot record that.
func (c *Core) CanWatch(context.Context) error {
	if err := c.store.EnableWatch(); err != nil {
		return &kv.Error{
			Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
			Message: "this node could not enable its change feed, so use another node: " + err.Error(),
		}
	}
	return nil
}

// Watch calls deliver with the changes in a bucket, starting after the given cursor. See [watch.Hub.Follow].
func (c *Core) Watch(ctx context.Context, q watch.Query, from watch.Cursor, deliver func([]*watch.Event, watch.Cursor) error) error {
	if err := c.CanWatch(ctx); err != nil {
		return err
	}
	return c.watches.Follow(ctx, q, from, deliver)
}

// FollowKeys reports the names of a bucket's changed keys. See [watch.Hub.FollowKeys].
func (c *Core) FollowKeys(ctx context.Context, bucket string, observer watch.KeyObserver) {
	c.watches.FollowKeys(ctx, bucket, observer)
}
