//go:build e2e

package promises

import (
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

func formatCount(n int) string { return humanize.Comma(int64(n)) }

func putValue(value string) func(int) batchRequest {
	return func(i int) batchRequest { return batchRequest{Put: key(i), Value: &value} }
}

// TestConvergence writes keys to one node while the other two are down, and then the other way round, so that
// every replica lacks one value of every key. It measures how long the replicas take to converge. The -size
// flag sets the number of keys.
func TestConvergence(t *testing.T) {
	all := startNodes(newCluster(t, 3))
	all[0].Kill()
	all[1].Kill()
	all[2].expectStatus(http.StatusNoContent, *size, "w=1", putValue("few"))
	all[2].Kill()
	clustertest.StartAll(all[0].Node, all[1].Node)
	all[0].expectStatus(http.StatusNoContent, *size, "w=1", putValue("many"))
	clustertest.StartAll(all[2].Node)
	took := clustertest.Await(t, "all replicas are equal", func() bool { return haveSameRecords(all, *size) })
	for i, a := range all[2].sendBatches(*size, "r=1", get) {
		if a.joinValues() != "few,many" {
			t.Fatalf("broken: %s has converged without both of its values: %+v", key(i), a)
		}
	}
	t.Logf("figure: %s keys, written on both sides, equal on 3 replicas after %.1f s without reads", formatCount(*size), took.Seconds())
	checkGoalf(t, took <= 30*time.Second, "convergence took %.0f s", took.Seconds())
}

// TestAbsentNode deletes keys while one of their replicas is down for five times the tombstone lifetime. No
// key may reappear when that node returns, although another one loses its disk then, and copies from both in bulk.
// The -size flag sets the number of keys.
func TestAbsentNode(t *testing.T) {
	const lifetime = 2 * time.Second
	all := startNodes(newCluster(t, 3), "--reap-after="+lifetime.String(), "--reap-every=1s")
	all[0].awaitPeers(t)
	all[0].expectStatus(http.StatusNoContent, *size, "w=all", putValue("deleted"))
	all[2].Kill()
	all[0].expectStatus(http.StatusNoContent, *size, "w=2", func(i int) batchRequest { return batchRequest{Delete: key(i), Overwrite: true} })
	<-time.After(5 * lifetime)
	all[1].Kill()
	if err := os.RemoveAll(all[1].DataDir()); err != nil {
		t.Fatal(err)
	}
	clustertest.StartAll(all[2].Node)
	all[1].Start("--rejoin-empty")
	clustertest.Await(t, "the bulk copy has finished", func() bool { return strings.Contains(all[1].Log(), "finished the bulk copy") })
	// Read only a tenth of the keys, because reads trigger read repair. The rest is left to the background
	// repairs and to tombstone garbage collection.
	all[2].expectStatus(http.StatusNotFound, *size/10, "r=2", get)
	took := clustertest.Await(t, "every tombstone is garbage-collected", func() bool { return haveSameRecords(all, 0) })
	for _, n := range all {
		n.expectStatus(http.StatusNotFound, *size, "r=1", get)
	}
	t.Logf("figure: 0 of %s deletes returned after an absence of 5 tombstone lifetimes; all were reaped %.0f s later",
		formatCount(*size), took.Seconds())
}
