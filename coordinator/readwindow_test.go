package coordinator

import (
	"context"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// slowCommit is how long the replicas other than the home take to store a write in these tests.
const slowCommit = 20 * time.Millisecond

// startBusyKey sets the hash field "a" to "1" in a linearizable bucket, and returns the key's replicas,
// leader first. It returns right after the acknowledgement. At that moment the leader still expects more
// writes, and serves reads without locking the key.
func startBusyKey(t *testing.T, w *world, key kv.Key) []*node {
	t.Helper()
	w.hasHomes = true
	owners := w.owners(key)
	mutateKey(t, owners[0], key, set(field("a"), "0"))
	w.sleep(time.Second)
	mutateKey(t, owners[0], key, set(field("a"), "1"))
	return owners
}

// startSlowWrite starts a write that takes slowCommit to reach the other replicas, which still reply to reads
// immediately. It returns a function that waits for the write.
func startSlowWrite(t *testing.T, owners []*node, key kv.Key, ops ...Op) (wait func()) {
	t.Helper()
	for _, n := range owners[1:] {
		n.setFault(nodeFault{slow: slowCommit})
		defer n.setFault(nodeFault{})
	}
	var writer sync.WaitGroup
	writer.Go(func() { mutateKey(t, owners[0], key, ops...) })
	synctest.Wait()
	return writer.Wait
}

func mutateKey(t *testing.T, n *node, key kv.Key, ops ...Op) {
	t.Helper()
	if _, err := n.Mutate(context.Background(), Mutation{Key: key, Ops: ops}); err != nil {
		t.Error(err)
	}
}

func readField(t *testing.T, n *node, key kv.Key, name string) string {
	t.Helper()
	got, err := n.Query(context.Background(), Query{Key: key, Items: []Item{field(name)}})
	if err != nil {
		t.Error(err)
		return ""
	}
	return string(got.Items[0].Data)
}

// A read of a busy key returns the last acknowledged value, and does not wait for the write in flight.
func TestReadsDoNotWaitForWritesInFlight(t *testing.T) {
	for _, key := range []kv.Key{cart, {Bucket: "b" + kv.GroupAll, Name: "k"}} {
		runWorld(t, 3, func(w *world) {
			owners := startBusyKey(t, w, key)
			for i := 1; i < 4; i++ {
				wait := startSlowWrite(t, owners, key, set(field("a"), strconv.Itoa(i+1)))
				for _, n := range owners {
					begun := time.Now()
					if got := readField(t, n, key, "a"); got != strconv.Itoa(i) || time.Since(begun) > 0 {
						t.Errorf("%v: %s read %q after %v, want %d immediately", key, n.name(), got, time.Since(begun), i)
					}
				}
				wait()
			}
		})
	}
}

// A linearizable read must not return an uncommitted value. That is a risk for a key that stores its value
// and its replicated log in one record. Appending a write to the log then also changes the value in the
// leader's local store, before a quorum has committed the write.
func TestUnlockedReadHidesUncommittedValue(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := startBusyKey(t, w, cart)
		begun := time.Now()
		wait := startSlowWrite(t, owners, cart, set(Item{}, "new"), set(field("a"), "2"))
		defer wait()
		got, err := owners[0].Get(context.Background(), Get{Key: cart, Exact: true})
		if err != nil || len(got.Values) > 0 && time.Since(begun) < slowCommit {
			t.Errorf("the read returned %d values before a quorum had them: %v", len(got.Values), err)
		}
	})
}

// An expiry is judged by the time of the read, not by the time at which the result is presented. The expiry may
// have been removed in between.
func TestResultIsJudgedAtItsReadTime(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		home := startBusyKey(t, w, cart)[0]
		mutateKey(t, home, cart, set(Item{}, "v"))
		mutateKey(t, home, cart, Op{Verb: VerbExpire, Ends: time.Now().Add(time.Second).UnixMilli()})
		reply := read.Reply{FetchReply: message.FetchReply{
			Record: home.record(cart), InSync: true, ItemResult: &message.ItemResult{Clock: home.pool.Clock.Now()},
		}}
		fromQuorum := read.Result{Merged: reply.Record, Replies: []read.Reply{reply, reply}}
		if !fromQuorum.IsSettled(cart, home.pool.Clock) {
			t.Fatal("equal replies are not settled")
		}
		w.sleep(2 * time.Second)
		for _, found := range []read.Result{fromQuorum, {Merged: reply.Record, Replies: []read.Reply{reply}, FromHome: true}} {
			if got, err := home.reader.BuildQueryResult(t.Context(), found.Plan, Query{Key: cart}, found); err != nil || !got.Own.Exists {
				t.Errorf("FromHome=%v: the value is missing: %v", found.FromHome, err)
			}
		}
	})
}

// After a failover, some acknowledged writes exist only in the replicated log, until the new leader applies
// them to the data. A read must see these writes no matter when it arrives during the failover.
func TestUnlockedReadWaitsForTakeover(t *testing.T) {
	for delay := slowCommit / 2; delay < 8*slowCommit; delay += slowCommit {
		runWorld(t, 3, func(w *world) {
			w.hasHomes = true
			owners := w.owners(cart)
			mustMutate(t, owners[0], set(field("a"), "1"))
			commitWithoutApply(t, owners, func() error {
				_, err := owners[0].Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{set(field("a"), "2")}})
				return err
			})
			owners[1].setFault(nodeFault{queue: slowCommit})
			var writer sync.WaitGroup
			defer writer.Wait()
			writer.Go(func() { mutateKey(t, owners[1], cart, set(field("b"), "1")) })
			w.sleep(delay)
			if got := readField(t, owners[1], cart, "a"); got != "2" {
				t.Errorf("after %v the field is %q", delay, got)
			}
		})
	}
}

// If a write removes a key's expiry just in time, no read sees the key expire while that write is in flight.
func TestUnlockedReadDoesNotExpirePersistedKey(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		key := kv.Key{Bucket: "b" + kv.GroupAll, Name: "k"}
		owners := startBusyKey(t, w, key)
		expiry := time.Now().Add(slowCommit / 2)
		mutateKey(t, owners[0], key, Op{Verb: VerbExpire, Ends: expiry.UnixMilli()})
		wait := startSlowWrite(t, owners, key, Op{Verb: VerbExpire})
		defer wait()
		w.sleep(time.Until(expiry) + slowCommit/4)
		if got := readField(t, owners[0], key, "a"); got != "1" {
			t.Errorf("the field is %q", got)
		}
	})
}

// In a linearizable bucket, followers save work on a busy list by skipping updates that a newer one already
// replaces. They must still apply some updates, so that clients of the change feed see progress. They must
// apply the last update once the list is idle.
func TestSupersededListRecordsAreSkipped(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		const pushes = 50
		owners, head := startBusyKey(t, w, cart), Item{Kind: kv.ItemList, Name: "head"}
		stored := map[string]bool{}
		readHead := func() string {
			if r := owners[1].record(head.Of(cart)); len(r.Live) > 0 {
				return string(r.Live[0].Value.Inline)
			}
			return ""
		}
		for i := range pushes {
			mutateKey(t, owners[0], cart, set(head, strconv.Itoa(i)))
			synctest.Wait()
			stored[readHead()] = true
		}
		if len(stored) < 3 || len(stored) > pushes/5 {
			t.Errorf("a replica stored %d of %d versions", len(stored), pushes)
		}
		w.sleep(time.Second)
		if got := readHead(); got != strconv.Itoa(pushes-1) {
			t.Errorf("the idle list has the head %q", got)
		}
	})
}
