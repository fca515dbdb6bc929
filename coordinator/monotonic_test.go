package coordinator

import (
	"bytes"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// putOnlyAt writes the value s so that only the replica o stores it.
func (w *world) putOnlyAt(o *node, s string) {
	owners := w.owners(key)
	for _, other := range owners[:3] {
		if other != o {
			other.setFault(nodeFault{refused: true})
		}
	}
	o.mustPut(withOptions(putOf(s), Options{W: One}))
	synctest.Wait()
	for _, other := range owners[:3] {
		other.setFault(nodeFault{})
	}
}

func monotonic(r Count) Get { return Get{Options: Options{R: r}, Monotonic: true} }

// A value that a monotonic read returns is on enough replicas that a later read with the same r cannot miss
// it, whichever replica fails.
func TestMonotonic(t *testing.T) {
	big := string(bytes.Repeat([]byte("big"), kv.InlineLimit))
	for _, r := range []Count{One, Quorum, All} {
		for _, s := range []string{"v", big} {
			for holder := range 3 {
				runWorld(t, 5, func(w *world) {
					owners := w.owners(key)
					w.putOnlyAt(owners[holder], s)
					seen := len(owners[4].mustGet(monotonic(r)).Values) > 0
					for down := range 4 {
						if down < 3 && r != All {
							owners[down].setFault(nodeFault{refused: true})
						}
						later := len(owners[4].mustGet(Get{Options: Options{R: r}}).Values) > 0
						if seen && !later {
							t.Errorf("r=%v, held by %d, without replica %d: a later read misses the value", r, holder, down)
						}
						if down < 3 {
							owners[down].setFault(nodeFault{})
						}
					}
				})
			}
		}
	}
}

// If a replica cannot store the result of a monotonic read, another replica is used. If too few can, the
// error names the failing replica and the reason.
func TestMonotonicCannotStore(t *testing.T) {
	full := nodeFault{reject: &kv.Error{Code: kv.CodeDiskFull, Outcome: kv.NotApplied, Message: "no space"}}
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		w.putOnlyAt(owners[0], "v")
		owners[1].setFault(full)
		w.checkSame("values", valuesOf(owners[0].mustGet(monotonic(Quorum))), values("v"))
		w.checkSame("values", valuesOf(owners[2].mustGet(Get{Options: Options{R: One}})), values("v"))

		w.putOnlyAt(owners[0], "w")
		owners[1].setFault(full)
		owners[2].setFault(full)
		begun := time.Now()
		e := owners[0].getError(monotonic(Quorum))
		w.checkError(e, kv.CodeStale, "", "1 of 2", "no space", owners[1].name(), "r=quorum")
		if took := time.Since(begun); took < time.Second || took > 2*time.Second {
			t.Errorf("gave up after %v", took)
		}
		w.checkSame("acked", e.Acked, nodeNames(owners[0]))
	})
}

// A replica with a stalled disk replies to reads, but stores nothing. Either of two replicas may be the one that the read leaves out.
func TestMonotonicAvoidsStalledDisk(t *testing.T) {
	for _, hedge := range []Hedge{HedgeAuto, HedgeOff} {
		var slowest time.Duration
		for stalled := 1; stalled <= 2; stalled++ {
			runWorld(t, 3, func(w *world) {
				owners := w.owners(key)
				w.putOnlyAt(owners[0], "v")
				owners[stalled].setFault(nodeFault{disk: time.Minute})
				g, begun := monotonic(Quorum), time.Now()
				g.Hedge = hedge
				w.checkSame("values", valuesOf(owners[0].mustGet(g)), values("v"))
				slowest = max(slowest, time.Since(begun))
				if owners[3-stalled].record(key).Absent() {
					t.Error("the read has returned a value that only one replica holds")
				}
			})
		}
		if hasWaited := slowest > fanout.HedgeCap; hasWaited != (hedge == HedgeOff) || slowest > fanout.MaxRescueDelay {
			t.Errorf("hedge %d: the read took %v", hedge, slowest)
		}
	}
}

// A replica that may have lost data does not replace one with a stalled disk.
func TestMonotonicCountsNoRecoveringReplica(t *testing.T) {
	for stalled := 1; stalled <= 2; stalled++ {
		runWorld(t, 3, func(w *world) {
			owners := w.owners(key)
			w.putOnlyAt(owners[0], "v")
			owners[stalled].setFault(nodeFault{disk: time.Minute})
			owners[3-stalled].setFault(nodeFault{recovering: true})
			w.checkError(owners[0].getError(monotonic(Quorum)), kv.CodeStale, "", "1 of 2", "not in sync")
		})
	}
}

// A silent replica must not keep a read from starting over, after another has refused its write-back.
func TestMonotonicAfterReapBesideSilentReplica(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		w.putOnlyAt(owners[0], "v")
		owners[1].raiseReap(7)
		owners[2].setFault(nodeFault{silent: true})
		begun := time.Now()
		w.checkSame("values", valuesOf(owners[0].mustGet(monotonic(Quorum))), values("v"))
		if took := time.Since(begun); took > fanout.MaxRescueDelay+3*fanout.HedgeCap {
			t.Errorf("the read took %v", took)
		}
	})
}

// A monotonic read fails if too few replicas are reachable and in sync to hold its result.
func TestMonotonicUnreached(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[0].mustPut(withOptions(putOf("v"), Options{W: All}))
		owners[2].setFault(nodeFault{refused: true})
		w.checkError(owners[0].getError(monotonic(One)), kv.CodeQuorumUnreached, "", "monotonic=true", "r=quorum")
		w.checkSame("values", valuesOf(owners[0].mustGet(monotonic(Quorum))), values("v"))
		owners[2].setFault(nodeFault{recovering: true})
		w.checkError(owners[0].getError(monotonic(One)), kv.CodeQuorumUnreached, "", "not in sync", "r=quorum")
	})
}

// A monotonic read must leave its result on n-r+1 replicas. Here the read uses n=3, but the key was written
// with n=2, so it can have only 2 copies. With r=1 the read needs 3 copies, and must fail quickly. With
// r=quorum it needs 2, and succeeds.
func TestMonotonicWider(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[0].mustPut(withOptions(putOf("v"), Options{N: 2, W: All}))
		wide := monotonic(One)
		wide.N = 3
		begun := time.Now()
		w.checkError(owners[0].getError(wide), kv.CodeStale, "", "only 2 replicas", "needs 3", "n=2")
		if took := time.Since(begun); took > time.Second {
			t.Errorf("the read failed only after %v", took)
		}
		wide.R = Quorum
		w.checkSame("values", valuesOf(owners[0].mustGet(wide)), values("v"))
	})
}

// Tombstone garbage collection runs in numbered rounds, and replicas refuse records that were read before
// their latest round. If a monotonic read's write-back is refused for this reason, the read must adopt the
// newer round number and read the record again.
func TestMonotonicAfterReap(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		w.putOnlyAt(owners[0], "v")
		owners[1].raiseReap(7)
		owners[2].raiseReap(7)
		w.checkSame("values", valuesOf(owners[0].mustGet(monotonic(Quorum))), values("v"))
		if n := owners[0].reapNumber(); n != 7 {
			t.Errorf("the holder's reap number is %d, want 7", n)
		}
	})
}

// During a topology change, a monotonic read stores its result on a quorum of every active ring layout.
func TestMonotonicInAllLayouts(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		w.putOnlyAt(owners[0], "v")
		v := w.addLayout(8)
		for _, n := range w.nodes {
			n.mustLearn(v)
		}
		w.nodes[0].mustGet(monotonic(Quorum))
		p, err := quorum.NewPlan(v, key, 3)
		if err != nil {
			t.Fatal(err)
		}
		for _, g := range p.Groups {
			held := 0
			for _, id := range g {
				if !w.node(id).record(key).Absent() {
					held++
				}
			}
			if held < 2 {
				t.Errorf("%d of %v hold it", held, g)
			}
		}
	})
}
