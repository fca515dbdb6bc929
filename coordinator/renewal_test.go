package coordinator

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// renewing returns a mutation with a TTL and a new write ID.
func (w *world) renewing(ttl time.Duration, ops ...Op) Mutation {
	return Mutation{Key: key, Ops: ops, TTL: ttl, WriteID: kv.NewWriteID(w.now(), w.randUint64)}
}

func (w *world) mustApply(n *node, m Mutation) MutationResult {
	w.t.Helper()
	done, err := n.Mutate(context.Background(), m)
	if err != nil {
		w.t.Fatal(err)
	}
	w.sleep(100 * time.Millisecond)
	return done
}

// checkTTL checks the key's remaining time to within a second. Zero stands for no expiry, even on an empty key.
func (w *world) checkTTL(n *node, when string, want time.Duration) {
	w.t.Helper()
	var merged kv.Record
	for _, replica := range w.owners(key) {
		if !replica.currentFault().refused {
			merged = merged.Merge(replica.record(key))
		}
	}
	var left time.Duration
	if end := merged.Conclude(n.pool.Clock.Now()).End(); end != 0 {
		left = time.UnixMilli(end).Sub(w.now())
	}
	if (left - want).Abs() >= time.Second {
		w.t.Errorf("%s: the key expires in %v, want %v", when, left, want)
	}
}

// runInAllModes runs fn in each kind of bucket, through a node that has to forward its writes.
func runInAllModes(t *testing.T, fn func(w *world, n *node)) {
	t.Helper()
	withDefault := bucket.Properties{TTL: 20 * time.Second}
	for i, change := range []bucket.Change{
		{}, {Policy: bucket.LWW}, {Home: true}, {Properties: withDefault}, {Home: true, Policy: bucket.LWW, Properties: withDefault},
	} {
		t.Run(fmt.Sprint("bucket ", i), func(t *testing.T) {
			runWorld(t, 4, func(w *world) {
				w.createBucket(change)
				for _, n := range w.nodes {
					if o := w.owners(key); n != o[0] && n != o[1] && n != o[2] {
						fn(w, n)
					}
				}
			})
		})
	}
}

func TestChangeRenewsKey(t *testing.T) {
	runInAllModes(t, func(w *world, n *node) {
		for _, name := range []string{"milk", "tea", "rice"} {
			w.mustApply(n, w.renewing(time.Minute, set(item(name), "")))
			w.checkTTL(n, "after adding "+name, time.Minute)
			w.sleep(40 * time.Second)
		}
		w.checkMembers(n, 3)
		for _, op := range []Op{set(item("tea"), ""), remove(item("jam")), remove(item("tea"))} {
			w.mustApply(n, w.renewing(time.Minute, op))
			w.checkTTL(n, fmt.Sprint("after ", op), time.Minute)
			w.sleep(40 * time.Second)
		}
		w.mustChange(n, set(item("egg"), ""))
		w.checkTTL(n, "after a change without a TTL", 20*time.Second)
		w.mustApply(n, w.renewing(2*time.Second, set(item("jam"), "")))
		w.checkMembers(n, 4)
		w.sleep(2 * time.Second)
		w.checkMembers(n, 0)
		w.mustApply(n, w.renewing(time.Minute, set(item("oil"), "")))
		w.checkTTL(n, "after the key had expired", time.Minute)
		w.checkMembers(n, 1)
	})
}

func TestCounterRenewsKey(t *testing.T) {
	runInAllModes(t, func(w *world, n *node) {
		w.mustApply(n, w.renewing(time.Minute, set(Item{}, "10")))
		for range 3 {
			w.sleep(40 * time.Second)
			w.mustApply(n, w.renewing(time.Minute, add(Item{}, 1)))
		}
		w.sleep(40 * time.Second)
		w.mustChange(n, add(Item{}, 1))
		n.checkRead("14")
		w.sleep(20 * time.Second)
		if done := w.mustApply(n, w.renewing(time.Hour, add(Item{}, 1))); done.Ops[0].Number.Whole != 1 {
			w.t.Errorf("an expired counter continues at %v", done.Ops[0].Number)
		}
		w.checkTTL(n, "after the key had expired", time.Hour)
		w.mustApply(n, w.renewing(5*time.Second, add(Item{}, 1)))
		w.checkTTL(n, "after a shorter TTL", 5*time.Second)
	})
}

func TestEmptyKeyGetsNoExpiry(t *testing.T) {
	runInAllModes(t, func(w *world, n *node) {
		w.mustApply(n, w.renewing(time.Minute, remove(item("milk"))))
		w.checkTTL(n, "after a removal from a missing key", 0)
		w.mustApply(n, w.renewing(time.Minute, set(item("milk"), "")))
		w.mustApply(n, w.renewing(time.Minute, remove(item("milk"))))
		w.checkTTL(n, "after the removal of the last item", 0)
		w.mustApply(n, w.renewing(time.Second, set(item("milk"), "")))
		w.sleep(2 * time.Second)
		w.mustApply(n, w.renewing(time.Minute, remove(item("tea"))))
		w.checkTTL(n, "after a removal from an expired key", 0)
		w.checkMembers(n, 0)
	})
}

func TestRetryDoesNotRenewAgain(t *testing.T) {
	for name, op := range map[string]Op{"set": set(item("tea"), ""), "count": add(Item{}, 1), "field": add(field("n"), 1)} {
		t.Run(name, func(t *testing.T) {
			runInAllModes(t, func(w *world, n *node) {
				m := w.renewing(time.Minute, op)
				w.mustApply(n, m)
				w.sleep(10 * time.Second)
				w.mustApply(n, m)
				w.checkTTL(n, "after a retry", 50*time.Second)
				w.mustApply(n, w.renewing(time.Hour, op))
				w.mustApply(n, m)
				w.checkTTL(n, "after a retry that follows another renewal", time.Hour)
				w.mustChange(n, remove(op.Item))
				w.mustApply(n, m)
				w.checkTTL(n, "after a retry that follows a delete", 0)
			})
		})
	}
}

// A busy key remembers only a few write IDs, so renewals must not depend on that list.
func TestRetryOnBusyKey(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		n, m := w.nodes[0], w.renewing(time.Minute, set(item("tea"), ""))
		w.mustApply(n, m)
		for i := range kv.MaxIDs + 1 {
			w.mustApply(n, w.renewing(time.Hour, set(item(strconv.Itoa(i)), "")))
		}
		w.mustApply(n, m)
		w.checkTTL(n, "after the retry", time.Hour)
	})
}

// The first attempt reaches one replica. A successful retry must put the expiry on a quorum, whichever records it finds.
func TestRetryCompletesRenewal(t *testing.T) {
	for _, isItemRepaired := range []bool{false, true} {
		runWorld(t, 3, func(w *world) {
			first, next := w.nodes[0], w.nodes[0]
			for _, n := range w.nodes[1:] {
				n.setFault(nodeFault{reject: errors.New("the disk is full")})
			}
			m := w.renewing(time.Minute, set(item("tea"), ""))
			if _, err := first.Mutate(context.Background(), m); err == nil {
				t.Fatal("the first attempt succeeded")
			}
			for _, n := range w.nodes {
				n.setFault(nodeFault{})
			}
			if isItemRepaired {
				next = w.nodes[1]
				next.repairFrom(first, item("tea").Of(key))
				first.setFault(nodeFault{refused: true})
			}
			w.mustApply(next, m)
			first.setFault(nodeFault{refused: true})
			w.checkTTL(next, fmt.Sprint("item repaired: ", isItemRepaired), time.Minute)
		})
	}
}

func TestRenewalAtReplicaThatMissedTheLastOne(t *testing.T) {
	for _, o := range []Options{{}, {W: One}, {Sloppy: true}, {W: quorum.All}} {
		runWorld(t, 3, func(w *world) {
			a, behind := w.nodes[0], w.nodes[2]
			w.mustApply(a, w.renewing(time.Second, set(item("milk"), "")))
			behind.setFault(nodeFault{refused: true})
			w.mustApply(a, w.renewing(time.Minute, set(item("tea"), "")))
			w.sleep(2 * time.Second)
			behind.setFault(nodeFault{})
			m := w.renewing(time.Hour, set(item("rice"), ""))
			m.Options = o
			w.mustApply(behind, m)
			w.sleep(time.Minute)
			w.checkMembers(behind, 3)
			w.checkTTL(behind, fmt.Sprint(o), 59*time.Minute)
		})
	}
}

// Both sides of a partition renew the key. The later time wins, and all items stay until then.
func TestConcurrentRenewals(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		a, isolated := w.nodes[0], w.nodes[2]
		w.mustApply(a, w.renewing(time.Minute, set(item("milk"), "")))
		isolated.setFault(nodeFault{refused: true})
		w.mustApply(a, w.renewing(2*time.Minute, set(item("tea"), "")))
		for _, n := range w.nodes {
			n.setFault(nodeFault{refused: n != isolated})
		}
		m := w.renewing(time.Hour, set(item("rice"), ""))
		m.W = One
		w.mustApply(isolated, m)
		for _, n := range w.nodes {
			n.setFault(nodeFault{})
			n.repairFrom(isolated)
		}
		w.sleep(59 * time.Minute)
		w.checkMembers(a, 3)
		w.sleep(time.Minute)
		w.checkMembers(a, 0)
	})
}

// An item arrives with its own, earlier expiry after a removal has found the key empty. It must still expire.
func TestRemovalSparesConcurrentExpiry(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		a, isolated := w.nodes[0], w.nodes[2]
		for _, n := range w.nodes {
			n.setFault(nodeFault{refused: n != isolated})
		}
		m := w.renewing(time.Minute, set(item("tea"), ""))
		m.W = One
		w.mustApply(isolated, m)
		for _, n := range w.nodes {
			n.setFault(nodeFault{refused: n == isolated})
		}
		removal := w.renewing(time.Minute, remove(item("milk")))
		done, err := a.applyMutation(context.Background(), removal)
		a.repairFrom(isolated, key)
		if _, err := a.finishMutation(context.Background(), removal, done, err); err != nil {
			t.Fatal(err)
		}
		w.checkTTL(a, "after the removal", time.Minute)
	})
}

// The TTL counts from when a change is applied. An expiry that had passed by then would never remove the new item.
func TestSlowChangeGetsItsWholeTTL(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		n := w.nodes[0]
		for _, other := range w.nodes[1:] {
			other.setFault(nodeFault{slow: 1500 * time.Millisecond})
		}
		m := w.renewing(time.Second, set(item("tea"), ""))
		m.Timeout = 10 * time.Second
		w.mustApply(n, m)
		for _, other := range w.nodes {
			other.setFault(nodeFault{})
		}
		w.checkMembers(n, 0)
	})
}

func TestRefusedChangeDoesNotRenew(t *testing.T) {
	runInAllModes(t, func(w *world, n *node) {
		w.mustApply(n, w.renewing(time.Minute, set(field("name"), "ann")))
		m := w.renewing(time.Hour, add(field("name"), 1))
		for range 2 {
			if _, err := n.Mutate(context.Background(), m); err == nil {
				w.t.Error("a name was incremented")
			}
		}
		w.checkTTL(n, "after a refused change", time.Minute)
	})
}
