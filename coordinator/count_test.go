package coordinator

import (
	"context"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Count returns the right number of collection items, whether the replicas hold the same items or different
// ones.
func TestCountOfItems(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		ctx := context.Background()
		count := func(want uint64) {
			t.Helper()
			for _, n := range w.nodes {
				if got, err := n.Count(ctx, Options{}, cart, kv.ItemSet); err != nil || got != want {
					t.Errorf("%s counts %d, %v, want %d", n.name(), got, err, want)
				}
			}
		}
		count(0)
		for i := range 5 {
			mustMutate(t, w.nodes[i%3], set(item(strconv.Itoa(i)), "x"))
		}
		mustMutate(t, w.nodes[0], remove(item("1")))
		mustMutate(t, w.nodes[0], set(Item{Kind: kv.ItemHash, Name: "f"}, "x"))
		w.sleep(time.Second) // let the writes reach all replicas
		count(4)
		for _, down := range w.nodes {
			down.setFault(nodeFault{refused: true})
			other := w.nodes[0]
			if down == other {
				other = w.nodes[1]
			}
			mustMutate(t, other, set(item(down.name()), "x"))
			down.setFault(nodeFault{})
		}
		w.sleep(time.Second)
		count(7)
		mustMutate(t, w.nodes[0], set(item("last"), "x"))
		count(8)
	})
}

// After a key has expired, Count includes only the collection items that were added later.
func TestCountAfterExpiry(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		ctx := context.Background()
		mustMutate(t, w.nodes[0], set(item("a"), "x"), set(item("b"), "x"))
		if _, err := w.nodes[0].Expire(ctx, Mutation{Key: cart}, time.Minute); err != nil {
			t.Fatal(err)
		}
		for _, want := range []uint64{2, 0, 1} {
			if got, err := w.nodes[1].Count(ctx, Options{}, cart, kv.ItemSet); err != nil || got != want {
				t.Errorf("%d, %v, want %d", got, err, want)
			}
			w.sleep(2 * time.Minute)
			if want == 0 {
				mustMutate(t, w.nodes[2], set(item("c"), "x"))
			}
		}
	})
}
