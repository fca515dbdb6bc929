package sim

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/membership/membershiptest"
)

// gossipHost adds real gossip to a machine, because the modeled gossip has no addresses.
type gossipHost struct {
	machine *machine
	subnet  int // the seeds are the three hosts of this subnet
	disk    *membershiptest.Disk
	gossip  *membership.Gossip
	checked chan error // receives the result of the check for copies
}

func (h *gossipHost) startGossip(t *testing.T, network *membershiptest.Network) {
	t.Helper()
	m := h.machine
	address := func(index int) string { return fmt.Sprintf("10.0.%d.%d:9001", h.subnet, index+1) }
	views, err := membership.OpenViews(h.disk, h.disk)
	if err != nil {
		t.Fatal(err)
	}
	sockets, err := network.Listen(address(m.index))
	if err := errors.Join(err, views.Learn(m.w.view)); err != nil {
		t.Fatal(err)
	}
	member, _ := m.w.view.Member(m.id)
	g, err := membership.Start(membership.Config{
		Name: member.Name, ID: m.id, Start: uint64(m.starts), PeerAddress: member.Address, Peers: h.disk, Transport: sockets,
		Seeds: []string{address(0), address(1), address(2)}, Secrets: secret.Set{clusterSecret}, Random: rand.Uint64,
	}, views)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = g.Close() })
	checked := make(chan error, 1)
	h.gossip, h.checked = g, checked
	go func() { checked <- g.AwaitCopyCheck(t.Context()) }()
}

// copyToSubnet returns a host that is about to start on a snapshot of h's disk.
func (h *gossipHost) copyToSubnet(subnet int) *gossipHost {
	m := newMachine(h.machine.w, h.machine.index)
	m.disk.Disk, m.bound, m.starts = h.machine.disk.Clone(), h.machine.bound, h.machine.starts+1
	return &gossipHost{machine: m, subnet: subnet, disk: h.disk.Snapshot()}
}

// Snapshots of all disks start at other addresses while one original is down. As in a real node, the data path of a copy
// starts only if gossip's check passes. It would then take the original's place, and the original would exit on its return.
func TestCopiedClusterSparesTheOriginal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(time.Minute) }) // lets memberlist's last probes finish
		r := newLinearRun(1, LinearConfig{}, 3)
		r.start()
		defer r.stop()
		network := new(membershiptest.Network)
		var originals, copies [3]*gossipHost
		for i, m := range r.owners {
			originals[i] = &gossipHost{machine: m, disk: new(membershiptest.Disk)}
			originals[i].startGossip(t, network)
		}
		r.wait(5 * time.Second)
		for i, h := range originals {
			copies[i] = h.copyToSubnet(1)
		}
		down := originals[2]
		down.machine.crash(loseNothing, true)
		go down.gossip.Close()
		r.wait(2 * time.Second)
		for _, h := range copies {
			h.startGossip(t, network)
		}
		r.wait(10 * time.Second)
		if h := copies[2]; len(h.checked) > 0 && <-h.checked == nil {
			h.machine.w.checkDiskError(h.machine.start())
			defer h.machine.crash(loseNothing, true)
		}
		r.wait(5 * time.Second)
		down.machine.w.checkDiskError(down.machine.start())
		down.startGossip(t, network)
		r.wait(15 * time.Second)
		for _, h := range originals {
			if !h.machine.isInSync() || !h.gossip.Alive(down.machine.id) {
				t.Errorf("the original %s is out of service, or does not see %s", h.machine.name, down.machine.name)
			}
		}
	})
}
