package antientropy

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/base/budget/budgettest"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const longLink = 80 * time.Millisecond

func TestSelectNearer(t *testing.T) {
	d := distances{1: 200 * time.Microsecond, 2: 5 * time.Millisecond, 3: 30 * time.Millisecond, 4: 70 * time.Millisecond, 5: longLink}
	for name, c := range map[string]struct{ sources, want []kv.NodeID }{
		"no source":         {nil, nil},
		"a local network":   {[]kv.NodeID{2, 1}, nil},
		"similar distances": {[]kv.NodeID{5, 4}, nil},
		"nearest first":     {[]kv.NodeID{5, 4, 3, 2, 1}, []kv.NodeID{2, 1, 3}},
	} {
		if got := d.selectNearer(c.sources); !slices.Equal(got, c.want) {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}

// awaitCondition returns how long it took until the condition held.
func (c *cluster) awaitCondition(condition func() bool) time.Duration {
	c.t.Helper()
	began := time.Now()
	for ; !condition(); c.wait(10 * time.Millisecond) {
		if time.Since(began) > 10*time.Minute {
			c.t.Fatal("the copy does not finish")
		}
	}
	return time.Since(began)
}

func (c *cluster) awaitCatchUp(n *node) time.Duration {
	c.t.Helper()
	return c.awaitCondition(func() bool { return n.pendingPartitions() == 0 })
}

func TestLongLinkBarelySlowsAThrottledCopy(t *testing.T) {
	measure := func(roundTrip time.Duration) (took time.Duration) {
		withCluster(t, 1, 2, 256, func(c *cluster) {
			c.setRegion(roundTrip, 1)
			c.load(1000, 2)
			c.nodes[0].sourcesAreBusy.Store(true)
			c.nodes[0].wipeDisk()
			took = c.awaitCatchUp(c.nodes[0])
			c.mustAgree("after the copy")
		})
		return took
	}
	if near, far := measure(0), measure(longLink); far > 2*near {
		t.Errorf("the copy takes %v on a local network, and %v on a long link", near, far)
	}
}

// The fake node fails the test if it records a merge while it lacks a record.
func TestFailedPullInFlightIsRepeated(t *testing.T) {
	withCluster(t, 1, 2, 64, func(c *cluster) {
		c.setRegion(longLink, 1)
		c.load(300, 2)
		c.setFaults(faultRates{lostReply: 8})
		c.nodes[0].wipeDisk()
		c.awaitCatchUp(c.nodes[0])
		c.mustAgree("after the copy")
	})
}

func TestTimeoutsFollowTheRoundTrip(t *testing.T) {
	withCluster(t, 1, 2, 4, func(c *cluster) {
		c.setRegion(c.nodes[0].x.Timeout, 1)
		c.load(20, 2)
		c.nodes[0].wipeDisk()
		c.awaitCatchUp(c.nodes[0])
		c.mustAgree("after the copy")
	})
}

func TestCatchUpBeginsWithTheNearestReplica(t *testing.T) {
	withCluster(t, 1, 3, 16, func(c *cluster) {
		c.setRegion(longLink, 1, 2)
		c.load(200, 3)
		n, onlyFar := c.nodes[0], keyAt(200)
		c.nodes[2].write(onlyFar, 3, nil)
		n.wipeDisk()
		c.awaitCatchUp(n)
		if n.get(onlyFar).Absent() || n.streamedFar.Load() > 1 {
			t.Errorf("the node has %d of 201 records, and %d of them crossed the long link", n.recordCount(), n.streamedFar.Load())
		}
	})
}

// A node joins three others. It copies from the one in its own region, but must not rely on that one to have the data.
func TestJoinBeginsWithTheNearestReplica(t *testing.T) {
	for _, nearHasData := range []bool{true, false} {
		withCluster(t, 1, 4, 16, func(c *cluster) {
			c.setRegion(longLink, 3, 4)
			before := viewOf(c.t, layoutOf(c.t, 1, nil, 16, 3))
			proposed := before.Ahead(ring.Prospect{Proposed: nextLayout(c.t, before, 4)})
			for _, n := range c.nodes {
				n.setView(proposed)
			}
			written := 0
			for i := range 200 {
				k := keyAt(i)
				if sources := slices.DeleteFunc(c.ownersOf(k, 4), func(n *node) bool { return n.id == 4 }); sources[0].id == 3 {
					continue // the near replica is the first source anyway
				}
				r := c.node(1).write(k, 4, nil)
				c.node(2).merge(k, r)
				if written++; nearHasData {
					c.node(3).merge(k, r)
				}
			}
			n := c.node(4)
			n.x.Wake()
			c.awaitCondition(func() bool { return n.x.MergeStatus(proposed.Digest()).Synced })
			if fetched := n.x.MergeStatus(proposed.Digest()).Fetched; fetched < uint64(written) {
				t.Errorf("%d of %d records count as progress", fetched, written)
			}
			if crossed := n.streamedFar.Load(); n.recordCount() != written || (crossed == 0) != nearHasData {
				t.Errorf("near replica has data: %t; copied %d of %d records, %d from afar", nearHasData, n.recordCount(), written, crossed)
			}
		})
	}
}

func TestPipelineOverlapsOnlyWaiting(t *testing.T) {
	for name, c := range map[string]struct {
		roundTrip, took time.Duration
		want            int
	}{
		"a local network": {time.Millisecond, time.Millisecond, 1},
		"a long link":     {longLink, longLink * 3 / 2, maxPipelined},
		"slow pulls":      {longLink, 3 * longLink, 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			var p pipeline
			pending, most := 0, 0
			for range 50 {
				pending++
				most = max(most, pending)
				p.startPull(t.Context(), c.roundTrip, func() { time.Sleep(c.took) }, func() { pending-- })
			}
			p.awaitAll()
			if most != c.want || pending != 0 {
				t.Errorf("%s: up to %d pulls were in flight, want %d; %d did not finish", name, most, c.want, pending)
			}
		})
	}
}

// At the slowest speed, the pause after distant calls is seven times their work, without round trips.
func TestDistantCallsPauseForTheirWork(t *testing.T) {
	const work = 7 * time.Millisecond
	withCluster(t, 1, 2, 4, func(c *cluster) {
		c.setRegion(longLink, 1)
		x := &Exchanger{Config: c.nodes[0].x.Config}
		x.Budget = budgettest.NewOverloaded(c.t)
		e := &exchange{Exchanger: x, peer: 2}
		for x.Budget.ShareOf(budget.AntiEntropy) > 1.0/8 {
			x.Budget.OfferShare() // counts as work, so that the share falls
			c.wait(budget.Interval)
		}
		transfer := func(ctx context.Context) error {
			for range 2 {
				runParallel(3, func(int) {
					end := BeginRoundTrip(ctx)
					c.wait(longLink)
					end()
				})
			}
			c.wait(work)
			return ctx.Err()
		}
		began := time.Now()
		err := e.callThrottled(c.t.Context(), time.Minute, transfer)
		if took, want := time.Since(began), 2*longLink+8*work; err != nil || took != want {
			t.Errorf("the call and its pause took %v, want %v (%v)", took, want, err)
		}
	})
}
