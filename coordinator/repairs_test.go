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

// Even a failed write must create hints for the replicas that it did not reach. A write that was rejected
// before anything was stored must create none.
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

// When a replica misses a write, the coordinator must not create the hint until its own commit is done. The
// hint makes the replica fetch the write from the coordinator's store.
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

// Tombstone garbage collection runs in numbered rounds, and replicas refuse records that were read before
// their latest round. After such a refusal, the coordinator must adopt the newer round number, reread its
// record and resend it.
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

// The replicas refuse a write because they have garbage-collected tombstones since the coordinator read the
// record. The coordinator rereads the record in order to resend it, but the record is gone. The write must
// fail.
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

// When replicas refuse a record because they have just garbage-collected tombstones, the coordinator rereads
// and resends it. The coordinator must first wait for its own commit, or it would resend the record without
// the new value.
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

// A conditional write first reads from a quorum. It must not merge replies from replicas that have missed the
// latest tombstone garbage collection. The read request carries that collection's number, so that such
// replicas can catch up.
func TestConditionAfterReap(t *testing.T) {
	for _, missing := range []bool{false, true} {
		runWorld(t, 3, func(w *world) {
			owners := w.owners(key)
			owners[0].setFault(nodeFault{refused: true})
			owners[1].mustPut(putOf("v"))
			synctest.Wait()
			owners[0].setFault(nodeFault{})
			owners[0].raiseReap(7)
			// A recovering replica does not catch up with the latest tombstone garbage collection. The
			// coordinator must ignore its reply, which could bring back deleted data.
			if missing {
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

// A write's context covers a value that the coordinator lacks, so the coordinator fetches it from other
// replicas. This must work even if those replicas have missed the latest tombstone garbage collection.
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

// A read whose context covers a garbage-collected write asks every node that could hold the key. A monotonic read must
// still need only a quorum of the key's own replicas, and must store its result on them.
func TestMonotonicReadAfterReap(t *testing.T) {
	for _, r := range []quorum.Count{Quorum, All} {
		runWorld(t, 7, func(w *world) {
			owners := w.owners(key)[:3]
			old := owners[0].mustPut(withOptions(putOf("old"), Options{W: All})).Token
			synctest.Wait()
			for _, n := range w.nodes {
				n.replaceDisk(nil)
				n.raiseReap(7)
			}
			owners[0].mustPut(withOptions(putOf("new"), Options{W: All}))
			synctest.Wait()
			owners[1].replaceDisk(nil)
			owners[2].replaceDisk(nil)
			got := owners[0].mustGet(Get{Options: Options{R: r}, Floor: old.Floor, Monotonic: true})
			w.checkSame("values", valuesOf(got), values("new"))
			owners[0].setFault(nodeFault{refused: true})
			w.checkSame("values without the first replica", valuesOf(owners[1].mustGet(Get{})), values("new"))
		})
	}
}
