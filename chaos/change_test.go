package chaos

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"
)

// TestChange changes the layout again and again under load, twice and then three times
// more in each further round, while nodes are killed and started again. No acknowledged write may be lost, no
// strict read may miss one, and at the end all replicas are equal and where they belong.
func TestChange(t *testing.T) {
	t.Parallel()
	rounds, rng := settings(t)
	f := newFleet(t, rng)
	files := f.importFiles()
	f.load = startRegisters(t, f.endpoints())
	var deck []func()
	for i := range 3*rounds - 1 {
		if len(deck) == 0 {
			deck = []func(){f.join, f.leave, f.set, f.remove, f.replace, f.cancel}
			rng.Shuffle(len(deck), func(i, j int) { deck[i], deck[j] = deck[j], deck[i] })
		}
		f.load.pass(50)
		begun := time.Now()
		deck[0]()
		deck = deck[1:]
		t.Logf("change %d took %v", i+1, time.Since(begun).Round(time.Millisecond))
		if out, err := f.tell(f.members[0].url, "verify", files); err != nil {
			t.Fatalf("verify: %v\n%s", err, out)
		}
	}
	f.load.stop()
	f.awaitEqual()
	f.load.check(f.urls())
}

// fleet is a cluster of three to five members, and room for one node that joins.
type fleet struct {
	*site

	rng     *rand.Rand
	load    *registers
	members []*process
	free    []int // places
}

// fleetPlaces is how many nodes a fleet has room for.
const fleetPlaces = 6

func newFleet(t *testing.T, rng *rand.Rand) *fleet {
	t.Helper()
	return gather(newSite(t, fleetPlaces), rng)
}

// gather starts the founders of a fleet.
func gather(s *site, rng *rand.Rand) *fleet {
	s.t.Helper()
	f := &fleet{site: s, rng: rng}
	for i := range s.places {
		if i < founders {
			f.members = append(f.members, f.launch(i))
		} else {
			f.free = append(f.free, i)
		}
	}
	for _, p := range f.members {
		p.awaitReady()
	}
	return f
}

// launch starts the node of a place, which compares replicas more often than others.
func (f *fleet) launch(place int) *process {
	return f.start(memberName(place), place, byOrder, "--exchange-every=2s", "--reap-after=10s", "--reap-every=2s")
}

func (f *fleet) urls() []string {
	urls := make([]string, len(f.members))
	for i, p := range f.members {
		urls[i] = p.url
	}
	return urls
}

// newcomer starts a new node at a free place.
func (f *fleet) newcomer() *process {
	place := f.free[0]
	f.free = f.free[1:]
	if err := os.RemoveAll(f.data(memberName(place))); err != nil {
		f.t.Fatal(err)
	}
	p := f.launch(place)
	p.awaitReady()
	f.awaitKnown(p)
	return p
}

// awaitKnown waits until all members know a new node. Those that took the last one of its
// name for dead hear of it a little later.
func (f *fleet) awaitKnown(p *process) {
	f.t.Helper()
	for _, m := range f.members {
		f.awaitAt("all members to know "+p.name, func() string { return m.url }, func(url string) (bool, string) {
			out, err := f.tell(url, "cluster", "-o", "json")
			var s struct {
				Others []string `json:"others"`
			}
			return err == nil && json.Unmarshal([]byte(out), &s) == nil && slices.Contains(s.Others, p.name), out
		})
	}
}

// drop takes a member off the list.
func (f *fleet) drop(p *process) {
	f.members = slices.DeleteFunc(f.members, func(m *process) bool { return m == p })
	f.free = append(f.free, p.place)
}

// again kills nodes and starts them again.
func (f *fleet) again(nodes ...*process) {
	for _, p := range nodes {
		p.kill()
	}
	f.t.Logf("killed %d nodes", len(nodes))
	for _, p := range nodes {
		p.cmd = f.launch(p.place).cmd
	}
	for _, p := range nodes {
		p.awaitReady()
	}
}

func (f *fleet) any() *process { return f.members[f.rng.IntN(len(f.members))] }

// during gives an order, and kills nodes while it is carried out: none, one member, all
// members, or one that joins. Requests may fail only while all are down.
func (f *fleet) during(joins *process, order ...string) {
	f.t.Logf("%v", order)
	failed, _ := f.load.failures()
	f.order(f.members[0].url, append(order, "--yes")...)
	f.load.pass(f.rng.IntN(200))
	all := false
	switch f.rng.IntN(4) {
	case 0:
		f.again(f.any())
	case 1:
		all = true
		f.again(f.members...)
	case 2:
		if joins != nil {
			f.again(joins)
		}
	}
	f.awaitRest()
	if now, why := f.load.failures(); !all && now > failed {
		f.t.Errorf("%d requests failed, the last with %v", now-failed, why)
	}
}

func (f *fleet) join() {
	if len(f.members) == 5 {
		f.leave()
		return
	}
	p := f.newcomer()
	f.during(p, "join", p.name)
	f.members = append(f.members, p)
}

func (f *fleet) leave() {
	if len(f.members) == 3 {
		f.join()
		return
	}
	p := f.any()
	f.during(nil, "leave", p.name)
	p.awaitEnd()
	f.drop(p)
}

func (f *fleet) set() {
	p := f.any()
	p.weight = p.weight%3 + 1
	f.during(nil, "set", p.name, fmt.Sprintf("--weight=%d", p.weight))
}

// remove goes on without a member whose disk is lost.
func (f *fleet) remove() {
	if len(f.members) == 3 {
		f.join()
	}
	p := f.any()
	p.kill()
	f.drop(p)
	f.t.Logf("remove %s", p.name)
	f.order(f.members[0].url, "remove", p.name, "--yes="+p.name)
	f.awaitRest()
}

// replace puts a new node in the place of a member, dead or alive.
func (f *fleet) replace() {
	old, p := f.any(), f.newcomer()
	p.weight = old.weight
	if f.rng.IntN(2) == 0 {
		old.kill()
		f.drop(old)
		f.t.Logf("replace the dead %s", old.name)
		f.order(f.members[0].url, "replace", old.name, p.name, "--yes")
		f.again(p)
		f.awaitRest()
	} else {
		f.during(p, "replace", old.name, p.name)
		old.awaitEnd()
		f.drop(old)
	}
	f.members = append(f.members, p)
}

// cancel takes a join back half way, with the newcomer dead or alive.
func (f *fleet) cancel() {
	p := f.newcomer()
	f.t.Logf("join %s, and cancel", p.name)
	f.order(f.members[0].url, "join", p.name, "--yes")
	f.load.pass(f.rng.IntN(200))
	if f.rng.IntN(2) == 0 {
		p.kill()
	}
	if out, err := f.tell(f.members[0].url, "cluster", "cancel", "--yes"); err != nil {
		f.t.Logf("the join was faster: %s", out)
		if p.cmd.ProcessState != nil {
			f.again(p)
		}
		f.awaitRest()
		f.members = append(f.members, p)
		return
	}
	f.awaitRest()
	p.end(os.Interrupt)
	f.free = append(f.free, p.place)
}

// awaitRest waits until no change is under way.
func (f *fleet) awaitRest() {
	f.t.Helper()
	f.await("the change to end", func(url string) (bool, string) {
		out, err := f.tell(url, "cluster", "-o", "json")
		var s struct {
			Change *struct{} `json:"change"`
		}
		return err == nil && json.Unmarshal([]byte(out), &s) == nil && s.Change == nil, out
	})
}

// awaitEqual waits until all replicas are equal, and nobody holds what it does not own.
func (f *fleet) awaitEqual() {
	f.t.Helper()
	f.await("equal replicas", func(url string) (bool, string) {
		out, err := f.tell(url, "status", "--replicas", "-o", "json")
		var r struct {
			Keys     int `json:"keys"`
			Leftover int `json:"leftover"`
			Hints    int `json:"hints"`
		}
		return err == nil && json.Unmarshal([]byte(out), &r) == nil && r.Keys > 0 && r.Leftover+r.Hints == 0, out
	})
}

// await asks members again and again until what one says will do.
func (f *fleet) await(what string, ask func(url string) (bool, string)) {
	f.t.Helper()
	f.awaitAt(what, func() string { return f.any().url }, ask)
}

func (f *fleet) awaitAt(what string, at func() string, ask func(url string) (bool, string)) {
	f.t.Helper()
	poll := time.NewTicker(200 * time.Millisecond)
	defer poll.Stop()
	for end := time.Now().Add(patience); ; <-poll.C {
		ok, said := ask(at())
		if ok {
			return
		}
		if time.Now().After(end) {
			f.t.Fatalf("waited %v for %s:\n%s", patience, what, said)
		}
	}
}

// importFiles stores some files, and returns their directory.
func (f *fleet) importFiles() string {
	dir := f.t.TempDir()
	for i := range 100 {
		if err := os.WriteFile(filepath.Join(dir, memberName(i)), value(memberName(i)), 0o600); err != nil {
			f.t.Fatal(err)
		}
	}
	if out, err := f.tell(f.members[0].url, "import", dir); err != nil {
		f.t.Fatalf("import: %v\n%s", err, out)
	}
	return dir
}
