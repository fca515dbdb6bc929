package node

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
)

// bucketAt returns what a node knows of a bucket.
func bucketAt(n *Node, name string) bucket.Entry {
	e, _ := n.Buckets().Get(name)
	return e
}

// Two changes at once end alike on all nodes, and who was away learns them at its start.
func TestBucketsSpread(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	nodes := startCluster(t, 3)
	away := nodes[2].cfg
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
		t.Errorf("they know different things: %+v and %+v", a, b)
	}
	unheard, err := nodes[0].BucketAdmin().Put(ctx, "sessions", bucket.Change{Properties: bucket.Properties{TTL: time.Hour}})
	if err != nil || !slices.Equal(unheard, []string{"n3"}) {
		t.Errorf("with n3 away: unheard %v, %v", unheard, err)
	}
	away.Seeds = []string{nodes[0].gossip.Address()}
	back := startNode(t, away)
	waitReady(t, back)
	if got, want := loadBuckets(t, back), loadBuckets(t, nodes[0]); got.Digest() != want.Digest() {
		t.Errorf("the node that was away knows %v", got.Names())
	}
	unheard, err = back.BucketAdmin().Delete(ctx, "sessions", false)
	if e := bucketAt(nodes[1], "sessions"); err != nil || len(unheard) > 0 || !e.Deleted {
		t.Errorf("deleted: unheard %v, %v, the others know %+v", unheard, err, e)
	}
}

// loadTable decodes a table that all nodes share from the node's disk.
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
