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

// TestCut cuts the network between real processes, has both sides change the layout, and
// heals it: first with orders that wait for each other, then with sides that remove each
// other; in each further round three times more, in ways that the seed chooses. No
// acknowledged write may be lost, and no strict read may miss one.
func TestCut(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("takes more than a minute")
	}
	if !inRoom(t) {
		return
	}
	rounds, rng := settings(t)
	r := furnish(t, fleetPlaces)
	p := &parted{fleet: gather(r.newCluster(), rng), room: r}
	for range 2 {
		p.admit(p.newcomer())
	}
	p.files = p.importFiles()
	p.load = startRegisterLoad(t, p.Endpoints())
	p.load.awaitWrites(100)
	deck := []func(){p.weigh, p.oust}
	for i := range 3*rounds - 1 {
		if len(deck) == 0 {
			deck = []func(){p.weigh, p.oust, p.grow, p.forsake, p.deafen}
			rng.Shuffle(len(deck), func(i, j int) { deck[i], deck[j] = deck[j], deck[i] })
		}
		begun := time.Now()
		deck[0]()
		deck = deck[1:]
		p.settle()
		t.Logf("cut %d took %v", i+1, time.Since(begun).Round(time.Millisecond))
	}
	p.load.stop()
	p.awaitEqual()
	p.load.check(p.urls())
}

// parted is a fleet of five members whose network is cut.
type parted struct {
	*fleet

	room  *room
	files string
}

// weigh has three nodes and two give a member another weight each.
func (p *parted) weigh() {
	p.T.Log("three against two: each side gives a member another weight")
	one, other := p.members[0], p.members[4]
	p.room.cut(p.members[3].Slot, other.Slot)
	p.MustCLI(one.URL, "cluster", "set", one.Name, p.weight(one), "--yes")
	p.orderThere(other, "set", other.Name, p.weight(other), "--yes", "--minority")
	p.load.awaitWrites(100)
	p.room.heal()
}

// oust has four nodes and one remove each other: the one ends, and comes back as a new
// node.
func (p *parted) oust() {
	p.T.Log("four against one: each side removes the other")
	lone := p.part()
	p.MustCLI(p.members[0].URL, "cluster", "remove", lone.Name, "--yes="+lone.Name)
	names := make([]string, len(p.members))
	for i, m := range p.members {
		names[i] = m.Name
	}
	p.orderThere(lone, append(append([]string{"remove"}, names...), "--yes="+strings.Join(names, ","), "--minority")...)
	p.awaitRest()
	p.load.awaitWrites(100)
	p.reunite(lone)
	p.restart(lone)
}

// forsake has one node remove one of four others, which do not know of it: that one ends.
func (p *parted) forsake() {
	p.T.Log("four against one, which removes one of them")
	lone := p.part()
	lost := p.any()
	p.orderThere(lone, "remove", lost.Name, "--yes="+lost.Name, "--minority")
	p.load.awaitWrites(100)
	p.members = append(slices.DeleteFunc(p.members, func(m *clustertest.Node) bool { return m == lost }), lone)
	p.reunite(lost)
	p.restart(lost)
}

// grow has three nodes and a newcomer, which joins, on one side, and two on the other, of
// which one gets another weight. One of the orders stays.
func (p *parted) grow() {
	p.T.Log("three against two: one side has a node join, the other one sets a weight")
	joins, other := p.newcomer(), p.members[4]
	p.room.cut(p.members[3].Slot, other.Slot)
	p.MustCLI(p.members[0].URL, "cluster", "join", joins.Name, "--yes")
	p.orderThere(other, "set", other.Name, p.weight(other), "--yes", "--minority")
	p.load.awaitWrites(100)
	p.room.heal()
	p.awaitRest()
	out, err := p.CLI(p.members[0].URL, "cluster", "leave", joins.Name, "--yes", "--wait")
	p.T.Logf("leave %s: %v\n%s", joins.Name, err, out)
	if err == nil {
		joins.Wait()
	} else { // the other order stayed, and it did not join
		joins.Stop()
	}
	p.free = append(p.free, joins.Slot)
}

// deafen has a node hear nobody, while the others hear it, and both give orders.
func (p *parted) deafen() {
	deaf := p.any()
	p.T.Logf("%s hears nobody", deaf.Name)
	p.room.lose(func(_, to int) bool { return to == deaf.Slot })
	at := p.members[0]
	if at == deaf {
		at = p.members[1]
	}
	p.MustCLI(at.URL, "cluster", "set", at.Name, p.weight(at), "--yes")
	p.load.awaitWrites(100)
	p.room.heal()
}

// part cuts the last member off from the others, and from the load: who uses both sides
// sees two clusters.
func (p *parted) part() *clustertest.Node {
	lone := p.members[4]
	p.members = p.members[:4:4]
	p.room.hide(lone.Slot)
	p.room.cut(lone.Slot)
	return lone
}

// reunite heals the network, and waits for a node to end.
func (p *parted) reunite(ends *clustertest.Node) {
	p.room.heal()
	p.room.show()
	ends.Wait()
}

// restart starts a node that ended, which is a new one, and has it join.
func (p *parted) restart(ended *clustertest.Node) {
	p.settle()
	ended.Start()
	p.awaitKnown(ended)
	p.admit(ended)
}

func (p *parted) admit(newcomer *clustertest.Node) {
	p.MustCLI(p.members[0].URL, "cluster", "join", newcomer.Name, "--yes", "--wait")
	p.members = append(p.members, newcomer)
}

// weight is the flag that gives a member another weight, as it is known there.
func (p *parted) weight(m *clustertest.Node) string {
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

// orderThere gives an order on the side of a member.
func (p *parted) orderThere(at *clustertest.Node, args ...string) {
	p.T.Helper()
	command := append(append(p.Prefix(at.Slot), clustertest.Binary, "cluster"), args...)
	if out, err := p.Run(append(command, "--endpoint="+at.URL)...); err != nil {
		p.T.Fatalf("%v: %v\n%s", args, err, out)
	}
}

// settle waits until no change is under way and requests succeed, and verifies the files.
func (p *parted) settle() {
	p.T.Helper()
	p.awaitRest()
	p.load.awaitWrites(100)
	p.MustCLI(p.members[0].URL, "verify", p.files)
}

// room is a network in which each place is a host of its own.
type room struct {
	t       *testing.T
	network *rig.Network
	places  int
	lost    func(from, to int) bool // between places
	hidden  []int                   // places that this process does not hear
}

// inRoom has the test go on in an isolated process, and returns whether this is that process.
// The test is skipped where the system does not allow that.
func inRoom(t *testing.T) bool {
	t.Helper()
	if _, isolated := rig.Isolated(); isolated {
		return true
	}
	if err := errors.Join(rig.CanIsolate(t.Context()), rig.CanNetwork()); err != nil {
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

// furnish makes the network of a room with so many places.
func furnish(t *testing.T, places int) *room {
	t.Helper()
	if err := rig.Loopback(); err != nil { // the site looks for free ports there
		t.Fatal(err)
	}
	network, err := rig.NewNetwork(t.Context(), places, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = network.Close() })
	return &room{t: t, network: network, places: places}
}

// newCluster returns a cluster in which each slot is a host of the network.
func (r *room) newCluster() *clustertest.Cluster {
	c := clustertest.New(r.t, founders, r.places)
	c.Host, c.Prefix = r.network.Address, r.network.Enter
	return c
}

// cut drops all packets between these places and the others.
func (r *room) cut(side ...int) {
	r.lose(func(from, to int) bool { return slices.Contains(side, from) != slices.Contains(side, to) })
}

// lose silently drops packets from one place to another.
func (r *room) lose(lost func(from, to int) bool) {
	r.lost = lost
	hidden := r.hidden
	r.network.Block(func(from, to int) bool {
		if to == rig.Harness {
			return slices.Contains(hidden, from)
		}
		return from != rig.Harness && lost != nil && lost(from, to)
	})
}

func (r *room) heal() { r.lose(nil) }

// hide keeps this process, and so the load, from hearing a place, until show.
func (r *room) hide(place int) {
	r.hidden = []int{place}
	r.lose(r.lost)
}

func (r *room) show() {
	r.hidden = nil
	r.lose(r.lost)
}
