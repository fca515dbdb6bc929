package node

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// bucketAt returns a bucket's properties as the given node knows them.
func bucketAt(n *Node, name string) bucket.Entry {
	e, _ := n.Buckets().Get(name)
	return e
}

// Concurrent changes of a bucket converge on all nodes, and a node that was down receives them when it
// starts.
func TestBucketChangesConverge(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	nodes := startCluster(t, 3)
	stopped := nodes[2].cfg
	if err := nodes[2].Close(); err != nil {
		t.Fatal(err)
	}
	var changing sync.WaitGroup
	for i, n := range nodes[:2] {
		changing.Go(func() {
			c := bucket.Change{Properties: bucket.Properties{N: 4 + i}, Policy: bucket.Policy(i)}
			if _, err := n.BucketAdmin().Put(ctx, "carts", c); err != nil && !errors.Is(err, bucket.ErrPolicy) {
				t.Error(err)
			}
		})
	}
	changing.Wait()
	if a, b := loadBuckets(t, nodes[0]), loadBuckets(t, nodes[1]); a.Digest() != b.Digest() || len(a.Names()) != 1 {
		t.Errorf("the bucket tables differ: %+v and %+v", a, b)
	}
	unreached, err := nodes[0].BucketAdmin().Put(ctx, "sessions", bucket.Change{Properties: bucket.Properties{TTL: time.Hour}})
	if err != nil || !slices.Equal(unreached, []string{"n3"}) {
		t.Errorf("Put with n3 down: missed %v, error %v; want n3 missed", unreached, err)
	}
	stopped.Seeds = []string{nodes[0].gossip.Address()}
	back := startNode(t, stopped)
	waitReady(t, back)
	if got, want := loadBuckets(t, back), loadBuckets(t, nodes[0]); got.Digest() != want.Digest() {
		t.Errorf("the restarted node has the buckets %v", got.Names())
	}
	waitFor(t, "all replicas, which the check for keys needs", func() bool { return back.Coordinator().CheckEmpty(ctx, "sessions") == nil })
	unreached, err = back.BucketAdmin().Delete(ctx, "sessions", false)
	if e := bucketAt(nodes[1], "sessions"); err != nil || len(unreached) > 0 || !e.Deleted {
		t.Errorf("Delete: missed %v, error %v, entry on another node %+v", unreached, err, e)
	}
}

// loadTable reads a cluster-wide table, such as the bucket settings, from the node's disk and decodes it.
func loadTable[T any](t *testing.T, n *Node, name string, decode func([]byte) (T, error)) T {
	t.Helper()
	stored, err := n.Store().GetMeta(name)
	if err != nil {
		t.Fatal(err)
	}
	table, err := decode(stored)
	if err != nil {
		t.Fatal(err)
	}
	return table
}

func loadBuckets(t *testing.T, n *Node) bucket.Table {
	t.Helper()
	return loadTable(t, n, "buckets", bucket.Decode)
}

// After a bucket's replication factor is raised, all its values and collection items are copied to that many
// replicas. Reads then use only the new factor.
func TestMigration(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	const keys, size = 100, 4
	nodes := make([]*Node, size)
	seeds := make([]string, 0, len(nodes))
	for i := range nodes {
		cfg := testConfig(t, i, len(nodes), seeds)
		cfg.Repairs.OldWrites = 100 * time.Millisecond
		nodes[i] = startNode(t, cfg)
		seeds = append(seeds, nodes[i].gossip.Address())
	}
	for _, n := range nodes {
		waitReady(t, n)
	}
	for i := range keys {
		for _, b := range []string{"carts", "other"} {
			url := fmt.Sprintf("%s/v1/kv/%s/k%d", nodes[i%size].ClientURL(), b, i)
			if res := doRequest(t, http.MethodPut, url, nil, strings.NewReader("milk")); res.status != http.StatusNoContent {
				t.Fatalf("put: %d %s", res.status, res.body)
			}
		}
	}
	set := doRequest(t, http.MethodPost, nodes[0].ClientURL()+"/v1/set/carts/ann", nil, strings.NewReader(`{"add": ["milk", "tea"]}`))
	if set.status != http.StatusOK {
		t.Fatalf("%+v", set)
	}
	if _, err := nodes[0].BucketAdmin().Put(ctx, "carts", bucket.Change{Properties: bucket.Properties{N: size}}); err != nil {
		t.Fatal(err)
	}
	if e := bucketAt(nodes[1], "carts"); len(e.Factors.All()) != 2 {
		t.Errorf("reads use the replication factors %v, want the old and the new one", e.Factors.All())
	}
	waitFor(t, "all values have the new n", func() bool {
		for _, n := range nodes {
			if len(n.Buckets().Migrating()) > 0 {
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
		t.Errorf("record counts are %v, want at least %d in carts", held, least)
	}
}
