package coordinator

import (
	"context"
	"errors"
	"maps"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// turnHomesOn makes all buckets linearizable, as of now.
func (w *world) turnHomesOn() {
	synctest.Wait()
	w.hasHomes, w.switched = true, w.nodes[0].pool.Clock.Now()
}

// incrementTwice simulates retried increments that two replicas, 0 and 2, both apply. Each of the two keeps a
// receipt for every increment, which later reveals the duplicates. Simulated repairs then copy the counter to
// all replicas, but spread only replica 0's receipts, to replica 1. So the duplicates can be found only by
// reading replica 2.
func incrementTwice(t *testing.T, owners []*node, counter Item, ids ...kv.WriteID) {
	t.Helper()
	stores := make([]map[kv.Slot]kv.Record, 0, 2)
	slot, merged := owners[0].slot(counter.Of(cart), 0), kv.Record{}
	for _, n := range []*node{owners[0], owners[2]} {
		for _, id := range ids {
			if _, err := n.Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{add(counter, 1)}, WriteID: id}); err != nil {
				t.Fatal(err)
			}
		}
		synctest.Wait()
		stores, merged = append(stores, n.copyDisk()), merged.Merge(n.slots[slot])
		for _, other := range owners {
			other.replaceDisk(nil)
		}
	}
	for i, n := range owners {
		maps.Copy(n.slots, stores[i/2])
		n.slots[slot] = merged
	}
}

func expectNext(t *testing.T, n *node, counter Item, want int64) {
	t.Helper()
	if got := mustMutate(t, n, add(counter, 1)).Ops[0].Number.Whole; got != want {
		t.Errorf("%v: the next increment returned %d, want %d", counter, got, want)
	}
}

// Two replicas both apply the same increment, and the bucket then becomes linearizable. The new leader must
// count the increment once, even if the first quorum that it reads does not reveal the duplicate. The test
// runs once with the replicas of that quorum in agreement, and once with them differing.
func TestHomeCountsRepeatedIncrementOnce(t *testing.T) {
	for _, counter := range []Item{{}, field("visits")} {
		for _, equalLeaves := range []bool{false, true} {
			runWorld(t, 3, func(w *world) {
				owners := w.owners(cart)
				incrementTwice(t, owners, counter, w.writeID())
				if !equalLeaves {
					owners[1].replaceDisk(nil)
				}
				owners[2].setFault(nodeFault{slow: 20 * time.Millisecond, suspected: true})
				w.turnHomesOn()
				expectNext(t, owners[0], counter, 2)
			})
		}
	}
}

// A counter is incremented, and its bucket is then made linearizable. To detect increments that were applied
// twice, the leader must read their deduplication records (receipts) from all replicas. While one replica is
// unavailable, writes to the counter must fail, even an hour later. The failure must not cause a change of
// leader, or affect other keys.
func TestFirstHomeWaitsForAllReceipts(t *testing.T) {
	for _, fault := range []nodeFault{{refused: true, suspected: true}, {silent: true}, {recovering: true}} {
		runWorld(t, 3, func(w *world) {
			owners := w.owners(cart)
			incrementTwice(t, owners, Item{}, w.writeID())
			other := Mutation{Key: kv.Key{Bucket: cart.Bucket, Name: "other"}, Ops: []Op{set(field("f"), "v")}}
			if _, err := owners[0].Mutate(context.Background(), other); err != nil {
				t.Fatal(err)
			}
			w.turnHomesOn()
			owners[2].setFault(fault)
			w.sleep(time.Hour)
			done, err := owners[1].Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{add(Item{}, 1)}})
			if e, ok := errors.AsType[*kv.Error](err); !ok || e.Outcome != kv.NotApplied || !strings.Contains(e.Message, owners[2].name()) {
				t.Fatalf("%+v: got %v, %v; want an error that names the replica", fault, done.Ops, err)
			}
			if terms := owners[1].pool.Counters.Homes.Load(); terms != 0 {
				t.Errorf("%+v: the second replica began %d terms", fault, terms)
			}
			if _, err := owners[0].Mutate(context.Background(), other); err != nil {
				t.Errorf("%+v: a key without receipts: %v", fault, err)
			}
			owners[2].setFault(nodeFault{})
			expectNext(t, owners[0], Item{}, 2)
		})
	}
}

// A node may learn from another leader's request that a bucket is now linearizable, while its own copy of the
// bucket's settings is still old. The node must treat the switch as recent. So before it applies a retried
// increment, it must ask every replica whether the increment was already applied.
func TestHomeWithOldPropertiesReadsAllReceipts(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(cart)
		increment := Mutation{Key: cart, Ops: []Op{add(Item{}, 1)}, WriteID: w.writeID()}
		if _, err := owners[2].Mutate(context.Background(), increment); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		for _, n := range owners[:2] {
			maps.DeleteFunc(n.slots, func(slot kv.Slot, _ kv.Record) bool { return slot.Key.Kind == kv.ItemReceipt })
		}
		owners[2].setFault(nodeFault{slow: 20 * time.Millisecond, suspected: true})
		w.hasHomes, owners[0].homesLearned = true, w.now()
		_, err := owners[0].Mutate(context.Background(), increment)
		if e, ok := errors.AsType[*kv.Error](err); !ok || e.Outcome != kv.Unknown {
			t.Errorf("the retry returned %v", err)
		}
		expectNext(t, owners[0], Item{}, 2)
	})
}

// A bucket becomes linearizable while clients keep incrementing a counter. To find increments that were
// applied twice, the new leader must read the stored write IDs (receipts) of all earlier increments. They
// fill several pages. Every page has some duplicates, and the page boundaries differ between replicas.
func TestBusyCounterWithManyReceipts(t *testing.T) {
	trials.SkipUnlessSlow(t)
	const before, clients, each = 2*MaxOps + 100, 8, 5
	runWorld(t, 3, func(w *world) {
		owners, counter := w.owners(cart), field("visits")
		var repeated, single []kv.WriteID
		for i := range before {
			if w.sleep(time.Millisecond); i%50 == 0 {
				repeated = append(repeated, w.writeID())
			} else {
				single = append(single, w.writeID())
			}
		}
		incrementTwice(t, owners, counter, repeated...)
		owners[2].setFault(nodeFault{refused: true, suspected: true})
		for _, id := range single {
			if _, err := owners[0].Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{add(counter, 1)}, WriteID: id}); err != nil {
				t.Fatal(err)
			}
		}
		w.turnHomesOn()
		// Slow down one replica, so that the clients below start while the new leader is still checking the
		// earlier increments for duplicates.
		owners[2].setFault(nodeFault{slow: 50 * time.Millisecond})
		var all sync.WaitGroup
		for i := range clients {
			all.Go(func() {
				for left, begun := each, time.Now(); left > 0; {
					_, err := owners[i%3].Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{add(counter, 1)}})
					if e, ok := errors.AsType[*kv.Error](err); err == nil {
						left--
					} else if !ok || e.Outcome != kv.NotApplied || time.Since(begun) > time.Minute {
						t.Error(err)
						return
					}
				}
			})
		}
		all.Wait()
		expectNext(t, owners[0], counter, before+clients*each+1)
	})
}

// A bucket becomes linearizable, and its leader applies an increment. The client retries at a replica that
// still believes that the bucket is leaderless. That replica must not apply the increment again.
func TestRetryAtReplicaWithoutHomes(t *testing.T) {
	for _, counter := range []Item{{}, field("visits")} {
		runWorld(t, 3, func(w *world) {
			owners := w.owners(cart)
			owners[2].lacksHomes = true
			owners[2].setFault(nodeFault{refused: true})
			w.turnHomesOn()
			increment := Mutation{Key: cart, Ops: []Op{add(counter, 1)}, WriteID: w.writeID()}
			if _, err := owners[0].Mutate(context.Background(), increment); err != nil {
				t.Fatal(err)
			}
			w.sleep(time.Second)
			owners[2].setFault(nodeFault{})
			_, err := owners[2].Mutate(context.Background(), increment)
			if e, ok := errors.AsType[*kv.Error](err); !ok || e.Outcome != kv.Unknown {
				t.Errorf("%v: the retry returned %v", counter, err)
			}
			synctest.Wait()
			repaired := owners[0].record(counter.Of(cart)).Merge(owners[2].record(counter.Of(cart)))
			if n, _, _ := repaired.Number(0); n.Whole != 1 {
				t.Errorf("%v: the counter is %d after a repair", counter, n.Whole)
			}
		})
	}
}

// addFieldPerRun installs a fake script that writes a new hash field each time it runs, so that duplicate
// runs are visible. The returned function counts the fields that were stored.
func addFieldPerRun(w *world) (stored func() int) {
	runs := 0
	w.procedure = func(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
		runs++
		tx.Replies = [][]byte{[]byte("done")}
		if _, err := tx.Open(ctx); err != nil {
			return nil, err
		}
		return tx.Replies[0], tx.Mutate(ctx, []Op{set(field(strconv.Itoa(runs)), "v")}, ReadSet{})
	}
	return func() int {
		fields := make(map[string]bool)
		for _, n := range w.nodes {
			n.mu.Lock()
			for slot := range n.slots {
				if slot.Key.Kind == kv.ItemHash {
					fields[slot.Key.Item] = true
				}
			}
			n.mu.Unlock()
		}
		return len(fields)
	}
}

// A node of release 0.8 runs a script while its bucket is still leaderless, and only one replica has the record of that run. The
// bucket then becomes linearizable, and a duplicate of the request reaches the new leader. The leader must
// not run the script again, even if it has written the key since. The duplicate can be a retry, or the
// original request arriving late.
func TestProcedureUnderLeaseIsNotRepeatedAtHome(t *testing.T) {
	for _, tt := range []struct {
		name    string
		isRetry bool
		fault   nodeFault
	}{
		{"a retry", true, nodeFault{slow: 20 * time.Millisecond}},
		{"a retry while the replica is down", true, nodeFault{refused: true}},
		{"a late first attempt", false, nodeFault{slow: 20 * time.Millisecond}},
	} {
		runWorld(t, 3, func(w *world) {
			owners, stored := w.owners(cart), addFieldPerRun(w)
			req := newLeaseRun(w)
			req.Retry.MayHaveRun = tt.isRetry
			receipt := cart.Of(kv.ItemReceipt, "program").Receipt(req.Procedure.ID)
			ops := []Op{set(field("0"), "v"), set(Item{Kind: receipt.Kind, Name: receipt.Item}, "")}
			ran := Put{Options: Options{N: 3, W: All}, Key: cart, Ops: ops}
			pl, err := quorum.NewPlan(owners[0].View(), cart, 3)
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			defer cancel()
			if err == nil {
				_, err = owners[2].writer.Coordinate(ctx, pl, message.ForwardRequest{Put: ran, IsFirstAttempt: true})
			}
			if err != nil {
				t.Fatal(err)
			}
			w.turnHomesOn()
			owners[0].replaceDisk(nil)
			owners[1].replaceDisk(nil)
			owners[2].setFault(tt.fault)
			mustMutate(t, owners[0], set(Item{}, "v"))
			_, err = owners[0].ServeRun(context.Background(), req)
			synctest.Wait()
			if e, ok := errors.AsType[*kv.Error](err); !ok || e.Outcome != kv.Unknown || stored() != 1 {
				t.Errorf("%s: got %v, and the procedure ran %d times", tt.name, err, stored())
			}
		})
	}
}

// A bucket has just become linearizable. A script is delayed on its way to the leader, so the sending node
// retries at a replica that still believes that the bucket is leaderless. The script must run once.
func TestDelayedProcedureRunsOnce(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners, stored := w.owners(cart), addFieldPerRun(w)
		owners[1].lacksHomes = true
		w.turnHomesOn()
		owners[0].setFault(nodeFault{slow: 1200 * time.Millisecond})
		_, err := owners[2].Coordinator.Run(context.Background(), Procedure{Key: cart})
		if w.sleep(5 * time.Second); err != nil || stored() != 1 {
			t.Errorf("got %v, and the procedure ran %d times", err, stored())
		}
	})
}

// A bucket has just become linearizable, and the leader does not reply. A node that knows of the switch must
// retry its script at the next replica.
func TestProcedureFailsOverAfterTurningHomesOn(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners, stored := w.owners(cart), addFieldPerRun(w)
		mustMutate(t, owners[0], set(Item{}, "v"))
		w.turnHomesOn()
		owners[0].setFault(nodeFault{silent: true})
		_, err := owners[2].Coordinator.Run(context.Background(), Procedure{Key: cart})
		if w.sleep(5 * time.Second); err != nil || stored() != 1 {
			t.Errorf("got %v, and the procedure ran %d times", err, stored())
		}
	})
}

// A replica that has not learned yet that the bucket is linearizable refuses a write that is meant for the
// key's leader.
func TestWriteForHomeIsNotCoordinatedWithoutOne(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		replica := w.owners(cart)[0]
		pl, err := quorum.NewPlan(replica.View(), cart, 3)
		if err != nil {
			t.Fatal(err)
		}
		put, _, err := replica.Admit(Mutation{Key: cart, Ops: []Op{add(Item{}, 1)}, WriteID: w.writeID()}.ToPut())
		if err != nil {
			t.Fatal(err)
		}
		req := message.ForwardRequest{Fence: message.FenceOf(pl), Put: put, Retry: &message.RetryInfo{}}
		_, err = replica.ServeForward(context.Background(), req)
		if message.ConsequenceOf(err) != message.Harmless || !replica.record(cart).Absent() {
			t.Errorf("got %v, and the replica holds %v", err, replica.record(cart))
		}
	})
}

// An increment that was applied before its bucket was made linearizable is not applied again when it is
// retried afterwards.
func TestRetryAcrossTurningHomesOn(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		increment := Mutation{Key: cart, Ops: []Op{{Verb: VerbAdd, Amount: kv.Number{Whole: 1}}}, WriteID: w.writeID()}
		if _, err := w.nodes[0].Mutate(context.Background(), increment); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		w.hasHomes = true
		_, err := w.nodes[1].Mutate(context.Background(), increment)
		if e, ok := errors.AsType[*kv.Error](err); !ok || e.Outcome != kv.Unknown {
			t.Errorf("the retry: %v", err)
		}
		increment.WriteID = w.writeID()
		if done, err := w.nodes[2].Mutate(context.Background(), increment); err != nil || done.Ops[0].Number.Whole != 2 {
			t.Errorf("the next increment: %v, %v", done.Ops, err)
		}
	})
}
