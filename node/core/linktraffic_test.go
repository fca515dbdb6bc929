package core

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/membership/membershiptest"
	"github.com/starling-kv/starling/node/storage/memory"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/node/transport/transporttest"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// wideNetwork connects clusters that are 80 ms apart. A stopped node never replies, as if it were frozen.
type wideNetwork struct {
	nodes   sync.Map // *Core by address
	isCut   atomic.Bool
	maxBody atomic.Int64 // the limit of a proxy, or 0
	calls   atomic.Int64 // about links, between and within the clusters
}

func (w *wideNetwork) Send(ctx context.Context, call link.Call) ([]byte, error) {
	w.calls.Add(1)
	_ = deadline.Sleep(ctx, 40*time.Millisecond)
	if limit := w.maxBody.Load(); limit > 0 && int64(len(call.Body)) > limit {
		return nil, link.ProxyError(413)
	}
	found, _ := w.nodes.Load(call.Address)
	c, isUp := found.(*Core)
	if !isUp || w.isCut.Load() {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	reply, err := c.ServeLink(ctx, 1, call.Bucket, call.Method, call.Body)
	return reply, errors.Join(err, deadline.Sleep(ctx, 40*time.Millisecond))
}

func (w *wideNetwork) countCalls(h transport.Handler) transport.HandlerFunc {
	const firstLinkMethod, lastLinkMethod, numbersMethod = 165, 170, 180
	return func(ctx context.Context, req *transport.Request) {
		if (req.Method >= firstLinkMethod && req.Method <= lastLinkMethod) || req.Method == numbersMethod {
			w.calls.Add(1)
		}
		h.Handle(ctx, req)
	}
}

type linkedCluster struct {
	t         *testing.T
	wide      *wideNetwork
	network   *transporttest.Network
	view      ring.View
	addresses []string
	disks     []*memory.Disk
	cores     []*Core
}

func (*linkedCluster) Alive(kv.NodeID) bool               { return true }
func (*linkedCluster) KnownNodes(ring.View) []ring.Member { return nil }

func (c *linkedCluster) check(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func startLinkedCluster(t *testing.T, wide *wideNetwork, size, partitions int) *linkedCluster {
	t.Helper()
	c := &linkedCluster{t: t, wide: wide, network: transporttest.NewNetwork(), cores: make([]*Core, size)}
	members := make([]ring.Member, size)
	for i := range members {
		name := fmt.Sprintf("n%d-of-%d", i, size)
		members[i] = ring.Member{ID: kv.NodeID(i + 1), Name: name, Address: name + ":1", Weight: 1}
		c.addresses, c.disks = append(c.addresses, "https://"+name), append(c.disks, memory.New())
	}
	layout, err := ring.Compute(ring.ClusterID{byte(size)}, 1, members, partitions, nil)
	c.check(err)
	c.view, err = ring.View{}.With(layout)
	c.check(err)
	for i := range size {
		c.startNode(i, c.disks[i])
		t.Cleanup(func() { c.stopNode(i) })
	}
	return c
}

func (c *linkedCluster) startNode(i int, disk *memory.Disk) {
	id := kv.NodeID(i + 1)
	n, err := Open(id, World{
		Engine: disk.Open(), Binder: &membershiptest.Disk{}, Now: time.Now, Random: rand.Uint64, Log: zap.NewNop(), Quit: func(error) {},
		Links: c.wide, LinkAddresses: func() []string { return c.addresses },
	}, Options{
		Defaults: coordinator.Defaults{N: 3, Timeout: 5 * time.Second}, Sync: true,
		Repairs: RepairOptions{ReapEvery: time.Second, Reap: reap.Rules{After: time.Second, Skew: time.Second, IDMemory: time.Second}},
	})
	c.check(err)
	c.check(n.Views().Learn(c.view))
	for _, m := range c.view.Members() {
		if m.ID != id {
			n.NoteRelease(transport.Hello{Node: m.ID, Release: release.Current, Start: 1})
		}
	}
	c.check(n.Connect(c, func(h transport.Handler) (transport.Transport, error) {
		return c.network.Join(id, c.wide.countCalls(h)), nil
	}))
	c.cores[i], c.disks[i] = n, disk
	c.wide.nodes.Store(c.addresses[i], n)
}

func (c *linkedCluster) stopNode(i int) {
	c.wide.nodes.Delete(c.addresses[i])
	_ = c.cores[i].Close()
}

// runLinked links clusters of different sizes. Each is given only the address of the other's last node.
func runLinked(t *testing.T, test func(t *testing.T, east, west *linkedCluster)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		t.Helper()
		wide := new(wideNetwork)
		pair := []*linkedCluster{startLinkedCluster(t, wide, 3, 8), startLinkedCluster(t, wide, 4, 16)}
		time.Sleep(3 * time.Second)
		pair[0].putKeys("old", 10, 1)
		for i, c := range pair {
			l := bucket.Link{ID: 1, Peer: "peer", PeerCluster: pair[1-i].view.Cluster(), State: bucket.LinkActive}
			l.Contact.Addresses = pair[1-i].addresses[len(pair[1-i].addresses)-1:]
			_, err := c.cores[0].StoreLink(t.Context(), "b", l, "token", "token")
			c.check(err)
		}
		time.Sleep(5 * time.Second)
		pair[1].requireKeys("old", 10, 1)
		test(t, pair[0], pair[1])
	})
}

func nameLinkedKey(prefix string, i int) kv.Key {
	return kv.Key{Bucket: "b", Name: fmt.Sprint(prefix, i)}
}

// putKeys adds values of the given size. With size 0 it deletes the keys.
func (c *linkedCluster) putKeys(prefix string, count, size int) {
	c.t.Helper()
	for i := range count {
		put := coordinator.Put{Key: nameLinkedKey(prefix, i), Value: make([]byte, size), Tombstone: size == 0, Overwrite: size == 0}
		_, err := c.cores[0].Coordinator().Put(c.t.Context(), put)
		c.check(err)
	}
}

// requireKeys checks that a majority has the given number of siblings, or that no node has a record if that is 0.
func (c *linkedCluster) requireKeys(prefix string, count, siblings int) {
	c.t.Helper()
	for i := range count {
		matches := 0
		for _, n := range c.cores {
			if r, err := n.Replica().Record(nameLinkedKey(prefix, i)); err == nil && len(r.Live) == siblings {
				matches++
			}
		}
		if matches < 2 || (siblings == 0 && matches < len(c.cores)) {
			c.t.Fatalf("%s%d has %d siblings on only %d nodes: %+v", prefix, i, siblings, matches, c.cores[0].LinkStatus())
		}
	}
}

// requireObstacle checks the status of every node, and returns the sums of their counts.
func (c *linkedCluster) requireObstacle(want link.Obstacle) (sum link.Counts) {
	c.t.Helper()
	for _, n := range c.cores {
		s := n.LinkStatus()[0]
		if s.Obstacle != want || (want == "" && (s.Behind > 0 || s.Lag > time.Second)) {
			c.t.Fatalf("node %v: %+v, want the obstacle %q", n.ID(), s, want)
		}
		sum.Offers, sum.Sent = sum.Offers+s.Offers, sum.Sent+s.Sent
	}
	return sum
}

func TestNoLinkMessagesWithoutLinks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startLinkedCluster(t, new(wideNetwork), 3, 8)
		time.Sleep(3 * time.Second)
		c.putKeys("k", 10, 1)
		c.putKeys("k", 10, 0)
		c.cores[0].LinkSetup().Status(t.Context(), true)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		c.check(repairAdapter{c.cores[0], c.cores[0].store}.CopyHomeEpochs(ctx, 2, []uint16{0}))
		time.Sleep(2 * time.Minute)
		without := c.wide.calls.Load()
		_, err := c.cores[0].StoreLink(t.Context(), "b", bucket.Link{ID: 1, Peer: "peer", State: bucket.LinkActive}, "token", "token")
		c.check(err)
		time.Sleep(3 * time.Second)
		if with := c.wide.calls.Load(); without != 0 || with == 0 {
			t.Errorf("%d calls without a link, and %d with one", without, with)
		}
	})
}

func TestLinkSendsEachRecordOnce(t *testing.T) {
	runLinked(t, func(t *testing.T, east, west *linkedCluster) {
		t.Helper()
		before := east.requireObstacle("")
		east.putKeys("k", 200, 1)
		time.Sleep(300 * time.Millisecond)
		west.requireKeys("k", 200, 1)
		time.Sleep(3 * time.Second)
		if sent, back := east.requireObstacle("").Sent-before.Sent, west.requireObstacle("").Sent; sent != 200 || back != 0 {
			t.Errorf("%d records were sent, and %d came back", sent, back)
		}
	})
}

func TestLinkCollectsWhilePeerNodeIsFrozen(t *testing.T) {
	trials.SkipUnlessSlow(t)
	runLinked(t, func(t *testing.T, east, west *linkedCluster) {
		t.Helper()
		west.stopNode(3)
		east.putKeys("k", 20, 1)
		east.putKeys("old", 10, 0)
		time.Sleep(time.Second)
		west.requireKeys("k", 20, 1)
		time.Sleep(30 * time.Second)
		east.requireKeys("old", 10, 0)
		west.startNode(3, west.disks[3])
		time.Sleep(2 * time.Minute)
		east.requireKeys("old", 10, 0)
		west.requireKeys("old", 10, 0)
		before := west.requireObstacle("")
		time.Sleep(20 * time.Second)
		if after := west.requireObstacle(""); after != before {
			t.Errorf("an idle link went from %+v to %+v", before, after)
		}
	})
}

func TestLinkCatchesUpAfterOutage(t *testing.T) {
	trials.SkipUnlessSlow(t)
	runLinked(t, func(_ *testing.T, east, west *linkedCluster) {
		const count = 9000 // more than the change log holds
		east.wide.isCut.Store(true)
		east.putKeys("early", 10, 1)
		east.putKeys("large", 1, 3<<20)
		west.putKeys("large", 1, 3<<20)
		time.Sleep(20 * time.Second)
		east.putKeys("k", count, 1)
		east.requireObstacle(link.ObstacleUnreachable)
		east.disks[1].Crash(memory.LoseAll)
		east.stopNode(1)
		east.startNode(1, east.disks[1])
		east.wide.isCut.Store(false)
		time.Sleep(25 * time.Second)
		for _, c := range []*linkedCluster{east, west} {
			c.requireObstacle("")
			c.requireKeys("early", 10, 1)
			c.requireKeys("k", count, 1)
			c.requireKeys("large", 1, 2)
		}
	})
}

func TestLinkDetectsOnlyRollbacksOfWholeCluster(t *testing.T) {
	runLinked(t, func(t *testing.T, east, west *linkedCluster) {
		t.Helper()
		old := east.disks[1].Clone()
		for _, disk := range []*memory.Disk{old, memory.New()} {
			time.Sleep(5 * time.Second)
			east.stopNode(1)
			east.startNode(1, disk)
			time.Sleep(15 * time.Second)
			east.requireObstacle("")
		}
		snapshots := []*memory.Disk{east.disks[0].Clone(), east.disks[1].Clone(), memory.New()}
		time.Sleep(5 * time.Second)
		for range 2 {
			for i := range snapshots {
				east.stopNode(i)
			}
			for i, disk := range snapshots {
				east.startNode(i, disk)
			}
			time.Sleep(20 * time.Second)
			east.putKeys("k", 5, 1)
			time.Sleep(5 * time.Second)
			if counts := east.requireObstacle(link.ObstacleRolledBack); counts != (link.Counts{}) {
				t.Errorf("the rolled-back cluster has sent %+v", counts)
			}
			west.requireObstacle(link.ObstaclePeerRolledBack)
		}
	})
}

func TestLinkIsolatesOddRecords(t *testing.T) {
	trials.SkipUnlessSlow(t)
	runLinked(t, func(t *testing.T, east, west *linkedCluster) {
		t.Helper()
		data := make([]byte, 13<<20)
		newParcel := func(name string, siblings ...kv.Sibling) kv.Parcel {
			r := kv.Record{NMax: 3}
			for _, s := range siblings {
				r, _ = r.Put(s, nil, 1, func() vclock.Actor { return 77 }, time.Time{})
			}
			return kv.Parcel{Key: nameLinkedKey(name, 0), Record: kv.AppendRecord(nil, r)}
		}
		future := kv.ValueOf(nil)
		future.Stamp = kv.Instant(time.Now().Add(time.Hour).UnixMilli())
		parcels := []kv.Parcel{newParcel("good", kv.ValueOf(nil)), newParcel("bad", future)}
		req := link.Request{Link: 1, To: west.view.Cluster(), Parcels: parcels}
		for want, c := range map[string]*linkedCluster{"in the future": west, "another link or cluster": east} {
			_, err := c.cores[0].ServeLink(t.Context(), 1, "b", link.MethodMerge, req.Encode(link.MethodMerge))
			if !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("got %v, want %q", err, want)
			}
			c.requireKeys("good", 1, 0)
		}
		parcels = []kv.Parcel{parcels[0], parcels[1], newParcel("huge", kv.ValueOf(data), kv.ValueOf(data))}
		findValue := func(context.Context, kv.Key, kv.Version) ([]byte, error) { return data, nil }
		east.check(errors.Join(east.cores[0].Replica().MergeParcels(t.Context(), east.view.Digest(), parcels, findValue)...))
		east.putKeys("k", 50, 1)
		time.Sleep(5 * time.Second)
		west.requireKeys("good", 1, 1)
		west.requireKeys("huge", 1, 2)
		west.requireKeys("k", 50, 1)
		time.Sleep(15 * time.Second) // until the other replicas have stopped waiting for the first
		if s := east.cores[0].LinkStatus()[0]; s.Behind != 1 || !strings.Contains(s.Reason, "b/bad0") {
			t.Errorf("status: %+v", s)
		}
	})
}

func TestLinkAdaptsToBodyLimit(t *testing.T) {
	runLinked(t, func(_ *testing.T, east, west *linkedCluster) {
		east.wide.maxBody.Store(5 * kv.InlineLimit)
		east.putKeys("k", 40, 2*kv.InlineLimit)
		time.Sleep(5 * time.Second)
		west.requireKeys("k", 40, 1)
		east.requireObstacle("")
		east.putKeys("large", 1, 6*kv.InlineLimit)
		time.Sleep(20 * time.Second) // until the other replicas have stopped waiting for the first
		east.requireObstacle(link.ObstacleRefused)
	})
}

func TestResyncKeepsLagOfLink(t *testing.T) {
	runLinked(t, func(t *testing.T, east, _ *linkedCluster) {
		t.Helper()
		east.wide.isCut.Store(true)
		east.putKeys("k", 1, 1)
		time.Sleep(10 * time.Second)
		_, err := east.cores[0].LinkSetup().Resync(t.Context(), "b") // waits 10 s for the peer
		if s := east.cores[0].LinkStatus()[0]; err == nil || s.Lag < 19*time.Second {
			t.Errorf("%v: %+v", err, s)
		}
	})
}
