package clienttest

import (
	"context"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/kv"
)

// keyStore serves imports. It sends their reads and writes through the interceptor.
type keyStore struct {
	wholekey.Store

	requests *interceptor
}

func (s keyStore) Get(ctx context.Context, g coordinator.Get) (coordinator.GetResult, error) {
	return s.requests.Get(ctx, g)
}

func (s keyStore) Query(ctx context.Context, q coordinator.Query) (coordinator.QueryResult, error) {
	return s.requests.Query(ctx, q)
}

func (s keyStore) Put(ctx context.Context, p coordinator.Put) (coordinator.PutResult, error) {
	return s.requests.Put(ctx, p)
}

func (s keyStore) Mutate(ctx context.Context, m coordinator.Mutation) (coordinator.MutationResult, error) {
	return s.requests.Mutate(ctx, m)
}

func (s keyStore) KindsOf(ctx context.Context, o coordinator.Options, key kv.Key) ([]kv.ItemKind, error) {
	s.requests.lowerQuorums(key, &o)
	return s.Store.KindsOf(ctx, o, key)
}
