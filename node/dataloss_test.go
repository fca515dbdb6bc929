package node

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/internal/health"
	"github.com/starling-kv/starling/ring"
)

// getCopies returns the intact and lost partitions that a node reports. The result is empty while the node is
// starting.
func getCopies(t *testing.T, n *Node) schema.CopyState {
	t.Helper()
	state := schema.RepairState{Copies: new(schema.CopyState)}
	if err := json.Unmarshal([]byte(doRequest(t, http.MethodGet, n.AdminURL()+"/v1/repairs", nil, nil).body), &state); err != nil {
		t.Fatal(err)
	}
	return *state.Copies
}

// listOwned returns the partitions of which the node is one of the first three replicas.
func listOwned(n *Node) (partitions []int) {
	view := n.Views().Current()
	for p := range view.Partitions() {
		if view.Owns(n.ID(), ring.Partition(p), DefaultN) {
			partitions = append(partitions, p)
		}
	}
	return partitions
}

// awaitSettled waits until the node knows, for each of its partitions, whether the data has survived. It
// returns the partitions whose data was lost on all replicas.
func awaitSettled(t *testing.T, n *Node) []int {
	t.Helper()
	waitFor(t, n.cfg.Name+" knows the state of its copies", func() bool {
		c := getCopies(t, n)
		return returnsOK(t, n, "/readyz?synced") && len(c.Intact.List())+len(c.Lost) >= len(listOwned(n))
	})
	return getCopies(t, n).Lost
}

// Three of four disks are lost together. Exactly the partitions that the survivor does not hold are reported
// as lost, even after a restart, until the loss is acknowledged.
func TestLostPartitionsAreReported(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 4)
	survivor := nodes[0]
	var want []int
	for p := range 64 {
		if !slices.Contains(listOwned(survivor), p) {
			want = append(want, p)
		}
	}
	stopNodes(t, nodes[1:]...)
	for i := 1; i < len(nodes); i++ {
		nodes[i] = takeOverEmpty(t, nodes[i], nodes[:i]...)
	}
	for _, n := range nodes[1:] {
		if got := awaitSettled(t, n); !slices.Equal(got, want) || len(want) == 0 {
			t.Errorf("%s reports %v as lost, want %v", n.cfg.Name, got, want)
		}
	}
	if res := doRequest(t, http.MethodGet, survivor.AdminURL()+"/v1/nodes", nil, nil); !strings.Contains(res.body,
		fmt.Sprintf("data was lost in %d of 64 partitions", len(want))) {
		t.Errorf("the console's findings: %s", res.body)
	}

	restart := func() {
		stopNodes(t, nodes[1])
		nodes[1] = startNode(t, restartConfig(nodes[1], survivor))
		waitReady(t, nodes[1])
	}
	acknowledge := func(n *Node) {
		if res := doRequest(t, http.MethodPost, n.AdminURL()+"/v1/acknowledge-loss", nil, nil); res.status != http.StatusOK {
			t.Fatalf("acknowledge: %d %s", res.status, res.body)
		}
	}
	// Acknowledge the loss on n3 only, which then stops reporting it. After a restart, n2 cannot learn of the
	// loss from its peers, so it must remember the loss from its own disk.
	acknowledge(nodes[2])
	restart()
	scrapeUntil(t, nodes[1], fmt.Sprintf("starling_data_lost_partitions %d\n", len(want)))
	acknowledge(nodes[1])
	restart()
	if got := awaitSettled(t, nodes[1]); len(got) > 0 {
		t.Errorf("after the acknowledgement: %v", got)
	}
}

// All three nodes lose their disks, and all are catching up at the same time. But n3 copies the data from n1
// before n1 loses its disk. The data has thus survived, and no node may report a loss.
func TestCopiedDataIsNotReportedLost(t *testing.T) {
	t.Parallel()
	const keys = 20
	nodes := startCluster(t, 3)
	putKeys(t, nodes[0], keys)
	stopNodes(t, nodes[1:]...)
	nodes[2].cfg.Repairs.Patience = 1
	nodes[2] = takeOverEmpty(t, nodes[2], nodes[0])
	waitFor(t, "n3 has copied from n1", func() bool { return len(getCopies(t, nodes[2]).Intact.List()) == 64 })
	stopNodes(t, nodes[0])
	nodes[0] = takeOverEmpty(t, nodes[0], nodes[2])
	nodes[1] = takeOverEmpty(t, nodes[1], nodes[0], nodes[2])
	for _, n := range nodes {
		if lost, held := awaitSettled(t, n), countHeld(t, n, keys); len(lost) > 0 || held != keys {
			t.Errorf("%s holds %d of %d keys, and reports %v as lost", n.cfg.Name, held, keys, lost)
		}
	}
}

// With n=1, an emptied node has nothing to copy, so it can be in sync before it first examines its copies.
func TestLossOfTheOnlyReplicaIsReported(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t, 0, 2, nil)
	cfg.Defaults.N = 1
	first := startNode(t, cfg)
	cfg = testConfig(t, 1, 2, []string{first.gossip.Address()})
	cfg.Defaults.N = 1
	second := startNode(t, cfg)
	waitReady(t, first)
	waitReady(t, second)
	stopNodes(t, second)
	second = takeOverEmpty(t, second, first)
	waitReady(t, second)
	// A new detector has made no earlier examination, so the test does not depend on how long the start took.
	fresh, err := health.OpenLossDetector(healthAdapter{second}, metadataJournal{second.Core, "unused"}, 1, second.log)
	if err != nil {
		t.Fatal(err)
	}
	if intact := fresh.ReportCopies().Intact.List(); len(intact) > 0 {
		t.Fatalf("the empty node reports %v as intact", intact)
	}
	waitFor(t, "the loss is reported", func() bool { return len(getCopies(t, second).Lost) == 32 })
}

// With n=1, moving a partition replaces all of its replicas. That must not be reported as data loss.
func TestRebalancingIsNotReportedAsLoss(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t, 0, 1, nil)
	cfg.Defaults.N = 1
	first := startNode(t, cfg)
	waitReady(t, first)
	cfg = testConfig(t, 1, 1, []string{first.gossip.Address()})
	cfg.Defaults.N = 1
	second := startNode(t, cfg)
	waitFor(t, "the partitions are shared", func() bool {
		a, b := getCopies(t, first), getCopies(t, second)
		if len(a.Lost)+len(b.Lost) > 0 {
			t.Fatalf("reported as lost: %v and %v", a.Lost, b.Lost)
		}
		return len(a.Intact.List()) == 32 && len(b.Intact.List()) == 32
	})
}
