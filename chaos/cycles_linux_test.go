//go:build e2e

package chaos

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/kv/kvjson"
)

// TestCycleOfLargeValues lets retries of three large overwrites replace each other, and then heals the network. No replica
// may ever be without a value, and each must still have the bytes of the surviving ones after it has freed the space of the others.
//
// The order of the merges is left to chance. A test in node/replica forces the order in which a dropped value returns.
func TestCycleOfLargeValues(t *testing.T) {
	t.Parallel()
	if !runIsolated(t) {
		return
	}
	const keys, valueBytes = 6, 1_000_000
	c := newConflictCluster(t, clustertest.Binary)
	newLargeValues(t).awaitBlobFiles(c.nodes)
	c.mustSend(c.nodes[0], "DELETE /kv/large/0?overwrite=true&w=all", "")
	cycles := make([]cycle, keys)
	for i := range cycles {
		fill := func(write string) string { return strings.Repeat(fmt.Sprintf("%s%03d", write, i), valueBytes/4) }
		cycles[i] = newCycle(fmt.Sprintf("/kv/rings/%d", i), fill("A"), fill("B"), fill("C"))
	}
	c.isolateAll()
	c.writeCycles(cycles...)

	c.network.heal()
	c.awaitEqualRecords(func(records map[string]kvjson.Record) {
		for i, y := range cycles {
			if len(records[strings.TrimPrefix(y.path, "/kv/")].Siblings) == 0 {
				t.Fatalf("broken: a replica has no value for %s", y.path)
			}
			// Reads repair half of the keys, and leave the others to hints and anti-entropy.
			if i%2 == 0 && c.readValues(c.nodes[i%founders], y.path+"?r=2") == nil {
				t.Fatalf("broken: a read finds no value for %s", y.path)
			}
		}
	})
	survivors, liveBytes := make([][]string, keys), int64(0)
	for i, y := range cycles {
		survivors[i] = c.readValues(c.nodes[0], y.path+"?r=all")
		liveBytes += int64(len(survivors[i])) * valueBytes
		if len(survivors[i]) == 0 || slices.ContainsFunc(survivors[i], func(v string) bool { return !slices.Contains(y.values, v) }) {
			t.Fatalf("broken: %s is %.8q", y.path, survivors[i])
		}
	}
	t.Logf("the surviving values begin with %.4q", survivors)
	for _, node := range c.nodes {
		clustertest.Await(t, node.Name+" frees the dropped values", func() bool { return blobBytes(node) < liveBytes+valueBytes/2 })
	}
	c.runOnAll((*clustertest.Node).Kill)
	clustertest.StartAll(c.nodes...)
	awaitStable(c.nodes)
	c.isolateAll() // so that no node can fetch a value that it has lost
	for _, node := range c.nodes {
		for i, y := range cycles {
			if got := c.readValues(node, y.path+"?r=1"); !slices.Equal(got, survivors[i]) {
				t.Errorf("broken: %s at %s is %.8q after a restart, want %.8q", y.path, node.Name, got, survivors[i])
			}
		}
	}
}
