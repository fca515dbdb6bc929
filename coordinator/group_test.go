package coordinator

import (
	"context"
	"errors"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// left and right are two keys that can change together atomically. jobs is the key that represents their
// group.
var (
	left  = kv.Key{Bucket: "jobs~one", Name: "a"}
	right = kv.Key{Bucket: "jobs~one", Name: "b"}
	jobs  = kv.Key{Bucket: "jobs~one", Name: "~"}
)

// pairProcedure is a test script that returns the values of two keys as left*1000+right. If the body is not
// empty, it also sets both keys to the number in the body.
func pairProcedure(ctx context.Context, t *Txn, body []byte) ([]byte, error) {
	var values [2]int
	var changes []Change
	for i, key := range []kv.Key{left, right} {
		at, err := t.At(key)
		if err != nil {
			return nil, err
		}
		got, _, err := openValue(ctx, at)
		if err != nil {
			return nil, err
		}
		values[i], _ = strconv.Atoi(string(got.Data))
		changes = append(changes, Change{Key: key, Ops: []Op{set(Item{}, string(body))}})
	}
	reply := strconv.AppendInt(nil, int64(values[0]*1000+values[1]), 10)
	if len(body) == 0 {
		return reply, nil
	}
	t.Replies = [][]byte{reply}
	return reply, t.MutateAll(ctx, changes)
}

// Scripts that change two keys atomically stay linearizable when they are mixed with plain writes of one of
// the keys.
func TestGroupsChangeInOneStep(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for seed := range trials.Of(150) {
		var last atomic.Int64
		checkLinearizable(t, seed, pairModel, oneByOne(pairProcedure), func(rng *rand.Rand, n *node) (any, int, bool) {
			p := pairOp{uint8(rng.IntN(3)), int(last.Add(1))}
			var text []byte
			var err error
			reply := 0
			switch value := strconv.Itoa(p.value); p.kind {
			case 0:
				_, err = n.Coordinator.Run(context.Background(), Procedure{Key: jobs, Body: []byte(value)})
			case 1:
				_, err = n.Mutate(context.Background(), Mutation{Key: right, Precondition: PreconditionKind, Ops: []Op{set(Item{}, value)}})
			default:
				text, err = n.Coordinator.Run(context.Background(), Procedure{Key: jobs})
				reply, _ = strconv.Atoi(string(text))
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

// In a linearizable bucket, the leader stores an atomic change of two keys, and fails before replicating it.
// Another node takes over and writes. Then the old leader returns. No part of its uncommitted change may
// become visible, or override the newer writes.
func TestLateChangeOfGroup(t *testing.T) {
	for _, written := range []kv.Key{left, right} {
		runWorld(t, 3, func(w *world) {
			w.hasHomes, w.procedure = true, pairProcedure
			owners := w.owners(left)
			run := func(n *node, body string) string {
				reply, _ := n.Coordinator.Run(context.Background(), Procedure{Key: jobs, Body: []byte(body)})
				return string(reply)
			}
			run(owners[0], "1")
			synctest.Wait() // let background replication finish
			owners[1].setFault(nodeFault{silent: true})
			owners[2].setFault(nodeFault{silent: true})
			run(owners[0], "2") // this change reaches only the leader replica's own disk
			owners[0].setFault(nodeFault{refused: true, suspected: true})
			owners[1].setFault(nodeFault{})
			owners[2].setFault(nodeFault{})
			if _, err := owners[1].Mutate(context.Background(), Mutation{Key: written, Ops: []Op{set(Item{}, "3")}}); err != nil {
				t.Fatal(err)
			}
			before := run(owners[1], "")
			owners[0].setFault(nodeFault{})
			for _, n := range owners {
				n.repairFrom(owners[0])
				owners[0].repairFrom(n)
			}
			owners[1].setFault(nodeFault{refused: true, suspected: true})
			if after := run(owners[2], ""); after != before {
				t.Errorf("the procedure returned %s, but %s after a repair", before, after)
			}
		})
	}
}

// In a linearizable bucket, the leader dies while it changes several keys. After its restart, it must learn
// the changes that its successor has acknowledged in the meantime.
func TestHomeOfGroupComesBack(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes, w.procedure = true, pairProcedure
		owners := w.owners(left)
		run := func(n *node, body string) string {
			reply, err := n.Coordinator.Run(context.Background(), Procedure{Key: jobs, Body: []byte(body)})
			if err != nil {
				return err.Error()
			}
			return string(reply)
		}
		run(owners[0], "1")
		owners[1].setFault(nodeFault{silent: true})
		owners[2].setFault(nodeFault{silent: true})
		run(owners[0], "2")
		owners[0].setFault(nodeFault{refused: true, suspected: true})
		owners[1].setFault(nodeFault{})
		owners[2].setFault(nodeFault{})
		run(owners[1], "3")
		run(owners[1], "4")
		owners[0].restart()
		owners[0].setFault(nodeFault{})
		if got := run(owners[0], ""); got != "4004" {
			t.Errorf("the former home returned %s, want 4004", got)
		}
	})
}

// In a linearizable bucket, a leader may be replaced without noticing. It must still give correct results to
// the clients that are connected to it.
func TestFormerHomeServesItsClients(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes, w.procedure = true, pairProcedure
		owners := w.owners(left)
		run := func(n *node, body string) string {
			reply, err := n.Coordinator.Run(context.Background(), Procedure{Key: jobs, Body: []byte(body)})
			if err != nil {
				return err.Error()
			}
			return string(reply)
		}
		run(owners[0], "1")
		owners[0].setFault(nodeFault{refused: true, suspected: true})
		run(owners[1], "2")
		owners[0].setFault(nodeFault{})
		if got := run(owners[0], "3"); got != "2002" {
			t.Errorf("the former home returned %s, want 2002", got)
		}
		if got := run(owners[2], ""); got != "3003" {
			t.Errorf("the next procedure returned %s, want 3003", got)
		}
	})
}

// In a linearizable bucket, a script must not return a stale value even in this race:
//
//  1. A new leader runs the script on its own, stale copy of a key.
//  2. A repair updates that copy.
//  3. The leader compares its copy with a quorum's, and finds no difference.
func TestRepairWhileProcedureRuns(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		owners := w.owners(left)
		w.procedure = func(ctx context.Context, tx *Txn, body []byte) ([]byte, error) {
			reply, err := pairProcedure(ctx, tx, body)
			owners[0].repairFrom(owners[1])
			return reply, err
		}
		owners[0].setFault(nodeFault{refused: true, suspected: true})
		if _, err := owners[1].Mutate(context.Background(), Mutation{Key: right, Ops: []Op{set(Item{}, "3")}}); err != nil {
			t.Fatal(err)
		}
		w.sleep(time.Minute) // wait until the write is trimmed from the replicated log, so that the new leader cannot find it there
		owners[0].setFault(nodeFault{})
		// Make the node the leader before the script starts. A node that becomes leader during a script runs
		// the script again, and the second run would hide the stale read that this test looks for.
		if _, err := owners[0].Get(context.Background(), Get{Key: jobs, Exact: true}); err != nil {
			t.Fatal(err)
		}
		if got, err := owners[0].Coordinator.Run(context.Background(), Procedure{Key: jobs}); string(got) != "3" {
			t.Errorf("the procedure returned %q, %v, want 3", got, err)
		}
	})
}
