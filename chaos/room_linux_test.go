package chaos

import (
	"errors"
	"os"
	"os/exec"
	"slices"
	"testing"

	"github.com/starling-kv/starling/chaos/rig"
)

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
	if os.Getenv(roomProgram) != "" {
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
	test.Env = append(os.Environ(), roomProgram+"="+binary)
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

// site returns a site with a host for each place.
func (r *room) site() *site {
	s := newSite(r.t, r.places)
	s.host, s.enter = r.network.Address, r.network.Enter
	return s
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
