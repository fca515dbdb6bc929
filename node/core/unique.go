package core

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// uniqueWait is how long a request waits for a unique index. It leaves time to respond before clients give up.
const uniqueWait = 5 * time.Second

// createUniqueIndex returns nil once the index is verified. It drops an index that has duplicates.
func (b bucketAdmin) createUniqueIndex(ctx context.Context, d index.Definition) (unreached []string, err error) {
	e, _ := b.Buckets().Get(d.Bucket)
	if _, missing := e.FindIndex(d.Name); missing != nil && e.HasHomes {
		if err := b.migrator.CheckMembers(ctx, d.Bucket); err != nil {
			return nil, fmt.Errorf("%w: all members must take part in creating a unique index, but %w", bucket.ErrRefused, err)
		}
	}
	unreached, err = b.updateTable(ctx, func(t bucket.Table) (next bucket.Table, err error) {
		if next, err = t.CreateIndex(d); err == nil {
			e, _ := next.Get(d.Bucket)
			d, err = e.FindIndex(d.Name)
		}
		return next, err
	})
	if err != nil {
		return nil, err
	}
	wait, cancel := context.WithTimeout(ctx, uniqueWait)
	defer cancel()
	err = b.uniqueIndexes.Await(wait, d)
	if e, ok := errors.AsType[*kv.Error](err); ok && e.Code == kv.CodeTaken {
		if _, failed := b.DropIndex(ctx, d.Bucket, d.Name); failed != nil && !errors.Is(failed, bucket.ErrNoIndex) {
			return nil, failed
		}
	}
	return unreached, err
}

// uniqueAdapter implements [unique.Node].
type uniqueAdapter struct{ protocolAdapter }

func (a uniqueAdapter) AdvanceIndex(ctx context.Context, d index.Definition, to index.Stage) error {
	_, err := newBucketAdmin(a.Core).updateTable(ctx, func(t bucket.Table) (bucket.Table, error) { return t.AdvanceIndex(d, to), nil })
	return err
}

func (a uniqueAdapter) MeasureBuild(ctx context.Context, d index.Definition) (progress float64, skipped uint64, err error) {
	list, err := newBucketAdmin(a.Core).DescribeIndexes(ctx, d.Bucket)
	i := slices.IndexFunc(list.Indexes, func(s schema.IndexStatus) bool { return s.Name == d.Name })
	if err != nil || i < 0 {
		return 0, 0, err
	}
	if len(list.Unheard) > 0 {
		return 0, 0, fmt.Errorf("member %s does not respond; start or remove it", list.Unheard[0])
	}
	return list.Indexes[i].Progress, list.Indexes[i].Skipped, nil
}

func (a uniqueAdapter) InformMembers(ctx context.Context, name string) error {
	return a.migrator.CheckMembers(ctx, name)
}

func (a uniqueAdapter) ListNames(ctx context.Context, member kv.NodeID, req message.ListRequest) (message.ListReply, error) {
	if a.IsGone(member) {
		return message.ListReply{}, nil
	}
	return a.client.Names(ctx, member, req)
}

func (a uniqueAdapter) List(ctx context.Context, l coordinator.List) (coordinator.ListResult, error) {
	return a.coordinator.List(ctx, l)
}

func (a uniqueAdapter) Get(ctx context.Context, g coordinator.Get) (coordinator.GetResult, error) {
	return a.coordinator.Get(ctx, g)
}

func (a uniqueAdapter) SendBatch(ctx context.Context, b atomicbatch.Batch) ([]coordinator.GetResult, error) {
	return atomicbatch.Sender{Coordinator: a.coordinator}.Send(ctx, b)
}
