package antientropy

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// nextLayout returns a ring layout that is newer than all layouts in v and has the given number of members.
func nextLayout(t *testing.T, v ring.View, members int) *ring.Layout {
	t.Helper()
	next, err := v.Succeed(layoutOf(t, 1, nil, v.Partitions(), members).Members())
	if err != nil {
		t.Fatal(err)
	}
	return next
}

// mergeAll records that every owned partition was merged from each of the given nodes.
func (r *mergeRounds) mergeAll(now time.Time, ownership *ownershipMap, from ...kv.NodeID) {
	for _, o := range ownership.owned {
		for _, id := range from {
			r.recordMerge(now, ownership.digest, o.partition, id)
		}
	}
}

func TestRounds(t *testing.T) {
	now := time.Now()
	after := now.Add
	two := viewOf(t, layoutOf(t, 1, nil, 8, 2))
	next := nextLayout(t, two, 3)
	proposed := two.Ahead(ring.Prospect{Proposed: next})
	adopted, err := two.With(next)
	if err != nil {
		t.Fatal(err)
	}
	var r mergeRounds
	expect := func(what string, want bool) {
		t.Helper()
		if r.synced != want {
			t.Fatalf("%s: synced %t", what, r.synced)
		}
	}
	begin := func(at time.Time, v ring.View, self kv.NodeID) *ownershipMap {
		ownership := newOwnershipMap(v, self)
		r.updateView(at, v, ownership)
		return ownership
	}

	begin(now, two, 1)
	expect("one layout", true)
	begin(now, proposed, 1)
	expect("a proposal in which the node gains nothing", true)

	r = mergeRounds{}
	ownership := begin(now, proposed, 3)
	expect("a proposal", false)
	r.mergeAll(after(time.Minute), ownership, 1)
	expect("after a round of one minute", false)
	begin(after(time.Minute), proposed, 3)
	r.mergeAll(after(time.Minute+20*time.Second), ownership, 1, 2)
	expect("after a round a third as long", false)
	begin(after(time.Minute+20*time.Second), proposed, 3)
	r.mergeAll(after(time.Minute+35*time.Second), ownership, 1, 2)
	expect("after a round that is barely shorter", true)
	begin(after(2*time.Minute), proposed, 3)
	if r.pendingSources(0) == nil {
		t.Error("no new round started while the layout is proposed")
	}
	r.mergeAll(after(2*time.Minute+time.Second), ownership, 1, 2)
	expect("after a second", true)

	before := ownership
	ownership = begin(after(2*time.Minute), adopted, 1)
	r.mergeAll(after(2*time.Minute), before, 2, 3)
	expect("merged under the previous view", false)
	if !r.needsMerge(ownership.digest, 0, 3) || r.needsMerge(before.digest, 0, 3) {
		t.Error("needsMerge must be true only for the current view")
	}
	r.mergeAll(after(2*time.Minute), ownership, 2)
	expect("without one of the owners", false)
	r.mergeAll(after(3*time.Minute), ownership, 3)
	expect("merged from all replicas in a long round", true)
	begin(after(time.Hour), adopted, 1)
	if r.pendingSources(0) != nil {
		t.Error("a new round started after the final one")
	}

	third := adopted.Ahead(ring.Prospect{Proposed: nextLayout(t, adopted, 2)})
	ownership = begin(after(time.Hour), third, 3)
	expect("a layout that waits to retire, and a proposal in which the node gains nothing", false)
	r.mergeAll(after(2*time.Hour), ownership, 1, 2)
	expect("all", true)

	alone := adopted.Ahead(ring.Prospect{Gone: []kv.NodeID{2, 3}})
	begin(after(time.Hour), alone, 1)
	expect("all others are gone", true)
}

// During rebalancing, each replica pulls a partition from all the other replicas. An existing replica must
// pull from newly added replicas last, which gives them time to catch up.
func TestNewOwnersAreMergedLast(t *testing.T) {
	two := viewOf(t, layoutOf(t, 1, nil, 8, 2))
	adopted, err := two.With(nextLayout(t, two, 4))
	if err != nil {
		t.Fatal(err)
	}
	for self := kv.NodeID(1); self <= 4; self++ {
		var r mergeRounds
		ownership := newOwnershipMap(adopted, self)
		r.updateView(time.Now(), adopted, ownership)
		for _, o := range ownership.owned {
			sources, late := r.pendingSources(o.partition), 0
			if len(sources) != len(o.owners)-1 {
				t.Fatalf("node %v merges partition %d from %v", self, o.partition, sources)
			}
			for _, id := range sources {
				isNew := r.isNewOwner(o.partition, id)
				p := ring.Partition(o.partition)
				if want := !gainsRecords(adopted, p, self) && gainsRecords(adopted, p, id); isNew != want {
					t.Errorf("node %v: isNewOwner(%v) in partition %d = %t", self, id, o.partition, isNew)
				}
				if isNew {
					late++
				} else if late > 0 {
					t.Errorf("node %v merges partition %d from %v, but new replicas must come last", self, o.partition, sources)
				}
			}
		}
	}
}

// TestSyncedIsTrue checks that a node does not claim too early to have finished copying data for rebalancing.
// The nodes learn of the new ring layout one by one. Until then, each accepts writes that reach no other
// replica. A node that reports Synced must have all such writes to its keys.
func TestSyncedIsTrue(t *testing.T) {
	for seed := range trials.Of(60) {
		r := rand.New(rand.NewPCG(seed, 1))
		size := 2 + r.IntN(4)
		withCluster(t, seed, size, 4, func(c *cluster) {
			before := viewOf(c.t, layoutOf(c.t, 1, nil, 4, 1+r.IntN(size)))
			for _, n := range c.nodes {
				n.setView(before)
			}
			after, err := before.With(nextLayout(c.t, before, size))
			if err != nil {
				c.t.Fatal(err)
			}
			c.setFaults(faultRates{refused: 10 * r.Uint64N(2), lostRequest: 20 * r.Uint64N(2), lostReply: 20 * r.Uint64N(2)})
			if seed%3 == 0 {
				c.setRegion(longLink, 1, 3)
			}
			held := make(map[kv.NodeID]map[kv.Key]kv.Record)
			for len(held) < size {
				n, k, nmax := c.nodes[r.IntN(size)], keyAt(r.IntN(100)), uint8(1+r.IntN(size))
				if r.IntN(2) == 0 {
					n = c.nodes[0] // this node gets far more writes than the others
				}
				switch _, learnt := held[n.id]; {
				case learnt:
				case r.IntN(100) == 0:
					held[n.id] = n.snapshot()
					n.setView(after)
				case owns(before, k, nmax, n.id):
					n.write(k, nmax, n.get(k).Clock)
				}
				c.wait(time.Duration(r.IntN(1e8)))
				c.checkSynced(seed, after, held)
			}
			c.setFaults(faultRates{})
			c.wait(2 * time.Minute) // a call that was dropped just before the faults ended takes 30 s to time out, and is retried 30 s later
			if synced := c.checkSynced(seed, after, held); synced != size {
				c.t.Errorf("seed %d: %d of %d nodes are synced in the end", seed, synced, size)
			}
		})
	}
}

// checkSynced checks the nodes that report Synced, and returns how many there are. Each must have every
// record listed in the map, except for keys that the node does not replicate.
func (c *cluster) checkSynced(seed uint64, v ring.View, held map[kv.NodeID]map[kv.Key]kv.Record) (synced int) {
	for _, n := range c.nodes {
		if !n.x.MergeStatus(v.Digest()).Synced {
			continue
		}
		synced++
		for id, records := range held {
			for k, r := range records {
				if owns(v, k, r.NMax, n.id) && !n.get(k).Covers(r) {
					c.t.Errorf("seed %d: node %v is synced, and lacks %v of %v", seed, n.id, k, id)
				}
			}
		}
		if len(held) < len(c.nodes) {
			c.t.Errorf("seed %d: node %v is synced, and some nodes do not know the layout", seed, n.id)
		}
	}
	return synced
}
