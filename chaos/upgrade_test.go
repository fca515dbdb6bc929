//go:build e2e

package chaos

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/node/api/schema"
)

// longTimeout keeps a busy machine from failing a test in which every request must succeed.
const longTimeout = "--timeout=30s"

// mixedCluster is a cluster whose nodes change between the previous release and this one.
type mixedCluster struct {
	*clustertest.Cluster
	nodes    []*clustertest.Node
	previous string // the binary of the previous release
}

// findPreviousRelease returns the binary that CHAOS_LAST_RELEASE names, or skips the test if that is not set.
func findPreviousRelease(t *testing.T) string {
	t.Helper()
	previous := os.Getenv("CHAOS_LAST_RELEASE")
	if previous == "" {
		t.Skip("CHAOS_LAST_RELEASE is not set: run make bin/starling-0.8, and set it to the absolute path of that file")
	}
	return previous
}

// startPreviousRelease starts a cluster of the previous release.
func startPreviousRelease(t *testing.T, slots int) *mixedCluster {
	t.Helper()
	previous := findPreviousRelease(t)
	s := clustertest.New(t, founders, slots)
	s.Program, s.Redis = previous, true
	nodes := s.StartFounders(longTimeout, "--partitions=16")
	awaitStable(nodes)
	for _, db := range []int{taggedDB, queueDB} {
		requireReply(t, dialRedis(t, nodes[0].Redis, db), 0, "DEL", "any") // creates the database's bucket
	}
	return &mixedCluster{Cluster: s, nodes: nodes, previous: previous}
}

// restartAs restarts a node with the given binary, and waits until the next node may be stopped.
func (s *mixedCluster) restartAs(program string, node *clustertest.Node) {
	s.T.Helper()
	s.Program = program
	node.Restart()
	awaitStable(s.nodes)
}

// awaitStable waits until each node has passed the check that operators run before they stop it.
func awaitStable(nodes []*clustertest.Node) {
	for _, node := range nodes {
		node.T.Helper()
		var status int
		var reasons string
		if !clustertest.Poll(func() bool {
			status, reasons = clustertest.Send(http.MethodGet, node.Listen, "/ok-to-stop", "")
			return status == http.StatusOK
		}) {
			node.T.Fatalf("broken: %s may still not be stopped: %s\n%s", node.Name, reasons, node.Log())
		}
	}
}

// listReplicas asks a node for the replicas of a key. The first is the key's home while it is reachable.
func listReplicas(node *clustertest.Node, bucket, key string) []schema.ReplicaState {
	node.T.Helper()
	var e schema.Explanation
	clustertest.Await(node.T, node.Name+" lists the replicas of "+key, func() bool {
		status, text := clustertest.Send(http.MethodGet, node.Admin, "/v1/explain/"+bucket+"/"+key, "")
		return status == http.StatusOK && json.Unmarshal([]byte(text), &e) == nil
	})
	return e.Preference
}

// findKey asks a node for the first key, made of prefix and a number, whose first replica is the named one.
func findKey(node *clustertest.Node, bucket, prefix, first string) string {
	node.T.Helper()
	for i := range 1000 {
		if key := prefix + strconv.Itoa(i); listReplicas(node, bucket, key)[0].Node == first {
			return key
		}
	}
	node.T.Fatalf("%s is the first replica of no key in %s", first, bucket)
	return ""
}

// lightRate is the number of HTTP writes per second during an upgrade, even with TRIALS=all.
const lightRate = 10

// TestUpgrade upgrades a cluster from the previous release to this one, one node at a time, under load. No
// put, counter increment or membership change may fail.
func TestUpgrade(t *testing.T) {
	t.Parallel()
	const members = founders
	s := startPreviousRelease(t, members+1)
	nodes := s.nodes
	l := startKeyLoad(t, s.Endpoints()[:members])
	l.pace.SetLimit(lightRate)
	typed := &rawClient{t: t, nodes: s.Endpoints()[:members], http: http.DefaultClient}
	added := 0
	addEverywhere := func() {
		t.Helper()
		for _, p := range nodes {
			if r := typed.send(t.Context(), p.URL, http.MethodPost, "/counter/chaos/visits", `{"add": 1}`, ""); !r.ok() {
				t.Errorf("a counter at %s: %d %s", p.Name, r.status, r.body)
			}
			added++
		}
	}
	addEverywhere()
	for i, p := range nodes {
		l.awaitWrites(lightRate)
		s.restartAs(clustertest.Binary, p)
		addEverywhere()
		if i == 0 { // most members still run the previous release
			// The Helm chart runs the previous release's command in each pod that it replaces.
			if out, err := s.Run(s.previous, "cluster", "ok-to-stop", "--self", "--wait=1m", "--endpoint="+nodes[1].Listen); err != nil {
				t.Errorf("broken: a node of the previous release cannot check its upgraded peer: %v\n%s", err, out)
			}
			newcomer := s.NewNode(members, manualJoin, longTimeout)
			clustertest.StartAll(newcomer)
			s.MustCLI(nodes[members-1].URL, "cluster", "join", newcomer.Name, "--yes", "--wait")
		}
	}
	l.awaitWrites(lightRate)
	for _, p := range nodes {
		r := typed.send(t.Context(), p.URL, http.MethodGet, "/counter/chaos/visits", "", "")
		if want := fmt.Sprintf(`{"value":%d}`, added); strings.Join(strings.Fields(string(r.body)), "") != want {
			t.Errorf("the counter at %s: %s, want %s", p.Name, r.body, want)
		}
	}
	l.stopAndCheck(s.Endpoints()[members-1:]) // a founder and the newcomer
}

// TestUpgradeAndBack upgrades all nodes to this release and rolls them back, one at a time, CHAOS_ROUNDS times. It then
// upgrades them once more.
//
// Meanwhile HTTP and Redis clients write through every running node and read through all of them, and a watcher follows
// their keys. No write may fail, be lost or be applied twice, and no read may be stale.
func TestUpgradeAndBack(t *testing.T) {
	t.Parallel()
	s := startPreviousRelease(t, founders)
	cycles, _ := roundsAndRand(t)
	s.MustCLI(s.nodes[0].URL, "bucket", "set", "redis-1", "--policy=lww") // Redis database 1 uses this bucket if it exists
	commands, puts := startRedisLoad(t, s.Cluster), startKeyLoad(t, s.Endpoints())
	puts.pace.SetLimit(lightRate)
	commands.run("before the upgrade", commands.clients, func() {})
	restartNodes := func(program string, first, count int) {
		for i := range count {
			node := s.nodes[(first+i)%founders]
			restart := fmt.Sprintf("the restart of %s as %s", node.Name, program)
			others := slices.Delete(slices.Clone(commands.clients), node.Slot, node.Slot+1)
			commands.run("during "+restart, others, func() { s.restartAs(program, node) })
			commands.run("after "+restart, commands.clients, func() { puts.awaitWrites(lightRate) })
		}
	}
	for cycle := range cycles {
		restartNodes(clustertest.Binary, cycle, founders-1)
		// The Redis clients are idle while the bucket is made linearizable, because a write that overlaps this
		// change may have an unknown outcome.
		s.MustCLI(s.nodes[0].URL, "bucket", "set", "redis-1", "--home")
		commands.run("while counters need all replicas", commands.clients, func() {})
		restartNodes(clustertest.Binary, cycle+founders-1, 1)
		restartNodes(s.previous, cycle, founders)
	}
	restartNodes(clustertest.Binary, cycles, founders)
	if puts.stopAndCheck(s.Endpoints()[:1]); !t.Failed() {
		t.Logf("figure: %d cycles to this release and back, %d writes acknowledged, none failed, none lost", cycles, len(puts.acked))
		t.Logf("figure: %d rounds of Redis commands, none failed, lost or repeated", commands.acked.Load())
	}
}
