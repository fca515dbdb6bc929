package coordinator

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// createBucket applies the changes to the test bucket, and makes the result known to all nodes.
func (w *world) createBucket(changes ...bucket.Change) {
	w.t.Helper()
	var table bucket.Table
	for _, c := range changes {
		c.DefaultN = 3
		var err error
		if table, err = table.Put(key.Bucket, c, 1, w.now()); err != nil {
			w.t.Fatal(err)
		}
	}
	for _, n := range w.nodes {
		n.pool.Bucket = func(name string) (bucket.Entry, error) {
			e, _ := table.Get(name)
			return e, nil
		}
	}
}

func put(value string) Put { return Put{Key: key, Value: []byte(value)} }

// If a request leaves an option unset, the bucket's setting applies. If the bucket has none, the cluster's
// default applies.
func TestRequestsUseBucketDefaults(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		w.createBucket(bucket.Change{Properties: bucket.Properties{N: 5, W: "all", TTL: time.Minute, MaxValue: 4, MaxSiblings: 2}})
		n := w.nodes[0]
		if done := n.mustPut(put("milk")); len(done.Acked) != 5 {
			t.Errorf("acked by %v", done.Acked)
		}
		if done := n.mustPut(Put{Key: kv.Key{Bucket: "other", Name: "k"}, Value: []byte("bread")}); len(done.Acked) > 3 {
			t.Errorf("in a bucket without properties: acked by %v", done.Acked)
		}
		if e := n.putError(put("bread")); e.Code != kv.CodeTooLarge || e.Outcome != kv.NotApplied || !strings.Contains(e.Message, "max_value") {
			t.Errorf("too large: %v", e)
		}
		n.mustPut(put("tea"))
		if e := n.putError(put("egg")); e.Code != kv.CodeTooManySiblings {
			t.Errorf("one sibling too many: %v", e)
		}
		w.sleep(time.Minute)
		n.checkRead()
		n.mustPut(Put{Key: key, Value: []byte("rice"), TTL: time.Hour, Overwrite: true})
		w.sleep(time.Minute)
		n.checkRead("rice")
	})
}

func TestLastWriteWins(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.createBucket(bucket.Change{Policy: bucket.LWW})
		a, b := w.nodes[0], w.nodes[1]
		a.mustPut(put("milk"))
		w.sleep(time.Millisecond)
		if done := b.mustPut(put("tea")); done.Siblings != 1 || done.ETag == 0 {
			t.Errorf("%+v", done)
		}
		a.checkRead("tea")

		// Two nodes write during a network partition. The replicas store both values, but the bucket is
		// last-write-wins, so reads return only the later one.
		cut := nodeFault{refused: true}
		w.nodes[2].setFault(cut)
		b.setFault(cut)
		a.mustPut(Put{Key: key, Value: []byte("egg"), Options: Options{W: One}})
		w.sleep(time.Millisecond)
		b.setFault(nodeFault{})
		a.setFault(cut)
		b.mustPut(Put{Key: key, Value: []byte("rice"), Options: Options{W: One}, TTL: time.Minute})
		a.setFault(nodeFault{})
		w.nodes[2].setFault(nodeFault{})
		got := a.checkRead("rice")
		if got := a.mustGet(Get{Options: Options{R: All}, Floor: got.Token.Floor}); len(got.Token.Seen) != len(got.Token.Floor) {
			t.Errorf("the reader's context does not cover the hidden value: %+v", got.Token)
		}
		w.sleep(time.Minute)
		a.checkRead() // the older value must not reappear when the later one expires
		a.mustPut(put("milk"))
		b.mustPut(Put{Key: key, Tombstone: true})
		if got := a.checkRead(); !got.Deleted {
			t.Error("a delete without a context did not delete the key")
		}
	})
}

// In a last-write-wins bucket, a delete with a context removes only the values that the context covers.
func TestLastWriteWinsDeleteWithContext(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.createBucket(bucket.Change{Policy: bucket.LWW})
		a := w.nodes[0]
		a.mustPut(put("milk"))
		seen := a.checkRead("milk").Token
		w.sleep(time.Millisecond)
		a.mustPut(put("tea"))
		done := a.mustPut(Put{Key: key, Tombstone: true, Token: seen})
		a.checkRead("tea")
		a.mustPut(Put{Key: key, Tombstone: true, Token: done.Token}) // the client has still not seen the value
		a.checkRead("tea")

		retried := Put{Key: key, Value: []byte("rice"), WriteID: w.writeID()}
		a.mustPut(retried)
		w.sleep(time.Millisecond)
		a.mustPut(put("egg"))
		a.mustPut(Put{Key: key, Tombstone: true, Token: a.mustPut(retried).Token})
		a.checkRead("egg")
	})
}

// In a last-write-wins bucket, a delete removes the value even if the client's clock is slow. Its retry spares a later value.
func TestLastWriteWinsDeleteWithSlowClock(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.createBucket(bucket.Change{Policy: bucket.LWW})
		a, retry, first := w.nodes[0], w.writeID(), w.writeID()
		w.sleep(2 * time.Second)
		a.mustPut(put("milk"))
		w.sleep(time.Millisecond)
		a.mustPut(Put{Key: key, Tombstone: true, WriteID: retry})
		a.checkRead()
		a.mustPut(put("tea"))
		a.mustPut(Put{Key: key, Tombstone: true, WriteID: retry})
		a.checkRead("tea")
		a.mustPut(Put{Key: key, Tombstone: true, WriteID: first, FirstAttempt: true})
		a.checkRead()
	})
}

// After a bucket's n is raised, a read returns writes from before and after the change. It does not report
// the additional replicas as stale for a record that was written with the old n.
func TestReadsAfterANewN(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		missing := func(some ...*node) {
			for _, n := range owners {
				n.setFault(nodeFault{refused: slices.Contains(some, n)})
			}
		}
		missing(owners[2])
		owners[0].mustPut(put("milk"))
		missing()
		w.createBucket(bucket.Change{Properties: bucket.Properties{N: 5}})
		for _, n := range owners {
			n.takeReports()
		}
		if got := owners[4].mustGet(Get{}); !slices.Equal(valuesOf(got), []string{"milk"}) {
			t.Errorf("value written before the change: %q", valuesOf(got))
		}
		if got := owners[4].mustGet(Get{Options: Options{Hedge: HedgeAll}}); slices.Contains(got.StaleReplicas, owners[3].name()) {
			t.Errorf("the read reports %v as stale", got.StaleReplicas)
		}
		missing(owners[0], owners[1])
		if e := owners[4].readError(Options{}); e.Code != kv.CodeQuorumUnreached {
			t.Errorf("a read without a quorum for the old n: %v, want quorum_unreached", e)
		}
		missing(owners[0], owners[3])
		owners[1].mustPut(Put{Key: key, Value: []byte("tea"), Overwrite: true})
		missing(owners[1])
		if got := owners[3].mustGet(Get{}); !slices.Equal(valuesOf(got), []string{"tea"}) {
			t.Errorf("value written after the change: %q", valuesOf(got))
		}
	})
}

// After a bucket's n changes, a write must also reach a quorum for the old n. A node that does not know the
// new n yet reads by the old one, and would otherwise miss the write.
func TestWritesAfterANewN(t *testing.T) {
	for _, c := range []struct {
		before, since int
		first, end    int // the unreachable replicas, as the half-open index range [first, end)
	}{{3, 5, 0, 2}, {5, 3, 2, 5}} {
		runWorld(t, 5, func(w *world) {
			w.createBucket(bucket.Change{Properties: bucket.Properties{N: c.before}}, bucket.Change{Properties: bucket.Properties{N: c.since}})
			owners := w.owners(key)
			for i := c.first; i < c.end; i++ {
				owners[i].setFault(nodeFault{refused: true})
			}
			for i, n := range owners {
				if i >= c.first && i < c.end {
					continue
				}
				if e := n.putError(put("milk")); e.Code != kv.CodeQuorumUnreached || e.Outcome != kv.NotApplied {
					t.Errorf("n=%d after %d, at replica %d: %v", c.since, c.before, i, e)
				}
				if e := n.putError(withOptions(putOf("tea"), Options{N: c.since})); e.Code != kv.CodeQuorumUnreached {
					t.Errorf("with n=%d in the request, at replica %d: %v", c.since, i, e)
				}
			}
		})
	}
}
