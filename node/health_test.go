package node

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// returnsOK reports whether a GET of target on the node's client port returns 200.
func returnsOK(t *testing.T, n *Node, target string) bool {
	t.Helper()
	return doRequest(t, http.MethodGet, n.ClientURL()+target, nil, nil).status == http.StatusOK
}

// getStopCodes returns the codes of the reasons that /ok-to-stop gives.
func getStopCodes(t *testing.T, n *Node) (codes []schema.StopCode) {
	t.Helper()
	res := doRequest(t, http.MethodGet, n.ClientURL()+"/ok-to-stop", nil, nil)
	var verdict schema.StopVerdict
	if err := json.Unmarshal([]byte(res.body), &verdict); err != nil {
		t.Fatalf("%v: %s", err, res.body)
	}
	if verdict.Node != n.cfg.Name || verdict.OK != (res.status == http.StatusOK) || verdict.OK != (len(verdict.Reasons) == 0) {
		t.Fatalf("inconsistent response: %d %s", res.status, res.body)
	}
	for _, r := range verdict.Reasons {
		codes = append(codes, r.Code)
	}
	return codes
}

// putKeys writes the keys b/k0, b/k1 and so on to all their replicas.
func putKeys(t *testing.T, n *Node, count int) {
	t.Helper()
	for i := range count {
		res := doRequest(t, http.MethodPut, fmt.Sprintf("%s/v1/kv/b/k%d?w=all", n.ClientURL(), i), nil, strings.NewReader("v"))
		if res.status != http.StatusNoContent {
			t.Fatalf("put: %d %s", res.status, res.body)
		}
	}
}

// countHeld returns how many of the keys that putKeys wrote are on the node's own disk.
func countHeld(t *testing.T, n *Node, count int) (held int) {
	t.Helper()
	for i := range count {
		r, _, err := n.Replica().Inspect(kv.Key{Bucket: "b", Name: fmt.Sprint("k", i)})
		if err != nil {
			t.Fatal(err)
		}
		if !r.Absent() {
			held++
		}
	}
	return held
}

func stopNodes(t *testing.T, nodes ...*Node) {
	t.Helper()
	for _, n := range nodes {
		if err := n.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// restartConfig returns the configuration of a stopped node, with the running nodes as its seeds.
func restartConfig(old *Node, running ...*Node) Config {
	cfg := old.cfg
	cfg.Bootstrap, cfg.Seeds = false, nil
	for _, n := range running {
		cfg.Seeds = append(cfg.Seeds, n.gossip.Address())
	}
	return cfg
}

// takeOverEmpty starts a node with an empty disk and the id of a stopped member. That is what --rejoin-empty
// does when the cluster cannot replace the member with a node that has a new id.
func takeOverEmpty(t *testing.T, lost *Node, running ...*Node) *Node {
	t.Helper()
	cfg := restartConfig(lost, running...)
	cfg.Dir, cfg.RejoinEmpty = t.TempDir(), true
	n, failed := startWithTakenName(t, cfg)
	if err := n.Rejoin(errors.Join(failed, &takeOverError{id: lost.ID()})); err != nil {
		t.Fatal(err)
	}
	return startNode(t, cfg)
}

// While a member with a lost disk is being replaced, neither /readyz?synced on the new node nor /ok-to-stop
// on another node passes until the new node has every key.
func TestNextNodeWaitsForTheReplacement(t *testing.T) {
	t.Parallel()
	const keys = 40
	nodes := startCluster(t, 3)
	putKeys(t, nodes[0], keys)
	waitFor(t, "a node of a healthy cluster may be stopped", func() bool { return len(getStopCodes(t, nodes[0])) == 0 })

	stopNodes(t, nodes[2])
	if got := getStopCodes(t, nodes[0]); !slices.Equal(got, []schema.StopCode{schema.StopReplicaDown}) {
		t.Errorf("right after another node stopped: %v", got)
	}
	cfg := restartConfig(nodes[2], nodes[:2]...)
	cfg.Dir = t.TempDir()
	n := rejoinEmpty(t, cfg)
	waitFor(t, "both checks pass", func() bool {
		synced, stoppable := returnsOK(t, n, "/readyz?synced") || len(n.Pending()) == 0, returnsOK(t, nodes[0], "/ok-to-stop")
		if held := countHeld(t, n, keys); (synced || stoppable) && held < keys {
			t.Fatalf("with %d of %d keys: synced %t, the next node may be stopped %t", held, keys, synced, stoppable)
		}
		return synced && stoppable
	})
}

// An empty node that has taken over the id of a lost member serves requests, but does not report that it is
// in sync until it has merged the data of every other replica. The surviving node stays ready meanwhile.
func TestEmptyNodeIsNotSyncedWhileAReplicaIsDown(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	stopNodes(t, nodes[2])
	// Stop n2 before the empty n3 starts, so that n3 cannot finish catching up.
	stopNodes(t, nodes[1])
	nodes[2].cfg.Repairs.Patience = 1
	n := takeOverEmpty(t, nodes[2], nodes[0])
	waitReady(t, n)
	if res := doRequest(t, http.MethodGet, n.ClientURL()+"/readyz?synced", nil, nil); res.status != http.StatusServiceUnavailable ||
		!strings.Contains(res.body, "[-] synced: catching up in 64 of 64 partitions") {
		t.Errorf("the empty node: %d %s", res.status, res.body)
	}
	waitFor(t, "the survivor is ready", func() bool { return returnsOK(t, nodes[0], "/readyz?synced") })
	waitFor(t, "the survivor must not be stopped", func() bool {
		return slices.Equal(getStopCodes(t, nodes[0]), []schema.StopCode{schema.StopReplicaDown, schema.StopReplicaCatchingUp})
	})
	waitReady(t, startNode(t, restartConfig(nodes[1], nodes[0], n)))
	waitFor(t, "the node is in sync", func() bool { return returnsOK(t, n, "/readyz?synced") })
}

// startZones starts a cluster whose first half is in the zone east and whose second half is in
// west. Every node is a replica of every key, and requests use local_quorum.
func startZones(t *testing.T, size int) []*Node {
	t.Helper()
	nodes := make([]*Node, size)
	seeds := make([]string, 0, size)
	for i := range nodes {
		cfg := testConfig(t, i, size, seeds)
		cfg.Zone = []string{"east", "west"}[2*i/size]
		cfg.Defaults = coordinator.Defaults{N: size, R: coordinator.LocalQuorum, W: coordinator.LocalQuorum}
		nodes[i] = startNode(t, cfg)
		seeds = append(seeds, nodes[i].gossip.Address())
	}
	for _, n := range nodes {
		waitReady(t, n)
	}
	return nodes
}

func TestSurvivingZoneStaysReady(t *testing.T) {
	t.Parallel()
	nodes := startZones(t, 4)
	stopNodes(t, nodes[2:]...)
	for _, n := range nodes[:2] {
		waitFor(t, "the other zone is seen down", func() bool { return n.countMembers(n.gossip.Alive).alive == 2 })
		if res := doRequest(t, http.MethodGet, n.ClientURL()+"/readyz?synced", nil, nil); res.status != http.StatusOK {
			t.Errorf("%s: %d %s", n.cfg.Name, res.status, res.body)
		}
		if returnsOK(t, n, "/ok-to-stop") {
			t.Errorf("%s may be stopped", n.cfg.Name)
		}
	}
}

func TestMembersCheck(t *testing.T) {
	local := coordinator.Defaults{R: coordinator.LocalQuorum, W: coordinator.LocalQuorum}
	for _, c := range []struct {
		name     string
		count    memberCount
		defaults coordinator.Defaults
		want     bool
	}{
		{name: "no layout"},
		{name: "a majority", count: memberCount{all: 3, alive: 2}, want: true},
		{name: "half, without zones", count: memberCount{all: 4, alive: 2}},
		{name: "half, in one zone", count: memberCount{all: 4, alive: 2, zone: 4, zoneAlive: 2}},
		{name: "one of two equal zones", count: memberCount{all: 6, alive: 3, zone: 3, zoneAlive: 3}, want: true},
		{name: "one of three zones", count: memberCount{all: 9, alive: 3, zone: 3, zoneAlive: 3}},
		{name: "one of three zones, local_quorum", count: memberCount{all: 9, alive: 2, zone: 3, zoneAlive: 2}, defaults: local, want: true},
		{name: "a minority of the zone, local_quorum", count: memberCount{all: 6, alive: 1, zone: 3, zoneAlive: 1}, defaults: local},
	} {
		if got := c.count.toCheck(c.defaults); got.OK != c.want {
			t.Errorf("%s: %+v", c.name, got)
		}
	}
}
