package coordinator

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

func (w *world) checkMembers(n *node, want int) {
	w.t.Helper()
	got, err := n.Query(context.Background(), Query{Key: key, Ranges: []Range{{Kind: kv.ItemSet, Limit: 100}}})
	if err != nil || len(got.Pages[0].Items) != want {
		w.t.Errorf("got %+v and the error %v, want %d members", got.Pages, err, want)
	}
}

// The items of an expired key stay expired when a put or delete replaces the sibling that holds the expiry.
func TestWriteDoesNotReviveExpiredItems(t *testing.T) {
	buckets := []bucket.Change{{}, {Policy: bucket.LWW}, {Home: true}}
	writes := []Put{{Value: []byte("new")}, {Value: []byte("new"), Overwrite: true}, {Tombstone: true}, {Tombstone: true, Overwrite: true}}
	for b, change := range buckets {
		for i, p := range writes {
			for _, byValue := range []bool{false, true} {
				t.Run(fmt.Sprintf("bucket %d, write %d, TTL of the value %v", b, i, byValue), func(t *testing.T) {
					runWorld(t, 3, func(w *world) {
						w.createBucket(change)
						n := w.nodes[0]
						w.mustChange(n, set(item("milk"), ""))
						if byValue {
							w.setOldestRelease(release.V08) // the TTLs of later releases leave the items
							n.mustPut(Put{Key: key, Value: []byte("old"), TTL: time.Second})
							w.setOldestRelease(release.Current)
						} else {
							w.mustChange(n, Op{Verb: VerbExpire, Ends: w.now().UnixMilli() + 1000})
						}
						if p.Key = key; !p.Overwrite {
							p.Token = n.mustGet(Get{}).Token
						}
						w.sleep(2 * time.Second)
						w.checkMembers(n, 0)
						n.mustPut(p)
						w.checkMembers(n, 0)
						if !p.Tombstone {
							n.checkRead("new")
						}
					})
				})
			}
		}
	}
}

// A replica that has missed the removal of an expiry must not make that expiry permanent.
func TestWriteAtReplicaWithOutdatedExpiry(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		a, behind := w.nodes[0], w.nodes[2]
		w.mustChange(a, set(item("milk"), ""), Op{Verb: VerbExpire, Ends: w.now().UnixMilli() + 1000})
		behind.setFault(nodeFault{refused: true})
		w.mustChange(a, Op{Verb: VerbExpire})
		w.sleep(2 * time.Second)
		behind.setFault(nodeFault{})
		behind.mustPut(put("new"))
		w.checkMembers(behind, 1)
	})
}

// A write to an expired key finds a renewal on any reachable replica, even one that is too slow for the quorum.
func TestRenewalOnSlowReplica(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.setZones("aab")
		a, far := w.nodes[0], w.nodes[2]
		w.mustChange(a, add(Item{}, 100), Op{Verb: VerbExpire, Ends: w.now().UnixMilli() + 1000})
		w.sleep(100 * time.Millisecond)
		for _, n := range w.nodes[:2] {
			n.setFault(nodeFault{refused: true})
		}
		renewal := Mutation{Options: Options{W: quorum.LocalQuorum}, Key: key, Ops: []Op{{Verb: VerbExpire}}}
		if _, err := far.Mutate(context.Background(), renewal); err != nil {
			t.Error(err)
		}
		w.sleep(2 * time.Second)
		for _, n := range w.nodes {
			n.setFault(nodeFault{})
		}
		far.setFault(nodeFault{slow: 20 * time.Millisecond})
		w.mustChange(a, add(Item{}, 3))
		a.checkRead("103")
	})
}

// One replica that has missed an item must not decide that the key is empty, and so remove its expiry.
func TestRemovalWithLowRKeepsExpiry(t *testing.T) {
	for _, ttl := range []time.Duration{0, time.Second} {
		runWorld(t, 3, func(w *world) {
			a, behind := w.nodes[0], w.nodes[2]
			w.mustChange(a, set(item("milk"), ""), Op{Verb: VerbExpire, Ends: w.now().UnixMilli() + 1000})
			behind.setFault(nodeFault{refused: true})
			w.mustChange(a, set(item("tea"), ""))
			w.sleep(100 * time.Millisecond)
			behind.setFault(nodeFault{})
			removal := Mutation{Options: Options{R: One}, Key: key, Ops: []Op{remove(item("milk"))}, TTL: ttl}
			if _, err := behind.Mutate(context.Background(), removal); err != nil {
				t.Error(err)
			}
			w.sleep(2 * time.Second)
			w.checkMembers(a, 0)
		})
	}
}

// A write that cannot ask a majority about an expiry neither makes it permanent nor removes it.
func TestWriteToExpiredKeyWithoutMajority(t *testing.T) {
	for _, count := range []Count{One, quorum.LocalQuorum} {
		for _, removed := range []int{0, 1} { // also the number of members that remain
			runWorld(t, 3, func(w *world) {
				w.setZones("aab")
				a, behind := w.nodes[0], w.nodes[2]
				w.mustChange(a, set(item("milk"), ""), Op{Verb: VerbExpire, Ends: w.now().UnixMilli() + 1000})
				behind.setFault(nodeFault{refused: true})
				for range removed {
					w.mustChange(a, Op{Verb: VerbExpire})
				}
				w.sleep(2 * time.Second)
				for _, n := range w.nodes {
					n.setFault(nodeFault{refused: n != behind && count == One})
				}
				behind.mustPut(Put{Key: key, Value: []byte("new"), Overwrite: true, Options: Options{W: count}})
				for _, n := range w.nodes {
					n.setFault(nodeFault{})
					n.repairFrom(behind)
				}
				w.checkMembers(a, removed)
				a.checkRead("new")
			})
		}
	}
}

// The TTL of one value must not remove a sibling without a TTL, even one that the writer does not know of.
func TestExpiredValueSparesItsSiblings(t *testing.T) {
	expiring := Put{Key: key, Value: []byte("brief"), TTL: time.Second}
	t.Run("mutation", func(t *testing.T) {
		runWorld(t, 3, func(w *world) {
			n := w.nodes[0]
			n.mustPut(put("7"))
			n.mustPut(expiring)
			w.sleep(2 * time.Second)
			w.mustChange(n, add(Item{}, 1))
			n.checkRead("8")
		})
	})
	t.Run("put", func(t *testing.T) {
		runWorld(t, 3, func(w *world) {
			n, isolated := w.nodes[0], w.nodes[2]
			for _, other := range w.nodes[:2] {
				other.setFault(nodeFault{refused: true})
			}
			isolated.mustPut(Put{Key: key, Value: []byte("lasting"), Options: Options{W: One}})
			w.sleep(time.Second)
			for _, other := range w.nodes {
				other.setFault(nodeFault{refused: other == isolated})
			}
			n.mustPut(expiring)
			w.sleep(2 * time.Second)
			n.mustPut(put("new"))
			isolated.setFault(nodeFault{})
			if got := valuesOf(n.mustGet(Get{Options: Options{R: All}})); len(got) != 2 {
				t.Errorf("the key has the values %q", got)
			}
		})
	})
}

// A procedure takes effect at the time when it began. If its data were stamped when it is stored, that data would be
// newer than an expiry which has passed meanwhile, and would stay forever.
func TestSlowProcedureKeepsItsExpiry(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.hasHomes = true
		w.procedure = func(ctx context.Context, tx *Txn, _ []byte) ([]byte, error) {
			expire := Op{Verb: VerbExpire, Ends: tx.Clock.EndAfter(100 * time.Millisecond)}
			w.sleep(300 * time.Millisecond)
			return nil, tx.Mutate(ctx, []Op{set(field("a"), "1"), expire}, ReadSet{})
		}
		home := w.owners(cart)[0]
		if _, err := home.Coordinator.Run(context.Background(), Procedure{Key: cart}); err != nil {
			t.Fatal(err)
		}
		w.sleep(time.Second)
		got, err := home.Query(context.Background(), Query{Key: cart, Items: []Item{field("a")}})
		if err != nil || got.Items[0].Exists {
			t.Errorf("got %+v, %v; want the field to have expired", got.Items, err)
		}
	})
}

func TestExpiryOverridesTTLOfSameMillisecond(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		n := w.owners(key)[0]
		w.sleep(time.Second)
		n.mustPut(Put{Key: key, Value: []byte("v"), TTL: time.Second})
		w.mustChange(n, Op{Verb: VerbExpire})
		w.sleep(2 * time.Second)
		n.checkRead("v")
	})
}
