//go:build e2e

package promises

import (
	"flag"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

var size = flag.Int("size", 0, "how much work a test does, in the test's own unit; 0: skip")

func TestMain(m *testing.M) {
	if flag.Parse(); *size == 0 {
		_, _ = fmt.Fprintln(os.Stdout, "skipped: these tests are rows of the scorecard; run them with make chaos ROW=n")
		return
	}
	// The timeout is far above every performance goal, so that a slow machine only misses a goal and does not
	// fail the test.
	clustertest.Timeout = 5 * time.Minute
	os.Exit(clustertest.Main(m, "../.."))
}

// node wraps a node of a test cluster with helper methods that send requests.
type node struct{ *clustertest.Node }

// newCluster returns a cluster whose only gossip seed is its first node. It has room for one additional node.
func newCluster(t *testing.T, members int) *clustertest.Cluster {
	t.Helper()
	c := clustertest.New(t, members, members+1)
	c.Seeds, c.Redis = 1, true
	return c
}

// startNodes starts the initial members of c, and waits until they are ready.
func startNodes(c *clustertest.Cluster, flags ...string) (all []*node) {
	c.T.Helper()
	for _, n := range c.StartFounders(flags...) {
		all = append(all, &node{n})
	}
	return all
}

// checkGoalf reports a missed performance goal if met is false, by printing a "missed" line that
// chaos/scorecard reads. It does not fail the test.
func checkGoalf(t *testing.T, met bool, format string, args ...any) {
	t.Helper()
	if !met {
		t.Logf("missed: "+format, args...)
	}
}
