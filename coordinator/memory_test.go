package coordinator

import (
	"context"
	"errors"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

// fakeHeapBytes is the heap limit of the nodes of a world. Procedures may use half of it.
const fakeHeapBytes = 224 << 20

func TestCommitBeyondMemoryIsRefused(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		w.procedure = func(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
			ops := make([]Op, 150_000) // within the limit of 16 MiB
			for i := range ops {
				ops[i] = set(field(strconv.Itoa(i)), "v")
			}
			return []byte("done"), tx.Mutate(ctx, ops, ReadSet{})
		}
		_, err := w.nodes[0].Coordinator.Run(context.Background(), Procedure{Key: cart})
		if e, _ := errors.AsType[*kv.Error](err); e == nil || e.Code != kv.CodeTooLarge || e.Outcome != kv.NotApplied {
			t.Fatalf("got %v, want too_large and not_applied", err)
		}
		mustMutate(t, w.nodes[1], set(field("next"), "x"))
		if n, err := w.nodes[2].Count(context.Background(), Options{}, cart, kv.ItemHash); err != nil || n != 1 {
			t.Errorf("the hash has %d fields, want 1 (%v)", n, err)
		}
	})
}

// All procedures begin together, and none can finish unless others give up their memory.
func TestProceduresTakeTurnsWithMemory(t *testing.T) {
	runWorld(t, 1, func(w *world) {
		const procedures, steps, stepBytes = 6, 5, 20 << 20
		w.hasHomes = true
		w.setDefaultN(1)
		var used atomic.Int64
		w.procedure = func(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
			for range steps {
				if err := tx.ReserveMemory(stepBytes); err != nil {
					return nil, err
				}
				defer used.Add(-stepBytes)
				if total := used.Add(stepBytes); total > fakeHeapBytes/2 {
					t.Errorf("the procedures use %d MiB", total>>20)
				}
				_ = sleepCtx(ctx, 10*time.Millisecond)
			}
			tx.Replies = [][]byte{[]byte("done")}
			return tx.Replies[0], tx.Mutate(ctx, []Op{set(field(strconv.FormatUint(tx.Random(), 10)), "v")}, ReadSet{})
		}
		var clients sync.WaitGroup
		for i := range procedures {
			clients.Go(func() {
				key := kv.Key{Bucket: cart.Bucket, Name: strconv.Itoa(i)}
				if _, err := w.nodes[0].Coordinator.Run(context.Background(), Procedure{Key: key}); err != nil {
					t.Errorf("procedure %d: %v", i, err)
				}
				if n, err := w.nodes[0].Count(context.Background(), Options{}, key, kv.ItemHash); err != nil || n != 1 {
					t.Errorf("procedure %d was applied %d times (%v)", i, n, err)
				}
			})
		}
		clients.Wait()
	})
}
