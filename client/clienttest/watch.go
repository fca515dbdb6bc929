package clienttest

import (
	"context"

	"github.com/starling-kv/starling/internal/watch"
	"github.com/starling-kv/starling/kv"
)

// watchNodes presents the single node as the cluster that watches read from. It implements [watch.Nodes].
type watchNodes struct {
	singleMember

	node *node
}

func (watchNodes) Members() []kv.NodeID              { return []kv.NodeID{self} }
func (w watchNodes) Partitions() int                 { return w.view.Partitions() }
func (w watchNodes) Partition(key kv.Key) uint16     { return uint16(w.view.Partition(key.Hash())) }
func (watchNodes) Owners(string, uint16) []kv.NodeID { return []kv.NodeID{self} }

func (w watchNodes) News(ctx context.Context, _ kv.NodeID, req watch.NewsRequest) (watch.NewsReply, error) {
	return w.node.watches.News(ctx, req)
}

func (w watchNodes) Scan(ctx context.Context, _ kv.NodeID, req watch.ScanRequest) (watch.ScanReply, error) {
	return w.node.watches.Scan(ctx, req)
}

// CanWatch implements [api.Watch].
func (*node) CanWatch(context.Context) error { return nil }

// Watch implements [api.Watch].
func (n *node) Watch(ctx context.Context, q watch.Query, from watch.Cursor, take func([]*watch.Event, watch.Cursor) error) error {
	return n.watches.Follow(ctx, q, from, take)
}
