package coordinator

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// termsBegun returns how many times any node has become the leader of keys in a linearizable bucket.
func (w *world) termsBegun() (n uint64) {
	for _, node := range w.nodes {
		n += node.Stats().Homes
	}
	return n
}

// incrementField increments a hash field of the test key.
func incrementField(n *node) error {
	add := Op{Verb: VerbAdd, Item: Item{Kind: kv.ItemHash, Name: "a"}, Amount: kv.Number{Whole: 1}}
	_, err := n.Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{add}})
	return err
}

func incrementKey(n *node) error {
	_, err := n.Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{{Verb: VerbAdd, Amount: kv.Number{Whole: 1}}}})
	return err
}

func runProcedure(n *node) error {
	_, err := n.Coordinator.Run(context.Background(), Procedure{Key: cart, Body: []byte{1}})
	return err
}

// In a linearizable bucket, a key's leader is not replaced merely because it is busy. All nodes are
// overloaded here: messages wait for 100 ms, and updates for 500 ms in the queue of each store.
func TestBusyHomeIsKept(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		addOne.send(w.nodes[0])
		for _, n := range w.nodes {
			n.setFault(nodeFault{slow: 100 * time.Millisecond, queue: 500 * time.Millisecond})
		}
		var clients sync.WaitGroup
		var replied, failed atomic.Int64
		end := time.Now().Add(6 * time.Second)
		for i := range 90 {
			clients.Go(func() {
				for w.sleep(time.Duration(i) * time.Millisecond); time.Now().Before(end); {
					if incrementKey(w.nodes[i%3]) == nil {
						replied.Add(1)
					} else {
						failed.Add(1)
						w.sleep(100 * time.Millisecond)
					}
				}
			})
		}
		clients.Wait()
		calls := w.countMessages("forward") + w.countMessages("store") + w.countMessages("fetch") + w.countMessages("probe")
		if perReply := float64(calls) / float64(replied.Load()); perReply > 3.5 || failed.Load() > 0 || w.termsBegun() != 1 {
			t.Errorf("%.1f calls for each of %d replies, %d failures, %d terms", perReply, replied.Load(), failed.Load(), w.termsBegun())
		}
	})
}

// In a linearizable bucket, a key's leader is not replaced when it refuses requests because of overload. The
// requests succeed if the leader recovers soon, and otherwise fail as overloaded.
func TestOverloadedHomeIsKept(t *testing.T) {
	full := &kv.Error{Code: kv.CodeOverloaded, Outcome: kv.NotApplied, Message: "the queue is full"}
	for sender := range 3 {
		runWorld(t, 3, func(w *world) {
			w.hasHomes = true
			owners := w.owners(cart)
			addOne.send(owners[0])
			owners[0].setFault(nodeFault{reject: full})
			err := incrementKey(owners[sender])
			if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeOverloaded || e.Outcome != kv.NotApplied {
				t.Errorf("sent to replica %d: %v, want overloaded", sender, err)
			}
			defer time.AfterFunc(200*time.Millisecond, func() { owners[0].setFault(nodeFault{}) }).Stop()
			if got, _ := addOne.send(owners[sender]); got != 2 || w.termsBegun() != 1 {
				t.Errorf("sent to replica %d: the second increment returns %d after %d terms", sender, got, w.termsBegun())
			}
		})
	}
}

// A slow leader executes a request after the sender has moved on to the next replica. That replica knows a newer
// layout, so the request starts over, and fails. Its error must not claim that nothing was applied.
func TestReplyOfReplacedHomeLeavesDoubt(t *testing.T) {
	for name, send := range map[string]func(*node) error{"increment": incrementKey, "procedure": runProcedure} {
		runWorld(t, 5, func(w *world) {
			w.hasHomes, w.procedure = true, increment
			owners := w.owners(cart)
			addOne.send(owners[0])
			owners[0].setFault(nodeFault{slow: 350 * time.Millisecond})
			owners[1].setFault(nodeFault{slow: 200 * time.Millisecond})
			owners[4].setFault(nodeFault{viewFails: true})
			owners[1].mustLearn(w.addLayout(5))
			err := send(owners[4])
			if got := visibleData(t, owners[0]); got != "2" {
				t.Fatalf("%s: the key has %q, so the slow leader has not executed the request", name, got)
			}
			if e, ok := errors.AsType[*kv.Error](err); !ok || e.Outcome != kv.Unknown {
				t.Errorf("%s: got %+v, want an unknown outcome", name, err)
			}
		})
	}
}

// In a linearizable bucket, failover takes at most half a second when a key's leader stops or its disk hangs.
// This must hold for the clients of every live node.
func TestFailedHomeIsReplacedInHalfASecond(t *testing.T) {
	trials.SkipUnlessSlow(t)
	faults := map[string]nodeFault{
		"stopped":               {silent: true},
		"commits hang":          {hangs: true, disk: time.Minute},
		"the store queue hangs": {hangs: true, queue: time.Minute},
	}
	commands := map[string]func(*node) error{"increment": incrementKey, "field": incrementField, "procedure": runProcedure}
	for faultName, fault := range faults {
		for commandName, send := range commands {
			for _, warm := range []bool{true, false} {
				t.Run(fmt.Sprintf("%s, %s, warm %v", faultName, commandName, warm), func(t *testing.T) {
					runWorld(t, 5, func(w *world) { checkFailover(w, fault, send, warm) })
				})
			}
		}
	}
}

// checkFailover makes the leader of a key in a linearizable bucket fail under load, and checks the latency of
// all requests. Other nodes try a failed leader again after a while, so the fault lasts long enough to cover
// those attempts too.
func checkFailover(w *world, fault nodeFault, send func(*node) error, warm bool) {
	w.hasHomes, w.procedures = true, addTenProcedures
	senders := w.owners(cart)
	if warm {
		if err := send(senders[0]); err != nil {
			w.t.Fatal(err)
		}
		synctest.Wait()
	}
	if senders[0].setFault(fault); fault.silent {
		senders = senders[1:]
	}
	var clients sync.WaitGroup
	end := time.Now().Add(fanout.AvoidTime + time.Second)
	for i := range 2 * len(senders) {
		clients.Go(func() {
			for w.sleep(time.Duration(7*i) * time.Millisecond); time.Now().Before(end); w.sleep(200 * time.Millisecond) {
				begun := time.Now()
				if err := send(senders[i/2]); err != nil || time.Since(begun) > 500*time.Millisecond {
					w.t.Errorf("client %d waited %v: %v", i, time.Since(begun), err)
					return
				}
			}
		})
	}
	clients.Wait()
}

// In a linearizable bucket, a stopped leader must be replaced even if the clients' timeouts are so short that
// no single request waits long enough to detect the failure.
func TestShortTimeoutsReplaceAStoppedHome(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		owners := w.owners(cart)
		owners[0].setFault(nodeFault{silent: true})
		mutation := Mutation{Options: Options{Timeout: 50 * time.Millisecond}, Key: cart, Ops: []Op{set(Item{}, "v")}}
		for begun := time.Now(); time.Since(begun) < 500*time.Millisecond; {
			if _, err := owners[1].Mutate(context.Background(), mutation); err == nil {
				return
			}
		}
		t.Error("the stopped home was not replaced")
	})
}

// In a linearizable bucket, one request hangs at a key's leader, although the leader replies to health
// checks. The leader must be kept while it completes other requests, and replaced once it completes none.
func TestHomeWithoutProgressIsReplaced(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		owners := w.owners(cart)
		w.procedure = func(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
			self := owners[slices.IndexFunc(owners, func(n *node) bool { return n.pool.Clock == tx.Clock })].id
			if self == owners[0].id {
				<-ctx.Done()
			}
			return []byte(self.String()), ctx.Err()
		}
		neighbor := cart
		for i := 0; neighbor == cart || w.owners(neighbor)[0] != owners[0]; i++ {
			neighbor.Name = strconv.Itoa(i)
		}
		owners[0].pool.Defaults.Timeout = 10 * time.Second
		var other sync.WaitGroup
		defer other.Wait()
		begun := time.Now()
		other.Go(func() {
			for ; time.Since(begun) < 4*time.Second; w.sleep(500 * time.Millisecond) {
				_, _ = owners[0].Mutate(context.Background(), Mutation{Key: neighbor, Ops: []Op{set(Item{}, "v")}})
			}
		})
		got, err := owners[1].Coordinator.Run(context.Background(), Procedure{Options: Options{Timeout: 9 * time.Second}, Key: cart})
		if took := time.Since(begun); err != nil || string(got) != owners[1].id.String() || took < 4*time.Second {
			t.Errorf("after %v the procedure ran at %s: %v", took, got, err)
		}
	})
}

// In a linearizable bucket, a key's new leader first copies the data that it has missed. The copying of a
// large collection must finish even if it takes longer than any request's timeout.
func TestCatchUpOutlivesItsRequests(t *testing.T) {
	trials.SkipUnlessSlow(t)
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		owners := w.owners(cart)
		owners[0].setFault(nodeFault{refused: true, suspected: true})
		const pages = 6
		for page := range pages {
			ops := make([]Op, MaxOps)
			for i := range ops {
				ops[i] = set(item(strconv.Itoa(page*MaxOps+i)), "")
			}
			mustMutate(t, owners[1], ops...)
		}
		w.sleep(time.Minute)
		owners[0].setFault(nodeFault{})
		mustMutate(t, owners[0], set(item("0"), "")) // the first replica steps aside, but no repairs run here
		w.sleep(20 * time.Second)
		owners[1].setFault(nodeFault{slow: 100 * time.Millisecond})
		owners[2].setFault(nodeFault{slow: 100 * time.Millisecond})
		mutation := Mutation{Options: Options{Timeout: time.Second}, Key: cart, Ops: []Op{set(item("0"), "")}}
		replaced := func() uint64 { return owners[1].Stats().Homes + owners[2].Stats().Homes }
		before := replaced()
		for timeouts := range 20 {
			got, err := owners[timeouts%3].Mutate(context.Background(), mutation)
			if e, ok := errors.AsType[*kv.Error](err); ok && e.Code == kv.CodeTimeout {
				continue
			}
			if err != nil || !got.Ops[0].Was || timeouts == 0 || replaced() > before {
				t.Errorf("after %d timeouts and %d failovers: %+v, %v", timeouts, replaced()-before, got.Ops, err)
			}
			return
		}
		t.Error("every request timed out")
	})
}

// In a linearizable bucket, a request may run out of time while a replica is still becoming the key's leader.
// The request must then fail with a timeout, not with an internal error.
func TestDeadlineAtTheHomeIsATimeout(t *testing.T) {
	for sender := range 2 {
		runWorld(t, 3, func(w *world) {
			w.hasHomes = true
			owners := w.owners(cart)
			owners[0].setFault(nodeFault{hangs: true, disk: time.Minute})
			mutation := Mutation{Options: Options{Timeout: 80 * time.Millisecond}, Key: cart, Ops: []Op{set(Item{}, "v")}}
			_, err := owners[sender].Mutate(context.Background(), mutation)
			if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeTimeout || e.Outcome != kv.NotApplied {
				t.Errorf("sent to replica %d: %v", sender, err)
			}
		})
	}
}
