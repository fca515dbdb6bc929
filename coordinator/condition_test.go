package coordinator

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

func withCondition(p Put, c Condition) Put {
	p.Condition = c
	return p
}

func withWriteID(p Put, id kv.WriteID) Put {
	p.WriteID = id
	return p
}

var absent = Condition{IfAbsent: true}

func TestIfAbsent(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		id := w.writeID()
		w.nodes[0].mustPut(withWriteID(withCondition(putOf("a"), absent), id))
		w.checkError(w.nodes[1].putError(withCondition(putOf("b"), absent)), kv.CodePrecondition, kv.NotApplied, "If-None-Match")
		// A retry with the same write id is not a second write, so it succeeds.
		again := w.nodes[2].mustPut(withWriteID(withCondition(putOf("a"), absent), id))
		if again.WriteID != id {
			t.Errorf("the retry returned write id %v", again.WriteID)
		}
		got := w.nodes[3].checkRead("a")
		w.nodes[4].mustPut(Put{Key: key, Tombstone: true, Token: got.Token})
		w.nodes[0].mustPut(withCondition(putOf("c"), absent))
		if got := w.nodes[1].checkRead("c"); got.Deleted {
			t.Error("the tombstone was not replaced")
		}
	})
}

func TestIfMatch(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		w.checkError(w.nodes[0].putError(withCondition(putOf("a"), Condition{IfMatchAny: true})), kv.CodePrecondition, kv.NotApplied)
		w.checkError(w.nodes[0].putError(withCondition(putOf("a"), Condition{IfMatch: []uint64{1}})), kv.CodePrecondition, kv.NotApplied)
		w.nodes[0].mustPut(putOf("a"))
		w.nodes[0].mustPut(putOf("b"))
		both := w.nodes[1].checkRead("a", "b")
		w.nodes[2].mustPut(withCondition(putOf("c"), Condition{IfMatch: []uint64{7, both.ETag}}))
		got := w.nodes[3].checkRead("c")
		w.checkError(w.nodes[4].putError(withCondition(putOf("d"), Condition{IfMatch: []uint64{both.ETag}})), kv.CodePrecondition, kv.NotApplied)
		e := w.nodes[4].putError(withCondition(putOf("d"), Condition{IfNoneMatch: []uint64{got.ETag}}))
		w.checkError(e, kv.CodePrecondition, kv.NotApplied)
		w.nodes[4].mustPut(withCondition(Put{Key: key, Value: []byte("d"), Token: got.Token}, Condition{IfNoneMatch: []uint64{both.ETag}}))
		w.nodes[0].checkRead("d")
	})
}

// If-Match: * identifies no value, so the write replaces only the values that its context covers.
func TestIfMatchAnyReplacesOnlyWhatWasSeen(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		w.nodes[0].mustPut(putOf("a"))
		w.nodes[1].mustPut(withCondition(putOf("b"), Condition{IfMatchAny: true}))
		got := w.nodes[2].checkRead("a", "b")
		w.nodes[3].mustPut(withCondition(Put{Key: key, Value: []byte("c"), Token: got.Token}, Condition{IfMatchAny: true}))
		w.nodes[2].checkRead("c")
	})
}

// A delete with If-Match: * and no context is refused, because it would remove nothing.
func TestDeleteIfMatchAny(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		done := w.nodes[0].mustPut(putOf("a"))
		p := withCondition(Put{Key: key, Tombstone: true}, Condition{IfMatchAny: true})
		w.checkError(w.nodes[1].putError(p), kv.CodeContextRequired, kv.NotApplied, "context", "overwrite")
		p.Token = done.Token
		w.nodes[2].mustPut(p)
		w.nodes[3].checkRead()
		w.checkError(w.nodes[4].putError(p), kv.CodePrecondition, kv.NotApplied)
	})
}

// An empty If-Match list, which no value can match, still fails after the write is forwarded to another node.
func TestConditionWithoutTags(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		w.nodes[0].mustPut(putOf("a"))
		for _, n := range w.nodes {
			w.checkError(n.putError(withCondition(putOf("b"), Condition{IfMatch: []uint64{}})), kv.CodePrecondition, kv.NotApplied)
		}
		w.nodes[0].checkRead("a")
	})
}

// A conditional write is retried while a replica is unavailable, and its condition is false. The error must
// report the outcome as unknown, because an earlier attempt may have succeeded at that replica.
func TestConditionOfARepeatedAttempt(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[0].mustPut(withOptions(putOf("a"), Options{W: All}))
		id := w.writeID()
		e := owners[1].putError(withWriteID(withCondition(putOf("b"), absent), id))
		w.checkError(e, kv.CodePrecondition, kv.NotApplied)
		if e.WriteID != id.String() {
			t.Errorf("the error has write id %q", e.WriteID)
		}
		for _, f := range []nodeFault{{refused: true}, {silent: true}, {recovering: true}} {
			owners[2].setFault(f)
			begun := time.Now()
			w.checkError(owners[1].putError(withWriteID(withCondition(putOf("b"), absent), id)), kv.CodePrecondition, kv.Unknown)
			w.checkError(owners[4].putError(withWriteID(withCondition(putOf("b"), absent), id)), kv.CodePrecondition, kv.Unknown)
			// Without a write ID from the client, this write cannot be a retry. No earlier attempt can have
			// succeeded, so the outcome is not_applied instead of unknown.
			w.checkError(owners[4].putError(withCondition(putOf("b"), absent)), kv.CodePrecondition, kv.NotApplied)
			if took := time.Since(begun); took > 3*fanout.MaxRescueDelay {
				t.Errorf("%+v: took %v", f, took)
			}
		}
	})
}

func TestConditionNeedsAQuorum(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[1].setFault(nodeFault{refused: true})
		owners[2].setFault(nodeFault{refused: true})
		e := owners[0].putError(withOptions(withCondition(putOf("a"), absent), Options{W: One}))
		w.checkError(e, kv.CodeQuorumUnreached, kv.NotApplied, "2")
		if !owners[0].record(key).Absent() {
			t.Error("the write was applied")
		}
	})
}

// The clients' delete must find every value that a read with the bucket's r would return.
func TestConditionalDeleteReadsBucketsQuorum(t *testing.T) {
	for _, bucketW := range []string{"1", "quorum"} {
		runWorld(t, 3, func(w *world) {
			w.createBucket(bucket.Change{Properties: bucket.Properties{R: "all", W: bucketW}})
			owners := w.owners(key)
			w.putOnlyAt(owners[2], "a")
			owners[2].setFault(nodeFault{refused: true})
			w.checkError(owners[0].putError(clientDelete), kv.CodeQuorumUnreached, kv.NotApplied)
			owners[2].setFault(nodeFault{})
			owners[0].mustPut(clientDelete)
			owners[1].checkRead()
		})
	}
}

var clientDelete = withCondition(Put{Key: key, Tombstone: true, Overwrite: true}, Condition{IfMatchAny: true})

func TestConditionalDeleteNeedsOnlyBucketsQuorum(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		w.createBucket(bucket.Change{Properties: bucket.Properties{R: "1", W: "1"}})
		owners := w.owners(key)
		owners[0].mustPut(putOf("a"))
		owners[1].setFault(nodeFault{refused: true})
		owners[2].setFault(nodeFault{refused: true})
		owners[0].mustPut(clientDelete)
		w.checkError(owners[0].putError(clientDelete), kv.CodePrecondition, kv.NotApplied)
	})
}

// A conditional write first reads from a quorum. The coordinating replica must store the siblings that this
// read finds, including large values that are kept outside the record.
func TestConditionCopiesSiblingValues(t *testing.T) {
	for _, f := range []nodeFault{{}, {badValue: true}, {noValue: true}} {
		runWorld(t, 3, func(w *world) {
			owners := w.owners(key)
			big := string(bytes.Repeat([]byte("big"), kv.InlineLimit))
			owners[0].setFault(nodeFault{refused: true})
			owners[1].mustPut(withOptions(putOf(big), Options{W: quorum.Exactly(2)}))
			owners[0].setFault(nodeFault{disk: time.Millisecond})
			owners[1].setFault(f)
			p := withOptions(withCondition(putOf("small"), Condition{IfNoneMatch: []uint64{7}}), Options{W: All})
			done := owners[0].mustPut(p)
			if done.Siblings != 2 || done.ETag != 0 {
				t.Errorf("%+v", done)
			}
			owners[1].setFault(nodeFault{refused: true})
			owners[2].setFault(nodeFault{refused: true})
			got := owners[0].mustGet(Get{Options: Options{R: One}})
			w.checkSame("values", valuesOf(got), values(big, "small"))
		})
	}
}

// A conditional write is not applied if no replica can deliver the key's large sibling values, which are
// stored outside the record.
func TestConditionWithoutValues(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[0].setFault(nodeFault{refused: true})
		owners[1].mustPut(putOf(string(bytes.Repeat([]byte("big"), kv.InlineLimit))))
		owners[0].setFault(nodeFault{})
		owners[1].setFault(nodeFault{noValue: true, reject: &kv.Error{Code: kv.CodeDiskFull, Outcome: kv.NotApplied}})
		owners[2].setFault(nodeFault{noValue: true, reject: &kv.Error{Code: kv.CodeDiskFull, Outcome: kv.NotApplied}})
		e := owners[0].putError(withCondition(putOf("small"), Condition{IfNoneMatch: []uint64{7}}))
		w.checkError(e, kv.CodeQuorumUnreached, kv.NotApplied)
		if !owners[0].record(key).Absent() {
			t.Error("the write was applied")
		}
	})
}

// A retried write returns the dot (version) of its first attempt, and a causal context that covers only its
// own value.
func TestRepeatedAttempt(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		id := w.writeID()
		first := w.nodes[0].mustPut(withWriteID(putOf("a"), id))
		got := w.nodes[1].checkRead("a")
		w.nodes[2].mustPut(Put{Key: key, Value: []byte("b"), Token: got.Token})
		again := w.nodes[3].mustPut(withWriteID(putOf("a"), id))
		w.nodes[4].checkRead("b")
		if again.Dot != first.Dot {
			t.Errorf("dot %v, then %v", first.Dot, again.Dot)
		}
		w.nodes[4].mustPut(Put{Key: key, Value: []byte("c"), Token: again.Token})
		w.nodes[0].checkRead("b", "c")
		next := withWriteID(putOf("next"), w.writeID())
		w.nodes[0].mustPut(next)
		next.Value = []byte("other")
		w.checkError(w.nodes[0].putError(next), kv.CodeWriteIDReused, kv.NotApplied)
	})
}

func TestRepeatedAttemptWithAnExternalValue(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		big := string(bytes.Repeat([]byte("big"), kv.InlineLimit))
		id := w.writeID()
		owners[1].setFault(nodeFault{refused: true})
		owners[2].setFault(nodeFault{refused: true})
		owners[0].mustPut(withOptions(withWriteID(putOf(big), id), Options{W: One}))
		owners[1].setFault(nodeFault{})
		owners[2].setFault(nodeFault{})
		owners[0].mustPut(withOptions(withWriteID(putOf(big), id), Options{W: All}))
		for _, o := range owners[:2] {
			o.setFault(nodeFault{refused: true})
		}
		w.checkSame("values", valuesOf(owners[2].mustGet(Get{Options: Options{R: One}})), values(big))
	})
}

func TestWriteIDOutsideTheWindow(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		id := w.writeID()
		w.sleep(WriteIDWindow + time.Second)
		for _, n := range w.nodes {
			w.checkError(n.putError(withWriteID(putOf("a"), id)), kv.CodeWriteIDExpired, kv.Unknown, "2m0s")
		}
		early := kv.NewWriteID(time.Now().Add(WriteIDWindow+time.Second), w.randUint64)
		w.checkError(w.nodes[0].putError(withWriteID(putOf("a"), early)), kv.CodeWriteIDExpired, kv.Unknown, "clock")
		w.nodes[0].checkRead()
	})
}

// A record forgets a write id once enough later ids have arrived. A retry with that id is then refused,
// because it cannot be distinguished from a new write and would bring the old value back.
func TestWriteIDForgotten(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		id := w.writeID()
		token := owners[0].mustPut(withWriteID(putOf("first"), id)).Token
		for i := range kv.MaxIDs + 1 {
			w.sleep(time.Millisecond)
			token = owners[i%3].mustPut(Put{Key: key, Value: []byte{byte(i)}, Token: token, WriteID: w.writeID(), Options: Options{W: All}}).Token
		}
		for _, n := range []*node{owners[0], owners[4]} {
			w.checkError(n.putError(withWriteID(putOf("first"), id)), kv.CodeWriteIDExpired, kv.Unknown, "read the key")
		}
		if got := owners[1].mustGet(Get{}); len(got.Values) != 1 || slices.Contains(valuesOf(got), "first") {
			t.Errorf("values %q", valuesOf(got))
		}
		// A node whose clock is behind generates write ids that look too old to check for duplicates. The
		// write must still be accepted, because the node knows that it has just generated the id.
		w.skew = -time.Minute
		owners[4].mustPut(Put{Key: key, Value: []byte("late clock"), Token: token})
		owners[1].checkRead("late clock")
	})
}

// A client reads its own write, and then retries the write with the context of that read. The retry must be
// recognized as a duplicate, not stored as a new value that replaces the first attempt.
func TestRepeatedAttemptThatHasSeenTheFirst(t *testing.T) {
	for _, hidden := range []bool{false, true} {
		runWorld(t, 3, func(w *world) {
			owners := w.owners(key)
			id := w.writeID()
			owners[1].setFault(nodeFault{refused: true})
			owners[2].setFault(nodeFault{refused: true})
			owners[0].mustPut(withOptions(withWriteID(putOf("v"), id), Options{W: One}))
			got := owners[0].mustGet(Get{Options: Options{R: One}})
			owners[1].setFault(nodeFault{})
			owners[2].setFault(nodeFault{})
			owners[0].setFault(nodeFault{refused: hidden})
			p := withOptions(withWriteID(putOf("v"), id), Options{W: quorum.Exactly(2)})
			p.Token = got.Token
			begun := time.Now()
			owners[1].mustPut(p)
			if took := time.Since(begun); took > fanout.MaxRescueDelay {
				t.Errorf("took %v", took)
			}
			if hidden {
				return // skip the reads below, because the node that stored the first attempt is unreachable
			}
			w.nodes[0].checkRead("v")
			w.nodes[1].checkRead("v")
		})
	}
}

// An overwrite succeeds, and a newer write then replaces its value. If a delayed duplicate of the overwrite
// arrives afterwards, the newer value must survive.
func TestLateAttemptToOverwrite(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[1].mustPut(withOptions(putOf("before"), Options{W: All}))
		late := message.ForwardRequest{
			Fence: message.Fence{Digest: owners[0].View().Digest()},
			Put: Put{
				Key: key, Value: []byte("over"), Overwrite: true, WriteID: w.writeID(),
				Options: Options{N: 3, R: One, W: quorum.Exactly(2), Timeout: time.Second},
			},
		}
		owners[0].setFault(nodeFault{refused: true})
		done := owners[1].mustPut(late.Put)
		owners[0].setFault(nodeFault{})
		owners[0].mustPut(Put{Key: key, Value: []byte("after"), Token: done.Token, Options: Options{W: All}})

		ctx, cancel := context.WithTimeout(w.t.Context(), time.Second)
		again, err := owners[0].ServeForward(ctx, late)
		if err != nil || again.Dot != done.Dot {
			t.Errorf("dot %v, %v; want %v", again.Dot, err, done.Dot)
		}
		w.nodes[1].checkRead("after")

		// An attempt whose context is already canceled is not started.
		cancel()
		late.Put.WriteID = w.writeID()
		_, err = owners[0].ServeForward(ctx, late)
		var e *kv.Error
		if !errors.As(err, &e) || e.Outcome != kv.NotApplied {
			t.Errorf("cancelled: %v", err)
		}
		w.nodes[1].checkRead("after")
	})
}
