package clienttest

import (
	"context"
	"errors"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/storage"
)

var _ admin.Indexes = (*buckets)(nil)

// listIndexes implements [storage.Options.Indexes].
func (b *buckets) listIndexes() (all []index.Definition, isKnown bool) {
	return b.Table().Indexes(), true
}

// CreateIndex implements [admin.Indexes].
func (b *buckets) CreateIndex(ctx context.Context, d index.Definition) (unheard []string, err error) {
	err = b.updateTable(func(t bucket.Table) (_ bucket.Table, err error) {
		if !t.Has(d.Bucket) {
			if t, err = t.Put(d.Bucket, bucket.Change{KeepPolicy: true, DefaultN: defaults.N}, self, b.now()); err != nil {
				return t, err
			}
		}
		return t.CreateIndex(d)
	})
	if err == nil && d.Unique {
		err = b.awaitUnique(ctx, d)
	}
	return nil, err
}

// DropIndex implements [admin.Indexes].
func (b *buckets) DropIndex(_ context.Context, name, indexName string) (unheard []string, err error) {
	return nil, b.updateTable(func(t bucket.Table) (bucket.Table, error) { return t.DropIndex(name, indexName) })
}

// DescribeIndexes implements [admin.Indexes].
func (b *buckets) DescribeIndexes(_ context.Context, name string) (list schema.IndexList, err error) {
	e, _ := b.Table().Get(name)
	list.Indexes = make([]schema.IndexStatus, len(e.Indexes()))
	for i, d := range e.Indexes() {
		status := schema.IndexStatus{Index: admin.DescribeIndex(d), Progress: b.measureBuild(d)}
		status.Ready = status.Progress == 1
		skipped, err := b.node.store.CountSkipped(d.ID)
		if err != nil {
			return list, err
		}
		for _, count := range skipped {
			status.Skipped += count
		}
		list.Indexes[i] = status
	}
	return list, nil
}

// measureBuild returns how much of an index the store has built, from 0 to 1.
func (b *buckets) measureBuild(d index.Definition) float64 {
	_, err := b.node.store.FindSecondary(d.ID)
	if building, ok := errors.AsType[*storage.SecondaryError](err); ok {
		return building.Progress
	}
	return 1
}
