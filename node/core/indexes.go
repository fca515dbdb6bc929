package core

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/peer"
	"github.com/starling-kv/starling/node/storage"
)

var _ admin.Indexes = bucketAdmin{}

// listIndexes implements [storage.Options.Indexes].
func (c *Core) listIndexes() (all []index.Definition, isKnown bool) {
	if !c.hasBuckets.Load() {
		return nil, false
	}
	return c.Buckets().Indexes(), true
}

// CreateIndex implements [admin.Indexes]. Only a unique index needs coordination, because a replica does not count for a query
// until it has built the index.
func (b bucketAdmin) CreateIndex(ctx context.Context, d index.Definition) (unreached []string, err error) {
	if b.OldestRelease() < release.V09 {
		return nil, fmt.Errorf("%w: indexes need release %v on every node; finish the upgrade, and start or remove the members that are down",
			bucket.ErrRefused, release.V09)
	}
	if d.Unique {
		return b.createUniqueIndex(ctx, d)
	}
	return b.updateTable(ctx, func(t bucket.Table) (_ bucket.Table, err error) {
		switch e, _ := t.Get(d.Bucket); {
		case t.Has(d.Bucket):
		case e.IsReserved(d.Bucket) || kv.HasSlots(d.Bucket): // the defaults do not suit these
			return t, fmt.Errorf("%w: create it first, with %s",
				bucket.ErrRefused, shell.Command("starling bucket set %s --policy lww --home", d.Bucket))
		default: // backups list only the buckets that have properties
			if t, err = t.Put(d.Bucket, bucket.Change{KeepPolicy: true, DefaultN: b.opts.Defaults.N}, b.id, b.world.Now()); err != nil {
				return t, err
			}
		}
		return t.CreateIndex(d)
	})
}

// DropIndex implements [admin.Indexes].
func (b bucketAdmin) DropIndex(ctx context.Context, name, indexName string) (unreached []string, err error) {
	return b.updateTable(ctx, func(t bucket.Table) (bucket.Table, error) { return t.DropIndex(name, indexName) })
}

// indexBuildsTimeout limits a request for the state of another node's indexes.
const indexBuildsTimeout = 3 * time.Second

// DescribeIndexes implements [admin.Indexes].
func (b bucketAdmin) DescribeIndexes(ctx context.Context, name string) (schema.IndexList, error) {
	out := schema.IndexList{Indexes: []schema.IndexStatus{}}
	e, _ := b.Buckets().Get(name)
	if err := b.checkJoined(); err != nil || len(e.Indexes()) == 0 {
		return out, err
	}
	own, err := b.listIndexBuilds(name)
	if err != nil {
		return out, err
	}
	nodes := [][]peer.IndexBuild{own}
	fetch := func(ctx context.Context, id kv.NodeID) ([]peer.IndexBuild, error) {
		return b.client.FetchIndexBuilds(ctx, id, name)
	}
	for _, r := range broadcast.CallOthers(ctx, protocolAdapter{b.Core}, indexBuildsTimeout, fetch) {
		switch _, isMember := b.views.Current().Member(r.From.ID); {
		case !isMember:
		case r.Err != nil:
			out.Unheard = append(out.Unheard, r.From.Name)
		default:
			nodes = append(nodes, r.Value)
		}
	}
	for _, d := range e.Indexes() {
		status := combineIndexBuilds(d, nodes)
		status.Ready = status.Ready && (!d.Unique || e.StageOf(d.ID) == index.Verified)
		out.Indexes = append(out.Indexes, status)
	}
	slices.Sort(out.Unheard)
	return out, nil
}

// combineIndexBuilds returns the progress of the slowest node. It counts the skipped keys of each partition once.
func combineIndexBuilds(d index.Definition, nodes [][]peer.IndexBuild) schema.IndexStatus {
	status, skipped := schema.IndexStatus{Index: admin.DescribeIndex(d), Progress: 1}, make(map[uint16]uint64)
	for _, builds := range nodes {
		var build peer.IndexBuild // the node may not know the index yet
		if i := slices.IndexFunc(builds, func(b peer.IndexBuild) bool { return b.ID == d.ID }); i >= 0 {
			build = builds[i]
		}
		status.Progress = min(status.Progress, build.Progress)
		for partition, count := range build.Skipped {
			skipped[partition] = max(skipped[partition], count)
		}
	}
	for _, count := range skipped {
		status.Skipped += count
	}
	status.Ready = status.Progress == 1
	return status
}

// listIndexBuilds returns the state of a bucket's indexes on this node.
func (c *Core) listIndexBuilds(name string) (all []peer.IndexBuild, err error) {
	e, _ := c.Buckets().Get(name)
	for _, d := range e.Indexes() {
		build := peer.IndexBuild{ID: d.ID, Progress: 1}
		_, err := c.store.FindSecondary(d.ID)
		if building, ok := errors.AsType[*storage.SecondaryError](err); ok {
			build.Progress = building.Progress
		}
		if build.Skipped, err = c.store.CountSkipped(d.ID); err != nil {
			return nil, err
		}
		all = append(all, build)
	}
	return all, nil
}
