package coordinator

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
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
	return next, t.Mutate(ctx, []Op{set(Item{}, string(next))}, ReadSet{Expiry: expiry})
}

func TestProceduresAreSerialized(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		w.hasHomes, w.procedure = true, increment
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
			w.hasHomes, w.procedure = true, increment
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

// If the first replica fails to reply, a script is sent to the next one, and still runs only once.
func TestProcedureFailsOver(t *testing.T) {
	for name, tt := range map[string]struct {
		reply int // the size of the script's reply in bytes
		lost  nodeFault
	}{
		"the reply is lost":    {8, nodeFault{loseReply: true}},
		"the replica is down":  {8, nodeFault{refused: true}},
		"a long reply is lost": {kv.MaxAnswerBytes + 1, nodeFault{loseReply: true}},
	} {
		t.Run(name, func(t *testing.T) {
			runWorld(t, 5, func(w *world) {
				w.hasHomes = true
				owners, runs := w.owners(cart), 0
				w.procedure = func(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
					_, expiry, err := openValue(ctx, tx)
					if err != nil {
						return nil, err
					}
					runs++
					long := bytes.Repeat([]byte("x"), tt.reply)
					tx.Replies = [][]byte{long}
					ops := []Op{{Verb: VerbAdd, Amount: kv.Number{Whole: 1}}, set(item("x"), strconv.Itoa(runs))}
					return long, tx.Mutate(ctx, ops, ReadSet{Expiry: expiry})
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
	return tx.Replies, tx.Mutate(ctx, []Op{set(Item{}, strconv.Itoa(n))}, ReadSet{Expiry: expiry})
}

// A script changes nothing if its long reply cannot be deposited at the client's node. Scripts from other nodes
// still succeed, even if they were in the same batch.
func TestLongReplyIsDepositedBeforeCommit(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		w.hasHomes, w.procedures = true, takeLongNumbers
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
					t.Errorf("the script from the healthy node failed: %v", err)
				}
			})
			clients.Go(func() {
				_, err := faulty.Coordinator.Run(context.Background(), p)
				if e, ok := errors.AsType[*kv.Error](err); !ok || e.Outcome != kv.NotApplied {
					t.Errorf("the script from the faulty node returned %v, want a refusal", err)
				}
			})
		}
		clients.Wait()
		slices.Sort(numbers)
		if stored := visibleData(t, healthy); stored != "4" || !slices.Equal(numbers, []int{1, 2, 3, 4}) {
			t.Errorf("the scripts got the numbers %v, and the key has %s", numbers, stored)
		}
	})
}

// A script that times out or fails to read, before it has written anything, is reported as certainly not
// applied.
func TestProceduresThatFailBeforeTheyWrite(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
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

// No replica runs a procedure in a bucket without homes, even at the request of a node of release 0.8. That node must be able to try
// the other replicas.
func TestProcedureNeedsHomes(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.procedure = increment
		_, own := w.nodes[0].Coordinator.Run(t.Context(), Procedure{Key: cart})
		_, forwarded := w.nodes[0].ServeRun(t.Context(), newLeaseRun(w))
		for code, err := range map[kv.Code]error{kv.CodeBadRequest: own, kv.CodeNotReady: forwarded} {
			e, ok := errors.AsType[*kv.Error](err)
			if !ok || e.Code != code || e.Outcome != kv.NotApplied || !strings.Contains(e.Message, "bucket set "+cart.Bucket+" --home") {
				t.Errorf("got %v, want %s with the remedy", err, code)
			}
		}
		if n := w.countMessages("store"); n != 0 {
			t.Errorf("%d writes were replicated", n)
		}
	})
}

// newLeaseRun returns the first attempt of a procedure, as a node of release 0.8 sends it in a bucket without homes.
func newLeaseRun(w *world) message.RunRequest {
	pl, err := quorum.NewPlan(w.nodes[0].View(), cart, 3)
	if err != nil {
		w.t.Fatal(err)
	}
	return message.RunRequest{
		Fence: message.FenceOf(pl), Retry: &message.RetryInfo{NoRedirect: true}, Mode: message.RunUnderLease,
		Procedure: Procedure{Options: Options{N: 3, Timeout: time.Second}, Key: cart, ID: w.writeID()},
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
