package node

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// After n of a bucket was raised, all values come to as many owners, items too, and then
// reads go by the new n alone.
func TestMigration(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	const keys, size = 100, 4
	nodes := make([]*Node, size)
	seeds := make([]string, 0, len(nodes))
	for i := range nodes {
		cfg := configOf(t, i, len(nodes), seeds)
		cfg.Repairs.OldWrites = 100 * time.Millisecond
		nodes[i] = startNode(t, cfg)
		seeds = append(seeds, nodes[i].gossip.Address())
	}
	for _, n := range nodes {
		waitReady(t, n)
	}
	for i := range keys {
		for _, b := range []string{"carts", "other"} {
			url := fmt.Sprintf("%s/kv/%s/k%d", nodes[i%size].ClientURL(), b, i)
			if res := request(t, http.MethodPut, url, nil, strings.NewReader("milk")); res.status != http.StatusNoContent {
				t.Fatalf("put: %d %s", res.status, res.body)
			}
		}
	}
	set := request(t, http.MethodPost, nodes[0].ClientURL()+"/set/carts/ann", nil, strings.NewReader(`{"add": ["milk", "tea"]}`))
	if set.status != http.StatusOK {
		t.Fatalf("%+v", set)
	}
	if _, err := nodes[0].BucketAdmin().Put(ctx, "carts", bucket.Change{Properties: bucket.Properties{N: size}}); err != nil {
		t.Fatal(err)
	}
	if e := bucketAt(nodes[1], "carts"); len(e.Widths.All()) != 2 {
		t.Errorf("reads count among %v", e.Widths.All())
	}
	await(t, "all values have the new n", func() bool {
		for _, n := range nodes {
			if len(n.Buckets().Mixed()) > 0 {
				return false
			}
		}
		return true
	})
	held := map[string]int{}
	for _, n := range nodes {
		for p := range n.Views().Current().Partitions() {
			err := n.Store().ScanPartition(uint16(p), func(key kv.Key, r kv.Record) error {
				held[key.Bucket]++
				if key.Bucket == "carts" && r.NMax != size {
					t.Errorf("%v has n=%d at %s", key, r.NMax, n.cfg.Name)
				}
				return nil
			})
			if err != nil {
				t.Fatal(err)
			}
		}
	}
	if least := size * (keys + 2); held["carts"] < least || held["other"] != 3*keys {
		t.Errorf("held are %v, want %d of carts at least", held, least)
	}
}
