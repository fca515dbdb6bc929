package coordinator

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/kv"
)

func numbered(i int) kv.Key { return kv.Key{Bucket: "cart", Name: fmt.Sprint("ann", i)} }

// batcher is implemented by [Coordinator] and [Sampler].
type batcher interface {
	Batch(ctx context.Context, all []*Request)
}

func editAll(n batcher, edits ...Edit) (done []Edited, errs []error) {
	all := make([]*Request, len(edits))
	for i, e := range edits {
		all[i] = &Request{Changes: true, Edit: e}
	}
	n.Batch(context.Background(), all)
	for _, r := range all {
		done, errs = append(done, r.Edited), append(errs, r.Err)
	}
	return done, errs
}

func lookAll(n batcher, looks ...Look) (got []Looked, errs []error) {
	all := make([]*Request, len(looks))
	for i, l := range looks {
		all[i] = &Request{Look: l}
	}
	n.Batch(context.Background(), all)
	for _, r := range all {
		got, errs = append(got, r.Looked), append(errs, r.Err)
	}
	return got, errs
}

// incrementEach increments the counters of the given number of keys in one batch.
func addEach(n *node, keys int) ([]Edited, []error) {
	edits := make([]Edit, keys)
	for i := range edits {
		edits[i] = Edit{Key: numbered(i), Premise: PremiseKind, Ops: []Op{add(Item{}, 1)}}
	}
	return editAll(n, edits...)
}

func lookEach(n *node, keys int) ([]Looked, []error) {
	looks := make([]Look, keys)
	for i := range looks {
		looks[i] = Look{Key: numbered(i), Kinds: true}
	}
	return lookAll(n, looks...)
}

// A batch of queries sends one fetch to each node that it reads from, not one for each key.
func TestSeveralKeysAreAskedTogether(t *testing.T) {
	lives(t, 3, func(w *world) {
		const keys = 16
		for round := range 3 {
			done, errs := addEach(w.nodes[round], keys)
			for i := range done {
				if errs[i] != nil || done[i].Ops[0].Number.Whole != int64(round)+1 || len(done[i].Acked) < 2 {
					t.Fatalf("round %d, key %d: %+v, %v", round, i, done[i], errs[i])
				}
			}
			w.sleep(time.Second)
		}
		before := w.messages("fetch")
		got, errs := lookEach(w.nodes[0], keys)
		for i := range got {
			if errs[i] != nil || string(got[i].Own.Data) != "3" {
				t.Errorf("key %d: %+v, %v", i, got[i].Own, errs[i])
			}
		}
		if asked := w.messages("fetch") - before; asked >= keys {
			t.Errorf("%d keys took %d questions", keys, asked)
		}
	})
}

// checkWithin fails the test if errs has an error, or if more than limit has passed since begun.
func (w *world) within(most time.Duration, what string, errs []error, begun time.Time) {
	w.t.Helper()
	if err := errors.Join(errs...); err != nil || time.Since(begun) > most {
		w.t.Errorf("%s took %v: %v", what, time.Since(begun), err)
	}
}

// One slow node delays a batch of many keys no more than it delays a single read.
func TestSlowNodeAmongSeveralKeys(t *testing.T) {
	lives(t, 3, func(w *world) {
		const keys = 128
		addEach(w.nodes[0], keys)
		w.sleep(time.Second)
		before := w.nodes[0].Stats()
		for _, n := range w.nodes[1:] {
			n.set(trouble{slow: time.Second})
			begun := time.Now()
			_, errs := lookEach(w.nodes[0], keys)
			w.within(50*time.Millisecond, "a look", errs, begun)
			n.set(trouble{})
			w.sleep(time.Minute)
			for range 10 { // refill the hedge budget for the next round
				lookEach(w.nodes[0], keys)
			}
		}
		if after := w.nodes[0].Stats(); after.Hedges == before.Hedges {
			t.Error("nobody else was asked")
		}
	})
}

// A node that was slow is probed again, even if all reads are batched.
func TestSeveralKeysProbe(t *testing.T) {
	lives(t, 3, func(w *world) {
		slow := w.nodes[1]
		for range 10 {
			w.nodes[0].Latencies.Observe(slow.id, time.Second, false)
		}
		for range 2 * fanout.ProbeEvery {
			lookEach(w.nodes[0], 4)
			w.sleep(time.Second)
		}
		if w.nodes[0].Stats().Probes == 0 {
			t.Error("the slow node was never tried")
		}
	})
}

// If a node's store is stuck, the mutations of a batch move to other replicas concurrently.
func TestSeveralEditsBesideAStuckStore(t *testing.T) {
	lives(t, 3, func(w *world) {
		w.nodes[0].set(trouble{queue: time.Minute})
		begun := time.Now()
		_, errs := addEach(w.nodes[0], 64)
		w.within(time.Second, "64 edits", errs, begun)
	})
}

// A batch that removes the last item of many keys clears their expiries concurrently.
func TestSeveralKeysLoseTheirEnds(t *testing.T) {
	lives(t, 3, func(w *world) {
		const keys = 64
		for _, n := range w.nodes[1:] {
			n.set(trouble{slow: 10 * time.Millisecond})
		}
		edits := make([]Edit, keys)
		ends := w.now().Add(time.Hour).UnixMilli()
		for _, op := range []Op{set(item("tea"), ""), {Verb: VerbExpire, Ends: ends}, {Verb: VerbRemove, Item: item("tea")}} {
			for i := range edits {
				edits[i] = Edit{Key: numbered(i), Premise: PremiseAny, Ops: []Op{op}}
			}
			begun := time.Now()
			_, errs := editAll(w.nodes[0], edits...)
			w.within(200*time.Millisecond, "64 edits", errs, begun)
		}
	})
}

// A node that is marked as down does not coordinate the mutations of a batch itself.
func TestSeveralEditsAtANodeTakenDown(t *testing.T) {
	lives(t, 4, func(w *world) {
		w.takeDown(w.nodes[0])
		w.nodes[0].set(trouble{queue: time.Minute})
		begun := time.Now()
		_, errs := addEach(w.nodes[0], 16)
		w.within(100*time.Millisecond, "16 edits", errs, begun)
	})
}

// If one mutation of a batch is refused, it gets the same error as without the batch, and the others succeed.
func TestOneOfSeveralIsRefused(t *testing.T) {
	lives(t, 3, func(w *world) {
		_, err := w.nodes[0].Edit(context.Background(), Edit{Key: numbered(1), Ops: []Op{set(item("tea"), "")}})
		if err != nil {
			t.Fatal(err)
		}
		w.sleep(time.Second)
		_, errs := addEach(w.nodes[1], 3)
		e, _ := errors.AsType[*kv.Error](errs[1])
		if errs[0] != nil || errs[2] != nil || e == nil || e.Code != kv.CodeWrongKind || e.Outcome != kv.NotApplied {
			t.Errorf("%v", errs)
		}
	})
}

// Under random faults, the outcome of each increment in a batch is accurate. An acknowledged increment counts
// once, one reported as not applied never counts, and one with an unknown outcome counts at most once.
func TestSeveralEditsInAnyWeather(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		const keys, batches = 4, 3
		millis := func(most int, label string) time.Duration {
			return time.Duration(rapid.IntRange(0, most).Draw(rt, label)) * time.Millisecond
		}
		seed := rapid.Uint64().Draw(rt, "seed")
		homed := rapid.Bool().Draw(rt, "homed")
		var weather [batches][5]trouble
		var via [batches]int
		for b := range batches {
			for range 2 {
				weather[b][rapid.IntRange(0, 4).Draw(rt, "ill")] = anyTrouble(rt, millis)
			}
			via[b] = rapid.IntRange(0, 4).Draw(rt, "via")
		}
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, 5, seed)
			defer w.close()
			w.homed = homed
			var least, most [keys]int64
			for b := range batches {
				for i, f := range weather[b] {
					w.nodes[i].set(f)
				}
				_, errs := addEach(w.nodes[via[b]], keys)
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
					n.set(trouble{})
				}
			}
			w.sleep(time.Minute)
			looks := make([]Look, keys)
			for i := range looks {
				looks[i] = Look{Key: numbered(i), Options: Options{R: All}}
			}
			got, errs := lookAll(w.nodes[0], looks...)
			for i := range got {
				var n kv.Number
				err := errs[i]
				if err == nil && got[i].Own.There {
					n, err = kv.ParseNumber(string(got[i].Own.Data))
				}
				if err != nil || n.Whole < least[i] || n.Whole > most[i] {
					rt.Errorf("key %d: %v, %v, want %d to %d", i, n, err, least[i], most[i])
				}
			}
		})
	})
}

// An unresponsive home delays a batch no more than it delays a single mutation.
func TestSeveralEditsBesideASilentHome(t *testing.T) {
	lives(t, 3, func(w *world) {
		w.homed = true
		addEach(w.nodes[0], 64)
		w.nodes[1].set(trouble{silent: true})
		begun := time.Now()
		done, errs := addEach(w.nodes[0], 64)
		w.within(time.Second, "64 edits", errs, begun)
		for i := range done {
			if errs[i] == nil && done[i].Ops[0].Number.Whole != 2 {
				t.Errorf("key %d counts %v", i, done[i].Ops[0].Number)
			}
		}
	})
}

// If the store of a home is stuck, the next replicas take over the mutations that other nodes forwarded to
// it.
func TestUnattendedEditsBesideAStuckStore(t *testing.T) {
	lives(t, 3, func(w *world) {
		w.homed = true
		addEach(w.nodes[0], 64)
		w.nodes[1].set(trouble{queue: time.Minute, hangs: true})
		begun := time.Now()
		_, errs := addEach(w.nodes[0], 64)
		w.within(time.Second, "64 edits", errs, begun)
	})
}
