//go:build e2e

package chaos

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/rig"
)

// TestLayoutChangesUnderPartitions partitions the network, changes the ring layout on both sides, and heals
// the partition. In the first scenario the two changes wait for each other, and in the second the two sides
// remove each other from the cluster. Each further round that CHAOS_ROUNDS requests runs three random
// scenarios. No acknowledged write may be lost, and no quorum read may miss one.
func TestLayoutChangesUnderPartitions(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("takes more than a minute")
	}
	if !runIsolated(t) {
		return
	}
	rounds, rng := roundsAndRand(t)
	r := newTestNetwork(t, fleetSlots)
	p := &partitionedFleet{fleet: startFleet(r.newCluster(), rng), network: r}
	for range 2 {
		p.admitNode(p.startNewcomer())
	}
	p.files = p.importFiles()
	p.load = startRegisterLoad(t, p.Endpoints())
	p.load.awaitWrites(100)
	scenarios := []func(){p.changeWeightOnBothSides, p.removeEachOther}
	for i := range 3*rounds - 1 {
		if len(scenarios) == 0 {
			scenarios = []func(){p.changeWeightOnBothSides, p.removeEachOther, p.joinAndChangeWeight, p.removeFromMinority, p.blockInbound}
			rng.Shuffle(len(scenarios), func(i, j int) { scenarios[i], scenarios[j] = scenarios[j], scenarios[i] })
		}
		start := time.Now()
		scenarios[0]()
		scenarios = scenarios[1:]
		p.awaitAndVerify()
		t.Logf("partition %d took %v", i+1, time.Since(start).Round(time.Millisecond))
	}
	p.load.stop()
	p.awaitConvergence()
	p.load.check(p.urls())
}

// partitionedFleet is a five-node cluster under load, on a network that the test can partition.
type partitionedFleet struct {
	*fleet

	network *testNetwork
	files   string
}

// changeWeightOnBothSides splits the cluster into three and two nodes. On each side, it changes one member's
// weight, which determines its share of the data.
func (p *partitionedFleet) changeWeightOnBothSides() {
	p.T.Log("three against two: each side changes the weight of a member")
	one, other := p.members[0], p.members[4]
	p.network.partition(p.members[3].Slot, other.Slot)
	p.MustCLI(one.URL, "cluster", "set", one.Name, p.nextWeightFlag(one), "--yes")
	p.runOnHostOf(other, "set", other.Name, p.nextWeightFlag(other), "--yes", "--minority")
	p.load.awaitWrites(100)
	p.network.heal()
}

// removeEachOther isolates one node, and makes each side remove the other. After the partition heals, the
// isolated node must exit; it then rejoins as a new node.
func (p *partitionedFleet) removeEachOther() {
	p.T.Log("four against one: each side removes the other")
	lone := p.isolateLastMember()
	p.MustCLI(p.members[0].URL, "cluster", "remove", lone.Name, "--yes="+lone.Name)
	names := make([]string, len(p.members))
	for i, m := range p.members {
		names[i] = m.Name
	}
	p.runOnHostOf(lone, append(append([]string{"remove"}, names...), "--yes="+strings.Join(names, ","), "--minority")...)
	p.awaitChangeDone()
	p.load.awaitWrites(100)
	p.healAndAwaitExit(lone)
	p.rejoinAsNewNode(lone)
}

// removeFromMinority isolates one node, and makes it remove one of the four others without their knowledge.
// After the partition heals, the removed node must exit; it then rejoins as a new node.
func (p *partitionedFleet) removeFromMinority() {
	p.T.Log("four against one: the isolated node removes one of the others")
	lone := p.isolateLastMember()
	lost := p.randomMember()
	p.runOnHostOf(lone, "remove", lost.Name, "--yes="+lost.Name, "--minority")
	p.load.awaitWrites(100)
	p.members = append(slices.DeleteFunc(p.members, func(m *clustertest.Node) bool { return m == lost }), lone)
	p.healAndAwaitExit(lost)
	p.rejoinAsNewNode(lost)
}

// joinAndChangeWeight splits the cluster into three and two nodes. A new node joins on the larger side, while
// the smaller side changes a member's weight (its share of the data). Only one of the two changes takes
// effect.
func (p *partitionedFleet) joinAndChangeWeight() {
	p.T.Log("three against two: a node joins on one side, and the other side changes a weight")
	joins, other := p.startNewcomer(), p.members[4]
	p.network.partition(p.members[3].Slot, other.Slot)
	p.MustCLI(p.members[0].URL, "cluster", "join", joins.Name, "--yes")
	p.runOnHostOf(other, "set", other.Name, p.nextWeightFlag(other), "--yes", "--minority")
	p.load.awaitWrites(100)
	p.network.heal()
	p.awaitChangeDone()
	out, err := p.CLI(p.members[0].URL, "cluster", "leave", joins.Name, "--yes", "--wait")
	p.T.Logf("leave %s: %v\n%s", joins.Name, err, out)
	if err == nil {
		joins.Wait()
	} else { // the weight change on the other side of the network partition won, so the new node never joined
		joins.Stop()
	}
	p.free = append(p.free, joins.Slot)
}

// blockInbound drops all packets from other nodes to one member, and changes the ring layout meanwhile.
// Packets that the member sends still arrive.
func (p *partitionedFleet) blockInbound() {
	deaf := p.randomMember()
	p.T.Logf("%s receives no packets from other nodes", deaf.Name)
	p.network.dropPackets(func(_, to int) bool { return to == deaf.Slot })
	at := p.members[0]
	if at == deaf {
		at = p.members[1]
	}
	p.MustCLI(at.URL, "cluster", "set", at.Name, p.nextWeightFlag(at), "--yes")
	p.load.awaitWrites(100)
	p.network.heal()
}

// isolateLastMember cuts the last member off from the other nodes, and returns it. It also hides the member
// from the load, because a client that used both sides would see two different clusters.
func (p *partitionedFleet) isolateLastMember() *clustertest.Node {
	lone := p.members[4]
	p.members = p.members[:4:4]
	p.network.hideFromClients(lone.Slot)
	p.network.partition(lone.Slot)
	return lone
}

// healAndAwaitExit heals the network, and waits until the given node has exited.
func (p *partitionedFleet) healAndAwaitExit(ends *clustertest.Node) {
	p.network.heal()
	p.network.showToClients()
	ends.Wait()
}

// rejoinAsNewNode restarts a node that was removed from the cluster, and joins it under its new identity.
func (p *partitionedFleet) rejoinAsNewNode(ended *clustertest.Node) {
	p.awaitAndVerify()
	ended.Start()
	p.awaitKnown(ended)
	p.admitNode(ended)
}

func (p *partitionedFleet) admitNode(newcomer *clustertest.Node) {
	p.MustCLI(p.members[0].URL, "cluster", "join", newcomer.Name, "--yes", "--wait")
	p.members = append(p.members, newcomer)
}

// nextWeightFlag returns a --weight flag that differs from the weight which the member m reports for itself.
func (p *partitionedFleet) nextWeightFlag(m *clustertest.Node) string {
	p.T.Helper()
	out, err := p.Run(append(p.Prefix(m.Slot), clustertest.Binary, "cluster", "-o", "json", "--endpoint="+m.URL)...)
	var s struct {
		Members []struct {
			Node   string `json:"node"`
			Weight int    `json:"weight"`
		} `json:"members"`
	}
	if err == nil {
		err = json.Unmarshal([]byte(out), &s)
	}
	for _, known := range s.Members {
		if known.Node == m.Name {
			return fmt.Sprintf("--weight=%d", known.Weight%3+1)
		}
	}
	p.T.Fatalf("%s is not a member: %v\n%s", m.Name, err, out)
	return ""
}

// runOnHostOf runs starling cluster in the network namespace of a member, so that it works even if the test
// cannot reach that member.
func (p *partitionedFleet) runOnHostOf(at *clustertest.Node, args ...string) {
	p.T.Helper()
	command := append(append(p.Prefix(at.Slot), clustertest.Binary, "cluster"), args...)
	if out, err := p.Run(append(command, "--endpoint="+at.URL)...); err != nil {
		p.T.Fatalf("%v: %v\n%s", args, err, out)
	}
}

// awaitAndVerify waits until no rebalancing is in progress and writes succeed. It then verifies the files
// that the test stored at the start.
func (p *partitionedFleet) awaitAndVerify() {
	p.T.Helper()
	p.awaitChangeDone()
	p.load.awaitWrites(100)
	p.MustCLI(p.members[0].URL, "verify", p.files)
}

// testNetwork is a virtual network in which each node of a test cluster runs on a separate host.
type testNetwork struct {
	t       *testing.T
	network *rig.Network
	hosts   int
	dropped func(from, to int) bool // reports whether packets between two hosts are dropped; may be nil
	hidden  []int                   // hosts whose packets to the test process are dropped
}

// runIsolated runs the calling test again in a child process with its own namespaces. It returns true only in
// that child. It skips the test if the system does not allow namespaces.
func runIsolated(t *testing.T) bool {
	t.Helper()
	if _, isolated := rig.Isolated(); isolated {
		return true
	}
	if err := errors.Join(rig.CheckIsolation(t.Context()), rig.CheckNetwork()); err != nil {
		t.Skipf("the test's virtual network %v", err)
	}
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	flags := append(slices.Clone(os.Args[1:]), "-test.v", "-test.run=^"+t.Name()+"$", "-test.testlogfile=")
	test := exec.CommandContext(t.Context(), self, flags...)
	test.Env = append(os.Environ(), clustertest.BinaryVariable+"="+clustertest.Binary)
	test.Stdout, test.Stderr = t.Output(), t.Output()
	if err := rig.RunIsolated(test, t.TempDir()); err != nil {
		t.Errorf("the isolated test process failed: %v", err)
	}
	return false
}

// newTestNetwork creates a network with the given number of hosts.
func newTestNetwork(t *testing.T, slots int) *testNetwork {
	t.Helper()
	if err := rig.EnableLoopback(); err != nil { // needed because the test cluster looks for free ports on the loopback interface
		t.Fatal(err)
	}
	network, err := rig.NewNetwork(t.Context(), slots, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = network.Close() })
	return &testNetwork{t: t, network: network, hosts: slots}
}

// newCluster returns a test cluster whose nodes each run on their own host of the network.
func (r *testNetwork) newCluster() *clustertest.Cluster {
	c := clustertest.New(r.t, founders, r.hosts)
	c.Host, c.Prefix, c.IsOpen = r.network.Address, r.network.CommandPrefix, true
	return c
}

// partition drops all packets between the given hosts and the other hosts.
func (r *testNetwork) partition(side ...int) {
	r.dropPackets(func(from, to int) bool { return slices.Contains(side, from) != slices.Contains(side, to) })
}

// dropPackets silently drops the packets between hosts for which lost returns true. It replaces the previous
// rule.
func (r *testNetwork) dropPackets(lost func(from, to int) bool) {
	r.dropped = lost
	hidden := r.hidden
	r.network.Block(func(from, to int) bool {
		if to == rig.Harness {
			return slices.Contains(hidden, from)
		}
		return from != rig.Harness && lost != nil && lost(from, to)
	})
}

func (r *testNetwork) heal() { r.dropPackets(nil) }

// hideFromClients drops all packets from a host to the test process, which runs the load, until showToClients
// is called.
func (r *testNetwork) hideFromClients(slot int) {
	r.hidden = []int{slot}
	r.dropPackets(r.dropped)
}

func (r *testNetwork) showToClients() {
	r.hidden = nil
	r.dropPackets(r.dropped)
}
