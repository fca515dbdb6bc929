package chaos

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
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
	p := &parted{fleet: gather(r.site(), rng), room: r}
	for range 2 {
		p.admit(p.newcomer())
	}
	p.files = p.importFiles()
	p.load = startRegisters(t, p.endpoints())
	p.load.pass(100)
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
	p.t.Log("three against two: each side gives a member another weight")
	one, other := p.members[0], p.members[4]
	p.room.cut(p.members[3].place, other.place)
	p.order(one.url, "set", one.name, p.weight(one), "--yes")
	p.orderThere(other, "set", other.name, p.weight(other), "--yes", "--minority")
	p.load.pass(100)
	p.room.heal()
}

// oust has four nodes and one remove each other: the one ends, and comes back as a new
// node.
func (p *parted) oust() {
	p.t.Log("four against one: each side removes the other")
	lone := p.part()
	p.order(p.members[0].url, "remove", lone.name, "--yes="+lone.name)
	names := make([]string, len(p.members))
	for i, m := range p.members {
		names[i] = m.name
	}
	p.orderThere(lone, append(append([]string{"remove"}, names...), "--yes="+strings.Join(names, ","), "--minority")...)
	p.awaitRest()
	p.load.pass(100)
	p.reunite(lone)
	p.restart(lone)
}

// forsake has one node remove one of four others, which do not know of it: that one ends.
func (p *parted) forsake() {
	p.t.Log("four against one, which removes one of them")
	lone := p.part()
	lost := p.any()
	p.orderThere(lone, "remove", lost.name, "--yes="+lost.name, "--minority")
	p.load.pass(100)
	p.members = append(slices.DeleteFunc(p.members, func(m *process) bool { return m == lost }), lone)
	p.reunite(lost)
	p.restart(lost)
}

// grow has three nodes and a newcomer, which joins, on one side, and two on the other, of
// which one gets another weight. One of the orders stays.
func (p *parted) grow() {
	p.t.Log("three against two: one side has a node join, the other one sets a weight")
	joins, other := p.newcomer(), p.members[4]
	p.room.cut(p.members[3].place, other.place)
	p.order(p.members[0].url, "join", joins.name, "--yes")
	p.orderThere(other, "set", other.name, p.weight(other), "--yes", "--minority")
	p.load.pass(100)
	p.room.heal()
	p.awaitRest()
	out, err := p.tell(p.members[0].url, "cluster", "leave", joins.name, "--yes", "--wait")
	p.t.Logf("leave %s: %v\n%s", joins.name, err, out)
	if err == nil {
		joins.awaitEnd()
	} else { // the other order stayed, and it did not join
		joins.stop()
	}
	p.free = append(p.free, joins.place)
}

// deafen has a node hear nobody, while the others hear it, and both give orders.
func (p *parted) deafen() {
	deaf := p.any()
	p.t.Logf("%s hears nobody", deaf.name)
	p.room.lose(func(_, to int) bool { return to == deaf.place })
	at := p.members[0]
	if at == deaf {
		at = p.members[1]
	}
	p.order(at.url, "set", at.name, p.weight(at), "--yes")
	p.load.pass(100)
	p.room.heal()
}

// part cuts the last member off from the others, and from the load: who uses both sides
// sees two clusters.
func (p *parted) part() *process {
	lone := p.members[4]
	p.members = p.members[:4:4]
	p.room.hide(lone.place)
	p.room.cut(lone.place)
	return lone
}

// reunite heals the network, and waits for a node to end.
func (p *parted) reunite(ends *process) {
	p.room.heal()
	p.room.show()
	ends.awaitEnd()
}

// restart starts a node that ended, which is a new one, and has it join.
func (p *parted) restart(ended *process) {
	p.settle()
	ended.cmd = p.launch(ended.place).cmd
	p.awaitKnown(ended)
	p.admit(ended)
}

func (p *parted) admit(newcomer *process) {
	p.order(p.members[0].url, "join", newcomer.name, "--yes", "--wait")
	p.members = append(p.members, newcomer)
}

// weight is the flag that gives a member another weight, as it is known there.
func (p *parted) weight(m *process) string {
	p.t.Helper()
	out, err := p.run(append(p.enter(m.place), binary, "cluster", "-o", "json", "--endpoint="+m.url)...)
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
		if known.Node == m.name {
			return fmt.Sprintf("--weight=%d", known.Weight%3+1)
		}
	}
	p.t.Fatalf("%s is no member: %v\n%s", m.name, err, out)
	return ""
}

// orderThere gives an order on the side of a member.
func (p *parted) orderThere(at *process, args ...string) {
	p.t.Helper()
	command := append(append(p.enter(at.place), binary, "cluster"), args...)
	if out, err := p.run(append(command, "--endpoint="+at.url)...); err != nil {
		p.t.Fatalf("%v: %v\n%s", args, err, out)
	}
}

// settle waits until no change is under way and requests succeed, and verifies the files.
func (p *parted) settle() {
	p.t.Helper()
	p.awaitRest()
	p.load.pass(100)
	if out, err := p.tell(p.members[0].url, "verify", p.files); err != nil {
		p.t.Fatalf("verify: %v\n%s", err, out)
	}
}
