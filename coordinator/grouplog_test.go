package coordinator

import (
	"bytes"
	"context"
	"errors"
	"slices"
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

func field(name string) Item { return Item{Kind: kv.ItemHash, Name: name} }

// commitWithoutApply simulates a leader that dies halfway through a write in a linearizable bucket. Two
// replicas have added the write to the key's replicated log, so it is committed. But only the dead leader has
// applied it to the data.
func commitWithoutApply(t *testing.T, owners []*node, write func() error) {
	t.Helper()
	w := owners[0].world
	w.sleep(time.Second) // let earlier writes be applied and removed from the replicated log
	owners[2].setFault(nodeFault{silent: true})
	owners[1].setFault(nodeFault{slow: 10 * time.Millisecond})
	time.AfterFunc(5*time.Millisecond, func() { owners[1].setFault(nodeFault{silent: true}) })
	err := write()
	if e, ok := errors.AsType[*kv.Error](err); err != nil && (!ok || e.Outcome != kv.Unknown || e.Code == kv.CodeInternal) {
		t.Fatalf("a committed write must succeed, or have an unknown outcome: %v", err)
	}
	w.sleep(3 * time.Second) // let the second round trip, which copies the write from the log to the data records, time out
	owners[0].setFault(nodeFault{refused: true, suspected: true})
	owners[1].setFault(nodeFault{})
	owners[2].setFault(nodeFault{})
}

// Many concurrent writes to one key must be replicated in batches. Afterwards, the key's replicated log must
// be empty, because all writes have been applied to the data.
func TestBusyGroupBatchesSteps(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		const writes = 200
		w.hasHomes = true
		owners := w.owners(cart)
		mustMutate(t, owners[0], set(field("first"), "x"))
		synctest.Wait()
		for _, n := range owners {
			n.setFault(nodeFault{slow: time.Millisecond})
		}
		before := w.countMessages("store")
		var all sync.WaitGroup
		for i := range writes {
			all.Go(func() {
				mutation := Mutation{Key: cart, Ops: []Op{{Verb: VerbAdd, Item: field(strconv.Itoa(i % 2)), Amount: kv.Number{Whole: 1}}}}
				if _, err := owners[0].Mutate(context.Background(), mutation); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()
		w.sleep(time.Second)
		if sent := w.countMessages("store") - before; sent > writes/5 {
			t.Errorf("%d writes took %d messages", writes, sent)
		}
		if got := visibleData(t, owners[1]); !strings.Contains(got, "0=100") || !strings.Contains(got, "1=100") {
			t.Errorf("the hash shows %q", got)
		}
		for _, n := range owners {
			if pending := n.record(cart).Pending(); len(pending) > 0 {
				t.Errorf("%s still lists %d pending writes", n.name(), len(pending))
			}
		}
	})
}

// A write in a linearizable bucket takes two round trips: the first adds it to the replicated log, and the
// second applies it to the data. The client gets its reply after the first if all reads that must see the
// write check the log. Otherwise the client waits for the second.
func TestRoundsBeforeTheReply(t *testing.T) {
	const latency = 10 * time.Millisecond
	for _, c := range []struct {
		name     string
		mutation Mutation
		rounds   int
	}{
		{name: "a key outside any group", mutation: Mutation{Key: cart}, rounds: 1},
		{name: "a bucket that is one group", mutation: Mutation{Key: kv.Key{Bucket: "b" + kv.GroupAll, Name: "k"}}, rounds: 1},
		{name: "a key of a tag, which listings would miss", mutation: Mutation{Key: kv.Key{Bucket: "b" + kv.GroupTag, Name: "{t}k"}}, rounds: 2},
		{name: "w=all, which r=1 must see", mutation: Mutation{Key: cart, Options: Options{W: All}}, rounds: 2},
	} {
		runWorld(t, 3, func(w *world) {
			w.hasHomes = true
			owners := w.owners(c.mutation.Key)
			var took time.Duration
			for i := range 2 { // the first write also makes the node the key's leader, so only the second is timed
				c.mutation.Ops = []Op{set(field("a"), strconv.Itoa(i))}
				begun := time.Now()
				if _, err := owners[0].Mutate(context.Background(), c.mutation); err != nil {
					t.Fatal(err)
				}
				took = time.Since(begun)
				w.sleep(time.Second)
				owners[1].setFault(nodeFault{slow: latency})
				owners[2].setFault(nodeFault{slow: latency})
			}
			if rounds := int(took / latency); rounds != c.rounds {
				t.Errorf("%s: the reply came after %d rounds, want %d", c.name, rounds, c.rounds)
			}
		})
	}
}

// Reads mixed with writes to one busy key must not prevent the writes from being replicated in batches.
// Waiting reads therefore take the key's lock as a group, and not one between every two writes. Each read
// must return every write that was acknowledged before it began.
func TestReadsOfABusyKeyShareTurns(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		const clients, latency = 100, 10 * time.Millisecond
		w.hasHomes = true
		owners := w.owners(cart)
		mustMutate(t, owners[0], set(field("first"), "x"))
		synctest.Wait()
		owners[1].setFault(nodeFault{slow: latency})
		owners[2].setFault(nodeFault{slow: latency})
		begun := time.Now()
		var all sync.WaitGroup
		for i := range clients {
			all.Go(func() {
				w.sleep(time.Duration(i) * latency / 10)
				own := field(strconv.Itoa(i))
				if _, err := owners[0].Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{set(own, "x")}}); err != nil {
					t.Error(err)
				}
				got, err := owners[0].Query(context.Background(), Query{Key: cart, Items: []Item{own}})
				if err != nil || !got.Items[0].Exists {
					t.Errorf("client %d does not read its own write: %v", i, err)
				}
			})
		}
		all.Wait()
		if rounds := time.Since(begun) / latency; rounds > clients/4 {
			t.Errorf("%d writes and reads took %d rounds", clients, rounds)
		}
	})
}

// A committed write must stay in the key's replicated log until a quorum has applied it to the data. Here the
// leader applies write A in the same round trip in which it logs write B. If the new log omitted A, a repair
// could spread that log to replicas that have not applied A, and A would be lost.
func TestAppliedWritesStayListed(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		owners := w.owners(cart)
		mustMutate(t, owners[0], set(field("a"), "1"))
		var all sync.WaitGroup
		commitWithoutApply(t, owners, func() error {
			all.Go(func() {
				w.sleep(time.Millisecond)
				// this write may fail, like the first
				_, _ = owners[0].Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{set(field("b"), "2")}})
			})
			defer all.Wait()
			_, err := owners[0].Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{set(field("a"), "2")}})
			return err
		})
		owners[1].repairFrom(owners[0], cart)
		if got := visibleData(t, owners[2]); got != "a=2 b=2" {
			t.Errorf("the hash shows %q", got)
		}
	})
}

// In a linearizable bucket, a committed value of any size survives the death of the key's leader. An ordinary
// quorum read must not return the previous value.
func TestCommittedValueSurvivesItsHome(t *testing.T) {
	for _, size := range []int{1, kv.InlineLimit + 1, 1 << 20, 1<<20 + 1, ObjectBytes} {
		runWorld(t, 3, func(w *world) {
			w.hasHomes = true
			owners, value := w.owners(left), bytes.Repeat([]byte("v"), size)
			put := func(value []byte) error {
				_, err := owners[0].Put(context.Background(), Put{Key: left, Value: value, Overwrite: true})
				return err
			}
			if err := put([]byte("old")); err != nil {
				t.Fatal(err)
			}
			commitWithoutApply(t, owners, func() error { return put(value) })
			got, err := owners[2].Get(context.Background(), Get{Key: left})
			if err != nil || len(got.Values) != 1 || !bytes.Equal(got.Values[0].Data, value) {
				t.Fatalf("%d bytes: the read returned %d values, and not the committed one: %v", size, len(got.Values), err)
			}
			w.sleep(time.Second)
			if log := owners[2].record(jobs); len(log.Live)+len(log.Pending()) > 0 {
				t.Errorf("%d bytes: the log record keeps %d siblings and %d pending writes", size, len(log.Live), len(log.Pending()))
			}
		})
	}
}

// If two fields change atomically, an ordinary quorum read never shows the change of only one, even if a
// quorum of replicas is in that half-applied state.
func TestPlainReadShowsWholeSteps(t *testing.T) {
	for _, via := range []int{2, 3} { // a replica checks its own copy first; the fourth node has only the replies
		runWorld(t, 4, func(w *world) {
			w.hasHomes = true
			owners := w.owners(cart)
			mustMutate(t, owners[0], set(field("a"), "1"), set(field("b"), "1"))
			commitWithoutApply(t, owners, func() error {
				_, err := owners[0].Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{set(field("a"), "2"), set(field("b"), "2")}})
				return err
			})
			for _, n := range owners[1:3] {
				n.repairFrom(owners[0], cart, field("a").Of(cart))
			}
			if got := visibleData(t, owners[via]); got != "a=2 b=2" {
				t.Errorf("via node %d, the hash shows %q", via, got)
			}
		})
	}
}

// A read must not show half of an atomic change of two fields, even if merging its replies would. The read
// gets two replies. The first is from before the change, and has both old fields. The second is from a
// replica that missed the change, but then received one new field through a repair. Neither reply reveals
// that a change has happened.
func TestPlainReadDoesNotMergeReplies(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		owners := w.owners(cart)
		mustMutate(t, owners[0], set(field("a"), "1"), set(field("b"), "1"))
		w.sleep(time.Second)
		owners[0].setFault(nodeFault{suspected: true})
		owners[1].setFault(nodeFault{slow: time.Millisecond})
		var reader sync.WaitGroup
		reader.Go(func() {
			both := Query{Options: Options{Hedge: HedgeOff}, Key: cart, Items: []Item{field("a"), field("b")}}
			got, err := owners[2].Query(context.Background(), both)
			if err != nil || !bytes.Equal(got.Items[0].Data, got.Items[1].Data) {
				t.Errorf("the read shows %+v, %v", got.Items, err)
			}
		})
		synctest.Wait()
		owners[1].setFault(nodeFault{reject: errDisk})
		mustMutate(t, owners[0], set(field("a"), "2"), set(field("b"), "2"))
		synctest.Wait()
		owners[1].repairFrom(owners[0], field("a").Of(cart))
		owners[1].setFault(nodeFault{})
		reader.Wait()
	})
}

// In a linearizable bucket, two successive leaders each fail with an uncommitted value on their own disk.
// Either value may still take effect. Here the older value does, and a read returns it. The newer value must
// never appear after that, despite its higher version.
func TestTakeoverOutranksUncommittedWrites(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		owners := w.owners(cart)
		dead, refusing := nodeFault{refused: true, suspected: true}, nodeFault{reject: errDisk}
		mustMutate(t, owners[0], set(Item{}, "committed"))
		for home, value := range []string{"first", "second"} {
			synctest.Wait()
			owners[home].setFault(nodeFault{})
			owners[1-home].setFault(dead)
			owners[2].setFault(refusing)
			if _, err := owners[home].Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{set(Item{}, value)}}); err == nil {
				t.Fatalf("%s was acknowledged without a quorum", value)
			}
		}
		owners[0].setFault(nodeFault{})
		owners[1].setFault(dead)
		owners[2].setFault(nodeFault{})
		for range 2 {
			got, err := owners[2].Get(context.Background(), Get{Key: cart, Exact: true})
			if err != nil || len(got.Values) != 1 || string(got.Values[0].Data) != "first" {
				t.Fatalf("an exact read returned %v, %v; want the first value", got.Values, err)
			}
			owners[0].repairFrom(owners[1])
			owners[2].repairFrom(owners[1])
		}
	})
}

// In a linearizable bucket, a new leader reads a key from a quorum to find the writes that it has missed.
// Here the leader is recovering from data loss, so its own copy is left out of the comparison, and the other
// copies agree. The recovery ends just after that read. The leader must not conclude that it is up to date:
// it must still copy the write that it lacks.
func TestHomeCatchesUpAfterItsOwnReplyDidNotCount(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		owners := w.owners(cart)
		increment := Op{Verb: VerbAdd, Item: field("n"), Amount: kv.Number{Whole: 1}}
		owners[0].setFault(nodeFault{refused: true, suspected: true})
		mustMutate(t, owners[1], increment)
		w.sleep(time.Second)
		owners[0].setFault(nodeFault{})
		time.AfterFunc(5*time.Millisecond, func() { owners[0].setFault(nodeFault{recovering: true}) }) // after its term has begun
		for _, n := range owners[1:] {
			n.setFault(nodeFault{slow: 10 * time.Millisecond})
		}
		if err := owners[0].RaiseHomeEpoch(context.Background(), owners[0].slot(cart, 0).Partition, 1<<40); err != nil {
			t.Fatal(err)
		}
		// The new leader, owners[0], needs 10 ms to read from the other replicas. Clear its "recovering"
		// fault just after that read.
		time.AfterFunc(15*time.Millisecond, func() { owners[0].setFault(nodeFault{}) })
		pl, err := quorum.NewPlan(owners[0].View(), cart, 3)
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		got, err := owners[0].ServeExact(ctx, message.ExactRequest{
			FetchRequest: message.FetchRequest{Fence: message.FenceOf(pl), Key: cart, ItemQuery: &message.ItemQuery{Items: []Item{field("n")}}},
			Retry:        message.RetryInfo{NoRedirect: true},
		})
		if err != nil || got.ItemResult.Items[0].Absent() {
			t.Errorf("the home lacks the field: %v", err)
		}
	})
}

// An atomic change may be far larger than one storage transaction. A change above the size limit has no
// effect and does not block later writes.
func TestLargeSteps(t *testing.T) {
	for _, c := range []struct {
		items, size int
		fits        bool
	}{{kv.MaxPendingWritesOld + 1, 1, true}, {5000, kv.InlineLimit, false}, {15, 1 << 20, true}, {18, 1 << 20, false}} {
		runWorld(t, 3, func(w *world) {
			w.hasHomes = true
			w.procedure = func(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
				ops := make([]Op, c.items)
				for i := range ops {
					ops[i] = set(field(strconv.Itoa(i)), strings.Repeat("v", c.size))
				}
				return []byte("done"), tx.Mutate(ctx, ops, ReadSet{})
			}
			_, err := w.nodes[0].Coordinator.Run(context.Background(), Procedure{Key: cart})
			want := uint64(c.items)
			if e, _ := errors.AsType[*kv.Error](err); !c.fits && e != nil && e.Code == kv.CodeTooLarge && e.Outcome == kv.NotApplied {
				want = 0
			} else if !c.fits || err != nil {
				t.Fatalf("%d items of %d bytes: %v", c.items, c.size, err)
			}
			mustMutate(t, w.nodes[1], set(field("next"), "x"))
			if n, err := w.nodes[2].Count(context.Background(), Options{}, cart, kv.ItemHash); err != nil || n != want+1 {
				t.Errorf("%d items of %d bytes: the hash has %d fields, want %d (%v)", c.items, c.size, n, want+1, err)
			}
		})
	}
}

// An atomic change that takes longer to apply than the timeout still succeeds, runs once, and does not block
// later writes. If the key's leader dies in the middle, the next leader finishes the change.
func TestLargeStepOutlastsTimeout(t *testing.T) {
	trials.SkipUnlessSlow(t)
	const items = 12_000
	for _, homeDies := range []bool{false, true} {
		runWorld(t, 3, func(w *world) {
			w.hasHomes = true
			owners, runs := w.owners(cart), 0
			w.procedure = func(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
				_ = sleepCtx(context.WithoutCancel(ctx), owners[0].pool.Defaults.Timeout+time.Millisecond) // simulate a node that is short of CPU
				ops := make([]Op, items)
				for i := range ops {
					ops[i] = set(field(strconv.Itoa(i)+strings.Repeat("-", 500)), "v")
				}
				runs++
				tx.Replies = [][]byte{[]byte("done")}
				return tx.Replies[0], tx.Mutate(ctx, ops, ReadSet{})
			}
			timeout := owners[0].pool.Defaults.Timeout
			for _, n := range owners {
				n.setFault(nodeFault{slow: 50 * time.Millisecond})
			}
			if homeDies {
				time.AfterFunc(timeout+timeout/2, func() { owners[0].setFault(nodeFault{refused: true, suspected: true}); owners[0].Close() })
			}
			begun := time.Now()
			reply, err := owners[2].Coordinator.Run(context.Background(), Procedure{Key: cart, Body: make([]byte, 1<<20)})
			if string(reply) != "done" || err != nil || runs != 1 || time.Since(begun) < timeout {
				t.Fatalf("home dies: %v: %q, %v after %d runs and %v", homeDies, reply, err, runs, time.Since(begun))
			}
			if n, err := owners[2].Count(context.Background(), Options{}, cart, kv.ItemHash); err != nil || n != items {
				t.Errorf("home dies: %v: the hash has %d fields: %v", homeDies, n, err)
			}
		})
	}
}

// A procedure that reads many items may outlast the timeout, however small its single reads are.
func TestManySmallReadsOutlastTimeout(t *testing.T) {
	const items, reads = 100, 100
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		owners, runs := w.owners(cart), 0
		timeout := owners[0].pool.Defaults.Timeout
		query := Query{}
		for i := range items {
			query.Items = append(query.Items, field(strconv.Itoa(i)))
		}
		w.procedure = func(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
			runs++
			for range reads {
				_ = sleepCtx(context.WithoutCancel(ctx), 2*timeout/reads) // simulate a node that is short of CPU
				if _, err := tx.Query(ctx, query); err != nil {
					return nil, err
				}
			}
			tx.Replies = [][]byte{[]byte("done")}
			return tx.Replies[0], tx.Mutate(ctx, []Op{set(field("last"), "v")}, ReadSet{})
		}
		reply, err := owners[2].Coordinator.Run(context.Background(), Procedure{Key: cart})
		if string(reply) != "done" || err != nil || runs != 1 {
			t.Fatalf("%q, %v after %d runs", reply, err, runs)
		}
	})
}

// In a linearizable bucket, the leader must not give up on a large atomic change just because the nodes are
// slow. A successor would redo the whole change, and fail in the same way. On slow nodes, a single round trip
// may outlast the timeout, and the leader's disk may lag behind the others.
func TestLargeStepOnSlowNodesKeepsItsHome(t *testing.T) {
	const items = 3000
	for _, slow := range []struct{ home, others nodeFault }{
		{home: nodeFault{disk: time.Second}},
		{others: nodeFault{slow: 3 * time.Second}},
	} {
		runWorld(t, 3, func(w *world) {
			w.hasHomes = true
			owners := w.owners(cart)
			mustMutate(t, owners[0], set(field("first"), "v"))
			w.sleep(time.Second)
			w.procedure = func(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
				owners[0].setFault(slow.home)
				owners[1].setFault(slow.others)
				owners[2].setFault(slow.others)
				ops := make([]Op, items)
				for i := range ops {
					ops[i] = set(field(strconv.Itoa(i)+strings.Repeat("-", 1000)), "v")
				}
				tx.Replies = [][]byte{[]byte("done")}
				return tx.Replies[0], tx.Mutate(ctx, ops, ReadSet{})
			}
			reply, err := owners[0].Coordinator.Run(context.Background(), Procedure{Key: cart})
			if terms := owners[0].Stats().Homes + owners[1].Stats().Homes; string(reply) != "done" || err != nil || terms != 1 {
				t.Errorf("%+v: %q, %v after %d terms", slow, reply, err, terms)
			}
		})
	}
}

// Batched commands whose changes cancel out, such as a push and a pop, do not run again when they are
// retried.
func TestProceduresThatCancelOutKeepTheirReplies(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		runs := 0
		w.hasHomes = true
		w.procedure = func(_ context.Context, tx *Txn, _ []byte) ([]byte, error) {
			runs++
			tx.Replies = [][]byte{[]byte("pushed")}
			return []byte("pushed"), nil
		}
		home := w.owners(cart)[0]
		pl, err := quorum.NewPlan(home.View(), cart, 3)
		if err != nil {
			t.Fatal(err)
		}
		procedure := Procedure{Options: Options{N: 3, Timeout: time.Second}, Key: cart, ID: w.writeID()}
		for _, again := range []bool{false, true} {
			reply, err := home.ServeRun(context.Background(), message.RunRequest{
				Fence: message.FenceOf(pl), Procedure: procedure, Retry: &message.RetryInfo{MayHaveRun: again, NoRedirect: true},
			})
			if err != nil || string(reply) != "pushed" {
				t.Fatalf("%q, %v", reply, err)
			}
		}
		if runs != 1 {
			t.Errorf("the procedure ran %d times", runs)
		}
	})
}

// largeProcedure returns a test script that calls the function before, and then writes about 12 MiB.
func largeProcedure(before func()) func(context.Context, *Txn, []byte) ([]byte, error) {
	return func(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
		before()
		ops := make([]Op, 3000)
		for i := range ops {
			ops[i] = set(field(strconv.Itoa(i)+strings.Repeat("-", 1000)), "v")
		}
		tx.Replies = [][]byte{[]byte("done")}
		return tx.Replies[0], tx.Mutate(ctx, ops, ReadSet{})
	}
}

// In a linearizable bucket, a large atomic change keeps the leader's store busy for seconds, which looks like
// a hanging disk. Requests that arrive meanwhile must not cause a failover, because the next leader would
// redo the whole change and be replaced in turn.
func TestLargeStepKeepsItsHomeWhileOthersWait(t *testing.T) {
	for name, c := range map[string]struct {
		key    kv.Key
		via    int  // index of the replica that receives the requests which arrive during the large change
		avoids bool // that replica believes that the leader has failed
	}{
		"another key at the home":         {key: kv.Key{Bucket: cart.Bucket, Name: "other"}},
		"the same key at another replica": {key: cart, via: 1},
		"a replica that avoids the home":  {key: cart, via: 1, avoids: true},
	} {
		t.Run(name, func(t *testing.T) {
			runWorld(t, 3, func(w *world) {
				w.hasHomes = true
				owners := w.owners(cart)
				for w.owners(c.key)[0] != owners[0] {
					c.key.Name += "-"
				}
				mustMutate(t, owners[0], set(field("first"), "v"))
				w.sleep(time.Second)
				w.procedure = largeProcedure(func() { owners[0].setFault(nodeFault{disk: 7 * time.Second, hangs: true}) })
				time.AfterFunc(30*time.Second, func() { owners[0].setFault(nodeFault{}) })
				ctx, stop := context.WithCancel(context.Background())
				var others sync.WaitGroup
				others.Go(func() {
					// The odd interval keeps requests from the instant at which the change ends, when a takeover is allowed.
					for sleepCtx(ctx, 1003*time.Millisecond) == nil {
						if c.avoids {
							owners[c.via].Avoid(owners[0].id)
						}
						// These requests may time out.
						_, _ = owners[c.via].Mutate(ctx, Mutation{Key: c.key, Ops: []Op{set(field("other"), "v")}})
					}
				})
				reply, err := owners[0].Coordinator.Run(context.Background(), Procedure{Key: cart})
				terms := owners[1].Stats().Homes + owners[2].Stats().Homes
				stop()
				others.Wait()
				if string(reply) != "done" || err != nil || terms != 0 {
					t.Errorf("got %q, %v; other replicas began %d terms, want none", reply, err, terms)
				}
			})
		})
	}
}

// In a linearizable bucket, a large atomic change is acknowledged only after a quorum has applied it and
// removed it from the key's replicated log. Otherwise the next leader would find the change in the log, and
// apply all of it again.
func TestLargeStepIsTrimmedBeforeItsReply(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		owners := w.owners(cart)
		w.procedure = largeProcedure(func() {})
		for _, n := range owners {
			n.setFault(nodeFault{slow: 10 * time.Millisecond})
		}
		if _, err := owners[0].Coordinator.Run(context.Background(), Procedure{Key: cart}); err != nil {
			t.Fatal(err)
		}
		trimmed := slices.DeleteFunc(owners, func(n *node) bool { return len(n.record(cart).Pending()) > 0 })
		if len(trimmed) < 2 {
			t.Errorf("%d replicas have trimmed the log record, want a quorum", len(trimmed))
		}
	})
}
