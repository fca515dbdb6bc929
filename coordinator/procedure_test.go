package coordinator

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/lease"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// openValue reads the key of a script's transaction, and returns its value and its expiry time.
func openValue(ctx context.Context, t *Txn) (own Entry, expiry int64, err error) {
	got, err := t.Open(ctx)
	own, _ = EntryOf("", got.Own, bucket.LWW, 0)
	return own, got.Own.End(), err
}

// increment is a read-modify-write script, which would lose updates if two ran concurrently.
func increment(ctx context.Context, t *Txn, _ []byte) ([]byte, error) {
	got, expiry, err := openValue(ctx, t)
	if err != nil {
		return nil, err
	}
	n, _ := strconv.Atoi(string(got.Data))
	next := []byte(strconv.Itoa(n + 1))
	t.Replies = [][]byte{next}
	return next, t.Mutate(ctx, []Op{set(Item{}, string(next))}, ReadSet{Stamps: []kv.HLC{got.Stamp}, Expiry: expiry})
}

func TestProceduresAreSerialized(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		w.procedure = increment
		var all sync.WaitGroup
		for i := range 50 {
			all.Go(func() {
				if _, err := w.nodes[i%5].Coordinator.Run(context.Background(), Procedure{Key: cart}); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()
		if got := visibleData(t, w.nodes[0]); got != "50" {
			t.Errorf("50 procedures counted to %s", got)
		}
	})
}

// Scripts increment a counter while nodes fail. Each acknowledged script must count exactly once.
func TestProceduresUnderFaults(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for seed := range trials.Of(60) {
		runWorldSeed(t, 5, seed, func(w *world) {
			w.procedure = increment
			var mu sync.Mutex
			done, doubt := 0, 0
			stop := make(chan struct{})
			var clients, faults sync.WaitGroup
			faults.Go(func() {
				rng := rand.New(rand.NewPCG(seed, 1))
				for {
					n := w.nodes[rng.IntN(5)]
					long := time.Duration(rng.IntN(3000)) * time.Millisecond
					n.setFault([]nodeFault{{silent: true}, {refused: true, suspected: true}, {slow: long}, {disk: long}, {loseReply: true}}[rng.IntN(5)])
					w.sleep(time.Duration(rng.IntN(2000)) * time.Millisecond)
					n.setFault(nodeFault{})
					select {
					case <-stop:
						return
					default:
					}
				}
			})
			for i := range 10 {
				clients.Go(func() {
					for range 20 {
						_, err := w.nodes[i%5].Coordinator.Run(context.Background(), Procedure{Key: cart})
						e, _ := errors.AsType[*kv.Error](err)
						mu.Lock()
						switch {
						case err == nil:
							done++
						case e == nil || e.Outcome != kv.NotApplied:
							doubt++
						}
						mu.Unlock()
						w.sleep(jitter(uint64(i)))
					}
				})
			}
			clients.Wait()
			close(stop)
			faults.Wait()
			w.sleep(time.Minute)
			mustMutate(t, w.nodes[0], set(item("x"), "")) // any mutation makes this node merge the key's records from a quorum
			shown, err := w.nodes[0].Query(context.Background(), Query{Key: cart, Options: Options{R: All}})
			n, _ := strconv.Atoi(string(shown.Own.Data))
			if err != nil || n < done || n > done+doubt {
				t.Errorf("seed %d: %d procedures succeeded, %d may have run, and the count is %d, %v", seed, done, doubt, n, err)
			}
			if done == 0 {
				t.Errorf("seed %d: no procedure succeeded", seed)
			}
		})
	}
}

func TestProcedureSeesOtherWrites(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		runs := 0
		w.procedure = func(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
			got, _, err := openValue(ctx, tx)
			if err != nil {
				return nil, err
			}
			if runs++; runs == 1 { // a plain write arrives during the script's first run
				mustMutate(t, w.nodes[1], set(Item{}, "7")) //nolint:contextcheck // the write belongs to another client
			}
			return got.Data, tx.Mutate(ctx, []Op{set(Item{}, string(got.Data)+"!")}, ReadSet{Stamps: []kv.HLC{got.Stamp}})
		}
		reply, err := w.nodes[0].Coordinator.Run(context.Background(), Procedure{Key: cart})
		if string(reply) != "7" || err != nil || runs != 2 {
			t.Errorf("%q after %d runs, %v", reply, runs, err)
		}
		if got := visibleData(t, w.nodes[2]); got != "7!" {
			t.Errorf("the key has %s", got)
		}
	})
}

// If the first replica fails to reply, a script is sent to the next one, and still runs only once.
func TestProcedureFailsOver(t *testing.T) {
	for name, tt := range map[string]struct {
		reply int // the size of the script's reply in bytes
		lost  nodeFault
	}{
		"the reply is lost":    {8, nodeFault{loseReply: true}},
		"the replica is down":  {8, nodeFault{refused: true}},
		"a long reply is lost": {lease.MaxReceiptBytes, nodeFault{loseReply: true}},
	} {
		t.Run(name, func(t *testing.T) {
			runWorld(t, 5, func(w *world) {
				owners, runs := w.owners(cart), 0
				w.procedure = func(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
					got, expiry, err := openValue(ctx, tx)
					if err != nil {
						return nil, err
					}
					runs++
					long := bytes.Repeat([]byte("x"), tt.reply)
					tx.Replies = [][]byte{long}
					ops := []Op{{Verb: VerbAdd, Amount: kv.Number{Whole: 1}}, set(item("x"), strconv.Itoa(runs))}
					return long, tx.Mutate(ctx, ops, ReadSet{Stamps: []kv.HLC{got.Stamp, 0}, Expiry: expiry})
				}
				owners[0].setFault(tt.lost)
				reply, err := owners[4].Coordinator.Run(context.Background(), Procedure{Options: Options{Timeout: 5 * time.Second}, Key: cart})
				if err != nil || len(reply) != tt.reply {
					t.Errorf("%d bytes, %v", len(reply), err)
				}
				owners[0].setFault(nodeFault{})
				w.sleep(time.Minute)
				if got := visibleData(t, w.nodes[2]); got != "x 1" || runs != 1 {
					t.Errorf("%d runs have counted to %s", runs, got)
				}
			})
		})
	}
}

// In a leaderless bucket, no node can tell whether a silent replica has run a script. Later scripts avoid that replica.
func TestProcedureAtSilentReplica(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		w.procedure = increment
		owners := w.owners(cart)
		owners[0].setFault(nodeFault{silent: true})
		_, err := owners[4].Coordinator.Run(context.Background(), Procedure{Key: cart})
		if e, ok := errors.AsType[*kv.Error](err); !ok || e.Outcome != kv.Unknown {
			t.Errorf("the first script: %v, want an unknown outcome", err)
		}
		if reply, err := owners[4].Coordinator.Run(context.Background(), Procedure{Key: cart}); err != nil || string(reply) != "1" {
			t.Errorf("the second script: %q, %v", reply, err)
		}
	})
}

// runFirstAttempt runs p on replica n as an attempt that no other has preceded. [Coordinator.Run] takes a procedure
// that already has an id for a retry.
func runFirstAttempt(n *node, p Procedure) ([]byte, error) {
	pl, err := quorum.NewPlan(n.View(), p.Key, 3)
	if err != nil {
		return nil, err
	}
	p.Options = Options{N: 3, Timeout: time.Second}
	return n.ServeRun(context.Background(), message.RunRequest{Fence: message.FenceOf(pl), Procedure: p, Retry: &message.RetryInfo{}})
}

// popFirst is a script that removes the first member of a set, and returns it.
func popFirst(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
	page, err := tx.Range(ctx, Range{Kind: kv.ItemSet, Limit: 1})
	if err != nil || len(page.Names) == 0 {
		return nil, err
	}
	tx.Replies = [][]byte{[]byte(page.Names[0])}
	return tx.Replies[0], tx.Mutate(ctx, []Op{remove(item(page.Names[0]))}, ReadSet{Stamps: []kv.HLC{page.Records[0].LatestStamp()}})
}

// A replica stores a pop and fails before any other has it. Its change spreads when it returns, so a retry in between
// must not pop another member.
func TestRetryOfUnreplicatedProcedure(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.procedure = popFirst
		owners, pop := w.owners(cart), Procedure{Key: cart, ID: w.writeID()}
		mustMutate(t, owners[0], set(item("tea"), ""))
		w.sleep(5 * time.Second)
		second, third := owners[1].copyDisk(), owners[2].copyDisk()
		if _, err := runFirstAttempt(owners[0], pop); err != nil {
			t.Error(err)
		}
		w.sleep(5 * time.Second)
		owners[0].setFault(nodeFault{refused: true})
		owners[1].replaceDisk(second)
		owners[2].replaceDisk(third)
		mustMutate(t, owners[1], set(item("egg"), ""))
		reply, err := owners[1].Coordinator.Run(context.Background(), pop)
		owners[1].repairFrom(owners[0])
		if e, ok := errors.AsType[*kv.Error](err); !ok || e.Outcome != kv.Unknown {
			t.Errorf("the retry returned %q, %v; want an unknown outcome", reply, err)
		}
		if got := visibleData(t, owners[1]); got != "egg" {
			t.Errorf("one pop from a set of two has left %q", got)
		}
	})
}

// The first attempt at a script has reached one replica only, and repairs copy its records one by one. Whatever the
// retry finds, it must not return a number that another script gets too.
func TestRetryOfPartlyReplicatedProcedure(t *testing.T) {
	for _, withReceipt := range []bool{false, true} {
		runWorld(t, 3, func(w *world) {
			w.procedure = increment
			owners, retried := w.owners(cart), Procedure{Key: cart, ID: w.writeID()}
			var numbers []string
			run := func(p Procedure) {
				reply, err := owners[1].Coordinator.Run(context.Background(), p)
				if e, ok := errors.AsType[*kv.Error](err); err == nil {
					numbers = append(numbers, string(reply))
				} else if !ok || e.Outcome != kv.Unknown || p.ID.IsZero() {
					t.Errorf("with the receipt: %v: %v", withReceipt, err)
				}
				w.sleep(5 * time.Second)
			}
			if _, err := runFirstAttempt(owners[0], retried); err != nil { // the client does not receive this reply
				t.Error(err)
			}
			w.sleep(5 * time.Second)
			owners[0].setFault(nodeFault{refused: true})
			owners[1].replaceDisk(nil)
			owners[2].replaceDisk(nil)
			if withReceipt {
				run(Procedure{Key: cart})
				owners[1].repairFrom(owners[0])
			} else {
				owners[1].repairFrom(owners[0], cart)
			}
			run(retried)
			run(Procedure{Key: cart})
			if len(slices.Compact(slices.Clone(numbers))) != len(numbers) {
				t.Errorf("with the receipt: %v: the scripts returned %v", withReceipt, numbers)
			}
		})
	}
}

// takeLongNumbers runs a batch of fake scripts. Each increments the key's value, and replies with the new number,
// padded to more than a record can store.
func takeLongNumbers(ctx context.Context, tx *Txn, bodies [][]byte) ([][]byte, error) {
	got, expiry, err := openValue(ctx, tx)
	if err != nil {
		return nil, err
	}
	n, _ := strconv.Atoi(string(got.Data))
	for range bodies {
		n++
		tx.Replies = append(tx.Replies, strconv.AppendInt(bytes.Repeat([]byte("0"), kv.MaxAnswerBytes), int64(n), 10))
	}
	return tx.Replies, tx.Mutate(ctx, []Op{set(Item{}, strconv.Itoa(n))}, ReadSet{Stamps: []kv.HLC{got.Stamp}, Expiry: expiry})
}

// A script changes nothing if its long reply cannot be deposited at the client's node. Scripts from other nodes
// still succeed, even if they were in the same batch.
func TestLongReplyIsDepositedBeforeCommit(t *testing.T) {
	for _, homes := range []bool{false, true} {
		runWorld(t, 5, func(w *world) {
			w.hasHomes, w.procedures = homes, takeLongNumbers
			healthy, faulty := w.owners(cart)[3], w.owners(cart)[4]
			faulty.setFault(nodeFault{loseReply: true})
			healthy.setFault(nodeFault{slow: time.Millisecond}) // scripts queue up for the next batch during each deposit
			p := Procedure{Options: Options{Timeout: 5 * time.Second}, Key: cart}
			numbers := make([]int, 4)
			var clients sync.WaitGroup
			for i := range numbers {
				clients.Go(func() {
					reply, err := healthy.Coordinator.Run(context.Background(), p)
					if numbers[i], _ = strconv.Atoi(string(reply)); err != nil {
						t.Errorf("homes=%t: the script from the healthy node failed: %v", homes, err)
					}
				})
				clients.Go(func() {
					_, err := faulty.Coordinator.Run(context.Background(), p)
					if e, ok := errors.AsType[*kv.Error](err); !ok || e.Outcome != kv.NotApplied {
						t.Errorf("homes=%t: the script from the faulty node returned %v, want a refusal", homes, err)
					}
				})
			}
			clients.Wait()
			slices.Sort(numbers)
			if stored := visibleData(t, healthy); stored != "4" || !slices.Equal(numbers, []int{1, 2, 3, 4}) {
				t.Errorf("homes=%t: the scripts got the numbers %v, and the key has %s", homes, numbers, stored)
			}
		})
	}
}

// Scripts and plain mutations race to set a value if it is absent. At most one succeeds, and each learns for
// certain whether it did.
func TestExclusiveProcedures(t *testing.T) {
	for seed := range uint64(50) {
		runWorldSeed(t, 5, seed, func(w *world) {
			w.procedure = func(ctx context.Context, tx *Txn, body []byte) ([]byte, error) {
				got, expiry, err := openValue(ctx, tx)
				if err != nil || got.Exists {
					return nil, err
				}
				op := set(Item{}, string(body))
				op.Exclusive, tx.Replies = true, [][]byte{[]byte("mine")}
				return []byte("mine"), tx.Mutate(ctx, []Op{op}, ReadSet{Stamps: []kv.HLC{0}, Expiry: expiry})
			}
			var mu sync.Mutex
			var mine []string
			var all sync.WaitGroup
			for i := range 4 {
				all.Go(func() {
					w.sleep(jitter(seed*4 + uint64(i)))
					n, value := w.nodes[(int(seed)+i)%5], strconv.Itoa(i)
					var reply []byte
					var err error
					if i%2 == 0 {
						reply, err = n.Coordinator.Run(context.Background(), Procedure{Key: cart, Body: []byte(value)})
					} else {
						op := set(Item{}, value)
						op.Exclusive = true
						if _, err = n.Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{op}}); err == nil {
							reply = []byte("mine")
						}
					}
					if e, _ := errors.AsType[*kv.Error](err); e != nil && e.Outcome == kv.Unknown {
						t.Errorf("seed %d: %v", seed, err)
					}
					mu.Lock()
					defer mu.Unlock()
					if len(reply) > 0 && err == nil {
						mine = append(mine, value)
					}
				})
			}
			all.Wait()
			if len(mine) > 1 || len(mine) == 1 && visibleData(t, w.nodes[0]) != mine[0] {
				t.Errorf("seed %d: the writes %v succeeded, and the key has %s", seed, mine, visibleData(t, w.nodes[0]))
			}
		})
	}
}

// A script acquires a lock by setting a value if none exists. Its reply is lost, so the client retries. The
// retry may repeat the stored success only if no concurrent script set the value earlier. Otherwise two
// clients would hold the lock.
func TestRetriedExclusiveProcedureChecksSiblings(t *testing.T) {
	for _, rival := range []bool{false, true} {
		runWorld(t, 3, func(w *world) {
			w.procedure = func(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
				got, expiry, err := openValue(ctx, tx)
				if err != nil || got.Exists {
					return []byte("taken"), err
				}
				op := set(Item{}, "ann")
				op.Exclusive, tx.Replies = true, [][]byte{[]byte("mine")}
				return []byte("mine"), tx.Mutate(ctx, []Op{op}, ReadSet{Stamps: []kv.HLC{0}, Expiry: expiry})
			}
			procedure := Procedure{Key: cart, ID: w.writeID()}
			if reply, err := runFirstAttempt(w.nodes[0], procedure); err != nil || string(reply) != "mine" {
				t.Fatalf("the first attempt: %q, %v", reply, err)
			}
			w.sleep(time.Second)
			if rival { // add another client's older value, which the script's first run did not see
				older, _ := kv.Record{}.Put(kv.Sibling{Kind: kv.KindValue, N: 3, Stamp: 1}, nil, 1, func() vclock.Actor { return 99 }, time.Time{})
				for _, n := range w.nodes {
					slot, disk := n.slot(cart, 0), n.copyDisk()
					disk[slot] = disk[slot].Merge(older)
					n.replaceDisk(disk)
				}
			}
			reply, err := w.nodes[1].Coordinator.Run(context.Background(), procedure)
			if granted := err == nil && string(reply) == "mine"; granted == rival {
				t.Errorf("the second attempt, with a rival: %v: %q, %v", rival, reply, err)
			}
		})
	}
}

// If a node dies while it runs a script, the next script on that key waits until the node's lease has
// expired.
func TestLeaseOutlivesItsHolder(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(cart)
		hangs := make(chan struct{})
		w.procedure = func(ctx context.Context, _ *Txn, body []byte) ([]byte, error) {
			if string(body) == "hang" {
				close(hangs)
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return body, nil
		}
		var first sync.WaitGroup
		first.Go(func() {
			if _, err := owners[0].Coordinator.Run(context.Background(), Procedure{Key: cart, Body: []byte("hang")}); err == nil {
				t.Error("the hanging procedure succeeded")
			}
		})
		<-hangs
		owners[0].setFault(nodeFault{refused: true, suspected: true})
		begun := time.Now()
		reply, err := owners[1].Coordinator.Run(context.Background(), Procedure{
			Options: Options{Timeout: 5 * time.Second}, Key: cart, Body: []byte("x"),
		})
		took := time.Since(begun)
		if string(reply) != "x" || err != nil || took < message.LeaseTime/2 || took > message.LeaseTime+time.Second {
			t.Errorf("%q, %v after %v", reply, err, took)
		}
		first.Wait()
	})
}

// A script that times out or fails to read, before it has written anything, is reported as certainly not
// applied.
func TestProceduresThatFailBeforeTheyWrite(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(cart)
		w.procedure = func(ctx context.Context, tx *Txn, body []byte) ([]byte, error) {
			if string(body) == "slow" {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			for _, n := range owners[1:] {
				n.setFault(nodeFault{refused: true})
			}
			_, err := tx.Open(ctx)
			return nil, err
		}
		for _, body := range []string{"slow", "read"} {
			_, err := owners[0].Coordinator.Run(context.Background(), Procedure{
				Options: Options{Timeout: 5 * time.Second}, Key: cart, Body: []byte(body),
			})
			if e, ok := errors.AsType[*kv.Error](err); !ok || e.Outcome != kv.NotApplied {
				t.Errorf("%s: %v", body, err)
			}
		}
	})
}

// Two replicas compete for the lease of a key. Neither starves the other, however many scripts it has queued.
func TestLeasesAreShared(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(cart)
		var busy sync.WaitGroup
		stop := make(chan struct{})
		managers := []*lease.Manager{lease.NewManager(owners[0].pool, 1), lease.NewManager(owners[1].pool, 2)}
		useLease := func(m *lease.Manager) error {
			ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
			defer cancel()
			return m.WithLease(ctx, cart, func(context.Context, *lease.Lease) error {
				w.sleep(10 * time.Millisecond)
				return nil
			})
		}
		for range 5 {
			busy.Go(func() {
				for {
					select {
					case <-stop:
						return
					default:
						if err := useLease(managers[0]); err != nil {
							t.Error(err)
						}
					}
				}
			})
		}
		for range 10 {
			begun := time.Now()
			if err := useLease(managers[1]); err != nil || time.Since(begun) > message.LeaseTime {
				t.Errorf("%v after %v", err, time.Since(begun))
			}
			w.sleep(100 * time.Millisecond)
		}
		close(stop)
		busy.Wait()
	})
}

// A holder with distant replicas keeps its lease for longer, against a rival. If its renewal fails, it stops before the rival begins.
func TestLeaseFollowsTheDistance(t *testing.T) {
	const roundTrip, work = 400 * time.Millisecond, 3500 * time.Millisecond
	for _, isCutOff := range []bool{false, true} {
		runWorld(t, 3, func(w *world) {
			owners := w.owners(cart)
			owners[0].pool.RoundTrip = func(kv.NodeID) time.Duration { return roundTrip }
			setFaults := func(f nodeFault) { owners[1].setFault(f); owners[2].setFault(f) }
			setFaults(nodeFault{slow: roundTrip})
			ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
			defer cancel()
			var rival sync.WaitGroup
			defer rival.Wait()
			err := lease.NewManager(owners[0].pool, 1).WithLease(ctx, cart, func(held context.Context, _ *lease.Lease) error {
				setFaults(nodeFault{slow: roundTrip, silent: isCutOff})
				rival.Go(func() {
					w.sleep(time.Second)
					setFaults(nodeFault{slow: roundTrip})
					err := lease.NewManager(owners[1].pool, 2).WithLease(ctx, cart, func(context.Context, *lease.Lease) error { return held.Err() })
					if !errors.Is(err, context.Canceled) {
						t.Errorf("the rival did not get the lease after the holder had stopped: %v", err)
					}
				})
				return deadline.Sleep(held, work)
			})
			if (err != nil) != isCutOff {
				t.Errorf("cut off: %t, and the holder's work ended with %v", isCutOff, err)
			}
		})
	}
}

// Scripts that arrive while another is being committed are committed together in one batch.
func TestProceduresAreBatched(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes, w.procedures = true, addTenProcedures
		n := w.owners(cart)[0]
		n.setFault(nodeFault{disk: time.Millisecond})
		var all sync.WaitGroup
		for range 100 {
			all.Go(func() {
				if _, err := n.Coordinator.Run(context.Background(), Procedure{Key: cart, Body: []byte{1}}); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()
		if got, rounds := visibleData(t, n), w.countMessages("store")/2; got != "1000" || rounds > 20 {
			t.Errorf("100 procedures added up to %s in %d rounds", got, rounds)
		}
	})
}

// If several attempts at one script are queued at the key's leader replica at the same time, only one of them
// runs.
func TestAttemptsAreNotStoredTogether(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes, w.procedures = true, addTenProcedures
		n := w.owners(cart)[0]
		n.setFault(nodeFault{disk: time.Millisecond})
		again := kv.NewWriteID(time.Now(), w.randUint64)
		var all sync.WaitGroup
		for _, id := range []kv.WriteID{{}, again, again, again, {}, {}, {}, {}} {
			all.Go(func() {
				if _, err := n.Coordinator.Run(context.Background(), Procedure{Key: cart, ID: id, Body: []byte{1}}); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()
		if got := visibleData(t, n); got != "60" {
			t.Errorf("6 procedures, one of them sent three times, added up to %s", got)
		}
	})
}
