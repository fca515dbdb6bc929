package core

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/bucket/migration"
	"github.com/starling-kv/starling/internal/bucket/smalln"
	"github.com/starling-kv/starling/internal/bucket/smalln/tracker"
	"github.com/starling-kv/starling/internal/index/unique"
	"github.com/starling-kv/starling/internal/reap/pledge"
	"github.com/starling-kv/starling/internal/reap/pledge/keeper"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

func (c *Core) openPledges() (err error) {
	c.pledges, err = keeper.Open(keeper.Config{
		Self: c.id, Node: protocolAdapter{c}, Store: c.store, Ledger: c.ledger, DefaultN: c.opts.Defaults.N, Log: c.world.Log,
		Table: metadataEntry{c.metadata(), metadataPledges}, State: metadataEntry{c.metadata(), metadataRefused},
		OnRelease: func() { c.repairs.quarantine.Wake() }, HasHiddenRecords: c.isCopyingInBulk,
	})
	return err
}

// Pledges returns the members' pledges as far as this node knows them.
func (c *Core) Pledges() pledge.Table { return c.pledges.Table() }

// hasPledged implements [coordinator.Config.HasPledged].
func (c *Core) hasPledged(id kv.NodeID, bucket string, p ring.Partition) bool {
	return c.Pledges().Get(id).Excluded.Has(bucket, uint16(p))
}

func (c *Core) openSmallN() (err error) {
	c.smallN, err = tracker.Open(tracker.Config{
		Self: c.id, Node: protocolAdapter{c}, Store: c.store, DefaultN: c.opts.Defaults.N, Now: c.world.Now, Log: c.world.Log,
		Table: metadataEntry{c.metadata(), metadataSmallN}, Mark: metadataEntry{c.metadata(), metadataSmallNStart},
	})
	return err
}

// fetchSmallN fetches a member's reports of keys with a smaller n. A node that is a member at its first start has founded the cluster.
// It needs none, because no write can have relied on a report that a member has never received.
func (c *Core) fetchSmallN(ctx context.Context, from kv.NodeID) error {
	if _, isMember := c.views.Current().Member(c.id); isMember && c.store.Starts() <= 1 && !c.opts.Emptied {
		return nil
	}
	return c.smallN.SyncWith(ctx, from)
}

// ListSmallerN returns, in ascending order, each n that some keys may have although their bucket's n is larger.
func (c *Core) ListSmallerN() []int { return c.smallN.CollectFactors().All() }

// connectProtocols completes the protocols that need the peer client.
func (c *Core) connectProtocols() {
	c.pledges.Connect(c.replica, c.client)
	c.migrator = migration.New(migration.Config{
		Self: c.id, Node: protocolAdapter{c}, Store: c.store, Replica: c.replica, Buckets: newBucketAdmin(c).Syncer,
		DefaultN: c.opts.Defaults.N, OldWrites: c.opts.Repairs.OldWrites, Log: c.world.Log,
		ReviewReplicas: c.linkSetup.ReviewReplicas,
	})
	c.uniqueIndexes = unique.NewCreator(uniqueAdapter{protocolAdapter{c}}, c.world.Log)
}

// protocolAdapter implements [broadcast.Cluster], [keeper.Node], [tracker.Node] and [migration.Node]. It looks up each part of
// the core on use, because some parts exist only after Connect.
type protocolAdapter struct{ *Core }

func (a protocolAdapter) OtherNodes() []ring.Member { return a.otherNodes() }

func (a protocolAdapter) Alive(id kv.NodeID) bool { return a.discovery.Alive(id) }

func (a protocolAdapter) View() ring.View { return a.views.Current() }

func (a protocolAdapter) PendingView() ring.View { return a.pendingLayouts.PendingView() }

func (a protocolAdapter) IsGone(id kv.NodeID) bool { return a.pendingLayouts.IsGone(id) }

func (a protocolAdapter) RoundTripAcross() time.Duration { return a.coordinator.RoundTripAcross() }

func (a protocolAdapter) AwaitCommits(ctx context.Context) error { return a.replica.Sync(ctx) }

func (a protocolAdapter) FetchHomeEpochs(ctx context.Context, source kv.NodeID, partitions []uint16) error {
	return a.fetchHomeEpochs(ctx, source, partitions)
}

func (a protocolAdapter) HasFallbackRecords(ctx context.Context, at kv.NodeID, name string) (bool, error) {
	if a.OldestRelease() < release.V09 {
		return false, nil
	}
	return a.client.HasFallbackRecords(ctx, at, name)
}

func (a protocolAdapter) SyncSmallN(
	ctx context.Context, to kv.NodeID, m tablesync.Message[smalln.Table],
) (tablesync.Message[smalln.Table], error) {
	return a.client.SyncSmallN(ctx, to, m)
}

// listHolders implements [replica.Config.ListHolders]. It leaves out an owner only if no request can write the bucket's keys to it,
// and it has pledged that it holds no older ones.
func (c *Core) listHolders(v ring.View, name string, p ring.Partition) []kv.NodeID {
	owners := v.Owners(p, kv.MaxN)
	e, _ := c.Buckets().Get(name)
	if !e.HasHomes && !e.ReplicasOnly {
		return owners
	}
	n := slices.Max(append(e.Factors.All(), e.NOrDefault(c.opts.Defaults.N)))
	return slices.DeleteFunc(slices.Clone(owners), func(id kv.NodeID) bool { return !v.Owns(id, p, n) && c.hasPledged(id, name, p) })
}
