package coordinator

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// checkValues reads the cart through n, and checks that it has the wanted values in order.
func checkValues(t *testing.T, n *node, when string, want ...string) GetResult {
	t.Helper()
	got, err := n.Get(context.Background(), Get{Key: cart})
	if err != nil {
		t.Fatal(err)
	}
	all := make([]string, 0, len(got.Values))
	for _, v := range got.Values {
		all = append(all, string(v.Data))
	}
	if !slices.Equal(all, want) {
		t.Errorf("%s the key shows %q, want %q", when, all, want)
	}
	return got
}

func mustPutCart(t *testing.T, n *node, p Put) PutResult {
	t.Helper()
	p.Key = cart
	done, err := n.Put(context.Background(), p)
	if err != nil {
		t.Fatal(err)
	}
	return done
}

// In a bucket that keeps siblings, a value that is written concurrently with a counter's increments becomes a
// sibling of the counter, until a write replaces both.
func TestValueAsSiblingOfCounter(t *testing.T) {
	for _, text := range []string{"80", "hello"} {
		runWorld(t, 3, func(w *world) {
			mustMutate(t, w.nodes[0], add(Item{}, 50))
			w.sleep(time.Second) // let the write reach all replicas
			if done := mustPutCart(t, w.nodes[1], Put{Value: []byte(text)}); done.Siblings != 2 {
				t.Errorf("a write next to a counter reports %d siblings, want 2", done.Siblings)
			}
			checkValues(t, w.nodes[2], "after a put", "50", text)
			if done := mustMutate(t, w.nodes[2], add(Item{}, 1)); done.Ops[0].Number.Whole != 51 {
				t.Errorf("50 + 1 = %v", done.Ops[0].Number)
			}
			if got := visibleData(t, w.nodes[1]); got != "51" {
				t.Errorf("the counter shows %s", got)
			}
			both := checkValues(t, w.nodes[0], "after an increment", "51", text)
			mustPutCart(t, w.nodes[1], Put{Value: []byte("100"), Token: both.Token})
			mustMutate(t, w.nodes[0], add(Item{}, 1))
			checkValues(t, w.nodes[2], "after a write that has seen both, and an increment", "101")
		})
	}
}

// An increment replaces only the value that it adds to, and keeps the other siblings.
func TestIncrementAmongSiblings(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		mustPutCart(t, w.nodes[0], Put{Value: []byte("hello")})
		w.sleep(time.Millisecond)
		mustPutCart(t, w.nodes[1], Put{Value: []byte("7")})
		mustMutate(t, w.nodes[2], add(Item{}, 1))
		checkValues(t, w.nodes[0], "after an increment", "8", "hello")
	})
}

// When a sibling of a counter expires, the counter stays.
func TestSiblingOfCounterExpires(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		mustMutate(t, w.nodes[0], add(Item{}, 50))
		mustPutCart(t, w.nodes[1], Put{Value: []byte("80"), TTL: 5 * time.Second})
		got := checkValues(t, w.nodes[2], "before the expiry", "50", "80")
		if got.Values[0].Value.Expires != 0 || got.Values[1].Value.Expires == 0 {
			t.Errorf("the expiry times are %d and %d", got.Values[0].Value.Expires, got.Values[1].Value.Expires)
		}
		w.sleep(10 * time.Second)
		checkValues(t, w.nodes[2], "after the expiry", "50")
		mustMutate(t, w.nodes[0], add(Item{}, 1))
		checkValues(t, w.nodes[1], "later", "51")
	})
}

// A counter record that an older release wrote must still work. Such a record lacks a newer field: the
// counter's initial value.
func TestCounterOfThePreviousRelease(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		by := kv.Author{N: 3, Stamp: kv.Instant(w.now().UnixMilli()), Session: 7, Mint: w.nodes[0].pool.NewActor}
		old, _, err := kv.Record{}.Add(kv.Number{Whole: 50}, by)
		if err != nil {
			t.Fatal(err)
		}
		for _, n := range w.nodes {
			n.storeRecord(n.slot(cart, 0), old, nil)
		}
		w.sleep(time.Second)
		checkValues(t, w.nodes[0], "at first", "50")
		mustPutCart(t, w.nodes[1], Put{Value: []byte("80")})
		checkValues(t, w.nodes[2], "after a put", "50", "80")
		mustMutate(t, w.nodes[2], add(Item{}, 1))
		checkValues(t, w.nodes[0], "after an increment", "51", "80")
	})
}

// A write that has seen only some of a replica's increments replaces the whole counter or none of it. Otherwise
// those increments would be added to the new value.
func TestWriteDoesNotSplitCounter(t *testing.T) {
	for name, c := range map[string]struct {
		policy bucket.Policy
		write  Put
		want   []string
	}{
		"put":         {bucket.Siblings, Put{Value: []byte("80")}, []string{"55", "80"}},
		"delete":      {bucket.Siblings, Put{Tombstone: true}, []string{"55"}},
		"put, lww":    {bucket.LWW, Put{Value: []byte("80")}, []string{"80"}},
		"delete, lww": {bucket.LWW, Put{Tombstone: true}, []string{"55"}},
	} {
		for _, overwrite := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", overwrite ", overwrite), func(t *testing.T) {
				runWorld(t, 3, func(w *world) {
					w.createBucket(bucket.Change{Policy: c.policy})
					n, p := w.nodes[0], c.write
					n.mustPut(put("10"))
					w.mustChange(w.nodes[1], add(Item{}, 10))
					w.mustChange(n, add(Item{}, 30))
					if p.Key = key; overwrite {
						p.Overwrite, p.WriteID = true, w.writeID()
					} else {
						p.Token = n.checkRead("50").Token
					}
					w.sleep(time.Second)
					w.mustChange(n, add(Item{}, 5))
					want := c.want
					if overwrite { // it has read all increments
						want = strings.Fields(string(p.Value))
					}
					n.mustPut(p)
					w.sleep(time.Second)
					n.checkRead(want...)
				})
			})
		}
	}
}

// The same holds for a retried mutation whose first attempt has reached no replica.
func TestRetriedMutationDoesNotSplitCounter(t *testing.T) {
	for want, op := range map[string]Op{"80": set(Item{}, "80"), "": remove(Item{})} {
		runWorld(t, 3, func(w *world) {
			n := w.nodes[0]
			w.mustChange(n, set(Item{}, "20"))
			w.mustChange(n, add(Item{}, 30))
			retry := Mutation{Key: key, Ops: []Op{op}, WriteID: w.writeID()}
			w.sleep(time.Second)
			w.mustChange(n, add(Item{}, 5))
			if _, err := n.Mutate(context.Background(), retry); err != nil {
				t.Fatal(err)
			}
			n.checkRead(strings.Fields(want)...)
		})
	}
}

// mustChange applies operations to the test key, and lets them reach all replicas.
func (w *world) mustChange(n *node, ops ...Op) {
	w.t.Helper()
	if _, err := n.Mutate(context.Background(), Mutation{Key: key, Ops: ops}); err != nil {
		w.t.Fatal(err)
	}
	w.sleep(100 * time.Millisecond)
}
