//go:build e2e

package chaos

import (
	"fmt"
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/sampledata"
)

// TestUpgradeWithCompression checks that nodes compress only once all are upgraded, and that the previous release
// refuses a node's data until it has been decompressed as docs/upgrading.md describes.
func TestUpgradeWithCompression(t *testing.T) {
	t.Parallel()
	s, written := startPreviousRelease(t, founders), int64(0)
	node := s.nodes[0]
	writeOrders := func() (compressed bool) {
		for end := written + 100; written < end; written++ {
			target, order := fmt.Sprintf("/kv/shop/%d?w=all&sync=false", written), sampledata.AppendOrder(nil, written)
			if status, text := clustertest.Send(http.MethodPut, node.Listen, target, string(order)); status != http.StatusNoContent {
				t.Fatalf("%s: %d %s", target, status, text)
			}
		}
		dictionaries, _ := filepath.Glob(filepath.Join(node.DataDir(), "engine", "DICTIONARY-*"))
		return len(dictionaries) > 0
	}
	for _, n := range s.nodes[:founders-1] {
		s.restartAs(clustertest.Binary, n)
	}
	if writeOrders() {
		t.Fatal("a node compresses while another runs the previous release")
	}
	s.restartAs(clustertest.Binary, s.nodes[founders-1])
	clustertest.Await(t, "the node compresses", writeOrders)

	node.Stop()
	s.Program = s.previous
	if node.Start(); node.BecomesReady() || !strings.Contains(node.Log(), "found format 3") {
		t.Fatalf("the previous release did not refuse the data:\n%s", node.Log())
	}
	s.Program = clustertest.Binary
	node.Start("--compression=off")
	node.AwaitReady()
	s.MustCLI(node.URL, "compact", "--force", "--node", node.Name)
	s.restartAs(s.previous, node)
	for n := range written {
		status, text := clustertest.Send(http.MethodGet, node.Listen, fmt.Sprintf("/kv/shop/%d?r=all", n), "")
		if text != string(sampledata.AppendOrder(nil, n)) {
			t.Fatalf("order %d after the rollback: %d %s", n, status, text)
		}
	}
}
