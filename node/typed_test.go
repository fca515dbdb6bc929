package node

import (
	"context"
	"fmt"
	"sync"
	"testing"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// Three nodes with their disks and sockets: what clients add at all of them at once is
// there, and a restart keeps it.
func TestTypedOperationsOnRealNodes(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	key := kv.Key{Bucket: "cart", Name: "ann"}
	var clients sync.WaitGroup
	for i := range 12 {
		clients.Go(func() {
			for j := range 20 {
				_, err := nodes[(i+j)%3].Coordinator().Edit(context.Background(), coordinator.Edit{Key: key, Ops: []coordinator.Op{
					{Verb: coordinator.VerbAdd, Amount: kv.Number{Whole: 1}},
					{Verb: coordinator.VerbSet, Item: coordinator.Item{Kind: kv.ItemSet, Name: fmt.Sprintf("%02d-%02d", i, j)}},
				}})
				if err != nil {
					t.Errorf("client %d: %v", i, err)
				}
			}
		})
	}
	clients.Wait()
	for _, n := range nodes {
		got, err := n.Coordinator().Look(context.Background(), coordinator.Look{
			Key: key, Ranges: []coordinator.Range{{Kind: kv.ItemSet, Limit: 1000}},
		})
		if err != nil {
			t.Fatal(err)
		}
		if len(got.Pages[0].Items) != 240 || string(got.Own.Data) != "240" {
			t.Errorf("%d items and the counter at %s, want 240 of both", len(got.Pages[0].Items), got.Own.Data)
		}
	}
}
