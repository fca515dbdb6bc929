package coordinator

import (
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// One unresponsive replica causes only a short delay. The other replicas acknowledge a write, a read contacts
// another replica, and a node that is not a replica forwards the write to another one with the same write id.
func TestSilentOwner(t *testing.T) {
	for _, silent := range []int{0, 1, 2} {
		runWorld(t, 5, func(w *world) {
			owners := w.owners(key)
			owners[silent].setFault(nodeFault{silent: true})
			for _, via := range owners {
				if via == owners[silent] {
					continue
				}
				begun := time.Now()
				via.mustPut(Put{Key: key, Value: []byte(via.name()), Overwrite: true})
				if took := time.Since(begun); took > fanout.MaxRescueDelay {
					t.Errorf("a write took %v", took)
				}
				begun = time.Now()
				got := via.mustGet(Get{})
				w.checkSame("values", valuesOf(got), values(via.name()))
				if took := time.Since(begun); took > fanout.HedgeCap {
					t.Errorf("a read took %v", took)
				}
			}
			w.sleep(3 * time.Second)
		})
	}
}

// If the reply to a forwarded write is lost, the write is forwarded to the next replica, and still results in
// one value.
func TestForwardLost(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[0].setFault(nodeFault{loseReply: true})
		done := owners[4].mustPut(withOptions(putOf("v"), Options{Hedge: HedgeOff})) // a ping would find the fault
		for _, o := range owners {
			o.setFault(nodeFault{})
		}
		got := w.nodes[0].checkRead("v")
		if dots := got.Values[0].Value.WriteID; dots != done.WriteID || done.WriteID.IsZero() {
			t.Errorf("stored with write id %v, but the reply has %v", dots, done.WriteID)
		}
		if n := w.countMessages("forward"); n < 2 {
			w.t.Fatalf("%d forwards: nothing was lost", n)
		}
	})
}

// A slow write is not sent to a second coordinator under a different write id, because both attempts would
// then be stored, as two siblings.
func TestSlowWriteStaysOneValue(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[2].setFault(nodeFault{slow: 2 * fanout.MaxRescueDelay})
		owners[0].mustPut(withOptions(putOf("v"), Options{W: All}))
		w.sleep(10 * time.Second)
		owners[0].checkRead("v")

		owners[0].setFault(nodeFault{queue: fanout.MaxRescueDelay - time.Millisecond, disk: time.Second})
		owners[0].mustPut(Put{Key: key, Value: []byte("w"), Overwrite: true})
		w.sleep(10 * time.Second)
		owners[0].checkRead("w")
	})
}

// If the client supplies a write id, a slow write may be forwarded to a second coordinator.
func TestSlowWriteWithIDIsForwarded(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[0].setFault(nodeFault{queue: time.Minute})
		p := putOf("v")
		p.WriteID = w.writeID()
		begun := time.Now()
		done := owners[0].mustPut(p)
		if took := time.Since(begun); took > 2*fanout.MaxRescueDelay {
			t.Errorf("took %v", took)
		}
		w.checkSame("acked", done.Acked, nodeNames(owners[1:]...))
		w.sleep(2 * time.Minute)
		if owners[0].record(key).Mine != (kv.Mine{}) {
			t.Error("the withdrawn update was applied")
		}
		owners[0].setFault(nodeFault{})
		owners[1].checkRead("v")
	})
}

// If so many replicas refuse connections that a write cannot reach w, the write must fail without being sent.
func TestRefusedOwners(t *testing.T) {
	for refused := range 4 {
		for count := 1; count <= 3; count++ {
			runWorld(t, 5, func(w *world) {
				owners := w.owners(key)
				for _, o := range owners[3-refused : 3] {
					o.setFault(nodeFault{refused: true})
				}
				for _, via := range []*node{owners[0], owners[4]} {
					if via.currentFault().refused || count <= 3-refused {
						continue
					}
					e := via.putError(withOptions(putOf("v"), Options{W: quorum.Exactly(count)}))
					w.checkError(e, kv.CodeQuorumUnreached, kv.NotApplied, "connection refused", owners[2].name())
					if e.RetryAfter == 0 || e.N != 3 || e.W != count {
						t.Errorf("%+v", e)
					}
				}
				if n := w.countMessages("store"); n > 0 {
					t.Errorf("refused=%d w=%d: %d records were sent", refused, count, n)
				}
				for _, o := range owners {
					if !o.record(key).Absent() {
						t.Errorf("refused=%d w=%d: %s holds a write that was not applied", refused, count, o.name())
					}
				}
				if count <= 3-refused {
					done := owners[4].mustPut(withOptions(putOf("v"), Options{W: quorum.Exactly(count)}))
					if len(done.Acked) < count {
						t.Errorf("acked %v", done.Acked)
					}
				}
			})
		}
	}
}

// If too many replicas neither accept nor refuse a connection, a write waits until its timeout and sends
// nothing.
func TestUnconnectedReplicas(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[1].setFault(nodeFault{unconnected: true})
		owners[2].setFault(nodeFault{unconnected: true})
		e := owners[0].putError(putOf("v"))
		w.checkError(e, kv.CodeTimeout, kv.NotApplied, owners[1].name(), owners[2].name())
		if !owners[0].record(key).Absent() || w.countMessages("store") > 0 {
			t.Error("something was stored")
		}
	})
}

// The error of a write that timed out lists the replicas that acknowledged it, whether or not the write was
// forwarded.
func TestTimeoutListsAcks(t *testing.T) {
	for _, via := range []int{0, 4} {
		runWorld(t, 5, func(w *world) {
			owners := w.owners(key)
			owners[2].setFault(nodeFault{silent: true})
			begun := time.Now()
			e := owners[via].putError(withOptions(putOf("v"), Options{W: All, Timeout: time.Second}))
			w.checkError(e, kv.CodeTimeout, kv.Unknown, "2 of 3", owners[2].name())
			w.checkSame("acked", e.Acked, nodeNames(owners[0], owners[1]))
			if len(e.Failed) != 1 || e.Failed[0].Node != owners[2].name() || e.WriteID == "" && via == 4 {
				t.Errorf("%+v", e)
			}
			if took := time.Since(begun); took > time.Second {
				t.Errorf("took %v", took)
			}
			owners[2].setFault(nodeFault{})
			owners[0].checkRead("v")
		})
	}
}

// An error lists the replicas that failed, with their reasons. It does not list replicas that succeeded or
// that had not replied yet as failed.
func TestOnlyFailuresAreBlamed(t *testing.T) {
	full := &kv.Error{Code: kv.CodeDiskFull, Outcome: kv.NotApplied, Message: "the disk is full"}
	for via := range 5 {
		for bad := range 3 {
			runWorld(t, 5, func(w *world) {
				owners := w.owners(key)
				for _, o := range owners {
					o.setFault(nodeFault{disk: 5 * time.Millisecond, slow: 3 * time.Millisecond})
				}
				healthy := slices.Delete(slices.Clone(owners[:3]), bad, bad+1)
				owners[bad].setFault(nodeFault{reject: full, commit: full})
				e := owners[via].putError(withOptions(putOf("v"), Options{W: All}))
				w.checkError(e, kv.CodeQuorumUnreached, kv.Unknown, "2 of 3", "the disk is full")
				w.checkSame("acked", e.Acked, nodeNames(healthy...))
				w.checkSame("failed", values(quorum.FormatFailures(e.Failed)), values(owners[bad].name()+" (disk_full: the disk is full)"))
				if via == bad {
					return
				}
				owners[bad].setFault(nodeFault{refused: true})
				e = owners[via].readError(Options{R: All})
				w.checkError(e, kv.CodeQuorumUnreached, "", "2 of 3", "connection refused")
				w.checkSame("acked", e.Acked, nodeNames(healthy...))
				w.checkSame("failed", values(quorum.FormatFailures(e.Failed)), values(owners[bad].name()+" (connection refused)"))
			})
		}
	}
}

func TestReadTimeout(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[0].mustPut(withOptions(putOf("v"), Options{W: All}))
		owners[1].setFault(nodeFault{silent: true})
		owners[2].setFault(nodeFault{refused: true})
		e := owners[0].readError(Options{R: All})
		w.checkError(e, kv.CodeQuorumUnreached, "", owners[2].name())
		owners[2].setFault(nodeFault{})
		begun := time.Now()
		e = owners[0].readError(Options{R: All})
		w.checkError(e, kv.CodeTimeout, "", owners[1].name())
		w.checkSame("acked", e.Acked, nodeNames(owners[0], owners[2]))
		if took := time.Since(begun); took != 2*time.Second {
			t.Errorf("took %v", took)
		}
	})
}

// The reply of a replica that is recovering from data loss is merged into the result, but does not count
// toward r.
func TestRecoveringOwner(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[0].mustPut(withOptions(putOf("v"), Options{W: All}))
		owners[0].setFault(nodeFault{recovering: true})
		owners[0].mustGet(Get{Options: Options{R: quorum.Exactly(2)}})
		if n := owners[1].received("fetch") + owners[2].received("fetch"); n != 2 {
			t.Errorf("the read contacted %d of the other two replicas, want both", n)
		}
		e := owners[0].readError(Options{R: All})
		w.checkError(e, kv.CodeQuorumUnreached, "", "not in sync", owners[0].name())
	})
}

// A replica that fails quickly is not ranked as a fast replica.
func TestFailuresAreNotFast(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[0].mustPut(withOptions(putOf("v"), Options{W: All}))
		for _, o := range owners[:3] {
			o.setFault(nodeFault{slow: 5 * time.Millisecond})
		}
		owners[1].setFault(nodeFault{refused: true})
		reader := owners[4]
		for range 200 {
			reader.mustGet(Get{Options: Options{R: One}})
		}
		order := []kv.NodeID{owners[0].id, owners[1].id, owners[2].id}
		reader.pool.Latencies.Sort(order, reader.pool.Locality(reader.View()).Class)
		if order[2] != owners[1].id {
			t.Errorf("the order of the next read is %v, the refusing node is %v", order, owners[1].id)
		}
	})
}

// The disks of all replicas stall at the same time. A write with a long timeout retries and succeeds, and a
// write with a short timeout fails as overloaded.
func TestAllOwnersBusy(t *testing.T) {
	busy := nodeFault{reject: &kv.Error{Code: kv.CodeOverloaded, Outcome: kv.NotApplied, Message: "too many updates are waiting"}}
	for _, tt := range []struct {
		name    string
		trouble nodeFault
		timeout time.Duration
		heals   bool
	}{
		{"full queues", busy, 5 * time.Second, true},
		{"slow disks", nodeFault{queue: time.Minute}, 5 * time.Second, true},
		{"no time", busy, 300 * time.Millisecond, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			runWorld(t, 3, func(w *world) {
				owners := w.owners(key)
				for _, o := range owners {
					o.setFault(tt.trouble)
				}
				var healed sync.WaitGroup
				healed.Go(func() {
					w.sleep(700 * time.Millisecond)
					for _, o := range owners {
						o.setFault(nodeFault{})
					}
				})
				_, err := owners[0].Put(w.t.Context(), withOptions(putOf("v"), Options{Timeout: tt.timeout}))
				healed.Wait()
				e, _ := errors.AsType[*kv.Error](err)
				switch {
				case tt.heals && err != nil:
					t.Errorf("%v", err)
				case !tt.heals && (e == nil || e.Code != kv.CodeOverloaded || e.Outcome != kv.NotApplied):
					t.Errorf("%v, want an overloaded error", err)
				}
			})
		})
	}
}

func TestCloseEndsRequests(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		for _, o := range owners[1:3] {
			o.setFault(nodeFault{silent: true})
		}
		results := make(chan error, 4)
		put := func(at *node, p Put) { _, err := at.Put(w.t.Context(), p); results <- err }
		conditional := putOf("v")
		conditional.Condition.IfAbsent = true
		go put(owners[0], withOptions(putOf("v"), Options{Timeout: time.Minute}))
		go put(owners[0], withOptions(conditional, Options{Timeout: time.Minute}))
		go put(owners[4], withOptions(conditional, Options{Timeout: time.Minute}))
		go func() {
			_, err := owners[0].Get(w.t.Context(), Get{Key: key, Options: Options{R: All, Timeout: time.Minute}})
			results <- err
		}()
		w.sleep(100 * time.Millisecond)
		begun := time.Now()
		owners[0].Close()
		owners[4].Close()
		for range 4 {
			err := <-results
			if _, ok := errors.AsType[*kv.Error](err); !ok {
				t.Errorf("a request at a closing node ended with %v", err)
			}
		}
		if took := time.Since(begun); took > time.Second {
			t.Errorf("took %v", took)
		}
		owners[0].Close()
		w.checkError(owners[0].putError(putOf("v")), kv.CodeNotReady, kv.NotApplied, "shutting down")
		_, err := owners[0].Get(w.t.Context(), Get{Key: key})
		var e *kv.Error
		if !errors.As(err, &e) || e.Code != kv.CodeNotReady {
			t.Errorf("get at a closed node: %v", err)
		}
		synctest.Wait()
	})
}

// The remaining time of a request is measured by the monotonic clock, not by the wall clock that timestamps
// values.
func TestClocksThatDiffer(t *testing.T) {
	for _, skew := range []time.Duration{-time.Hour, time.Hour} {
		runWorld(t, 5, func(w *world) {
			w.skew = skew
			owners := w.owners(key)
			owners[0].setFault(nodeFault{queue: 10 * time.Millisecond})
			owners[0].mustPut(withOptions(putOf("v"), Options{Hedge: HedgeOff}))
			if n := w.countMessages("forward"); n > 0 {
				t.Errorf("%v: %d writes were forwarded", skew, n)
			}
		})
	}
}

// Once an attempt may have been applied, the outcome stays unknown even if all later attempts are refused.
func TestUnknownOutcomeIsSticky(t *testing.T) {
	full := nodeFault{reject: &kv.Error{Code: kv.CodeDiskFull, Outcome: kv.NotApplied, Message: "the disk is full"}}
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[0].setFault(nodeFault{loseReply: true})
		owners[1].setFault(full)
		owners[2].setFault(full)
		p := withOptions(putOf("v"), Options{W: One, Hedge: HedgeOff})
		e := owners[4].putError(p)
		w.checkError(e, kv.CodeQuorumUnreached, kv.Unknown, "connection lost", "the disk is full", "same write id")
		owners[0].setFault(nodeFault{})
		w.checkSame("values", valuesOf(owners[0].mustGet(Get{Options: Options{R: All}})), values("v"))
	})
	// A write's first attempt goes to a slow replica with an older cluster view, and later attempts fail. The
	// write must report an unknown outcome, because the first attempt has not replied.
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[0].setFault(nodeFault{slow: time.Second})
		for _, o := range owners[1:3] {
			o.setFault(full)
			o.mustLearn(w.addLayout(5))
		}
		p := withOptions(putOf("v"), Options{W: One, Hedge: HedgeOff})
		time.AfterFunc(fanout.MaxRescueDelay+time.Millisecond, func() { owners[0].setFault(full) })
		e := owners[4].putError(p)
		w.checkError(e, kv.CodeDiskFull, kv.Unknown, "same write id")
		w.sleep(2 * time.Second)
		if e.Outcome == kv.NotApplied && !owners[0].record(key).Absent() {
			t.Error("it was applied")
		}
	})
}

// A replica that is still catching up does not coordinate overwrites or conditional writes, because it may
// lack the values that they depend on.
func TestRecoveringReplicaDoesNotCoordinate(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[1].mustPut(putOf("old"))
		owners[0].setFault(nodeFault{recovering: true})
		for name, p := range map[string]Put{
			"overwrite": {Overwrite: true},
			"condition": {Condition: Condition{IfMatchAny: true}},
		} {
			put := putOf(name)
			put.Overwrite, put.Condition = p.Overwrite, p.Condition
			if d := owners[0].mustPut(put); d.Acked == nil {
				t.Errorf("%s: nobody acknowledged it", name)
			}
			if n := owners[0].record(key).Mine; n.Actor != 0 {
				t.Errorf("%s: the node that is catching up assigned the dot", name)
			}
		}
	})
}
