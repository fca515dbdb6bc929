package coordinator

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

var cart = kv.Key{Bucket: "cart", Name: "ann"}

func item(name string) Item { return Item{Kind: kv.ItemSet, Name: name} }

// jitter maps x to a delay of less than 20 ms.
func jitter(x uint64) time.Duration { return time.Duration(x%20) * time.Millisecond }

func set(item Item, value string) Op { return Op{Verb: VerbSet, Item: item, Value: []byte(value)} }

func add(item Item, n int64) Op { return Op{Verb: VerbAdd, Item: item, Amount: kv.Number{Whole: n}} }

func remove(item Item) Op { return Op{Verb: VerbRemove, Item: item} }

func mustMutate(t *testing.T, n *node, ops ...Op) MutationResult {
	t.Helper()
	done, err := n.Mutate(context.Background(), Mutation{Key: cart, Ops: ops})
	if err != nil {
		t.Fatal(err)
	}
	return done
}

// visibleData reads the cart through n, and returns its set members, hash fields and value as text.
func visibleData(t *testing.T, n *node) string {
	t.Helper()
	got, err := n.Query(context.Background(), Query{
		Key: cart, Ranges: []Range{{Kind: kv.ItemSet, Limit: 100}, {Kind: kv.ItemHash, Limit: 100}},
	})
	if err != nil {
		t.Fatal(err)
	}
	var all []string
	for _, i := range got.Pages[0].Items {
		all = append(all, i.Name)
	}
	for _, i := range got.Pages[1].Items {
		all = append(all, i.Name+"="+string(i.Data))
	}
	if got.Own.Exists {
		all = append(all, string(got.Own.Data))
	}
	return strings.Join(all, " ")
}

func TestItemsAreAddedAndRemoved(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		done := mustMutate(t, w.nodes[0], set(item("tea"), ""), set(item("milk"), ""), set(Item{Kind: kv.ItemHash, Name: "name"}, "Ann"))
		if len(done.Ops) != 3 || done.Ops[0].Was || len(done.Acked) < 2 {
			t.Errorf("%+v", done)
		}
		done = mustMutate(t, w.nodes[1], remove(item("tea")), remove(item("egg")), add(Item{Kind: kv.ItemHash, Name: "logins"}, 2))
		if !done.Ops[0].Was || done.Ops[1].Was || done.Ops[2].Number.Whole != 2 {
			t.Errorf("%+v", done.Ops)
		}
		for _, n := range w.nodes {
			if got, want := visibleData(t, n), "milk logins=2 name=Ann"; got != want {
				t.Errorf("%s shows %q, want %q", n.name(), got, want)
			}
		}
	})
}

// A mutation that changes nothing is not replicated, and returns after the local commit.
func TestNoOpMutation(t *testing.T) {
	const disk = 5 * time.Millisecond
	runWorld(t, 3, func(w *world) {
		mustMutate(t, w.nodes[0], set(item("milk"), ""))
		w.sleep(time.Second) // let the write reach all replicas
		for _, n := range w.nodes {
			n.setFault(nodeFault{disk: disk})
		}
		sent := w.countMessages("store")
		for _, e := range []Mutation{
			{Key: cart, Ops: []Op{remove(item("egg"))}},
			{Key: cart, Ops: []Op{remove(item("egg"))}, Precondition: PreconditionKind},
			{Key: cart, Ops: []Op{{Verb: VerbSettle}}},
			{Key: numberedKey(1), Ops: []Op{remove(Item{})}, Options: Options{W: All}},
		} {
			begun := time.Now()
			if _, err := w.nodes[1].Mutate(context.Background(), e); err != nil {
				t.Errorf("%+v: %v", e, err)
			}
			if took := time.Since(begun); took > disk {
				t.Errorf("%+v took %v, the commit %v", e, took, disk)
			}
			begun = time.Now()
			both := []Mutation{e, {Key: numberedKey(2), Ops: e.Ops, Precondition: PreconditionKind}}
			if _, errs := mutateAll(w.nodes[1], both...); errors.Join(errs...) != nil {
				t.Errorf("%+v in a batch: %v", e, errs)
			}
			if took := time.Since(begun); took > disk {
				t.Errorf("%+v in a batch took %v", e, took)
			}
		}
		if sent != w.countMessages("store") {
			t.Error("a mutation that changed nothing was replicated")
		}
	})
}

// A mutation that changes nothing, such as removing an absent item, still fails if the local commit fails.
// The item may have seemed absent only because of another removal in that failed commit.
func TestNoOpMutationOnBrokenDisk(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		for _, n := range w.nodes {
			n.setFault(nodeFault{commit: errors.New("input/output error")})
		}
		if done, err := w.nodes[0].Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{remove(item("egg"))}}); err == nil {
			t.Errorf("%+v", done)
		}
	})
}

// If one client removes a member while another adds it concurrently, the addition survives.
func TestConcurrentAddSurvivesRemove(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		mustMutate(t, w.nodes[0], set(item("milk"), ""))
		seen := w.nodes[2].record(item("milk").Of(cart))
		w.nodes[2].setFault(nodeFault{silent: true}) // this node misses the removal, and then gets a concurrent addition
		mustMutate(t, w.nodes[0], remove(item("milk")))
		w.nodes[2].setFault(nodeFault{})
		slot := w.nodes[2].slot(item("milk").Of(cart), 0)
		empty := kv.Sibling{Kind: kv.KindValue, N: 3, Stamp: 1, Checksum: kv.Checksum(nil)}
		again, _ := seen.Put(empty, seen.Clock, 9, w.nodes[2].pool.NewActor, w.now())
		w.nodes[2].mu.Lock()
		w.nodes[2].slots[slot] = again
		w.nodes[2].mu.Unlock()
		if got := visibleData(t, w.nodes[2]); got != "milk" {
			t.Errorf("the set has %q, want the concurrently added member", got)
		}
	})
}

// If only one replica stored the first attempt at a mutation, a retry that finds the attempt there must still
// reach a quorum to succeed.
func TestRetriedMutationNeedsAQuorum(t *testing.T) {
	for what, op := range map[string]Op{
		"set": set(item("tea"), ""), "add": add(Item{}, 5), "remove": remove(item("milk")), "expire": {Verb: VerbExpire, Ends: math.MaxInt64},
	} {
		runWorld(t, 3, func(w *world) {
			mustMutate(t, w.nodes[0], set(item("milk"), ""))
			w.sleep(time.Second)
			for _, n := range w.nodes[1:] {
				n.setFault(nodeFault{reject: errors.New("the disk is full")})
			}
			e := Mutation{Key: cart, Ops: []Op{op}, WriteID: kv.NewWriteID(w.now(), w.randUint64)}
			w.sleep(2 * time.Millisecond)
			for attempt := range 2 {
				if _, err := w.nodes[0].Mutate(context.Background(), e); err == nil {
					t.Errorf("%s: attempt %d succeeds with one copy", what, attempt+1)
				}
			}
			for _, n := range w.nodes {
				n.setFault(nodeFault{})
			}
			if _, err := w.nodes[0].Mutate(context.Background(), e); err != nil {
				t.Errorf("%s: %v", what, err)
			}
		})
	}
}

func TestIncrementsUnderOneIDCountOnce(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		id := kv.NewWriteID(w.now(), w.randUint64)
		e := Mutation{Key: cart, Ops: []Op{add(Item{}, 5)}, WriteID: id}
		for _, n := range w.nodes { // every replica coordinates an attempt
			for range 2 {
				done, err := n.Mutate(context.Background(), e)
				if err != nil || done.Ops[0].Number.Whole != 5 {
					t.Fatalf("%+v, %v", done, err)
				}
			}
		}
		if got := visibleData(t, w.nodes[1]); got != "5" {
			t.Errorf("the counter shows %s", got)
		}
	})
}

func TestIncrementOfNonNumber(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		name := Item{Kind: kv.ItemHash, Name: "name"}
		mustMutate(t, w.nodes[0], set(name, "Ann"))
		_, err := w.nodes[1].Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{set(item("x"), ""), add(name, 1)}})
		if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeNotNumber || e.Outcome != kv.NotApplied {
			t.Errorf("%v", err)
		}
		if got := visibleData(t, w.nodes[2]); got != "name=Ann" {
			t.Errorf("a refused mutation left %q", got)
		}
	})
}

// At most one of several concurrent exclusive (set-if-absent) writes succeeds, and in most runs exactly one
// does.
func TestExclusiveWritesHaveOneHolder(t *testing.T) {
	const worlds = 150
	holders := 0
	for seed := range uint64(worlds) {
		runWorldSeed(t, 3, seed, func(w *world) {
			clients := 2 + int(w.randUint64()%8)
			results := make(chan error, clients)
			for _, n := range w.nodes {
				n.setFault(nodeFault{slow: jitter(w.randUint64()), disk: jitter(w.randUint64())})
			}
			for i := range clients {
				w.inFlight.Go(func() {
					w.sleep(jitter(w.randUint64()))
					op := Op{Verb: VerbSet, Value: []byte(strconv.Itoa(i)), Exclusive: true}
					_, err := w.nodes[i%3].Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{op}})
					results <- err
				})
			}
			had := 0
			for range clients {
				if err := <-results; err == nil {
					had++
				}
			}
			if had > 1 {
				t.Errorf("seed %d: %d clients hold the lock", seed, had)
			}
			holders += had
		})
	}
	if holders < worlds*9/10 {
		t.Errorf("in %d of %d runs nobody got the lock", worlds-holders, worlds)
	}
}

// Clients take a lock by a set-if-absent write. A duplicate attempt with the same write id, which a node
// sends when a replica is slow, must never let a second client get the lock.
func TestRepeatedExclusiveWritesHaveOneHolder(t *testing.T) {
	for seed := range trials.Of(300) {
		runWorldSeed(t, 3, seed, func(w *world) {
			for _, n := range w.nodes {
				n.setFault(nodeFault{slow: jitter(w.randUint64()), disk: jitter(w.randUint64())})
			}
			const clients, attempts = 3, 2
			results := make(chan int, clients*attempts)
			for client := range clients {
				op := Op{Verb: VerbSet, Value: []byte(strconv.Itoa(client)), Exclusive: true}
				e := Mutation{Key: cart, Ops: []Op{op}, WriteID: kv.NewWriteID(w.now(), w.randUint64)}
				for attempt := range attempts {
					delay := jitter(w.randUint64())
					w.inFlight.Go(func() {
						w.sleep(delay)
						done, err := w.nodes[(client+attempt)%3].Mutate(context.Background(), e)
						if err != nil {
							results <- 0
							return
						}
						if done.ETag == 0 { // the HTTP API would report that the lock is gone
							t.Errorf("seed %d: client %d has won without an ETag", seed, client)
						}
						results <- 1 << client
					})
				}
			}
			holders := 0
			for range clients * attempts {
				holders |= <-results
			}
			if holders&(holders-1) != 0 {
				t.Errorf("seed %d: the clients %03b hold the lock", seed, holders)
			}
		})
	}
}

// A retried set-if-absent write that takes a lock succeeds if its first attempt still holds the lock, but not
// after the lock has passed to another client.
func TestExclusiveWriteIsRetried(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		lock := Op{Verb: VerbSet, Value: []byte("ann"), Exclusive: true}
		ann := Mutation{Key: cart, Ops: []Op{lock}, WriteID: kv.NewWriteID(w.now(), w.randUint64)}
		for _, n := range w.nodes {
			if _, err := n.Mutate(context.Background(), ann); err != nil {
				t.Errorf("at %s: %v", n.name(), err)
			}
		}
		mustMutate(t, w.nodes[0], Op{Verb: VerbRemove})
		mustMutate(t, w.nodes[1], Op{Verb: VerbSet, Value: []byte("bob"), Exclusive: true})
		_, err := w.nodes[2].Mutate(context.Background(), ann)
		if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodePrecondition || e.Outcome != kv.Unknown {
			t.Errorf("a retry after the lock went to another client: %v", err)
		}
	})
}

// In a linearizable bucket, a retried set-if-absent write returns the ETag and the context of its own value.
// It never returns those of a later write, even one with the same bytes.
func TestRetriedExclusiveWriteAtHomeKeepsItsETag(t *testing.T) {
	for _, key := range []kv.Key{cart, {Bucket: "locks" + kv.GroupAll, Name: "job"}} {
		runWorld(t, 3, func(w *world) {
			w.hasHomes = true
			send := func(op Op, id kv.WriteID) PutResult {
				done, err := w.nodes[1].Put(context.Background(), Mutation{Key: key, Ops: []Op{op}, WriteID: id}.ToPut())
				if err != nil {
					t.Fatal(err)
				}
				return done
			}
			lock, id := Op{Verb: VerbSet, Value: []byte("held"), Exclusive: true}, w.writeID()
			first, again := send(lock, id), send(lock, id)
			if first.ETag == 0 || again.ETag != first.ETag || !again.Token.Seen.Dominates(first.Token.Seen) || again.Ops[0] != first.Ops[0] {
				t.Errorf("%v: the first attempt returned %+v, and the retry %+v", key, first, again)
			}
			send(Op{Verb: VerbRemove}, w.writeID())
			other := send(lock, w.writeID())
			if late := send(lock, id); late.ETag != 0 || late.Token.Seen.Dominates(other.Token.Seen) {
				t.Errorf("%v: a retry after the lock went to another client returned %+v", key, late)
			}
		})
	}
}

// A single client can take and release a lock repeatedly, even through the node with the slowest disk.
func TestExclusiveWriteAheadOfItsCommit(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.nodes[0].setFault(nodeFault{disk: 20 * time.Millisecond})
		for range 3 {
			mustMutate(t, w.nodes[0], Op{Verb: VerbSet, Value: []byte("me"), Exclusive: true})
			mustMutate(t, w.nodes[1], Op{Verb: VerbRemove})
		}
	})
}

func TestExclusiveWriteNeedsAQuorum(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		op := Op{Verb: VerbSet, Value: []byte("me"), Exclusive: true}
		_, err := w.nodes[0].Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{op}, Options: Options{W: One}})
		if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeBadRequest || !strings.Contains(e.Message, "use w=quorum") {
			t.Error(err)
		}
	})
}

// Paging through a range returns every item, even if the replicas hold different subsets and truncate their
// pages at different names.
func TestRangePagesAreComplete(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		var want []string
		for i := range 300 {
			name := fmt.Sprintf("%03d", i)
			mustMutate(t, w.nodes[i%3], set(item(name), ""))
			if i%5 == 0 {
				mustMutate(t, w.nodes[(i+1)%3], remove(item(name)))
				continue
			}
			want = append(want, name)
		}
		w.sleep(time.Second)
		for i, n := range w.nodes { // each replica loses a different subset of the items
			for j := i; j < 300; j += 7 {
				delete(n.slots, n.slot(item(fmt.Sprintf("%03d", j)).Of(cart), 0))
			}
		}
		var got []string
		for from, pages := "", 0; ; pages++ {
			l, err := w.nodes[pages%3].Query(context.Background(), Query{Key: cart, Ranges: []Range{{Kind: kv.ItemSet, From: from, Limit: 40}}})
			if err != nil {
				t.Fatal(err)
			}
			for _, i := range l.Pages[0].Items {
				got = append(got, i.Name)
			}
			if from = l.Pages[0].Next; from == "" {
				break
			}
			if len(l.Pages[0].Items) != 40 {
				t.Errorf("a page other than the last has %d items, want 40", len(l.Pages[0].Items))
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("%d items, want %d: %v", len(got), len(want), got)
		}
	})
}

func TestItemsExpireWithTheirKey(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		mustMutate(t, w.nodes[0], set(item("milk"), ""), set(Item{}, "v"))
		expiry := w.now().UnixMilli() + 1000
		mustMutate(t, w.nodes[1], Op{Verb: VerbExpire, Ends: expiry})
		if got := visibleData(t, w.nodes[2]); got != "milk v" {
			t.Errorf("before its expiry the key shows %q", got)
		}
		w.sleep(1100 * time.Millisecond)
		if got := visibleData(t, w.nodes[2]); got != "" {
			t.Errorf("after its expiry the key shows %q", got)
		}
		mustMutate(t, w.nodes[1], set(item("tea"), ""))
		w.sleep(2 * time.Second)
		if got := visibleData(t, w.nodes[0]); got != "tea" {
			t.Errorf("the key shows %q, want the item that was added after the expiry", got)
		}
	})
}

func TestInvalidMutations(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		many := make([]Op, MaxOps+1)
		for i := range many {
			many[i] = set(item(strconv.Itoa(i)), "")
		}
		for want, e := range map[string]Mutation{
			"1 to 1000 operations": {Ops: many},
			"named twice":          {Ops: []Op{set(item("a"), ""), remove(item("a"))}},
			"512 KiB":              {Ops: []Op{set(field("a"), strings.Repeat("x", MaxMutationBytes)), set(field("b"), "x")}},
			"sloppy":               {Ops: []Op{{Verb: VerbSet, Exclusive: true}}, Options: Options{Sloppy: true}},
			"at least 1 byte":      {Ops: []Op{set(item(""), "")}},
			"expiry on the key":    {Ops: []Op{{Verb: VerbExpire, Item: item("a")}}},
			"not a number":         {Ops: []Op{set(Item{Kind: kv.ItemZSet, Name: "a"}, "much")}},
			"written by":           {Ops: []Op{set(Item{Kind: kv.ItemReceipt, Name: "a"}, "")}},
		} {
			e.Key = cart
			if _, err := w.nodes[0].Mutate(context.Background(), e); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("%v, want %q", err, want)
			}
		}
	})
}

func TestCountWithoutQuorum(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.nodes[1].setFault(nodeFault{refused: true})
		w.nodes[2].setFault(nodeFault{refused: true})
		_, err := w.nodes[0].Count(context.Background(), Options{}, cart, kv.ItemSet)
		if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeQuorumUnreached {
			t.Error(err)
		}
	})
}

// changeField sets or removes a hash field of the test key, and checks the key's type as Redis commands do.
func changeField(n *node, verb kv.Verb, o Options, id kv.WriteID) error {
	op := Op{Verb: verb, Item: Item{Kind: kv.ItemHash, Name: "a"}}
	_, err := n.Mutate(context.Background(), Mutation{Key: key, Options: o, WriteID: id, Precondition: PreconditionKind, Ops: []Op{op}})
	return err
}

// The ID from a fast clock makes a removal with w=1 read a second time. That read must not give up on a slow replica, which has the
// field, just because another is down.
func TestSecondReadAwaitsSlowReplica(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[0].setFault(nodeFault{refused: true})
		setErr := changeField(owners[1], VerbSet, Options{}, kv.WriteID{})
		synctest.Wait() // the send to the replica that is down must fail before it returns
		owners[0].setFault(nodeFault{})
		owners[1].setFault(nodeFault{slow: 100 * time.Millisecond})
		owners[2].setFault(nodeFault{refused: true})
		removeErr := changeField(owners[0], VerbRemove, Options{W: One}, kv.NewWriteID(time.Now().Add(time.Minute), w.randUint64))
		got, err := owners[0].Query(context.Background(), Query{Key: key, Items: []Item{{Kind: kv.ItemHash, Name: "a"}}})
		if err = errors.Join(setErr, removeErr, err); err != nil || got.Items[0].Exists {
			t.Errorf("%+v, %v; want no field", got.Items, err)
		}
	})
}

// Two replicas disagree whether the hash has any field, so the check of the key's type needs another read. By then, only the
// coordinator is left.
func TestTypeCheckBelowMajorityNeedsNoQuorum(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[1].setFault(nodeFault{refused: true})
		setErr := changeField(owners[0], VerbSet, Options{}, kv.WriteID{})
		synctest.Wait() // the send to the replica that is down must fail before it returns
		owners[1].setFault(nodeFault{slow: 10 * time.Millisecond})
		owners[2].setFault(nodeFault{refused: true})
		defer time.AfterFunc(5*time.Millisecond, func() { owners[1].setFault(nodeFault{silent: true}) }).Stop()
		if err := errors.Join(setErr, changeField(owners[0], VerbSet, Options{W: One}, kv.WriteID{})); err != nil {
			t.Error(err)
		}
	})
}
