package coordinator

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

func codeOf(err error) kv.Code {
	if e, ok := errors.AsType[*kv.Error](err); ok {
		return e.Code
	}
	return ""
}

// Removing the last item of a key clears its expiry. Removing any other item does not.
func TestRemovingLastItemClearsExpiry(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		mustMutate(t, w.nodes[0], set(item("milk"), ""), set(Item{Kind: kv.ItemHash, Name: "name"}, "Ann"))
		if _, err := w.nodes[1].Expire(context.Background(), Mutation{Key: cart}, time.Minute); err != nil {
			t.Fatal(err)
		}
		expiry := func() int64 {
			got, err := w.nodes[2].Query(context.Background(), Query{Key: cart})
			if err != nil {
				t.Fatal(err)
			}
			return got.Expiry
		}
		mustMutate(t, w.nodes[2], remove(item("milk")))
		if expiry() == 0 {
			t.Error("the expiry was cleared although an item is left")
		}
		mustMutate(t, w.nodes[0], remove(Item{Kind: kv.ItemHash, Name: "name"}))
		mustMutate(t, w.nodes[1], set(item("tea"), ""))
		if at := expiry(); at != 0 {
			t.Errorf("an item added to the emptied key inherited the expiry %d", at)
		}
		w.sleep(2 * time.Minute)
		if got := visibleData(t, w.nodes[0]); got != "tea" {
			t.Errorf("later the key shows %q", got)
		}
	})
}

func TestExpireNeedsData(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		_, err := w.nodes[0].Expire(context.Background(), Mutation{Key: cart}, time.Minute)
		if codeOf(err) != kv.CodeNotFound || len(w.nodes[0].slots) > 0 {
			t.Errorf("%v, and %d records were stored", err, len(w.nodes[0].slots))
		}
		_, err = w.nodes[0].Expire(context.Background(), Mutation{Key: cart}, time.Millisecond)
		if codeOf(err) != kv.CodeBadRequest {
			t.Errorf("too short: %v", err)
		}
		mustMutate(t, w.nodes[0], add(Item{}, 1))
		for _, after := range []time.Duration{time.Minute, 0} {
			expiry, err := w.nodes[1].Expire(context.Background(), Mutation{Key: cart}, after)
			got, lookErr := w.nodes[2].Query(context.Background(), Query{Key: cart})
			if err != nil || lookErr != nil || got.Expiry != expiry || (expiry == 0) != (after == 0) {
				t.Errorf("after %v: %d, shown %d, %v, %v", after, expiry, got.Expiry, err, lookErr)
			}
		}
	})
}

func TestClear(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		for i := range 3 {
			ops := make([]Op, 900)
			for j := range ops {
				ops[j] = set(item(fmt.Sprintf("%04d", 900*i+j)), "")
			}
			mustMutate(t, w.nodes[i], ops...)
		}
		mustMutate(t, w.nodes[0], add(Item{}, 7), set(Item{Kind: kv.ItemHash, Name: "name"}, "Ann"))
		removed, err := w.nodes[1].Clear(context.Background(), Mutation{Key: cart}, kv.ItemSet)
		w.sleep(time.Second)
		before := w.countMessages("fetch")
		if visibleData(t, w.nodes[0]); w.countMessages("fetch") > before+6 {
			t.Errorf("it takes %d messages to see that nothing is left", w.countMessages("fetch")-before)
		}
		if got := visibleData(t, w.nodes[2]); err != nil || removed != 2700 || got != "name=Ann 7" {
			t.Errorf("%d of the set removed, %v; the key still has %q", removed, err, got)
		}
		for _, want := range []int{2, 0} { // a second Clear removes nothing
			removed, err = w.nodes[2].Clear(context.Background(), Mutation{Key: cart}, kv.ItemSet, kv.ItemHash, kv.ItemZSet, 0)
			if got := visibleData(t, w.nodes[0]); err != nil || removed != want || got != "" {
				t.Errorf("%d removed, want %d, %v; the key still has %q", removed, want, err, got)
			}
		}
	})
}

// In a Clear with a write id, a later batch must not be mistaken for a retry of an earlier one.
func TestClearWithWriteIDRemovesAllBatches(t *testing.T) {
	const batches = 11
	for _, tt := range []struct{ homes, first bool }{{false, false}, {false, true}, {true, false}, {true, true}} {
		runWorld(t, 3, func(w *world) {
			if tt.homes {
				w.turnHomesOn()
			}
			for i := range batches {
				ops := make([]Op, clearBatchSize+1)
				for j := range ops {
					ops[j] = set(item(fmt.Sprintf("%d-%d", i, j)), "")
				}
				mustMutate(t, w.nodes[0], ops...)
			}
			w.sleep(time.Second)
			removed, err := w.nodes[1].Clear(context.Background(), Mutation{Key: cart, WriteID: w.writeID(), FirstAttempt: tt.first}, kv.ItemSet)
			if got := visibleData(t, w.nodes[2]); err != nil || removed != batches*(clearBatchSize+1) || got != "" {
				t.Errorf("%+v: %d removed, %v; the key still has %.40q", tt, removed, err, got)
			}
		})
	}
}

// A retried Clear in a linearizable bucket must remove what an interrupted attempt has left, and must spare what was
// added after a complete one.
func TestRetriedClearAtHome(t *testing.T) {
	for _, tt := range []struct {
		name        string
		interrupted string // the only item that the earlier attempt has tried to remove; empty if it was complete
		want        string
	}{
		{"a removed item is back", "egg", ""},
		{"a batch found nothing", "ham", ""},
		{"only the reply was lost", "", "egg tea"},
	} {
		runWorld(t, 3, func(w *world) {
			w.turnHomesOn()
			ctx, n, m := context.Background(), w.nodes[0], Mutation{Key: cart, WriteID: w.writeID(), FirstAttempt: tt.interrupted == ""}
			mustMutate(t, n, set(item("bun"), ""), set(item("egg"), ""))
			var err error
			if m.FirstAttempt {
				_, err = n.Clear(ctx, m, kv.ItemSet)
			} else {
				err = (&clearer{co: n.Coordinator, mutation: m}).applyRemovals(ctx, []Op{remove(item(tt.interrupted))})
			}
			mustMutate(t, n, set(item("egg"), ""), set(item("tea"), ""))
			m.FirstAttempt = false
			_, retryErr := w.nodes[1].Clear(ctx, m, kv.ItemSet)
			if got := visibleData(t, n); err != nil || retryErr != nil || got != tt.want {
				t.Errorf("%s: the set has %q, want %q (%v, %v)", tt.name, got, tt.want, err, retryErr)
			}
		})
	}
}

// A key stores a limited number of replies. Once it may have dropped that of a Clear, a retry must not remove newer
// items. Nor must its first attempt. A first attempt that is newer than all retries must still succeed, however old.
func TestClearAtHomeAfterManyWrites(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.turnHomesOn()
		ctx, n := context.Background(), w.nodes[0]
		retried := Mutation{Key: cart, WriteID: w.writeID()}
		w.sleep(time.Millisecond)
		unsent := Mutation{Key: cart, WriteID: w.writeID(), FirstAttempt: true}
		_, err := n.Clear(ctx, retried, kv.ItemSet)
		for i := 0; i < 10*kv.MaxAnswers && err == nil; i++ {
			w.sleep(time.Millisecond)
			_, err = n.Mutate(ctx, Mutation{Key: cart, WriteID: w.writeID(), FirstAttempt: true, Ops: []Op{set(Item{}, "v")}})
		}
		if err != nil {
			t.Error(err)
		}
		mustMutate(t, n, set(item("tea"), ""))
		for _, retried.FirstAttempt = range []bool{false, true} {
			_, err = n.Clear(ctx, retried, kv.ItemSet)
			if got := visibleData(t, n); err == nil || got != "tea v" {
				t.Errorf("another attempt returned %v, and left %q", err, got)
			}
		}
		_, err = n.Clear(ctx, unsent, kv.ItemSet)
		if got := visibleData(t, n); err != nil || got != "v" {
			t.Errorf("the first attempt returned %v, and left %q", err, got)
		}
	})
}

// A client whose clock is behind sends a removal whose write id looks older than the item. The removal takes
// effect whether or not the client marks it as a first attempt.
func TestRemovalsNeedNoClock(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		for _, first := range []bool{false, true} {
			mustMutate(t, w.nodes[0], set(item("milk"), ""))
			id := kv.NewWriteID(w.now().Add(-time.Minute), w.randUint64)
			_, err := w.nodes[1].Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{remove(item("milk"))}, WriteID: id, FirstAttempt: first})
			if got := visibleData(t, w.nodes[2]); err != nil || got != "" {
				t.Errorf("first %v: %v, the key still has %q", first, err, got)
			}
		}
	})
}

// An earlier request has left an item's tombstone on one replica only. A removal that finds that tombstone must
// bring it to a quorum before it succeeds.
func TestRemovalCompletesPartialRemoval(t *testing.T) {
	for _, wholeSet := range []bool{false, true} {
		for via := range 2 {
			runWorld(t, 3, func(w *world) {
				mustMutate(t, w.nodes[0], set(item("milk"), ""))
				w.sleep(time.Second)
				w.nodes[2].setFault(nodeFault{refused: true})
				m, before := Mutation{Key: cart, Ops: []Op{remove(item("milk"))}}, w.nodes[1].copyDisk()
				mustMutate(t, w.nodes[0], m.Ops...)
				w.sleep(10 * time.Second)
				w.nodes[1].replaceDisk(before)
				var err error
				if wholeSet {
					_, err = w.nodes[via].Clear(context.Background(), m, kv.ItemSet)
				} else {
					_, err = w.nodes[via].Mutate(context.Background(), m)
				}
				w.nodes[0].setFault(nodeFault{refused: true})
				w.nodes[2].setFault(nodeFault{})
				if got := visibleData(t, w.nodes[2]); err != nil || got != "" {
					t.Errorf("whole set %v, via node %d: %v, and the other replicas show %q", wholeSet, via, err, got)
				}
			})
		}
	}
}

// A set-if-absent write takes a lock. A delete with that write's token releases the lock, but not a later
// lock of another client.
func TestLocksAreReleasedByTheirToken(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		take := func(by string) (MutationResult, error) {
			op := Op{Verb: VerbSet, Value: []byte(by), Exclusive: true, Ends: w.now().UnixMilli() + 1000}
			return w.nodes[0].Mutate(context.Background(), Mutation{Key: cart, Ops: []Op{op}})
		}
		ann, err := take("ann")
		if err != nil {
			t.Fatal(err)
		}
		if _, err := take("bob"); codeOf(err) != kv.CodePrecondition {
			t.Errorf("a second holder: %v", err)
		}
		w.sleep(2 * time.Second)
		bob, err := take("bob")
		if err != nil {
			t.Fatalf("after the first lock expired: %v", err)
		}
		for _, held := range []struct {
			MutationResult
			left string
		}{{ann, "bob"}, {bob, ""}} {
			if _, err := w.nodes[1].Put(context.Background(), Put{Key: cart, Tombstone: true, Token: held.Token}); err != nil {
				t.Fatal(err)
			}
			if got := visibleData(t, w.nodes[2]); got != held.left {
				t.Errorf("the key has %q, want %q", got, held.left)
			}
		}
	})
}

func TestCountersShowAsValues(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		read := func() GetResult {
			got, err := w.nodes[2].Get(context.Background(), Get{Key: cart})
			if err != nil || len(got.Values) != 1 {
				t.Fatalf("%+v, %v", got, err)
			}
			return got
		}
		tags := map[uint64]bool{}
		for i, want := range []string{"5", "10", "15"} {
			mustMutate(t, w.nodes[i], add(Item{}, 5))
			got := read()
			if tags[got.ETag] = true; string(got.Values[0].Data) != want {
				t.Errorf("%q, want %s", got.Values[0].Data, want)
			}
		}
		if len(tags) != 3 {
			t.Errorf("three numbers have the tags %v", tags)
		}
		got := read()
		if _, err := w.nodes[1].Put(context.Background(), Put{Key: cart, Value: []byte("1"), Token: got.Token}); err != nil {
			t.Fatal(err)
		}
		if got := read(); string(got.Values[0].Data) != "1" {
			t.Errorf("a value in place of the number: %q", got.Values[0].Data)
		}
		expiry, err := w.nodes[0].Expire(context.Background(), Mutation{Key: cart}, time.Hour)
		if got := read(); err != nil || got.Values[0].Value.Expires != expiry {
			t.Errorf("Expire returned %d, %v, but the read shows %d", expiry, err, got.Values[0].Value.Expires)
		}
	})
}

// A page ends when its values reach the size limit, even if the item limit allows more.
func TestPagesOfLargeValues(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		const size = 400 << 10
		for i := range 15 {
			mustMutate(t, w.nodes[0], set(Item{Kind: kv.ItemHash, Name: fmt.Sprintf("%02d", i)}, strings.Repeat("x", size)))
		}
		shown, pages := 0, 0
		for from := ""; ; pages++ {
			got, err := w.nodes[1].Query(context.Background(), Query{Key: cart, Ranges: []Range{{Kind: kv.ItemHash, From: from, Limit: 1000}}})
			if err != nil {
				t.Fatal(err)
			}
			for _, i := range got.Pages[0].Items {
				if len(i.Data) != size {
					t.Errorf("%s has %d bytes", i.Name, len(i.Data))
				}
			}
			shown += len(got.Pages[0].Items)
			if from = got.Pages[0].Next; from == "" {
				break
			}
		}
		if shown != 15 || pages != 1 {
			t.Errorf("%d items on %d pages and a last one", shown, pages)
		}
	})
}

func TestByScore(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		scores := map[string]string{"ann": "12.5", "bob": "3", "cid": "12.5", "dan": "-1", "eve": "100"}
		for name, score := range scores {
			mustMutate(t, w.nodes[0], set(Item{Kind: kv.ItemZSet, Name: name}, score))
		}
		all := ScoreQuery{Key: cart, Scores: kv.Scores{From: math.Inf(-1), To: math.Inf(1), Limit: 10}}
		for _, c := range []struct {
			change func(*ScoreQuery)
			want   string
			more   bool
		}{
			{func(*ScoreQuery) {}, "dan bob ann cid eve", false},
			{func(q *ScoreQuery) { q.Reverse, q.Limit = true, 3 }, "eve cid ann", true},
			{func(q *ScoreQuery) { q.Reverse, q.After = true, &kv.Place{Score: 12.5, Name: "cid"} }, "ann bob dan", false},
			{func(q *ScoreQuery) { q.From, q.To, q.Limit = 3, 12.5, 2 }, "bob ann", true},
			{func(q *ScoreQuery) { q.After = &kv.Place{Score: 12.5, Name: "ann"} }, "cid eve", false},
		} {
			q := all
			c.change(&q)
			found, more, err := w.nodes[1].ByScore(context.Background(), q)
			names := make([]string, 0, len(found))
			for _, m := range found {
				names = append(names, m.Name)
			}
			if got := strings.Join(names, " "); err != nil || got != c.want || more != c.more {
				t.Errorf("%+v: %q, more %v, %v", q, got, more, err)
			}
		}
	})
}

// The TTL and the size limit of a bucket apply to mutations as they do to plain values.
func TestMutationsUseBucketProperties(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.createBucket(bucket.Change{Properties: bucket.Properties{TTL: time.Minute, MaxValue: 4}})
		field := Item{Kind: kv.ItemHash, Name: "name"}
		mutation := func(ops ...Op) error {
			_, err := w.nodes[0].Mutate(context.Background(), Mutation{Key: key, Ops: ops})
			return err
		}
		expiry := func() time.Duration {
			got, err := w.nodes[1].Query(context.Background(), Query{Key: key})
			if err != nil {
				t.Fatal(err)
			}
			return time.UnixMilli(got.Expiry).Sub(w.now()).Round(time.Second)
		}
		if err := mutation(set(field, "Annie")); codeOf(err) != kv.CodeTooLarge {
			t.Errorf("too large: %v", err)
		}
		if err := mutation(set(field, "Ann")); err != nil || expiry() != time.Minute {
			t.Errorf("%v, the key expires in %v", err, expiry())
		}
		w.sleep(20 * time.Second)
		if err := mutation(set(field, "Bob"), add(Item{}, 1)); err != nil || expiry() != 40*time.Second {
			t.Errorf("after another write: %v, the key expires in %v", err, expiry())
		}
		w.sleep(time.Minute)
		lock := Op{Verb: VerbSet, Value: []byte("me"), Exclusive: true}
		if err := mutation(lock); err != nil || expiry() != time.Minute {
			t.Errorf("a lock: %v, the key expires in %v", err, expiry())
		}
		if _, err := w.nodes[2].Expire(context.Background(), Mutation{Key: key}, 0); err != nil {
			t.Fatal(err)
		}
		if err := mutation(set(field, "Ann")); err != nil {
			t.Fatal(err)
		}
		w.sleep(time.Hour)
		if got, err := w.nodes[1].Query(context.Background(), Query{Key: key}); err != nil || !got.Own.Exists || got.Expiry != 0 {
			t.Errorf("after removing the expiry: %+v, %v", got, err)
		}
	})
}

// A node that is not a replica of the key forwards a mutation to a replica.
func TestMutationsAreForwarded(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		for i, n := range w.nodes {
			done := mustMutate(t, n, add(Item{}, 1), set(item(strconv.Itoa(i)), ""))
			if len(done.Ops) != 2 || done.Ops[0].Number.Whole != int64(i+1) {
				t.Errorf("by %s: %+v", n.name(), done)
			}
		}
	})
}
