package clienttest

import (
	"context"
	"errors"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
)

// awaitUnique returns nil once the unique index with the name of d is verified. It drops an index that has duplicates.
func (b *buckets) awaitUnique(ctx context.Context, d index.Definition) error {
	e, _ := b.Table().Get(d.Bucket)
	d, err := e.FindIndex(d.Name) // only the stored definition has an ID
	if err == nil {
		err = b.node.uniqueIndexes.Await(ctx, d)
	}
	if failed, ok := errors.AsType[*kv.Error](err); ok && failed.Code == kv.CodeTaken {
		_, _ = b.DropIndex(ctx, d.Bucket, d.Name) // fails only if another request has dropped it
	}
	return err
}

// uniqueNode presents the single node as the cluster in which unique indexes are created. It implements [unique.Node].
type uniqueNode struct {
	singleMember

	buckets *buckets
}

func (uniqueNode) ID() kv.NodeID { return self }

func (u uniqueNode) Buckets() bucket.Table { return u.buckets.Table() }

func (u uniqueNode) AdvanceIndex(_ context.Context, d index.Definition, to index.Stage) error {
	return u.buckets.updateTable(func(t bucket.Table) (bucket.Table, error) { return t.AdvanceIndex(d, to), nil })
}

func (u uniqueNode) MeasureBuild(_ context.Context, d index.Definition) (progress float64, skipped uint64, err error) {
	status, err := u.buckets.describeIndex(d)
	return status.Progress, status.Skipped, err
}

func (uniqueNode) InformMembers(context.Context, string) error { return nil }

func (u uniqueNode) ListNames(ctx context.Context, member kv.NodeID, req message.ListRequest) (message.ListReply, error) {
	return u.buckets.node.peers.Names(ctx, member, req)
}

func (u uniqueNode) List(ctx context.Context, l coordinator.List) (coordinator.ListResult, error) {
	return u.buckets.node.coordinator.List(ctx, l)
}

func (u uniqueNode) Get(ctx context.Context, g coordinator.Get) (coordinator.GetResult, error) {
	return u.buckets.node.coordinator.Get(ctx, g)
}

func (u uniqueNode) SendBatch(ctx context.Context, b atomicbatch.Batch) ([]coordinator.GetResult, error) {
	return atomicbatch.Sender{Coordinator: u.buckets.node.coordinator}.Send(ctx, b)
}
