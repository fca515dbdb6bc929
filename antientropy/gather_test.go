package antientropy

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

// writeToFallback creates a write of k that exists only on the fallback node by, and returns its record.
func (c *cluster) writeToFallback(k kv.Key, by *node, n uint8) kv.Record {
	owners := c.ownersOf(k, n)
	r := owners[0].write(k, n, nil)
	by.storeFallback(owners[0].id, k, r)
	owners[0].mu.Lock()
	defer owners[0].mu.Unlock()
	owners[0].set(k, kv.Record{NMax: n}) // remove the write from the replica, so that only the fallback node has it
	return r
}

// fallbackFor returns a node that is not a replica of k.
func (c *cluster) fallbackFor(k kv.Key) *node {
	owners := c.ownersOf(k, 3)
	return c.nodes[slices.IndexFunc(c.nodes, func(n *node) bool { return !slices.Contains(owners, n) })]
}

func TestMergeFromAllIncludesFallbackRecords(t *testing.T) {
	withCluster(t, 1, 5, 8, func(c *cluster) {
		for i := range 50 {
			k := keyAt(i)
			by := c.fallbackFor(k)
			r := c.writeToFallback(k, by, 3)
			second := c.ownersOf(k, 3)[1]
			missed, err := second.x.MergeFromAll(c.t.Context(), []uint16{second.partition(k)})
			if err != nil || len(missed) > 0 {
				t.Fatalf("missed %v, %v", missed, err)
			}
			if !second.get(k).Covers(r) {
				t.Fatalf("%v exists only on a fallback node, and %v did not merge it", k, second.id)
			}
		}
	})
}

func TestMergeFromAllCountsOnlyLargeDifferencesAsRepairs(t *testing.T) {
	for _, missing := range []int{10, maxInFlight + 1} {
		withCluster(t, 1, 2, 2, func(c *cluster) {
			source, reader := c.nodes[0], c.nodes[1]
			for i := range missing {
				source.write(keyAt(i), 2, nil)
			}
			missed, err := reader.x.MergeFromAll(c.t.Context(), []uint16{0, 1})
			if err != nil || len(missed) > 0 || reader.recordCount() != missing {
				t.Errorf("merged %d of %d records: missed %v, %v", reader.recordCount(), missing, missed, err)
			}
			if repaired := reader.x.Stats().KeysRepaired; (repaired > 0) != (missing > maxInFlight) {
				t.Errorf("%d of %d records count as repaired", repaired, missing)
			}
		})
	}
}

func TestMergeFromAllReportsUnreachableNodes(t *testing.T) {
	withCluster(t, 1, 5, 8, func(c *cluster) {
		k := keyAt(1)
		by, owner := c.fallbackFor(k), c.ownersOf(k, 3)[0]
		by.mu.Lock()
		by.isolated = true
		by.mu.Unlock()
		p := owner.partition(k)
		missed, err := owner.x.MergeFromAll(c.t.Context(), []uint16{p})
		if err != nil || !slices.Equal(missed[p], []kv.NodeID{by.id}) {
			t.Errorf("missed %v, %v; want only the isolated node %v", missed, err, by.id)
		}
	})
}

// TestMergeFromAllWaitsForMatchingViews checks that MergeFromAll retries, and reports no failure, when a peer
// briefly disagrees about the ring layouts.
func TestMergeFromAllWaitsForMatchingViews(t *testing.T) {
	withCluster(t, 1, 3, 8, func(c *cluster) {
		k := keyAt(1)
		owners := c.ownersOf(k, 3)
		r := owners[1].write(k, 3, nil)
		first := owners[0].View().Active()[0]
		next := viewOf(t, first, layoutOf(t, 2, first, 8, 3))
		owners[0].setView(next)
		c.ended.Go(func() {
			c.wait(time.Second)
			for _, n := range c.nodes {
				n.setView(next)
			}
		})
		p := uint16(next.Partition(k.Hash()))
		missed, err := owners[0].x.MergeFromAll(c.t.Context(), []uint16{p})
		if err != nil || len(missed) > 0 || !owners[0].get(k).Covers(r) {
			t.Errorf("missed %v, %v", missed, err)
		}
	})
}

// fullDisk is the [Mover] of a node that has no space for the records that it pulls.
type fullDisk struct{ Mover }

func (fullDisk) Pull(context.Context, kv.NodeID, []kv.Key, bool) ([]bool, error) {
	return nil, &kv.Error{Code: kv.CodeDiskFull}
}

// A backup makes many calls, so waiting for mergeTimeout in each would delay it by minutes.
func TestMergeFromAllDoesNotWaitForDiskSpace(t *testing.T) {
	withCluster(t, 1, 3, 8, func(c *cluster) {
		k := keyAt(1)
		owners := c.ownersOf(k, 3)
		owners[0].write(k, 3, nil)
		owners[1].write(k, 3, nil)
		owners[0].x.Mover = fullDisk{owners[0]}
		p, began := owners[0].partition(k), time.Now()
		missed, err := owners[0].x.MergeFromAll(c.t.Context(), []uint16{p})
		if took := time.Since(began); err != nil || !slices.Contains(missed[p], owners[1].id) || took > time.Second {
			t.Errorf("missed %v after %v, error %v; want %v without a wait", missed, took, err, owners[1].id)
		}
	})
}

// TestFallbackPagination checks that a fallback node lists its records over several pages if they do not fit
// into one reply.
func TestFallbackPagination(t *testing.T) {
	withCluster(t, 1, 5, 8, func(c *cluster) {
		n := c.nodes[0]
		want := 0
		for i := range 400 {
			k := kv.Key{Bucket: "b", Name: fmt.Sprintf("%05d%s", i, make([]byte, 8000))}
			for target := kv.NodeID(2); target < 4; target++ {
				n.storeFallback(target, k, kv.Record{NMax: 3})
				want++
			}
		}
		seen, pages := make(map[kv.Slot]bool), 0
		for req := (FallbackRequest{Partitions: []uint16{0, 1, 2, 3, 4, 5, 6, 7}}); ; pages++ {
			reply, err := listFallback(n, req)
			if err != nil {
				t.Fatal(err)
			}
			for _, k := range reply.Records {
				seen[k.Slot] = true
			}
			if !reply.More {
				break
			}
			req.After = reply.Records[len(reply.Records)-1].Slot
		}
		if len(seen) != want || pages < 2 {
			t.Errorf("%d of %d records on %d pages", len(seen), want, pages)
		}
	})
}
