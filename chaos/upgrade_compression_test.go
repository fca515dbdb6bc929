//go:build e2e

package chaos

import (
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/sampledata"
)

const ordersBucket = "orders"

// TestUpgradeWithCompression checks that both releases read the values that the other has compressed.
func TestUpgradeWithCompression(t *testing.T) {
	t.Parallel()
	s, written := startPreviousRelease(t, founders), int64(0)
	node := s.nodes[0]
	for _, next := range []string{clustertest.Binary, s.previous} {
		written = writeCompressedOrders(s.nodes[:1], written)
		s.restartAs(next, node)
		for n := range written {
			status, text := clustertest.Send(http.MethodGet, node.Listen, fmt.Sprintf("/v1/kv/%s/%d?r=all", ordersBucket, n), "")
			if text != string(sampledata.AppendOrder(nil, n)) {
				t.Fatalf("order %d after the restart as %s: %d %s", n, next, status, text)
			}
		}
	}
}

// writeCompressedOrders writes sample orders until each node has a compression dictionary, and then some more. It takes and
// returns the number of the next order.
func writeCompressedOrders(nodes []*clustertest.Node, next int64) int64 {
	t := nodes[0].T
	t.Helper()
	lacksDictionary := func(n *clustertest.Node) bool {
		files, _ := filepath.Glob(filepath.Join(n.DataDir(), "engine", "DICTIONARY-*")) // the pattern is valid
		return len(files) == 0
	}
	clustertest.Await(t, "the nodes compress", func() bool {
		compress := !slices.ContainsFunc(nodes, lacksDictionary)
		for end := next + 50; next < end; next++ {
			target, order := fmt.Sprintf("/v1/kv/%s/%d?w=all&sync=false", ordersBucket, next), sampledata.AppendOrder(nil, next)
			if status, text := clustertest.Send(http.MethodPut, nodes[0].Listen, target, string(order)); status != http.StatusNoContent {
				t.Fatalf("%s: %d %s", target, status, text)
			}
		}
		return compress
	})
	return next
}
