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

	"github.com/starling-kv/starling/chaos/rig"
	"github.com/starling-kv/starling/internal/devcluster/clustertest"
)

// TestLayoutChangesUnderPartitions cuts the network between real processes, has both sides change the layout, and
// heals it: first with orders that wait for each other, then with sides that remove each
// other; in each further round three times more, in ways that the seed chooses. No
// acknowledged write may be lost, and no strict read may miss one.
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
	mixes := []func(){p.changeWeightOnBothSides, p.removeEachOther}
	for i := range 3*rounds - 1 {
		if len(mixes) == 0 {
			mixes = []func(){p.changeWeightOnBothSides, p.removeEachOther, p.joinAndChangeWeight, p.removeFromMinority, p.blockInbound}
			rng.Shuffle(len(mixes), func(i, j int) { mixes[i], mixes[j] = mixes[j], mixes[i] })
		}
		start := time.Now()
		mixes[0]()
		mixes = mixes[1:]
		p.awaitAndVerify()
		t.Logf("cut %d took %v", i+1, time.Since(start).Round(time.Millisecond))
	}
	p.load.stop()
	p.awaitConvergence()
	p.load.check(p.urls())
}

// partitionedFleet is a fleet of five members whose network is cut.
type partitionedFleet struct {
	*fleet

	network *testNetwork
	files   string
}

// changeWeightOnBothSides has three nodes and two give a member another weight each.
func (p *partitionedFleet) changeWeightOnBothSides() {
	p.T.Log("three against two: each side gives a member another weight")
	one, other := p.members[0], p.members[4]
	p.network.partition(p.members[3].Slot, other.Slot)
	p.MustCLI(one.URL, "cluster", "set", one.Name, p.nextWeightFlag(one), "--yes")
	p.runOnHostOf(other, "set", other.Name, p.nextWeightFlag(other), "--yes", "--minority")
	p.load.awaitWrites(100)
	p.network.heal()
}

// removeEachOther has four nodes and one remove each other: the one ends, and comes back as a new
// node.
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

// removeFromMinority has one node remove one of four others, which do not know of it: that one ends.
func (p *partitionedFleet) removeFromMinority() {
	p.T.Log("four against one, which removes one of them")
	lone := p.isolateLastMember()
	lost := p.randomMember()
	p.runOnHostOf(lone, "remove", lost.Name, "--yes="+lost.Name, "--minority")
	p.load.awaitWrites(100)
	p.members = append(slices.DeleteFunc(p.members, func(m *clustertest.Node) bool { return m == lost }), lone)
	p.healAndAwaitExit(lost)
	p.rejoinAsNewNode(lost)
}

// joinAndChangeWeight has three nodes and a newcomer, which joins, on one side, and two on the other, of
// which one gets another weight. One of the orders stays.
func (p *partitionedFleet) joinAndChangeWeight() {
	p.T.Log("three against two: one side has a node join, the other one sets a weight")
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
	} else { // the other order stayed, and it did not join
		joins.Stop()
	}
	p.free = append(p.free, joins.Slot)
}

// blockInbound has a node hear nobody, while the others hear it, and both give orders.
func (p *partitionedFleet) blockInbound() {
	deaf := p.randomMember()
	p.T.Logf("%s hears nobody", deaf.Name)
	p.network.dropPackets(func(_, to int) bool { return to == deaf.Slot })
	at := p.members[0]
	if at == deaf {
		at = p.members[1]
	}
	p.MustCLI(at.URL, "cluster", "set", at.Name, p.nextWeightFlag(at), "--yes")
	p.load.awaitWrites(100)
	p.network.heal()
}

// isolateLastMember cuts the last member off from the others, and from the load: who uses both sides
// sees two clusters.
func (p *partitionedFleet) isolateLastMember() *clustertest.Node {
	lone := p.members[4]
	p.members = p.members[:4:4]
	p.network.hideFromClients(lone.Slot)
	p.network.partition(lone.Slot)
	return lone
}

// healAndAwaitExit heals the network, and waits for a node to end.
func (p *partitionedFleet) healAndAwaitExit(ends *clustertest.Node) {
	p.network.heal()
	p.network.showToClients()
	ends.Wait()
}

// rejoinAsNewNode starts a node that ended, which is a new one, and has it join.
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

// nextWeightFlag is the flag that gives a member another weight, as it is known there.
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
	p.T.Fatalf("%s is no member: %v\n%s", m.Name, err, out)
	return ""
}

// runOnHostOf gives an order on the side of a member.
func (p *partitionedFleet) runOnHostOf(at *clustertest.Node, args ...string) {
	p.T.Helper()
	command := append(append(p.Prefix(at.Slot), clustertest.Binary, "cluster"), args...)
	if out, err := p.Run(append(command, "--endpoint="+at.URL)...); err != nil {
		p.T.Fatalf("%v: %v\n%s", args, err, out)
	}
}

// awaitAndVerify waits until no change is under way and requests succeed, and verifies the files.
func (p *partitionedFleet) awaitAndVerify() {
	p.T.Helper()
	p.awaitChangeDone()
	p.load.awaitWrites(100)
	p.MustCLI(p.members[0].URL, "verify", p.files)
}

// testNetwork is a network in which each place is a host of its own.
type testNetwork struct {
	t       *testing.T
	network *rig.Network
	hosts   int
	dropped func(from, to int) bool // between places
	hidden  []int                   // places that this process does not hear
}

// runIsolated has the test go on in an isolated process, and returns whether this is that process.
// The test is skipped where the system does not allow that.
func runIsolated(t *testing.T) bool {
	t.Helper()
	if _, isolated := rig.Isolated(); isolated {
		return true
	}
	if err := errors.Join(rig.CanIsolate(t.Context()), rig.CheckNetwork()); err != nil {
		t.Skipf("a network for the test %v", err)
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
		t.Errorf("in the room: %v", err)
	}
	return false
}

// newTestNetwork makes the network of a room with so many places.
func newTestNetwork(t *testing.T, slots int) *testNetwork {
	t.Helper()
	if err := rig.EnableLoopback(); err != nil { // the site looks for free ports there
		t.Fatal(err)
	}
	network, err := rig.NewNetwork(t.Context(), slots, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = network.Close() })
	return &testNetwork{t: t, network: network, hosts: slots}
}

// newCluster returns a cluster in which each slot is a host of the network.
func (r *testNetwork) newCluster() *clustertest.Cluster {
	c := clustertest.New(r.t, founders, r.hosts)
	c.Host, c.Prefix = r.network.Address, r.network.CommandPrefix
	return c
}

// partition drops all packets between these places and the others.
func (r *testNetwork) partition(side ...int) {
	r.dropPackets(func(from, to int) bool { return slices.Contains(side, from) != slices.Contains(side, to) })
}

// dropPackets silently drops packets from one place to another.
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

// hideFromClients keeps this process, and so the load, from hearing a place, until show.
func (r *testNetwork) hideFromClients(slot int) {
	r.hidden = []int{slot}
	r.dropPackets(r.dropped)
}

func (r *testNetwork) showToClients() {
	r.hidden = nil
	r.dropPackets(r.dropped)
}
