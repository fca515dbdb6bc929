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
		if list.Indexes[i], err = b.describeIndex(d); err != nil {
			return list, err
		}
	}
	return list, nil
}

// describeIndex returns how much of an index the store has built, and how many keys it has skipped.
func (b *buckets) describeIndex(d index.Definition) (schema.IndexStatus, error) {
	status := schema.IndexStatus{Index: admin.DescribeIndex(d), Progress: 1}
	_, err := b.node.store.FindSecondary(d.ID)
	if building, ok := errors.AsType[*storage.SecondaryError](err); ok {
		status.Progress = building.Progress
	}
	status.Ready = status.Progress == 1
	skipped, err := b.node.store.CountSkipped(d.ID)
	for _, count := range skipped {
		status.Skipped += count
	}
	return status, err
}
