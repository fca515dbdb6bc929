package coordinator

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

func numberedKey(i int) kv.Key { return kv.Key{Bucket: "cart", Name: fmt.Sprint("ann", i)} }

// batcher is implemented by [Coordinator] and [Sampler].
type batcher interface {
	Batch(ctx context.Context, all []*Request)
}

func mutateAll(n batcher, mutations ...Mutation) (done []MutationResult, errs []error) {
	all := make([]*Request, len(mutations))
	for i, e := range mutations {
		all[i] = &Request{IsMutation: true, Mutation: e}
	}
	n.Batch(context.Background(), all)
	for _, r := range all {
		done, errs = append(done, r.MutationResult), append(errs, r.Err)
	}
	return done, errs
}

func queryAll(n batcher, queries ...Query) (got []QueryResult, errs []error) {
	all := make([]*Request, len(queries))
	for i, l := range queries {
		all[i] = &Request{Query: l}
	}
	n.Batch(context.Background(), all)
	for _, r := range all {
		got, errs = append(got, r.QueryResult), append(errs, r.Err)
	}
	return got, errs
}

// incrementEach increments the counters of the given number of keys in one batch.
func incrementEach(n *node, keys int) ([]MutationResult, []error) {
	mutations := make([]Mutation, keys)
	for i := range mutations {
		mutations[i] = Mutation{Key: numberedKey(i), Precondition: PreconditionKind, Ops: []Op{add(Item{}, 1)}}
	}
	return mutateAll(n, mutations...)
}

func queryEach(n *node, keys int) ([]QueryResult, []error) {
	queries := make([]Query, keys)
	for i := range queries {
		queries[i] = Query{Key: numberedKey(i), Kinds: true}
	}
	return queryAll(n, queries...)
}

// A batch of queries sends one fetch to each node that it reads from, not one for each key.
func TestBatchSharesFetches(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		const keys = 16
		for round := range 3 {
			done, errs := incrementEach(w.nodes[round], keys)
			for i := range done {
				if errs[i] != nil || done[i].Ops[0].Number.Whole != int64(round)+1 || len(done[i].Acked) < 2 {
					t.Fatalf("round %d, key %d: %+v, %v", round, i, done[i], errs[i])
				}
			}
			w.sleep(time.Second)
		}
		before := w.countMessages("fetch")
		got, errs := queryEach(w.nodes[0], keys)
		for i := range got {
			if errs[i] != nil || string(got[i].Own.Data) != "3" {
				t.Errorf("key %d: %+v, %v", i, got[i].Own, errs[i])
			}
		}
		if asked := w.countMessages("fetch") - before; asked >= keys {
			t.Errorf("%d keys took %d fetches", keys, asked)
		}
	})
}

// Concurrent batches share calls up to their size limit, and each gets the replies to its own keys.
func TestConcurrentBatchesShareFetches(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		const batches, keys = 40, 8
		for i := range batches + keys {
			mutateAll(w.nodes[0], Mutation{Key: numberedKey(i), Ops: []Op{set(Item{}, strconv.Itoa(i))}})
		}
		w.sleep(time.Second)
		for _, n := range w.nodes[1:] {
			n.setFault(nodeFault{slow: 100 * time.Microsecond})
		}
		before := w.countMessages("fetch")
		var running sync.WaitGroup
		for first := range batches {
			running.Go(func() {
				queries := make([]Query, keys)
				for i := range queries {
					queries[i].Key = numberedKey(first + i)
				}
				got, errs := queryAll(w.nodes[0], queries...)
				for i := range got {
					if errs[i] != nil || string(got[i].Own.Data) != strconv.Itoa(first+i) {
						t.Errorf("key %d: %+v, %v", first+i, got[i].Own, errs[i])
					}
				}
			})
		}
		running.Wait()
		if remote := w.countMessages("fetch") - before - batches; remote < 3 || remote > batches/3 {
			t.Errorf("%d batches made %d calls to other nodes", batches, remote)
		}
	})
}

// checkWithin fails the test if errs has an error, or if more than limit has passed since begun.
func (w *world) checkWithin(limit time.Duration, what string, errs []error, begun time.Time) {
	w.t.Helper()
	if err := errors.Join(errs...); err != nil || time.Since(begun) > limit {
		w.t.Errorf("%s took %v: %v", what, time.Since(begun), err)
	}
}

// One slow node delays a batch of many keys no more than it delays a single read.
func TestBatchHedgesSlowNode(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		const keys = 128
		incrementEach(w.nodes[0], keys)
		w.sleep(time.Second)
		before := w.nodes[0].Stats()
		for _, n := range w.nodes[1:] {
			n.setFault(nodeFault{slow: time.Second})
			begun := time.Now()
			_, errs := queryEach(w.nodes[0], keys)
			w.checkWithin(50*time.Millisecond, "a batch of queries", errs, begun)
			n.setFault(nodeFault{})
			w.sleep(time.Minute)
			for range 10 { // ordinary reads refill the budget for hedged reads before the next iteration
				queryEach(w.nodes[0], keys)
			}
		}
		if after := w.nodes[0].Stats(); after.Hedges == before.Hedges {
			t.Error("no request was hedged")
		}
	})
}

// A node that was slow gets latency probes, which detect its recovery, even if all reads are batched.
func TestBatchProbesSlowNode(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		slow := w.nodes[1]
		for range 10 {
			w.nodes[0].pool.Latencies.Observe(slow.id, time.Second, false)
		}
		for range 2 * fanout.ProbeEvery {
			queryEach(w.nodes[0], 4)
			w.sleep(time.Second)
		}
		if w.nodes[0].Stats().Probes == 0 {
			t.Error("the slow node was never probed")
		}
	})
}

// If a node's store is stuck, the mutations of a batch move to other replicas concurrently.
func TestBatchWithStuckStore(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.nodes[0].setFault(nodeFault{queue: time.Minute})
		begun := time.Now()
		_, errs := incrementEach(w.nodes[0], 64)
		w.checkWithin(time.Second, "64 mutations", errs, begun)
	})
}

// Removing a key's last collection item also clears its expiry. A batch that does so for many keys clears the
// expiries concurrently.
func TestBatchClearsExpiries(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		const keys = 64
		for _, n := range w.nodes[1:] {
			n.setFault(nodeFault{slow: 10 * time.Millisecond})
		}
		mutations := make([]Mutation, keys)
		expiry := w.now().Add(time.Hour).UnixMilli()
		for _, op := range []Op{set(item("tea"), ""), {Verb: VerbExpire, Ends: expiry}, {Verb: VerbRemove, Item: item("tea")}} {
			for i := range mutations {
				mutations[i] = Mutation{Key: numberedKey(i), Precondition: PreconditionAny, Ops: []Op{op}}
			}
			begun := time.Now()
			_, errs := mutateAll(w.nodes[0], mutations...)
			w.checkWithin(200*time.Millisecond, "64 mutations", errs, begun)
		}
	})
}

// A node that is marked as down does not coordinate the mutations of a batch itself.
func TestBatchOnNodeMarkedDown(t *testing.T) {
	runWorld(t, 4, func(w *world) {
		w.takeDown(w.nodes[0])
		w.nodes[0].setFault(nodeFault{queue: time.Minute})
		begun := time.Now()
		_, errs := incrementEach(w.nodes[0], 16)
		w.checkWithin(100*time.Millisecond, "16 mutations", errs, begun)
	})
}

// If one mutation of a batch is refused, it gets the same error as without the batch, and the others succeed.
func TestBatchWithOneRefusal(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		_, err := w.nodes[0].Mutate(context.Background(), Mutation{Key: numberedKey(1), Ops: []Op{set(item("tea"), "")}})
		if err != nil {
			t.Fatal(err)
		}
		w.sleep(time.Second)
		_, errs := incrementEach(w.nodes[1], 3)
		e, _ := errors.AsType[*kv.Error](errs[1])
		if errs[0] != nil || errs[2] != nil || e == nil || e.Code != kv.CodeWrongKind || e.Outcome != kv.NotApplied {
			t.Errorf("%v", errs)
		}
	})
}

// Under random faults, the outcome of each increment in a batch is accurate. An acknowledged increment counts
// once, one reported as not applied never counts, and one with an unknown outcome counts at most once.
func TestBatchUnderRandomFaults(t *testing.T) {
	trials.SkipUnlessSlow(t)
	rapid.Check(t, func(rt *rapid.T) {
		const keys, batches = 4, 3
		millis := func(most int, label string) time.Duration {
			return time.Duration(rapid.IntRange(0, most).Draw(rt, label)) * time.Millisecond
		}
		seed := rapid.Uint64().Draw(rt, "seed")
		homed := rapid.Bool().Draw(rt, "homed")
		var faults [batches][5]nodeFault
		var via [batches]int
		for b := range batches {
			for range 2 {
				faults[b][rapid.IntRange(0, 4).Draw(rt, "faulty node")] = anyFault(rt, millis)
			}
			via[b] = rapid.IntRange(0, 4).Draw(rt, "via")
		}
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, 5, seed)
			defer w.close()
			w.hasHomes = homed
			var least, most [keys]int64
			for b := range batches {
				for i, f := range faults[b] {
					w.nodes[i].setFault(f)
				}
				_, errs := incrementEach(w.nodes[via[b]], keys)
				for i, err := range errs {
					e, _ := errors.AsType[*kv.Error](err)
					if err == nil {
						least[i]++
					}
					if err == nil || e == nil || e.Outcome != kv.NotApplied {
						most[i]++
					}
				}
				w.sleep(2 * time.Second)
				for _, n := range w.nodes {
					n.setFault(nodeFault{})
				}
			}
			w.sleep(time.Minute)
			queries := make([]Query, keys)
			for i := range queries {
				queries[i] = Query{Key: numberedKey(i), Options: Options{R: All}}
			}
			got, errs := queryAll(w.nodes[0], queries...)
			for i := range got {
				var n kv.Number
				err := errs[i]
				if err == nil && got[i].Own.Exists {
					n, err = kv.ParseNumber(string(got[i].Own.Data))
				}
				if err != nil || n.Whole < least[i] || n.Whole > most[i] {
					rt.Errorf("key %d: %v, %v, want %d to %d", i, n, err, least[i], most[i])
				}
			}
		})
	})
}

// In a linearizable bucket, an unresponsive leader delays a batch no more than it delays a single mutation.
func TestBatchWithSilentHome(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		incrementEach(w.nodes[0], 64)
		w.nodes[1].setFault(nodeFault{silent: true})
		begun := time.Now()
		done, errs := incrementEach(w.nodes[0], 64)
		w.checkWithin(time.Second, "64 mutations", errs, begun)
		for i := range done {
			if errs[i] == nil && done[i].Ops[0].Number.Whole != 2 {
				t.Errorf("key %d counts %v", i, done[i].Ops[0].Number)
			}
		}
	})
}

// In a linearizable bucket, batched mutations fail over to the next replica if the store of their key's
// leader is stuck.
func TestBatchWithStuckHomeStore(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		incrementEach(w.nodes[0], 64)
		w.nodes[1].setFault(nodeFault{queue: time.Minute, hangs: true})
		begun := time.Now()
		_, errs := incrementEach(w.nodes[0], 64)
		w.checkWithin(time.Second, "64 mutations", errs, begun)
	})
}
