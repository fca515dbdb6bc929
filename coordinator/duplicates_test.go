package coordinator

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// beginDuplicate returns a history in which node 0 has one attempt at an increment, and the other nodes have its retry.
func beginDuplicate(w *world) *counterHistory {
	h := beginCounterHistory(w, setInitialCounts(w))
	h.retry(1, 0, nodeFault{})
	return h
}

func (h *counterHistory) checkNoFailure() {
	h.w.t.Helper()
	if h.failure != "" {
		h.w.t.Error(h.failure)
	}
}

func checkFetches(t *testing.T, n *node, when string, want int) {
	t.Helper()
	n.world.sleep(time.Second)
	before := n.world.countMessages("fetch")
	visibleData(t, n)
	n.world.sleep(time.Second)
	if got := n.world.countMessages("fetch") - before; got != want {
		t.Errorf("%s, a read makes %d calls to other nodes, want %d", when, got, want)
	}
}

// A node reads a retry's receipt once while a replica is down, and once more after it has returned. An increment then drops the
// retry from the record.
func TestRetryIsCheckedOnce(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		h := newCounterHistory(w)
		setInitialCounts(w)
		h.increment(1, -1, nodeFault{}, w.writeID(), true)
		checkFetches(t, w.nodes[2], "without a retry", 1)
		h.retry(1, 0, nodeFault{})
		checkFetches(t, w.nodes[2], "after a retry", 2)
		checkFetches(t, w.nodes[2], "after the first check", 1)
		h.copyRecords(1, 0, false)
		h.copyRecords(1, 0, true)
		checkFetches(t, w.nodes[2], "after a replica has returned", 3)
		checkFetches(t, w.nodes[2], "after the second check", 1)
		for range 2 {
			h.increment(1, -1, nodeFault{}, w.writeID(), true)
		}
		if r := w.nodes[1].record(cart); slices.Contains(listIncrements(r), h.retriedID) {
			t.Error("the counter still lists the settled retry")
		}
		h.checkNoFailure()
	})
}

// listIncrements returns all increments that the sums of r list.
func listIncrements(r kv.Record) (ids []kv.WriteID) {
	for _, listed := range kv.ListRetriedIncrements(&r, time.Now().Add(time.Hour)) {
		ids = append(ids, listed.ID)
	}
	return ids
}

// Without faults, a sum lists only its latest increment. A failed one stays until it can no longer be retried.
func TestListOfIncrementsStaysShort(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		h := beginCounterHistory(w, setInitialCounts(w))
		w.nodes[0].writer.MaxListedIncrements = 10
		checkList := func(want ...kv.WriteID) {
			t.Helper()
			id := w.writeID()
			h.increment(0, -1, nodeFault{}, id, true)
			if got := listIncrements(w.nodes[0].record(cart)); !slices.Equal(got, append(want, id)) {
				t.Errorf("the sum lists %v, want %v and %v", got, want, id)
			}
		}
		checkList(h.retriedID)
		checkList(h.retriedID)
		w.sleep(message.WriteIDMemory)
		checkList()
		h.checkNoFailure()
	})
}

// A stranded increment gets a place in a full list, and keeps it.
func TestStrandedIncrementInFullList(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		setInitialCounts(w)
		h := newCounterHistory(w)
		h.fillList(0, 2)
		h.increment(0, -1, storesFail, h.retriedID, true)
		h.increment(0, -1, storesFail, w.writeID(), true)
		stranded := w.nodes[0].record(cart)
		if !slices.Contains(listIncrements(stranded), h.retriedID) {
			t.Error("the sum does not list the stranded increment")
		}
		h.increment(0, -1, storesFail, w.writeID(), true)
		if got, want := listIncrements(w.nodes[0].record(cart)), listIncrements(stranded); !slices.Equal(got, want) {
			t.Errorf("a list of stranded increments has changed from %v to %v", want, got)
		}
	})
}

// The stranded attempt can be a retry too.
func TestStrandedRetryAfterDelete(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		setInitialCounts(w)
		h := newCounterHistory(w)
		h.retry(0, -1, storesFail)
		h.retry(1, 0, nodeFault{})
		h.replace(1, 0, remove)
		h.readWithout(2, isDown)
		h.checkNoFailure()
	})
}

// A first attempt that reaches a majority after its retry stays listed, because the third replica may still lack its receipt.
func TestLateFirstAttemptStaysListed(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		h, initial := newCounterHistory(w), setInitialCounts(w)
		h.increment(0, 2, nodeFault{}, h.retriedID, true)
		w.nodes[1].replaceDisk(initial[1]) // the attempt is still on its way to this node
		h.retry(2, 0, nodeFault{})
		h.replace(2, 0, remove)
		h.copyRecords(0, 1, true)
		h.copyRecords(0, 1, false)
		h.increment(0, 1, nodeFault{}, w.writeID(), true)
		h.readWithout(1, isDown)
		h.checkNoFailure()
	})
}

// A replica that lacks the receipt may still apply the first attempt, so its reply does not end the checks.
func TestFirstAttemptAfterCheckedRetry(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		h := newCounterHistory(w)
		initial := setInitialCounts(w)
		h.increment(0, -1, storesFail, h.retriedID, true)
		stored := w.nodes[0].copyDisk()
		w.nodes[0].replaceDisk(initial[0]) // the attempt has read a majority, but still waits for the store
		h.retry(1, 0, nodeFault{})
		h.readWithout(0, isSuspected)
		w.nodes[0].replaceDisk(stored)
		h.readWithout(2, isSuspected)
		h.checkNoFailure()
	})
}

// The replicas have checked the retry before a repair brings them the first attempt. Their reads fail until its receipt is reachable.
func TestAttemptArrivesWithoutReceipt(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		h := beginCounterHistory(w, setInitialCounts(w))
		h.retry(1, 0, nodeFault{})
		h.readWithout(0, isDown)
		h.copyRecords(0, 1, false)
		h.readWithout(0, isDown)
		_, err := w.nodes[2].Get(w.t.Context(), Get{Key: cart})
		if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeNotReady {
			t.Errorf("a read without the receipt returns %v, want not_ready", err)
		}
		h.readWithout(0, isSuspected)
		h.checkNoFailure()
	})
}

// If the replica with the first attempt fails between the two reads, the read begins again without it.
func TestReplicaFailsBeforeReceiptIsRead(t *testing.T) {
	for _, read := range []func(n *node){
		func(n *node) { checkValues(t, n, "after the failure", "101") },
		func(n *node) {
			if got := visibleData(t, n); got != "f=101 101" {
				t.Errorf("a query returns %q", got)
			}
		},
	} {
		runWorld(t, 3, func(w *world) {
			beginDuplicate(w).setFaults(2, isSuspected, 1, nodeFault{slow: 200 * time.Microsecond})
			time.AfterFunc(100*time.Microsecond, func() { w.nodes[0].setFault(isDown) })
			read(w.nodes[1])
		})
	}
}

// agreeingMatcher is a [message.Matcher] for replicas that are known to agree.
type agreeingMatcher struct{ *node }

func (m agreeingMatcher) ReadSettled(_ uint64, own kv.Slot) (kv.Record, uint64, bool) {
	r := m.record(own.Key)
	return r, kv.Digest(own.Key, kv.AppendRecord(nil, r)), true
}

func (agreeingMatcher) Match(_ context.Context, _ kv.NodeID, req *message.MatchRequest, done func(message.MatchReply, error)) {
	same := make([]bool, len(req.Keys))
	for i := range same {
		same[i] = true
	}
	done(message.MatchReply{Same: same}, nil)
}

// The Redis port's shortcut for replicas that agree must not return a duplicate that they all have.
func TestReadValuesLeavesDuplicateToQuery(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		h, n := beginCounterHistory(w, setInitialCounts(w)), w.nodes[1]
		n.pool.Matcher = agreeingMatcher{n}
		readValue := func() ValueRead {
			h.copyRecords(0, 1, false)
			h.copyRecords(1, 2, false)
			reads := []ValueRead{{Name: cart.Name}}
			n.ReadValues(t.Context(), Options{}, cart.Bucket, reads)
			return reads[0]
		}
		if got := readValue(); string(got.Data) != "101" {
			t.Errorf("without a retry, the shortcut returns %+v", got)
		}
		h.retry(1, 0, nodeFault{})
		if got := readValue(); got.Done {
			t.Errorf("after a retry, the shortcut returns %s", got.Data)
		}
	})
}

// Release 0.8 finds the root of a sum only if it is the sum's only metadata field.
func TestRetryIsNotListedBesideRelease08(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.nodes[1].pool.OldestRelease = func() release.Number { return release.V08 }
		h := beginDuplicate(w)
		for _, v := range w.nodes[1].record(cart).Live {
			if len(v.Value.Meta) > 1 {
				t.Errorf("the sum has the fields %q", v.Value.Meta)
			}
		}
		h.copyRecords(0, 1, true)
		h.readWithout(2, isDown)
		h.checkNoFailure()
	})
}
