package coordinator

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// missedBy returns the hinted-handoff reports that a coordinator should make when the given replicas miss a
// write of the test key.
func (w *world) missedBy(owners ...*node) []string {
	list := make([]string, 0, len(owners))
	for _, o := range owners {
		list = append(list, fmt.Sprintf("%s missed %v of %d", o.name(), key, o.slot(key, 0).Partition))
	}
	slices.Sort(list)
	return list
}

// The coordinator reports, for hinted handoff, each replica that did not acknowledge a write. It must do so
// exactly once, after the write has finished, and for no other replica.
func TestMissed(t *testing.T) {
	for name, wrong := range map[string]nodeFault{
		"refused":      {refused: true},
		"silent":       {silent: true},
		"reply lost":   {loseReply: true},
		"disk refuses": {reject: &kv.Error{Code: kv.CodeDiskFull, Outcome: kv.NotApplied}},
		"slow":         {slow: time.Second},
		"healthy":      {},
	} {
		t.Run(name, func(t *testing.T) {
			runWorld(t, 5, func(w *world) {
				owners := w.owners(key)
				owners[2].setFault(wrong)
				for _, sloppy := range []bool{false, true} {
					owners[0].mustPut(withOptions(putOf("v"), Options{Sloppy: sloppy}))
					w.sleep(3 * time.Second)
					var want []*node
					if wrong != (nodeFault{}) && wrong.slow == 0 {
						want = owners[2:3]
					}
					w.checkSame("reports", owners[0].takeReports(), w.missedBy(want...))
				}
			})
		})
	}
}

// A failed write also reports, for hinted handoff, the replicas that it did not reach, unless it was refused
// before anything was stored.
func TestMissedByFailures(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[1].setFault(nodeFault{loseReply: true})
		owners[2].setFault(nodeFault{silent: true})
		w.checkError(owners[0].putError(putOf("v")), kv.CodeTimeout, kv.Unknown)
		synctest.Wait()
		w.checkSame("reports", owners[0].takeReports(), w.missedBy(owners[1:3]...))
		owners[1].setFault(nodeFault{refused: true})
		owners[2].setFault(nodeFault{refused: true})
		w.checkError(owners[0].putError(putOf("v")), kv.CodeQuorumUnreached, kv.NotApplied)
		synctest.Wait()
		w.checkSame("reports", owners[0].takeReports(), nil)
	})
}

// A replica that is marked as down is not contacted, and is reported as having missed the write.
func TestMissedWhileDown(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		w.takeDown(owners[2])
		owners[0].mustPut(putOf("v"))
		synctest.Wait()
		w.checkSame("reports", owners[0].takeReports(), w.missedBy(owners[2]))
	})
}

// A missed write is reported only after the local commit, because the replica will fetch the write from this
// node.
func TestMissedAfterTheCommit(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[0].setFault(nodeFault{disk: 100 * time.Millisecond})
		owners[2].setFault(nodeFault{refused: true})
		owners[0].mustPut(withOptions(putOf("v"), Options{W: One}))
		w.sleep(99 * time.Millisecond)
		w.checkSame("reports before the commit", owners[0].takeReports(), nil)
		w.sleep(2 * time.Millisecond)
		w.checkSame("reports after the commit", owners[0].takeReports(), w.missedBy(owners[2]))
		synctest.Wait()
	})
}

// A fallback node that coordinates a write creates no hint for the replica that it substitutes for, because
// it delivers its own copy to that replica later.
func TestMissedByFallbackCoordinator(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		for _, o := range owners[:3] {
			o.setFault(nodeFault{refused: true})
		}
		owners[3].mustPut(sloppyPut("v", One))
		w.sleep(3 * time.Second)
		w.checkSame("reports", owners[3].takeReports(), w.missedBy(owners[1:3]...))
	})
}

// A read reports its key for repair if the replies of the replicas differ.
func TestReadReportsStaleReplicas(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[0].mustGet(Get{})
		owners[1].setFault(nodeFault{refused: true})
		owners[0].mustPut(putOf("v"))
		owners[1].setFault(nodeFault{})
		synctest.Wait()
		owners[0].takeReports()
		owners[0].mustGet(Get{Options: Options{R: All}})
		w.checkSame("reports", owners[0].takeReports(), values("b/k differs of 3"))
		owners[0].mustPut(withOptions(putOf("w"), Options{W: All}))
		owners[0].mustGet(Get{Options: Options{R: All}})
		w.checkSame("reports", owners[0].takeReports(), nil)
	})
}

// raiseReap advances the node to the given round of tombstone garbage collection, in the test key's
// partition.
func (n *node) raiseReap(to uint64) {
	if err := n.Raise(n.world.t.Context(), n.slot(key, 0).Partition, to); err != nil {
		n.world.t.Fatal(err)
	}
}

func (n *node) reapNumber() uint64 {
	_, number, _ := n.Read(n.slot(key, 0))
	return number
}

// If a replica knows a later round of tombstone garbage collection, the coordinator advances to that round,
// reads the record again and resends it.
func TestStoreAfterReap(t *testing.T) {
	big := string(bytes.Repeat([]byte("big"), kv.InlineLimit))
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[2].setFault(nodeFault{refused: true})
		owners[0].mustPut(putOf(big))
		owners[2].setFault(nodeFault{})
		owners[1].raiseReap(7)
		owners[2].raiseReap(8)
		done := owners[0].mustPut(withOptions(putOf(big+"2"), Options{W: All}))
		w.checkSame("acked", done.Acked, nodeNames(owners...))
		for _, o := range owners {
			if n := len(o.record(key).Live); n != 2 {
				t.Errorf("%s holds %d values", o.name(), n)
			}
		}
		if owners[0].reapNumber() != 8 {
			t.Errorf("the coordinator's reap number is %d, want 8", owners[0].reapNumber())
		}
	})
}

// A write fails if its record must be resent after a round of tombstone garbage collection, but has
// disappeared from the coordinator.
func TestStoreReapedWrite(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		for _, o := range owners[1:] {
			o.setFault(nodeFault{slow: time.Millisecond})
			o.raiseReap(7)
		}
		time.AfterFunc(time.Millisecond/2, func() {
			owners[0].mu.Lock()
			defer owners[0].mu.Unlock()
			clear(owners[0].slots)
		})
		e := owners[0].putError(putOf("v"))
		w.checkError(e, kv.CodeQuorumUnreached, kv.Unknown, "no longer found")
		synctest.Wait()
		w.checkSame("reports", owners[0].takeReports(), w.missedBy(owners[1:]...))
	})
}

// A record that is resent after a round of tombstone garbage collection must be read after the local commit.
// Otherwise it would lack the write.
func TestStoreAfterReapWaitsForTheCommit(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[0].setFault(nodeFault{disk: 50 * time.Millisecond})
		owners[1].raiseReap(7)
		owners[2].raiseReap(7)
		begun := time.Now()
		owners[0].mustPut(withOptions(putOf("v"), Options{W: All}))
		if took := time.Since(begun); took != 50*time.Millisecond {
			t.Errorf("took %v", took)
		}
		owners[0].setFault(nodeFault{commit: errors.New("disk error")})
		owners[1].raiseReap(8)
		owners[2].raiseReap(8)
		w.checkError(owners[0].putError(putOf("w")), kv.CodeQuorumUnreached, kv.Unknown, "disk error")
	})
}

// The read that precedes a conditional write merges only replies from the latest round of tombstone garbage
// collection. Replicas that are behind learn of that round from the request.
func TestConditionAfterReap(t *testing.T) {
	for _, missing := range []bool{false, true} {
		runWorld(t, 3, func(w *world) {
			owners := w.owners(key)
			owners[0].setFault(nodeFault{refused: true})
			owners[1].mustPut(putOf("v"))
			synctest.Wait()
			owners[0].setFault(nodeFault{})
			owners[0].raiseReap(7)
			if missing { // a replica that has lost data cannot advance to the garbage collection round, and is skipped
				owners[1].setFault(nodeFault{recovering: true})
			}
			p := putOf("w")
			p.Condition.IfMatchAny = true
			p.Token = owners[2].mustGet(Get{}).Token
			owners[0].mustPut(p)
			w.checkSame("values", valuesOf(owners[0].mustGet(Get{})), values("w"))
			if a, b := owners[1].reapNumber(), owners[2].reapNumber(); max(a, b) != 7 || missing && a != 0 {
				t.Errorf("recovering %v, the reap numbers are %d and %d", missing, a, b)
			}
		})
	}
}

// A write whose context covers a value that the coordinator lacks still finds and replaces that value after a
// round of garbage collection.
func TestSearchAfterReap(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[0].setFault(nodeFault{refused: true})
		owners[1].mustPut(putOf("v"))
		synctest.Wait()
		owners[0].setFault(nodeFault{})
		owners[0].raiseReap(7)
		p := putOf("w")
		p.Token = owners[2].mustGet(Get{}).Token
		owners[0].mustPut(withOptions(p, Options{W: All}))
		for _, o := range owners {
			w.checkSame("values at "+o.name(), valuesOf(o.mustGet(Get{Options: Options{R: One}})), values("w"))
		}
	})
}

// A disk that was rolled back still holds a value whose tombstone the other replicas have garbage-collected.
// It reports an older garbage collection round than they do, so reads must ignore its reply.
func TestReadIgnoresRolledBackDisk(t *testing.T) {
	for _, restored := range []int{0, 1, 2} {
		runWorld(t, 3, func(w *world) {
			owners := w.owners(key)
			owners[0].mustPut(withOptions(putOf("v"), Options{W: All}))
			for i, o := range owners {
				if i == restored {
					o.setFault(nodeFault{recovering: true})
					continue
				}
				o.mu.Lock()
				clear(o.slots)
				o.mu.Unlock()
				o.raiseReap(7)
			}
			for _, via := range owners {
				got := via.mustGet(Get{Options: Options{R: quorum.Exactly(2), Hedge: HedgeAll}})
				w.checkSame("values", valuesOf(got), nil)
			}
			// Once the restored replica reports the same garbage collection round as the others, its reply is
			// merged.
			owners[restored].raiseReap(7)
			for _, o := range owners {
				if o != owners[restored] {
					o.setFault(nodeFault{slow: time.Millisecond})
				}
			}
			got := owners[restored].mustGet(Get{Options: Options{R: quorum.Exactly(2), Hedge: HedgeAll}})
			w.checkSame("values", valuesOf(got), values("v"))
		})
	}
}
