//go:build e2e

package chaos

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// TestLayoutChangesUnderKills changes the cluster's membership and weights repeatedly under load, while nodes
// are killed and restarted. It makes two changes, plus three for each further round that CHAOS_ROUNDS
// requests. No acknowledged write may be lost, and no quorum read may miss one. At the end, all replicas must
// be equal, and no node may hold records that it does not own.
func TestLayoutChangesUnderKills(t *testing.T) {
	t.Parallel()
	rounds, rng := roundsAndRand(t)
	f := startFleet(clustertest.New(t, founders, fleetSlots), rng)
	files := f.importFiles()
	f.load = startRegisterLoad(t, f.Endpoints())
	var scenarios []func()
	for i := range 3*rounds - 1 {
		if len(scenarios) == 0 {
			scenarios = []func(){f.join, f.leave, f.changeWeight, f.remove, f.replace, f.cancelJoin}
			rng.Shuffle(len(scenarios), func(i, j int) { scenarios[i], scenarios[j] = scenarios[j], scenarios[i] })
		}
		f.load.awaitWrites(50)
		start := time.Now()
		scenarios[0]()
		scenarios = scenarios[1:]
		t.Logf("change %d took %v", i+1, time.Since(start).Round(time.Millisecond))
		f.MustCLI(f.members[0].URL, "verify", files)
	}
	f.load.stop()
	f.awaitConvergence()
	f.load.check(f.urls())
}

// TestRestartAfterLeave restarts a node that has just left. TestLayoutChangesUnderKills does so only on a slow machine.
func TestRestartAfterLeave(t *testing.T) {
	t.Parallel()
	_, rng := roundsAndRand(t)
	f := startFleet(clustertest.New(t, founders, fleetSlots), rng)
	old, newcomer := f.randomMember(), f.startNewcomer()
	f.MustCLI(newcomer.URL, "cluster", "replace", old.Name, newcomer.Name, "--yes", "--wait")
	old.AwaitExit()
	f.killAndRestart(old)
	f.awaitKnown(old)
	f.awaitDeparture(old)
}

// fleet is a cluster of three to five members under load, with a spare slot (ports and a data directory) for
// a joining node.
type fleet struct {
	*clustertest.Cluster

	rng     *rand.Rand
	load    *registerLoad
	members []*clustertest.Node
	leaving *clustertest.Node         // the member that the latest change takes out of the cluster, if any
	free    []int                     // indexes of the slots (ports and a data directory) on which no node runs
	weights map[*clustertest.Node]int // node weights, which determine each node's share of the partitions; a missing entry means 1
}

// fleetSlots is the maximum number of nodes in the test cluster.
const fleetSlots = 6

// startFleet starts the initial members of c, and returns them as a fleet.
func startFleet(c *clustertest.Cluster, rng *rand.Rand) *fleet {
	c.T.Helper()
	f := &fleet{Cluster: c, rng: rng, members: c.StartFounders(fleetFlags...), weights: make(map[*clustertest.Node]int)}
	for slot := founders; slot < c.Slots; slot++ {
		f.free = append(f.free, slot)
	}
	return f
}

// fleetFlags make anti-entropy and tombstone garbage collection run often enough to overlap with rebalancing.
var fleetFlags = []string{manualJoin, "--exchange-every=2s", "--reap-after=10s", "--reap-every=2s"}

func (f *fleet) urls() []string {
	urls := make([]string, len(f.members))
	for i, p := range f.members {
		urls[i] = p.URL
	}
	return urls
}

// startNewcomer starts a node on unused ports, with an empty data directory. The node does not join the
// cluster yet.
func (f *fleet) startNewcomer() *clustertest.Node {
	p := f.NewNode(f.free[0], fleetFlags...)
	f.free = f.free[1:]
	if err := os.RemoveAll(p.DataDir()); err != nil {
		f.T.Fatal(err)
	}
	clustertest.StartAll(p)
	f.awaitKnown(p)
	return p
}

// awaitKnown waits until all members see the new node p. This takes a little longer on members that had
// declared an earlier node of the same name dead.
func (f *fleet) awaitKnown(p *clustertest.Node) {
	f.T.Helper()
	for _, m := range f.members {
		f.pollMember("all members to see "+p.Name, func() string { return m.URL }, func(url string) (bool, string) {
			out, err := f.CLI(url, "cluster", "-o", "json")
			var s struct {
				Others []string `json:"others"`
			}
			return err == nil && json.Unmarshal([]byte(out), &s) == nil && slices.Contains(s.Others, p.Name), out
		})
	}
}

// dropMember removes p from the test's list of members, and frees its ports and directory for a later node.
func (f *fleet) dropMember(p *clustertest.Node) {
	f.members = slices.DeleteFunc(f.members, func(m *clustertest.Node) bool { return m == p })
	f.free = append(f.free, p.Slot)
}

// killAndRestart kills the nodes, restarts them, and waits until they are ready.
func (f *fleet) killAndRestart(nodes ...*clustertest.Node) {
	for _, p := range nodes {
		p.Kill()
	}
	f.T.Logf("killed %d nodes", len(nodes))
	for _, p := range nodes {
		p.Start()
	}
	for _, p := range nodes {
		if p == f.leaving {
			p.BecomesReady() // it exits instead if the change has finished meanwhile
		} else {
			p.AwaitReady()
		}
	}
}

func (f *fleet) randomMember() *clustertest.Node { return f.members[f.rng.IntN(len(f.members))] }

// changeWithKills runs the command "starling cluster" with the given arguments, and waits until rebalancing
// is complete. Meanwhile it kills and restarts a random choice of: no node, one member, all members, or the
// joining node. Client requests may fail only if it has killed all members.
func (f *fleet) changeWithKills(joins *clustertest.Node, order ...string) {
	f.T.Logf("%v", order)
	failed, _ := f.load.failures()
	f.MustCLI(f.members[0].URL, slices.Concat([]string{"cluster"}, order, []string{"--yes"})...)
	f.load.awaitWrites(f.rng.IntN(200))
	all := false
	switch f.rng.IntN(4) {
	case 0:
		f.killAndRestart(f.randomMember())
	case 1:
		all = true
		f.killAndRestart(f.members...)
	case 2:
		if joins != nil {
			f.killAndRestart(joins)
		}
	}
	f.awaitChangeDone()
	if now, why := f.load.failures(); !all && now > failed {
		f.T.Errorf("%d requests failed, the last with %v", now-failed, why)
	}
}

func (f *fleet) join() {
	if len(f.members) == 5 {
		f.leave()
		return
	}
	p := f.startNewcomer()
	f.changeWithKills(p, "join", p.Name)
	f.members = append(f.members, p)
}

func (f *fleet) leave() {
	if len(f.members) == 3 {
		f.join()
		return
	}
	p := f.randomMember()
	f.leaving = p
	f.changeWithKills(nil, "leave", p.Name)
	f.awaitDeparture(p)
}

// awaitDeparture waits until a node that has left the cluster exits. If the test has restarted the node after it left, it runs
// under a new ID and waits to be joined, so the test must stop it.
func (f *fleet) awaitDeparture(p *clustertest.Node) {
	f.T.Helper()
	if strings.Contains(p.Log(), "starting as a new node") {
		p.Stop()
	}
	p.AwaitExit()
	f.dropMember(p)
}

func (f *fleet) changeWeight() {
	p := f.randomMember()
	f.weights[p] = max(f.weights[p], 1)%3 + 1
	f.changeWithKills(nil, "set", p.Name, fmt.Sprintf("--weight=%d", f.weights[p]))
}

// remove kills a member and removes it from the cluster, as after the loss of its disk.
func (f *fleet) remove() {
	if len(f.members) == 3 {
		f.join()
	}
	p := f.randomMember()
	p.Kill()
	f.dropMember(p)
	f.T.Logf("remove %s", p.Name)
	f.MustCLI(f.members[0].URL, "cluster", "remove", p.Name, "--yes="+p.Name)
	f.awaitChangeDone()
}

// replace replaces a member with a new node. Half of the time it kills the member first.
func (f *fleet) replace() {
	old, p := f.randomMember(), f.startNewcomer()
	f.weights[p] = f.weights[old]
	if f.rng.IntN(2) == 0 {
		old.Kill()
		f.dropMember(old)
		f.T.Logf("replace the dead %s", old.Name)
		f.MustCLI(f.members[0].URL, "cluster", "replace", old.Name, p.Name, "--yes")
		f.killAndRestart(p)
		f.awaitChangeDone()
	} else {
		f.leaving = old
		f.changeWithKills(p, "replace", old.Name, p.Name)
		f.awaitDeparture(old)
	}
	f.members = append(f.members, p)
}

// cancelJoin starts a join and cancels it while it is in progress. Half of the time it kills the joining node
// first.
func (f *fleet) cancelJoin() {
	p := f.startNewcomer()
	f.T.Logf("join %s, and cancel", p.Name)
	f.MustCLI(f.members[0].URL, "cluster", "join", p.Name, "--yes")
	f.load.awaitWrites(f.rng.IntN(200))
	if f.rng.IntN(2) == 0 {
		p.Kill()
	}
	if out, err := f.CLI(f.members[0].URL, "cluster", "cancel", "--yes"); err != nil {
		f.T.Logf("the join finished before it could be canceled: %s", out)
		if !p.Running() {
			f.killAndRestart(p)
		}
		f.awaitChangeDone()
		f.members = append(f.members, p)
		return
	}
	f.awaitChangeDone()
	p.Stop()
	f.free = append(f.free, p.Slot)
}

// awaitChangeDone waits until no rebalancing is in progress.
func (f *fleet) awaitChangeDone() {
	f.T.Helper()
	f.pollAnyMember("the layout change to finish", func(url string) (bool, string) {
		out, err := f.CLI(url, "cluster", "-o", "json")
		var s struct {
			Change *struct{} `json:"change"`
		}
		return err == nil && json.Unmarshal([]byte(out), &s) == nil && s.Change == nil, out
	})
}

// awaitConvergence waits until all replicas are equal, no hints are pending, and no node holds records that
// it does not own.
func (f *fleet) awaitConvergence() {
	f.T.Helper()
	f.pollAnyMember("equal replicas", func(url string) (bool, string) {
		out, err := f.CLI(url, "status", "--replicas", "-o", "json")
		var r struct {
			Keys     int `json:"keys"`
			Leftover int `json:"leftover"`
			Hints    int `json:"hints"`
		}
		return err == nil && json.Unmarshal([]byte(out), &r) == nil && r.Keys > 0 && r.Leftover+r.Hints == 0, out
	})
}

// pollAnyMember calls the function ask with the URL of a random member until it returns true. On a timeout,
// it prints the string that the function returned.
func (f *fleet) pollAnyMember(what string, ask func(url string) (bool, string)) {
	f.T.Helper()
	f.pollMember(what, func() string { return f.randomMember().URL }, ask)
}

func (f *fleet) pollMember(what string, at func() string, ask func(url string) (bool, string)) {
	f.T.Helper()
	var output string
	if !clustertest.Poll(func() (ok bool) {
		ok, output = ask(at())
		return ok
	}) {
		f.T.Fatalf("timed out waiting for %s:\n%s", what, output)
	}
}

// importFiles creates 100 files, stores them with starling import, and returns their directory.
func (f *fleet) importFiles() string {
	dir := f.T.TempDir()
	for i := range 100 {
		name := fmt.Sprintf("n%d", i+1)
		if err := os.WriteFile(filepath.Join(dir, name), value(name), 0o600); err != nil {
			f.T.Fatal(err)
		}
	}
	f.MustCLI(f.members[0].URL, "import", dir)
	return dir
}

// TestReplaceAllMembers replaces every member of a cluster, one at a time, under load. The client is
// configured with only the addresses of the original members, and no request may fail.
func TestReplaceAllMembers(t *testing.T) {
	t.Parallel()
	const members = founders
	s := clustertest.New(t, founders, 2*members)
	nodes := s.StartFounders()
	l := startKeyLoad(t, s.Endpoints()[:members])
	for i, old := range nodes {
		l.awaitWrites(100)
		newcomer := s.NewNode(members+i, manualJoin)
		clustertest.StartAll(newcomer)
		s.MustCLI(newcomer.URL, "cluster", "replace", old.Name, newcomer.Name, "--yes", "--wait")
		old.AwaitExit() // the replaced node exits by itself
	}
	l.awaitWrites(100)
	l.stopAndCheck(s.Endpoints()[2*members-1:])
}

// TestMoveAllMembers moves every node of a cluster to new addresses, one at a time, under load. The client is
// configured with only the original addresses, and no request may fail.
func TestMoveAllMembers(t *testing.T) {
	t.Parallel()
	const members = founders
	s := clustertest.New(t, founders, 2*members)
	old := s.StartFounders()
	l := startKeyLoad(t, s.Endpoints()[:members])
	for i, p := range old {
		l.awaitWrites(200)
		p.Stop()
		l.awaitWrites(200)
		moved := s.NewNode(members + i)
		moved.Name = p.Name
		clustertest.StartAll(moved)
	}
	l.awaitWrites(200)
	l.stopAndCheck(s.Endpoints()[2*members-1:])
}
