package coordinator

import (
	"errors"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// setZones gives all nodes a ring layout in which the i-th letter is the zone of the i-th node. A period
// means no zone.
func (w *world) setZones(letters string) {
	w.t.Helper()
	prev := w.nodes[0].View().Newest()
	members := slices.Clone(prev.Members())
	for i := range members {
		if members[i].Zone = letters[i : i+1]; members[i].Zone == "." {
			members[i].Zone = ""
		}
	}
	v := coordtest.View(w.t, coordtest.Layout(w.t, 2, prev, members...))
	for _, n := range w.nodes {
		n.view = v
	}
}

// replicasIn returns the nodes among the test key's first six replicas that are in a zone.
func (w *world) replicasIn(zone string) []*node {
	return slices.DeleteFunc(w.owners(key)[:6], func(o *node) bool {
		m, _ := w.nodes[0].View().Member(o.id)
		return m.Zone != zone
	})
}

// A read prefers the replicas in its own zone, but does not wait longer for an unresponsive one there than
// for any other.
func TestReadsStayInTheirZone(t *testing.T) {
	runWorld(t, 6, func(w *world) {
		w.setDefaultN(6)
		w.setZones("aabbcc")
		w.nodes[5].mustPut(withOptions(putOf("v"), Options{N: 6, W: All}))
		reader, mate := w.nodes[0], w.nodes[1]
		read := func(times int) (longest time.Duration) {
			for range times {
				begun := time.Now()
				reader.mustGet(Get{Options: Options{N: 6, R: quorum.Exactly(2)}})
				longest = max(longest, time.Since(begun))
			}
			return longest
		}
		for _, n := range w.nodes {
			n.setFault(nodeFault{slow: time.Millisecond})
		}
		read(100)
		if mine := mate.received("fetch"); mine != 100 || w.countMessages("fetch") != 200 {
			t.Errorf("%d of 100 reads contacted the node of the same zone, with %d messages in all", mine, w.countMessages("fetch"))
		}
		mate.setFault(nodeFault{silent: true})
		if took := read(50); took > fanout.HedgeCap+time.Millisecond {
			t.Errorf("a read waited %v for a silent node of its zone", took)
		}
		if took := read(50); took > 2*time.Millisecond {
			t.Errorf("a read still waits %v for it", took)
		}
	})
}

// If the replicas in its own zone are down, a read immediately uses other zones, in every hedging mode.
func TestReadsLeaveTheirZone(t *testing.T) {
	for _, hedge := range []Hedge{HedgeAuto, HedgeOff, HedgeAll} {
		for _, down := range []nodeFault{{refused: true}, {refused: true, suspected: true}} {
			runWorld(t, 6, func(w *world) {
				w.setDefaultN(6)
				w.setZones("aaabbb")
				w.nodes[5].mustPut(withOptions(putOf("v"), Options{N: 6, W: All}))
				for _, n := range w.nodes {
					n.setFault(nodeFault{slow: time.Millisecond})
				}
				w.nodes[1].setFault(down)
				w.nodes[2].setFault(down)
				for range 20 {
					begun := time.Now()
					got := w.nodes[0].mustGet(Get{Options: Options{N: 6, R: quorum.Exactly(3), Hedge: hedge}})
					w.checkSame("values", valuesOf(got), values("v"))
					if took := time.Since(begun); took > 3*time.Millisecond {
						t.Errorf("hedge %v, %+v: a read took %v", hedge, down, took)
					}
				}
			})
		}
	}
}

// local_quorum needs no replica outside the zone of the contacted node, even if the request is forwarded.
// each_quorum needs all zones.
func TestZonesInRequests(t *testing.T) {
	runWorld(t, 9, func(w *world) {
		w.setZones("aaaabbbb.")
		o := Options{N: 6, R: LocalQuorum, W: LocalQuorum}
		each := Options{N: 6, R: EachQuorum, W: EachQuorum}
		w.nodes[0].mustPut(withOptions(putOf("v"), each))
		for _, n := range w.nodes[4:] {
			n.setFault(nodeFault{refused: true})
		}
		for _, n := range w.nodes[:4] { // one of these four nodes is not a replica of the key
			got := n.mustGet(Get{Options: o})
			n.mustPut(Put{Key: key, Value: []byte("w"), Options: o, Token: got.Token})
			w.checkSame("values", valuesOf(n.mustGet(Get{Options: o})), values("w"))
			n.mustPut(Put{Key: key, Value: []byte("v"), Options: o, Overwrite: true, Condition: Condition{IfMatchAny: true}})
			w.checkError(n.getError(Get{Options: each}), kv.CodeQuorumUnreached, "", "in zone b 0 of 2 needed, missing", "connection refused")
			e := n.putError(withOptions(putOf("x"), each))
			w.checkError(e, kv.CodeQuorumUnreached, kv.NotApplied, "w=each_quorum", "in zone b 0 of 2 needed")
		}
	})
}

// Local replicas disagree whether the hash has any field, so the check of the key's type needs another read.
func TestTypeCheckStaysInItsZone(t *testing.T) {
	runWorld(t, 6, func(w *world) {
		w.setDefaultN(6)
		w.setZones("aaabbb")
		o, local := Options{N: 6, W: LocalQuorum}, w.replicasIn("a")
		for _, n := range append(w.replicasIn("b"), local[0]) {
			n.setFault(nodeFault{refused: true})
		}
		firstErr := changeField(local[1], VerbSet, o, kv.WriteID{})
		local[0].setFault(nodeFault{})
		local[2].setFault(nodeFault{refused: true})
		if err := errors.Join(firstErr, changeField(local[0], VerbSet, o, kv.WriteID{})); err != nil {
			t.Error(err)
		}
	})
}

// A sloppy change falls back to a single replica for the check of the key's type, and the coordinator is not in sync. Nothing else is
// left to try, so that read may take until the deadline.
func TestLastTypeCheckAwaitsSlowReplica(t *testing.T) {
	runWorld(t, 6, func(w *world) {
		w.setDefaultN(6)
		w.setZones("aaabbb")
		o, local := Options{N: 6, W: LocalQuorum, Sloppy: true}, w.replicasIn("a")
		local[1].setFault(nodeFault{refused: true})
		setErr := changeField(local[0], VerbSet, Options{N: 6, W: LocalQuorum}, kv.WriteID{})
		synctest.Wait() // the send to the replica that is down must fail before it returns
		for _, n := range w.replicasIn("b") {
			n.setFault(nodeFault{refused: true})
		}
		local[0].setFault(nodeFault{recovering: true})
		delayOthers := func(d time.Duration) {
			local[1].setFault(nodeFault{slow: d})
			local[2].setFault(nodeFault{slow: d})
		}
		delayOthers(10 * time.Millisecond)
		defer time.AfterFunc(5*time.Millisecond, func() { delayOthers(400 * time.Millisecond) }).Stop()
		if err := errors.Join(setErr, changeField(local[0], VerbSet, o, kv.WriteID{})); err != nil {
			t.Error(err)
		}
	})
}

// local_quorum is refused if the contacted node has no zone or its zone has no replica. The error suggests a
// remedy.
func TestNoLocalQuorum(t *testing.T) {
	runWorld(t, 4, func(w *world) {
		w.setZones("aaa.")
		o := Options{R: LocalQuorum, W: LocalQuorum}
		w.checkError(w.nodes[3].getError(Get{Options: o}), kv.CodeBadRequest, "", "--zone", "r=quorum")
		w.checkError(w.nodes[3].putError(withOptions(putOf("v"), o)), kv.CodeBadRequest, kv.NotApplied, "--zone", "w=quorum")
	})
	runWorld(t, 3, func(w *world) {
		w.setZones("abc")
		outsider := w.owners(key)[2]
		o := Options{N: 2, R: LocalQuorum, W: LocalQuorum}
		w.checkError(outsider.getError(Get{Options: o}), kv.CodeBadRequest, "", "none of the 2 replicas", "r=quorum")
		w.checkError(outsider.putError(withOptions(putOf("v"), o)), kv.CodeBadRequest, kv.NotApplied, "none of the 2 replicas", "w=quorum")
	})
}

// With zone quorums, a fallback node counts only for a replica in its own zone.
func TestFallbackInZones(t *testing.T) {
	runWorld(t, 7, func(w *world) {
		w.setDefaultN(6)
		w.setZones("aaaabbb")
		a, b := w.replicasIn("a"), w.replicasIn("b")
		for _, c := range []Count{LocalQuorum, EachQuorum} {
			o := Options{N: 6, R: c, W: c, Sloppy: true}
			a[0].setFault(nodeFault{refused: true})
			a[1].setFault(nodeFault{refused: true})
			done := a[2].mustPut(withOptions(putOf("v"), o))
			if len(done.Hinted) != 1 {
				t.Errorf("%v: hinted %v", c, done.Hinted)
			}
			a[2].mustGet(Get{Options: o})
			a[0].setFault(nodeFault{})
			a[1].setFault(nodeFault{})
			b[0].setFault(nodeFault{refused: true})
			b[1].setFault(nodeFault{refused: true})
			w.checkError(b[2].putError(withOptions(putOf("v"), o)), kv.CodeQuorumUnreached, kv.Unknown, "in zone b 1 of 2 needed")
			w.checkError(b[2].getError(Get{Options: o}), kv.CodeQuorumUnreached, "", "in zone b 1 of 2 needed")
			b[0].setFault(nodeFault{})
			b[1].setFault(nodeFault{})
		}
	})
}

// Once a monotonic read with local_quorum has returned a value, later reads in every zone return it too.
func TestMonotonicInZones(t *testing.T) {
	runWorld(t, 6, func(w *world) {
		w.setZones("aaabbb")
		o := Options{N: 6, R: LocalQuorum, W: LocalQuorum}
		for _, n := range w.nodes[3:] {
			n.setFault(nodeFault{refused: true})
		}
		w.nodes[0].mustPut(withOptions(putOf("v"), o))
		w.checkError(w.nodes[0].getError(Get{Options: o, Monotonic: true}), kv.CodeQuorumUnreached, "", "in zone b 0 of 2 needed")
		for _, n := range w.nodes[3:] {
			n.setFault(nodeFault{})
		}
		w.checkSame("values", valuesOf(w.nodes[3].mustGet(Get{Options: o})), nil)
		w.checkSame("values", valuesOf(w.nodes[0].mustGet(Get{Options: o, Monotonic: true})), values("v"))
		for _, n := range w.nodes {
			w.checkSame("values", valuesOf(n.mustGet(Get{Options: o})), values("v"))
		}
	})
}

// A member that has just joined is still fetching its data, so reads that can do without it do not contact
// it.
func TestNewMembersAreAskedLast(t *testing.T) {
	runWorld(t, 4, func(w *world) {
		all := w.nodes[0].View().Newest().Members()
		before := coordtest.Layout(t, 1, nil, all[:3]...)
		now := coordtest.Layout(t, 2, before, all...)
		for _, n := range w.nodes {
			n.view = coordtest.View(t, before, now)
			n.setFault(nodeFault{slow: time.Millisecond})
		}
		newcomer := w.nodes[slices.IndexFunc(w.nodes, func(n *node) bool { return n.id == all[3].ID })]
		for i := range 100 {
			asked := kv.Key{Bucket: "b", Name: strconv.Itoa(i)}
			w.nodes[0].mustGet(Get{Key: asked, Options: Options{N: 3, R: quorum.Exactly(2)}})
		}
		if n := newcomer.received("fetch"); n > 0 {
			t.Errorf("%d of 100 reads contacted the new member", n)
		}
	})
}
