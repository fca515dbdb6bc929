package coordinator

import (
	"context"
	"errors"
	"math"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// heldReplies delivers requests to one node, but withholds its replies until resume is closed.
type heldReplies struct {
	message.Replicas

	to     kv.NodeID
	resume chan struct{}
}

func holdReply[T any](h heldReplies, to kv.NodeID, done func(T, error)) func(T, error) {
	if to != h.to {
		return done
	}
	return func(T, error) {
		go func() {
			<-h.resume
			var none T
			done(none, errConnLost)
		}()
	}
}

func (h heldReplies) Forward(ctx context.Context, to kv.NodeID, req message.ForwardRequest, done func(PutResult, error)) {
	h.Replicas.Forward(ctx, to, req, holdReply(h, to, done))
}

func (h heldReplies) ForwardAll(ctx context.Context, to kv.NodeID, all []*message.ForwardRequest, done func(int, PutResult, error)) {
	forwardEach(ctx, h, to, all, done)
}

func (h heldReplies) Run(ctx context.Context, to kv.NodeID, req message.RunRequest, done func([]byte, error)) {
	h.Replicas.Run(ctx, to, req, holdReply(h, to, done))
}

// A home fails with more requests in flight than a record has room for replies. It has executed either all of them or none.
func TestFirstAttemptsSurviveFailover(t *testing.T) {
	const requests = kv.MaxAnswers + 70
	one, grouped := kv.Number{Whole: 1}, kv.Key{Bucket: "b~tag", Name: "{a}b"}
	add := func(key kv.Key, item Item) func(*node, kv.WriteID) (int64, error) {
		return func(n *node, id kv.WriteID) (int64, error) {
			ops := []Op{{Verb: VerbAdd, Item: item, Amount: one, Whole: true}}
			done, err := n.Mutate(context.Background(), Mutation{Key: key, WriteID: id, FirstAttempt: !id.IsZero(), Ops: ops})
			if err != nil {
				return 0, err
			}
			return done.Ops[0].Number.Whole, nil
		}
	}
	// send returns the number of writes that have been applied, up to its own.
	for name, tt := range map[string]struct {
		key  kv.Key
		send func(*node, kv.WriteID) (int64, error)
	}{
		"increment": {cart, add(cart, Item{})},
		"field":     {cart, add(cart, Item{Kind: kv.ItemHash, Name: "n"})},
		"group":     {grouped, add(grouped, Item{})},
		"put": {cart, func(n *node, id kv.WriteID) (int64, error) {
			p := Put{Key: cart, Value: []byte("v"), Overwrite: true, WriteID: id, FirstAttempt: !id.IsZero()}
			done, err := n.Coordinator.Put(context.Background(), p)
			return int64(done.Dot.Actor) + int64(done.Dot.Counter), err
		}},
		"script": {cart, func(n *node, id kv.WriteID) (int64, error) {
			reply, err := n.Coordinator.Run(context.Background(), Procedure{Key: cart, ID: id, FirstAttempt: !id.IsZero(), Body: []byte{1}})
			sum, _ := strconv.ParseInt(string(reply), 10, 64)
			return sum / 10, err
		}},
	} {
		for mode := range 4 {
			hasRun, hasID := mode&1 != 0, mode&2 != 0
			runWorld(t, 5, func(w *world) {
				w.hasHomes, w.procedures = true, addTenProcedures
				results := failOver(w, tt.key, hasRun, requests, func(n *node) (int64, error) {
					if hasID {
						return tt.send(n, w.writeID())
					}
					return tt.send(n, kv.WriteID{})
				})
				// A new home has a new actor, so the dots of puts are consecutive only if one home has assigned them all.
				if least, most := minAndMax(results); len(results) != requests || most-least != requests-1 {
					t.Errorf("%s, executed %v, with ids %v: %d different results from %d to %d", name, hasRun, hasID, len(results), least, most)
				}
			})
		}
	}
}

func minAndMax(numbers map[int64]bool) (least, most int64) {
	least, most = math.MaxInt64, math.MinInt64
	for n := range numbers {
		least, most = min(least, n), max(most, n)
	}
	return least, most
}

// failOver sends concurrent requests to a home that fails before it replies, and returns the results of those that succeed.
func failOver(w *world, key kv.Key, hasRun bool, requests int, send func(*node) (int64, error)) map[int64]bool {
	owners, results := w.owners(key), make(map[int64]bool)
	held := heldReplies{Replicas: owners[4].pool.Replicas, to: owners[0].id, resume: make(chan struct{})}
	owners[4].pool.Replicas = held
	owners[0].setFault(nodeFault{silent: !hasRun})
	var all sync.WaitGroup
	var mu sync.Mutex
	for range requests {
		all.Go(func() {
			result, err := send(owners[4])
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				results[result] = true
			} else if len(results) == 0 {
				w.t.Log(err)
			}
		})
	}
	w.sleep(50 * time.Millisecond)
	owners[0].setFault(nodeFault{silent: true})
	close(held.resume)
	all.Wait()
	synctest.Wait()
	return results
}

// The first home stays silent, but its attempt cannot succeed once the next home has stored the refusal.
func TestRefusedConditionIsNotApplied(t *testing.T) {
	for _, oldest := range []release.Number{release.V08, release.V09} {
		runWorld(t, 5, func(w *world) {
			w.hasHomes = true
			owners := w.owners(cart)
			for _, n := range owners {
				n.pool.OldestRelease = func() release.Number { return oldest }
			}
			mustMutate(t, owners[4], set(Item{}, "taken"))
			var late message.ForwardRequest
			owners[4].pool.Replicas = forwardRecorder{Replicas: owners[4].pool.Replicas, to: owners[0].id, first: &late}
			owners[0].setFault(nodeFault{silent: true})
			p := Put{Key: cart, Value: []byte("late"), Condition: Condition{IfAbsent: true}, WriteID: w.writeID(), FirstAttempt: true}
			_, err := owners[4].Coordinator.Put(w.t.Context(), p)
			if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodePrecondition || e.Outcome != kv.NotApplied {
				t.Errorf("release %v: the put returns %+v", oldest, e)
			}
			if hasTicket := late.Retry.GetTicket() != nil; hasTicket != (oldest == release.V09) {
				t.Errorf("release %v: the request has a ticket: %v", oldest, hasTicket)
			}
			mustMutate(t, owners[4], Op{Verb: VerbRemove})
			owners[0].setFault(nodeFault{})
			if _, err := owners[0].ServeForward(w.t.Context(), late); err == nil {
				t.Errorf("release %v: the first attempt was applied after its refusal", oldest)
			}
		})
	}
}

// A busy key is never idle for garbage collection, so its writes must discard the replies of a sender that has stopped.
func TestWriteDiscardsExpiredReplies(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		w.procedure = func(ctx context.Context, tx *Txn, body []byte) ([]byte, error) {
			tx.Replies = [][]byte{body}
			return body, tx.Mutate(ctx, []Op{set(Item{}, "v")}, ReadSet{})
		}
		owners := w.owners(cart)
		if _, err := owners[1].Coordinator.Run(w.t.Context(), Procedure{Key: cart, Body: []byte("job"), ID: w.writeID()}); err != nil {
			t.Fatal(err)
		}
		for _, isKept := range []bool{true, false} {
			w.sleep(message.WriteIDMemory/2 + time.Second)
			mustMutate(t, owners[2], set(Item{}, "next"))
			if r := owners[0].record(cart); r.HasDataInReplies() != isKept {
				t.Errorf("the record has the replies %q, and should have the job: %v", r.Home.Answers, isKept)
			}
		}
	})
}
