package storage

import (
	"math"
	"testing"

	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage/engine"
)

// A checkpoint saves a few Merkle trees with each commit. The trees for one commit must never exceed the
// engine's transaction size limit.
func TestPagesFit(t *testing.T) {
	full := new(merkle.Tree)
	for i := range full {
		full[i] = merkle.Leaf{Sum: math.MaxUint64, Count: math.MaxUint32}
	}
	largest := frozenTree{leaves: full}.pageOp(math.MaxUint64)
	for _, limit := range []int{engine.MinMaxBatch, 10 * engine.MinMaxBatch} {
		for _, batch := range []int{0, checkpointBytes, limit / 2, limit} {
			if size := pageBudget(batch, limit) + largest.Size(); size > limit-indexMarkBytes {
				t.Errorf("a batch of %d bytes gets %d bytes of pages, but the limit is %d", batch, size, limit)
			}
		}
	}
}
