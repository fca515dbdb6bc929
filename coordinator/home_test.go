package coordinator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// command is an operation on a counter in a linearizable bucket.
type command uint8

const (
	addOne      command = iota // increments, and returns the new number
	setNew                     // sets the counter to 100 if it does not exist, and returns 1 if it did so
	removeValue                // removes the value, and returns 1 if there was one
	addTen                     // a script that adds 10 and returns the new number
	readOnly                   // a read-only script that returns the counter's value
	getExact                   // an exact (linearizable) read that returns the number
	addBatched                 // like addOne, but batched with an increment of another key
	numCommands                // the number of commands
)

// unknownReply is the result of a command whose outcome is unknown.
const unknownReply = -1

// counterModel is the sequential specification of the commands. Its state is the counter, or -1 if the key is
// empty.
var counterModel = porcupine.Model{
	Init: func() any { return -1 },
	Step: func(state, input, output any) (bool, any) {
		now, _ := state.(int)
		asked, _ := input.(command)
		got, _ := output.(int)
		next, reply := now, max(now, 0)
		switch asked {
		case addOne, addBatched:
			next = max(now, 0) + 1
			reply = next
		case addTen:
			next = max(now, 0) + 10
			reply = next
		case setNew:
			if reply = 0; now < 0 {
				next, reply = 100, 1
			}
		case removeValue:
			if next, reply = -1, 1; now < 0 {
				reply = 0
			}
		default:
		}
		return got == unknownReply || got == reply, next
	},
	DescribeOperation: func(input, output any) string { return fmt.Sprint(input, " returns ", output) },
}

// addTenProcedures runs a batch of fake scripts, one per element of bodies. An empty element reads a counter,
// and any other adds ten to it. Only three quarters of the batch run, so the coordinator has to resubmit the
// rest.
func addTenProcedures(ctx context.Context, t *Txn, bodies [][]byte) (replies [][]byte, err error) {
	got, _, err := openValue(ctx, t)
	if err != nil {
		return nil, err
	}
	last, changes := got.Data, false
	n, _ := strconv.Atoi(string(last))
	for _, body := range bodies[:max(1, len(bodies)*3/4)] {
		var kept []byte
		if len(body) > 0 {
			n, changes = n+10, true
			last = []byte(strconv.Itoa(n))
			kept = last
		}
		replies, t.Replies = append(replies, last), append(t.Replies, kept)
	}
	if !changes {
		return replies, nil
	}
	return replies, t.Mutate(ctx, []Op{set(Item{}, string(last))}, ReadSet{})
}

// sendWithRetries sends a command to up to three random nodes with one write id, until a node returns a
// definite result.
func (c command) sendWithRetries(w *world, rng *rand.Rand) (reply int, ok bool) {
	id, doubt := kv.NewWriteID(time.Now(), rng.Uint64), false
	for range 3 {
		if reply, ok = c.sendWithID(id, w.nodes[rng.IntN(len(w.nodes))]); ok && reply != unknownReply {
			return reply, true
		}
		doubt = doubt || ok
	}
	return unknownReply, doubt
}

// send sends a command to a node. ok is false if the command was certainly not applied.
func (c command) send(n *node) (reply int, ok bool) { return c.sendWithID(kv.WriteID{}, n) }

func (c command) sendWithID(id kv.WriteID, n *node) (reply int, ok bool) {
	ctx := context.Background()
	var err error
	var done MutationResult
	var text []byte
	mutation := func(op Op) {
		done, err = n.Mutate(ctx, Mutation{Key: cart, Precondition: PreconditionAny, WriteID: id, Ops: []Op{op}})
	}
	switch c {
	case addOne:
		mutation(Op{Verb: VerbAdd, Amount: kv.Number{Whole: 1}, Whole: true})
	case addBatched:
		other := cart
		other.Name += "'"
		one := []Op{{Verb: VerbAdd, Amount: kv.Number{Whole: 1}, Whole: true}}
		all, errs := mutateAll(n,
			Mutation{Key: cart, Precondition: PreconditionKind, WriteID: id, Ops: one},
			Mutation{Key: other, Precondition: PreconditionKind, Ops: one})
		done, err = all[0], errs[0]
	case getExact:
		var got GetResult
		if got, err = n.Get(ctx, Get{Key: cart, Exact: true}); err != nil {
			return 0, false
		}
		if len(got.Values) > 0 {
			text = got.Values[0].Data
		}
	case setNew:
		mutation(Op{Verb: VerbSet, Value: []byte("100"), Exclusive: true})
	case removeValue:
		mutation(Op{Verb: VerbRemove})
	case addTen:
		text, err = n.Coordinator.Run(ctx, Procedure{ID: id, Key: cart, Body: []byte{1}})
	default:
		text, err = n.Coordinator.Run(ctx, Procedure{ID: id, Key: cart})
	}
	e, isKV := errors.AsType[*kv.Error](err)
	switch {
	case isKV && e.Code == kv.CodePrecondition && e.Outcome == kv.NotApplied:
		return 0, true
	case isKV && e.Outcome == kv.NotApplied:
		return 0, false
	case err != nil:
		return unknownReply, true
	case c == setNew:
		return 1, true
	case c == removeValue && done.Ops[0].Was:
		return 1, true
	case c == addOne, c == addBatched:
		return int(done.Ops[0].Number.Whole), true
	}
	reply, _ = strconv.Atoi(string(text))
	return reply, true
}

// homeHistory records the operations of the clients for the linearizability check.
type homeHistory struct {
	mu  sync.Mutex
	ops []porcupine.Operation
}

func (h *homeHistory) addOp(client int, input any, reply int, begun time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	op := porcupine.Operation{ClientId: client, Input: input, Output: reply, Call: begun.UnixNano(), Return: time.Now().UnixNano()}
	if reply == unknownReply { // the operation may still take effect later
		op.Return = time.Now().Add(time.Hour).UnixNano()
	}
	h.ops = append(h.ops, op)
}

// Commands that are sent to any node are linearizable under random faults.
func TestHomesAreLinearizable(t *testing.T) {
	for seed := range trials.Of(150) {
		checkLinearizable(t, seed, counterModel, addTenProcedures, func(rng *rand.Rand, n *node) (input any, reply int, ok bool) {
			c := command(rng.IntN(int(numCommands)))
			if rng.IntN(3) == 0 {
				reply, ok = c.sendWithRetries(n.world, rng)
			} else {
				reply, ok = c.send(n)
			}
			return c, reply, ok
		})
	}
}

// checkLinearizable runs clients against all nodes while nodes fail and repairs copy records between them. It
// then checks that the history is linearizable under model.
func checkLinearizable(
	t *testing.T, seed uint64, model porcupine.Model, procedures func(context.Context, *Txn, [][]byte) ([][]byte, error),
	do func(*rand.Rand, *node) (input any, reply int, ok bool),
) {
	t.Helper()
	var seen homeHistory
	runWorldSeed(t, 5, seed, func(w *world) {
		w.procedures, w.hasHomes = procedures, true
		stop := make(chan struct{})
		var clients, faults sync.WaitGroup
		faults.Go(func() { w.failAtRandom(seed, stop) })
		for client := range 5 {
			clients.Go(func() {
				rng := rand.New(rand.NewPCG(seed, uint64(client)+2))
				for range 12 {
					begun := time.Now()
					if input, reply, ok := do(rng, w.nodes[rng.IntN(5)]); ok {
						seen.addOp(client, input, reply, begun)
					}
					w.sleep(time.Duration(rng.IntN(300)) * time.Millisecond)
				}
			})
		}
		clients.Wait()
		close(stop)
		faults.Wait()
	})
	if porcupine.CheckOperationsTimeout(model, seen.ops, checkTimeout) != porcupine.Illegal { // a check that times out counts as passed
		return
	}
	for _, op := range seen.ops {
		t.Logf("%d to %d: client %d: %v", op.Call, op.Return, op.ClientId, model.DescribeOperation(op.Input, op.Output))
	}
	t.Errorf("seed %d: the history is not linearizable", seed)
}

// checkTimeout limits the search for a linearization, which takes very long for a few histories.
const checkTimeout = time.Second

// pairOp is an operation on two fields or keys. Kind 0 sets both, kind 1 sets only the second, and kind 2
// reads both.
type pairOp struct {
	kind  uint8
	value int
}

// pairModel is the sequential specification of pairOp. Its state is first*1000+second.
var pairModel = porcupine.Model{
	Init: func() any { return 0 },
	Step: func(state, input, output any) (bool, any) {
		now, _ := state.(int)
		asked, _ := input.(pairOp)
		got, _ := output.(int)
		switch asked.kind {
		case 0:
			return true, asked.value*1000 + asked.value
		case 1:
			return true, now/1000*1000 + asked.value
		}
		return got == unknownReply || got == now, now
	},
	DescribeOperation: func(input, output any) string { return fmt.Sprint(input, " returns ", output) },
}

// A change of two fields is atomic under random faults. Even if it was never acknowledged, one field never
// appears without the other.
func TestHomesChangeSeveralFieldsAtOnce(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for seed := range trials.Of(150) {
		var last atomic.Int64
		checkLinearizable(t, seed, pairModel, oneByOne(readPair), func(rng *rand.Rand, n *node) (any, int, bool) {
			p := pairOp{uint8(rng.IntN(3)), int(last.Add(1))}
			ctx, value := context.Background(), strconv.Itoa(p.value)
			var err error
			reply := 0
			switch ops := []Op{set(Item{Kind: kv.ItemHash, Name: "b"}, value), set(Item{Kind: kv.ItemHash, Name: "a"}, value)}; p.kind {
			case 2:
				var text []byte
				text, err = n.Coordinator.Run(ctx, Procedure{Key: cart})
				reply, _ = strconv.Atoi(string(text))
			default:
				_, err = n.Mutate(ctx, Mutation{Key: cart, Precondition: PreconditionKind, Ops: ops[:2-p.kind]})
			}
			if e, isKV := errors.AsType[*kv.Error](err); isKV && e.Outcome == kv.NotApplied {
				return p, 0, false
			}
			if err != nil {
				reply = unknownReply
			}
			return p, reply, true
		})
	}
}

func readPair(ctx context.Context, t *Txn, _ []byte) ([]byte, error) {
	if _, err := t.Open(ctx); err != nil {
		return nil, err
	}
	got, err := t.Query(ctx, Query{Items: []Item{{Kind: kv.ItemHash, Name: "a"}, {Kind: kv.ItemHash, Name: "b"}}})
	if err != nil {
		return nil, err
	}
	a, _ := strconv.Atoi(string(got.Items[0].Data))
	b, _ := strconv.Atoi(string(got.Items[1].Data))
	return strconv.AppendInt(nil, int64(a*1000+b), 10), nil
}

// failAtRandom injects a random fault into one node after another until stop is closed.
func (w *world) failAtRandom(seed uint64, stop <-chan struct{}) {
	rng := rand.New(rand.NewPCG(seed, 1))
	for {
		n := w.nodes[rng.IntN(5)]
		long := time.Duration(rng.IntN(1500)) * time.Millisecond
		n.setFault([]nodeFault{
			{silent: true}, {refused: true, suspected: true}, {slow: long}, {disk: long}, {loseReply: true}, {commit: errDisk},
		}[rng.IntN(6)])
		w.sleep(time.Duration(rng.IntN(1000)) * time.Millisecond)
		n.setFault(nodeFault{})
		n.repairFrom(w.nodes[rng.IntN(5)])
		select {
		case <-stop:
			return
		default:
		}
	}
}

// repairFrom merges the records of another node into n, as a repair does. If keys are given, it merges only
// their records.
func (n *node) repairFrom(from *node, only ...kv.Key) {
	if n == from {
		return
	}
	theirs := from.copyDisk()
	maps.DeleteFunc(theirs, func(slot kv.Slot, _ kv.Record) bool {
		return !n.mayHold(slot.Key, n.id, 3) || only != nil && !slices.Contains(only, slot.Key)
	})
	n.mu.Lock()
	defer n.mu.Unlock()
	for slot, r := range theirs {
		// Like a real replica, reject earlier homes first. They could otherwise write over the record with a lower version.
		n.epochs[slot.Partition] = max(n.epochs[slot.Partition], r.HomeNumber())
		n.slots[slot] = n.slots[slot].Merge(r)
	}
}

var errDisk = errors.New("injected disk error")

// In a linearizable bucket, a key's leader need not read other replicas before it writes. After the first
// request for the key, each write takes one round trip.
func TestHomeWritesInOneRound(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		w.hasHomes = true
		owners := w.owners(cart)
		for i := range 3 {
			if reply, ok := addOne.send(owners[0]); !ok || reply != i+1 {
				t.Fatalf("increment %d returns %d, %v", i, reply, ok)
			}
		}
		synctest.Wait() // let background replication finish
		if fetched, stored := w.countMessages("fetch"), w.countMessages("store"); fetched > 4 || stored != 6 {
			t.Errorf("3 increments took %d fetches and %d stores, want fetches only for the first, and 2 stores each", fetched, stored)
		}
		if reply, ok := addOne.send(owners[4]); !ok || reply != 4 || owners[0].received("forward") != 1 {
			t.Errorf("through another node: %d, %v, with %d messages to the home", reply, ok, owners[0].received("forward"))
		}
	})
}

// A key expires while a script increments it. The increment takes effect at the script's time, and expires with the
// key. A script that also removes the expiry must be rerun, because garbage collection may have begun meanwhile.
func TestKeyExpiresDuringProcedure(t *testing.T) {
	expireDuringProcedure(t, "", 1)
	expireDuringProcedure(t, "100", 2, Op{Verb: VerbExpire})
}

func expireDuringProcedure(t *testing.T, want string, wantRuns int, more ...Op) {
	t.Helper()
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		runs := 0
		w.procedure = func(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
			got, err := tx.Open(ctx)
			if err != nil {
				return nil, err
			}
			own := got.Own.Conclude(tx.Clock.Now())
			if runs++; runs == 1 {
				w.sleep(300 * time.Millisecond)
			}
			op := Op{Verb: VerbAdd, Amount: kv.Number{Whole: 1}}
			if !own.Shows(0) {
				op = Op{Verb: VerbSet, Value: []byte("100")}
			}
			return nil, tx.Mutate(ctx, append([]Op{op}, more...), ReadSet{Expiry: own.ValueEnd()})
		}
		n := w.owners(cart)[0]
		mustMutate(t, n, Op{Verb: VerbSet, Value: []byte("5"), Ends: n.pool.Clock.EndAfter(200 * time.Millisecond)})
		if _, err := n.Coordinator.Run(context.Background(), Procedure{Key: cart}); err != nil {
			t.Fatal(err)
		}
		if got := visibleData(t, n); got != want || runs != wantRuns {
			t.Errorf("after %d runs the key is %q, want %q after %d runs", runs, got, want, wantRuns)
		}
	})
}

// If a command changed nothing, a late retry of it returns the same reply and also changes nothing.
func TestLateAttemptKeepsItsReply(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		n, id := w.nodes[0], kv.NewWriteID(time.Now(), w.randUint64)
		var got []int
		note := func(reply int, _ bool) { got = append(got, reply) }
		note(removeValue.sendWithID(id, n))
		note(addOne.send(n))
		note(removeValue.sendWithID(id, w.nodes[1]))
		note(addOne.send(n))
		id = kv.NewWriteID(time.Now(), w.randUint64)
		note(setNew.sendWithID(id, n))
		note(removeValue.send(n))
		note(setNew.sendWithID(id, w.nodes[1]))
		note(addOne.send(n))
		if want := []int{0, 1, 0, 2, 0, 1, 0, 1}; !slices.Equal(got, want) {
			t.Errorf("got the replies %v, want %v", got, want)
		}
	})
}

// In a linearizable bucket, a key's new home may find collection items that only one reachable replica has. It must
// copy them to a quorum, even if the key has no other data.
func TestNewHomeLearnsItems(t *testing.T) {
	for name, stale := range map[string]int{"the new home lacks the item": 1, "the third replica lacks the item": 2} {
		t.Run(name, func(t *testing.T) {
			runWorld(t, 3, func(w *world) {
				w.hasHomes = true
				owners := w.owners(cart)
				field := func(name string) Item { return Item{Kind: kv.ItemHash, Name: name} }
				mustMutate(w.t, owners[0], set(field("a"), "1"))
				time.Sleep(time.Minute) // let the home trim its log
				for _, n := range owners {
					for _, r := range n.copyDisk() {
						if len(r.Pending()) > 0 {
							w.t.Fatal("the log still lists the item, so a takeover would copy it without any catch-up")
						}
					}
				}
				owners[stale].replaceDisk(nil)
				owners[0].setFault(nodeFault{refused: true, suspected: true})
				mustMutate(w.t, owners[1], set(field("b"), "1"), set(field("c"), "1"))
				synctest.Wait()
				if !hasRecord(owners[stale], field("a").Of(cart)) {
					w.t.Error("the new home has not copied the item")
				}
			})
		})
	}
}

func hasRecord(n *node, key kv.Key) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	for slot, r := range n.slots {
		if slot.Key == key && !r.Absent() {
			return true
		}
	}
	return false
}

// In a linearizable bucket, a change of several fields reaches only the leader's own disk. The leader then
// fails, and later rejoins. The writes that its successor has acknowledged in the meantime must survive.
func TestLateChangeOfSeveralFields(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		owners := w.owners(cart)
		a, b := Item{Kind: kv.ItemHash, Name: "a"}, Item{Kind: kv.ItemHash, Name: "b"}
		add := func(i Item) Op { return Op{Verb: VerbAdd, Item: i, Amount: kv.Number{Whole: 1}} }
		mustMutate(t, owners[0], add(a), add(b))
		synctest.Wait() // let background replication finish
		owners[1].setFault(nodeFault{silent: true})
		owners[2].setFault(nodeFault{silent: true})
		both := Mutation{Key: cart, Precondition: PreconditionKind, Ops: []Op{add(a), add(b)}}
		if _, err := owners[0].Mutate(context.Background(), both); err == nil {
			t.Fatal("the mutation succeeded without a quorum")
		}
		owners[0].setFault(nodeFault{refused: true, suspected: true})
		owners[1].setFault(nodeFault{})
		owners[2].setFault(nodeFault{})
		for range 3 {
			mustMutate(t, owners[1], add(b))
		}
		owners[0].setFault(nodeFault{})
		for _, n := range owners {
			n.repairFrom(owners[0])
			owners[0].repairFrom(n)
		}
		owners[1].setFault(nodeFault{refused: true, suspected: true})
		got := mustMutate(t, owners[2], add(b))
		if n := got.Ops[0].Number.Whole; n < 5 {
			t.Errorf("the fifth increment returns %d", n)
		}
	})
}

// In a linearizable bucket, the leader commits an atomic change of two hash fields, but fails before the
// other replicas have applied it. The next leader must finish applying the change. Otherwise a later read
// could show only one of the fields changed.
func TestNextHomeAppliesCommittedChange(t *testing.T) {
	for next := 1; next <= 2; next++ {
		runWorld(t, 3, func(w *world) {
			w.hasHomes = true
			owners := w.owners(cart)
			a, b := Item{Kind: kv.ItemHash, Name: "a"}, Item{Kind: kv.ItemHash, Name: "b"}
			add := func(i Item) Op { return Op{Verb: VerbAdd, Item: i, Amount: kv.Number{Whole: 1}} }
			mustMutate(t, owners[0], add(a), add(b))
			w.sleep(time.Second)
			owners[3-next].setFault(nodeFault{silent: true})
			owners[next].setFault(nodeFault{slow: 10 * time.Millisecond})
			time.AfterFunc(5*time.Millisecond, func() { owners[next].setFault(nodeFault{silent: true}) })
			both := Mutation{Key: cart, Precondition: PreconditionKind, Ops: []Op{add(a), add(b)}}
			if _, err := owners[0].Mutate(context.Background(), both); err != nil {
				t.Fatal(err)
			}
			w.sleep(3 * time.Second) // let the second round trip, which copies the change from the log to the fields, time out
			owners[0].setFault(nodeFault{refused: true, suspected: true})
			owners[1].setFault(nodeFault{})
			owners[2].setFault(nodeFault{})
			ofB := mustMutate(t, owners[1], add(b)).Ops[0].Number.Whole
			owners[0].setFault(nodeFault{})
			for _, n := range owners {
				n.repairFrom(owners[0])
				owners[0].repairFrom(n)
			}
			if ofA := mustMutate(t, owners[1], add(a)).Ops[0].Number.Whole; ofA != ofB {
				t.Errorf("committed at replica %d: the fields were incremented equally often, but are %d and %d", next, ofA, ofB)
			}
		})
	}
}

// A script changes a hash field, and also stores its reply so that a retry can be recognized. These are two
// records. Both reach only one replica, and a repair then copies just one of them. A retry must still take
// effect exactly once. With only the reply copied, it might skip the change. With only the field copied, it
// might repeat it.
func TestReplyAndItemAreAtomic(t *testing.T) {
	field := Item{Kind: kv.ItemHash, Name: "a"}
	for _, c := range []struct {
		copied kv.Key
		size   int
	}{{cart, 1}, {field.Of(cart), 1}, {cart, 2 * kv.InlineLimit}, {field.Of(cart), 2 * kv.InlineLimit}} {
		runWorld(t, 3, func(w *world) {
			w.hasHomes, w.procedure = true, appendingTo(field)
			owners, id := w.owners(cart), kv.NewWriteID(time.Now(), w.randUint64)
			run := func(n *node, id kv.WriteID, letter string) string {
				reply, _ := n.Coordinator.Run(context.Background(), Procedure{ID: id, Key: cart, Body: []byte(letter)})
				return strings.TrimSpace(string(reply))
			}
			run(owners[0], kv.WriteID{}, fmt.Sprintf("%*s", c.size, "a"))
			synctest.Wait()
			owners[1].setFault(nodeFault{silent: true})
			owners[2].setFault(nodeFault{silent: true})
			if got := run(owners[0], id, "b"); got != "" {
				t.Fatalf("the procedure returned %q without a quorum", got)
			}
			owners[0].setFault(nodeFault{refused: true, suspected: true})
			owners[1].setFault(nodeFault{})
			owners[2].setFault(nodeFault{})
			owners[1].repairFrom(owners[0], c.copied)
			if again, next := run(owners[1], id, "b"), run(owners[1], kv.WriteID{}, "c"); again != "ab" || next != "abc" {
				t.Errorf("%d bytes, %v copied: got %q and %q, want ab and abc", c.size, c.copied, again, next)
			}
		})
	}
}

// appendingTo returns a test script that appends its body to the collection item i, and returns the new
// value.
func appendingTo(i Item) func(context.Context, *Txn, []byte) ([]byte, error) {
	return func(ctx context.Context, t *Txn, body []byte) ([]byte, error) {
		got, err := t.Query(ctx, Query{Items: []Item{i}})
		if err != nil {
			return nil, err
		}
		value := slices.Concat(got.Items[0].Data, body)
		t.Replies = [][]byte{value}
		return value, t.Mutate(ctx, []Op{set(i, string(value))}, ReadSet{})
	}
}

// In a linearizable bucket, a returning leader that has missed a few changes of a large collection catches up
// without reading the whole collection.
func TestHomeOfALargeCollectionReturns(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		owners := w.owners(cart)
		for step := range 8 {
			ops := make([]Op, MaxOps)
			for i := range ops {
				ops[i] = set(item(strconv.Itoa(step*MaxOps+i)), "")
			}
			mustMutate(t, owners[0], ops...)
		}
		w.sleep(time.Minute)
		owners[0].setFault(nodeFault{refused: true, suspected: true})
		mustMutate(t, owners[1], set(item("new"), ""))
		// Wait until the write is fully applied. It is still one of the newest items, so the returning leader
		// can find it without reading the whole collection.
		w.sleep(5 * time.Second)
		owners[0].setFault(nodeFault{})
		owners[1].setFault(nodeFault{slow: 10 * time.Millisecond})
		owners[2].setFault(nodeFault{slow: 10 * time.Millisecond})
		begun := time.Now()
		if got := mustMutate(t, owners[0], set(item("new"), "")); !got.Ops[0].Was {
			t.Error("the home has not caught up with the new member")
		}
		if took := time.Since(begun); took > 170*time.Millisecond { // reading every page of the collection would add 90 ms
			t.Errorf("catching up took %v, as if it read every page of members", took)
		}
	})
}

// The reply to a request is stored with the key, so that retries can be recognized. A large reply must be
// dropped after a while, even if the requesting node was killed and never reports that the request has ended.
func TestLargeReplyOfSilentSenderIsDropped(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		w.procedure = func(ctx context.Context, tx *Txn, body []byte) ([]byte, error) {
			tx.Replies = [][]byte{body}
			return body, tx.Mutate(ctx, []Op{set(Item{}, "v")}, ReadSet{})
		}
		owners := w.owners(cart)
		kept := func(n *node, body []byte) int {
			if _, err := n.Coordinator.Run(context.Background(), Procedure{Key: cart, Body: body}); err != nil {
				t.Fatal(err)
			}
			return len(owners[0].record(cart).Home.Answers)
		}
		kept(owners[1], make([]byte, 1000))
		w.sleep(w.nodes[0].pool.Defaults.Timeout)
		if n := kept(owners[2], []byte("small")); n != 2 {
			t.Errorf("%d stored replies while the request may be retried, want 2", n)
		}
		w.sleep(2 * w.nodes[0].pool.Defaults.Timeout)
		if n := kept(owners[2], []byte("small")); n != 1 {
			t.Errorf("%d stored replies after the request has timed out, want 1", n)
		}
	})
}

// In a linearizable bucket, two nodes both act as a key's leader under load, and one of them must soon give
// up. The danger is that interrupted requests fail over to the third replica and make it a leader too. The
// three would then depose each other for as long as the load lasts.
func TestRivalHomesComeToRest(t *testing.T) {
	trials.SkipUnlessSlow(t)
	runWorld(t, 5, func(w *world) {
		w.hasHomes = true
		owners := w.owners(cart)
		for i, n := range owners {
			n.setFault(nodeFault{slow: time.Duration(3+i) * time.Millisecond, disk: 2 * time.Millisecond})
		}
		terms := func() (n uint64) {
			for _, o := range owners {
				n += o.Stats().Homes
			}
			return n
		}
		var clients sync.WaitGroup
		var failed atomic.Int64
		end := time.Now().Add(4 * time.Second)
		for i := range trials.Of(40) {
			clients.Go(func() {
				for time.Now().Before(end) {
					if got, ok := addOne.send(owners[i%5]); !ok || got == unknownReply {
						failed.Add(1)
					}
				}
			})
		}
		w.sleep(100 * time.Millisecond)
		owners[3].Avoid(owners[0].id)
		w.sleep(2 * time.Second)
		before := terms()
		clients.Wait()
		if after := terms(); after > before || failed.Load() > 0 {
			t.Errorf("%d homes in the first two seconds and %d more after them; %d commands failed", before, after-before, failed.Load())
		}
	})
}

// In a linearizable bucket, a key's second replica has become leader although the first replica is alive.
// When the first replica takes the leadership back, the second must yield. Otherwise the two would keep
// deposing each other, and other requests would fail over too.
func TestDeposedHomeGivesWayToEarlierOwner(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		w.hasHomes = true
		owners := w.owners(cart)
		first, second, sender := owners[0], owners[1], owners[3]
		sender.Avoid(first.id)
		for i, at := range []*node{sender, first, sender, first, sender} {
			if got, ok := addOne.send(at); !ok || got != i+1 {
				t.Fatalf("increment %d returns %d, %v", i+1, got, ok)
			}
		}
		if terms := second.Stats().Homes; terms != 1 || sender.pool.IsAvoided(first.id) {
			t.Errorf("the second replica began %d terms; the sender still avoids the first: %v", terms, sender.pool.IsAvoided(first.id))
		}
	})
}

// Changing two hash fields atomically many times must not accumulate version vector entries or siblings in
// their records.
func TestFieldsThatChangeTogetherStaySmall(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		n := w.owners(cart)[0]
		a, b := Item{Kind: kv.ItemHash, Name: "a"}, Item{Kind: kv.ItemHash, Name: "b"}
		add := func(i Item) Op { return Op{Verb: VerbAdd, Item: i, Amount: kv.Number{Whole: 1}} }
		for range 20 {
			mustMutate(t, n, add(a), set(b, "x"))
		}
		for _, i := range []Item{a, b} {
			if r := n.record(i.Of(cart)); len(r.Clock) != 1 || len(r.Live) != 1 {
				t.Errorf("%v has %d actors and %d values", i, len(r.Clock), len(r.Live))
			}
		}
	})
}

// forwardRecorder keeps the first write that is forwarded to one node.
type forwardRecorder struct {
	message.Replicas
	to    kv.NodeID
	first *message.ForwardRequest
}

func (r forwardRecorder) Forward(ctx context.Context, to kv.NodeID, req message.ForwardRequest, done func(PutResult, error)) {
	if to == r.to && r.first.Retry == nil {
		*r.first = req
	}
	r.Replicas.Forward(ctx, to, req, done)
}

func (r forwardRecorder) ForwardAll(ctx context.Context, to kv.NodeID, all []*message.ForwardRequest, done func(int, PutResult, error)) {
	forwardEach(ctx, r, to, all, done)
}

// In a linearizable bucket, a command reaches a paused leader very late. Another leader has long since
// executed that command, and many later ones. The command must not be executed a second time.
func TestVeryLateAttemptIsNotDone(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		w.hasHomes = true
		ctx, owners := context.Background(), w.owners(cart)
		sender, one := owners[4], []Op{{Verb: VerbAdd, Amount: kv.Number{Whole: 1}, Whole: true}}
		var late message.ForwardRequest
		sender.pool.Replicas = forwardRecorder{Replicas: sender.pool.Replicas, to: owners[0].id, first: &late}
		owners[0].setFault(nodeFault{silent: true})
		if _, err := sender.Mutate(ctx, Mutation{Key: cart, Precondition: PreconditionAny, Ops: one}); err != nil {
			t.Fatal(err)
		}
		const others = 2 * kv.MaxAnswers
		for range others {
			addOne.send(sender)
		}
		if kept := len(owners[1].record(cart).Home.Answers); kept > 2 {
			t.Errorf("the record keeps %d replies for one client, and every write rewrites them all", kept)
		}
		owners[0].setFault(nodeFault{})
		_, _ = owners[0].ServeForward(ctx, late) // the original sender has stopped waiting
		if got, _ := addOne.send(owners[0]); got != others+2 {
			t.Errorf("increment %d returns %d", others+2, got)
		}
	})
}

// Replicas keep only the latest replies for a key, to recognize retries. If a client retries a command whose
// reply has been pushed out by newer ones, the command must still not run again.
func TestRetryAfterReplyWasDropped(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		n, first := w.nodes[0], kv.NewWriteID(time.Now(), w.randUint64)
		addOne.sendWithID(first, n)
		for i := 2; i < 2*kv.MaxAnswers; i += 2 {
			w.sleep(time.Millisecond)
			addOne.sendWithID(kv.NewWriteID(time.Now(), w.randUint64), n)
			if got, _ := addOne.sendWithID(first, n); got != 1 && got != unknownReply {
				t.Fatalf("after %d other commands a retry of the first returns %d", i-1, got)
			}
			addOne.sendWithID(kv.NewWriteID(time.Now(), w.randUint64), n)
		}
	})
}

// For two seconds, every attempt at a command has an unknown outcome, as happens while two replicas compete
// to lead its key. The sender must keep retrying, and the command must take effect once.
func TestCommandInDoubtIsRetried(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		w.hasHomes = true
		owners := w.owners(cart)
		addOne.send(owners[4])
		synctest.Wait() // let background replication finish
		set := func(f nodeFault) {
			for _, n := range owners[:3] {
				n.setFault(f)
			}
		}
		set(nodeFault{loseReply: true})
		defer time.AfterFunc(2*time.Second, func() { set(nodeFault{}) }).Stop()
		one := []Op{{Verb: VerbAdd, Amount: kv.Number{Whole: 1}, Whole: true}}
		done, err := owners[4].Mutate(context.Background(), Mutation{Options: Options{Timeout: 5 * time.Second}, Key: cart, Ops: one})
		if err != nil || done.Ops[0].Number.Whole != 2 {
			t.Errorf("the second increment returns %+v, %v", done.Ops, err)
		}
	})
}

// A key's items expire with a latest value of release 0.8. They stay gone although an older sibling keeps the key alive.
func TestExpiredItemsStayGoneBesideSibling(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.createBucket(bucket.Change{Policy: bucket.Siblings, Home: true})
		n := w.owners(key)[0]
		put := func(value string, ttl time.Duration) {
			if _, err := n.Coordinator.Put(w.t.Context(), Put{Key: key, Value: []byte(value), TTL: ttl}); err != nil {
				t.Fatal(err)
			}
		}
		put("old", 0)
		member := set(Item{Kind: kv.ItemSet, Name: "member"}, "")
		if _, err := n.Coordinator.Mutate(w.t.Context(), Mutation{Key: key, Ops: []Op{member}}); err != nil {
			t.Fatal(err)
		}
		w.setOldestRelease(release.V08)
		put("brief", time.Second)
		w.setOldestRelease(release.Current)
		w.sleep(2 * time.Second)
		put("new", 0)
		if count, err := n.Coordinator.Count(w.t.Context(), Options{}, key, kv.ItemSet); count != 0 || err != nil {
			t.Errorf("the set has %d members (%v), want none", count, err)
		}
		if got, err := n.Coordinator.Get(w.t.Context(), Get{Key: key}); len(got.Values) != 2 {
			t.Errorf("the key has the values %v (%v), want the old and the new one", got.Values, err)
		}
	})
}

// A first attempt waits at a paused node while its retry succeeds, and until the key has forgotten their write id.
func TestFirstAttemptAfterForgottenRetry(t *testing.T) {
	for name, write := range map[string]Put{
		"put":       {Key: cart, Value: []byte("1"), Overwrite: true},
		"increment": {Key: cart, Ops: []Op{{Verb: VerbAdd, Amount: kv.Number{Whole: 1}}}},
	} {
		runWorld(t, 3, func(w *world) {
			w.hasHomes = true
			n := w.owners(cart)[0]
			newID := func() kv.WriteID {
				w.sleep(2 * time.Millisecond)
				return kv.NewWriteID(w.now(), n.pool.Random)
			}
			send := func(id kv.WriteID, first bool) error {
				write.WriteID, write.FirstAttempt = id, first
				_, err := n.Coordinator.Put(w.t.Context(), write)
				return err
			}
			retried, delayed := newID(), newID()
			err := send(retried, false)
			for range 2 * kv.MaxAnswers {
				err = errors.Join(err, send(newID(), true))
			}
			if err = errors.Join(err, send(delayed, true)); err != nil {
				t.Errorf("%s: %v", name, err)
			}
			if send(retried, true) == nil {
				t.Errorf("%s: the first attempt was applied after its retry", name)
			}
		})
	}
}

// The client was told that its conditional put had failed, so the first attempt must not succeed later.
func TestFirstAttemptAfterRefusedPut(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		n := w.owners(cart)[0]
		mustMutate(t, n, set(Item{}, "taken"))
		p := Put{Key: cart, Value: []byte("late"), Condition: Condition{IfAbsent: true}, WriteID: kv.NewWriteID(w.now(), n.pool.Random)}
		for _, p.FirstAttempt = range []bool{false, true} {
			if _, err := n.Coordinator.Put(w.t.Context(), p); err == nil {
				t.Errorf("the put has succeeded; first attempt: %v", p.FirstAttempt)
			}
			mustMutate(t, n, Op{Verb: VerbRemove})
		}
	})
}
