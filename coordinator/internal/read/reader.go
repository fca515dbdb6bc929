package read

import (
	"context"
	"sync"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// Reader reads keys and their items from a quorum of replicas. It is safe for concurrent use.
type Reader struct {
	pool *fanout.Pool

	readAtHome   HomeReader
	queues       peerQueues
	retries      retryChecks
	valueReaders sync.Pool
	collectors   sync.Pool // idle *collector values, for reuse by later reads
}

// HomeReader reads a key's own record, and the requested items, at the key's home: the replica that orders
// its writes.
type HomeReader func(ctx context.Context, pl quorum.Plan, key kv.Key, items *message.ItemQuery) (Result, error)

// NewReader returns a reader that calls readAtHome for the reads that a quorum cannot serve.
func NewReader(pool *fanout.Pool, readAtHome HomeReader) *Reader {
	return &Reader{pool: pool, readAtHome: readAtHome}
}
