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
	lives(t, 5, func(w *world) {
		id := w.writeID()
		w.nodes[0].put(withWriteID(withCondition(text("a"), absent), id))
		w.told(w.nodes[1].refuse(withCondition(text("b"), absent)), kv.CodePrecondition, kv.NotApplied, "If-None-Match")
		// A retry with the same write id is not a second write, so it succeeds.
		again := w.nodes[2].put(withWriteID(withCondition(text("a"), absent), id))
		if again.WriteID != id {
			t.Errorf("answered id %v", again.WriteID)
		}
		got := w.nodes[3].reads("a")
		w.nodes[4].put(Put{Key: key, Tombstone: true, Token: got.Token})
		w.nodes[0].put(withCondition(text("c"), absent))
		if got := w.nodes[1].reads("c"); got.Deleted {
			t.Error("the tombstone stayed")
		}
	})
}

func TestIfMatch(t *testing.T) {
	lives(t, 5, func(w *world) {
		w.told(w.nodes[0].refuse(withCondition(text("a"), Condition{IfMatchAny: true})), kv.CodePrecondition, kv.NotApplied)
		w.told(w.nodes[0].refuse(withCondition(text("a"), Condition{IfMatch: []uint64{1}})), kv.CodePrecondition, kv.NotApplied)
		w.nodes[0].put(text("a"))
		w.nodes[0].put(text("b"))
		both := w.nodes[1].reads("a", "b")
		w.nodes[2].put(withCondition(text("c"), Condition{IfMatch: []uint64{7, both.ETag}}))
		got := w.nodes[3].reads("c")
		w.told(w.nodes[4].refuse(withCondition(text("d"), Condition{IfMatch: []uint64{both.ETag}})), kv.CodePrecondition, kv.NotApplied)
		w.told(w.nodes[4].refuse(withCondition(text("d"), Condition{IfNoneMatch: []uint64{got.ETag}})), kv.CodePrecondition, kv.NotApplied)
		w.nodes[4].put(withCondition(Put{Key: key, Value: []byte("d"), Token: got.Token}, Condition{IfNoneMatch: []uint64{both.ETag}}))
		w.nodes[0].reads("d")
	})
}

// If-Match: * identifies no value, so the write replaces only the values that its context covers.
func TestIfMatchAnyReplacesOnlyWhatWasSeen(t *testing.T) {
	lives(t, 5, func(w *world) {
		w.nodes[0].put(text("a"))
		w.nodes[1].put(withCondition(text("b"), Condition{IfMatchAny: true}))
		got := w.nodes[2].reads("a", "b")
		w.nodes[3].put(withCondition(Put{Key: key, Value: []byte("c"), Token: got.Token}, Condition{IfMatchAny: true}))
		w.nodes[2].reads("c")
	})
}

// A delete with If-Match: * and no context is refused, because it would remove nothing.
func TestDeleteIfMatchAny(t *testing.T) {
	lives(t, 5, func(w *world) {
		done := w.nodes[0].put(text("a"))
		p := withCondition(Put{Key: key, Tombstone: true}, Condition{IfMatchAny: true})
		w.told(w.nodes[1].refuse(p), kv.CodeContextRequired, kv.NotApplied, "context", "tag")
		p.Token = done.Token
		w.nodes[2].put(p)
		w.nodes[3].reads()
		w.told(w.nodes[4].refuse(p), kv.CodePrecondition, kv.NotApplied)
	})
}

// An empty If-Match list, which no value can match, still fails after the write is forwarded to another node.
func TestConditionWithoutTags(t *testing.T) {
	lives(t, 5, func(w *world) {
		w.nodes[0].put(text("a"))
		for _, n := range w.nodes {
			w.told(n.refuse(withCondition(text("b"), Condition{IfMatch: []uint64{}})), kv.CodePrecondition, kv.NotApplied)
		}
		w.nodes[0].reads("a")
	})
}

// If a replica is unavailable, a failed condition has an unknown outcome, because that replica may hold an
// earlier attempt with the same write id.
func TestConditionOfARepeatedAttempt(t *testing.T) {
	lives(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[0].put(withOptions(text("a"), Options{W: All}))
		id := w.writeID()
		e := owners[1].refuse(withWriteID(withCondition(text("b"), absent), id))
		w.told(e, kv.CodePrecondition, kv.NotApplied)
		if e.WriteID != id.String() {
			t.Errorf("the answer names id %q", e.WriteID)
		}
		for _, f := range []trouble{{refused: true}, {silent: true}, {recovering: true}} {
			owners[2].set(f)
			begun := time.Now()
			w.told(owners[1].refuse(withWriteID(withCondition(text("b"), absent), id)), kv.CodePrecondition, kv.Unknown)
			w.told(owners[4].refuse(withWriteID(withCondition(text("b"), absent), id)), kv.CodePrecondition, kv.Unknown)
			// If the coordinator generated the write id, there can be no earlier attempt.
			w.told(owners[4].refuse(withCondition(text("b"), absent)), kv.CodePrecondition, kv.NotApplied)
			if took := time.Since(begun); took > 3*fanout.MaxRescueDelay {
				t.Errorf("%+v: took %v", f, took)
			}
		}
	})
}

func TestConditionNeedsAQuorum(t *testing.T) {
	lives(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[1].set(trouble{refused: true})
		owners[2].set(trouble{refused: true})
		e := owners[0].refuse(withOptions(withCondition(text("a"), absent), Options{W: One}))
		w.told(e, kv.CodeQuorumUnreached, kv.NotApplied, "2")
		if !owners[0].holds(key).Absent() {
			t.Error("the write was applied")
		}
	})
}

// A conditional write copies the siblings that the read quorum holds into the coordinating replica, including
// their external values.
func TestConditionBringsValuesAlong(t *testing.T) {
	for _, f := range []trouble{{}, {badValue: true}, {noValue: true}} {
		lives(t, 3, func(w *world) {
			owners := w.owners(key)
			big := string(bytes.Repeat([]byte("big"), kv.InlineLimit))
			owners[0].set(trouble{refused: true})
			owners[1].put(withOptions(text(big), Options{W: quorum.Exactly(2)}))
			owners[0].set(trouble{disk: time.Millisecond})
			owners[1].set(f)
			p := withOptions(withCondition(text("small"), Condition{IfNoneMatch: []uint64{7}}), Options{W: All})
			done := owners[0].put(p)
			if done.Siblings != 2 || done.ETag != 0 {
				t.Errorf("%+v", done)
			}
			owners[1].set(trouble{refused: true})
			owners[2].set(trouble{refused: true})
			got := owners[0].read(Get{Options: Options{R: One}})
			w.same("values", texts(got), values(big, "small"))
		})
	}
}

// A conditional write is not applied if no replica can deliver the external values of its siblings.
func TestConditionWithoutValues(t *testing.T) {
	lives(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[0].set(trouble{refused: true})
		owners[1].put(text(string(bytes.Repeat([]byte("big"), kv.InlineLimit))))
		owners[0].set(trouble{})
		owners[1].set(trouble{noValue: true, door: &kv.Error{Code: kv.CodeDiskFull, Outcome: kv.NotApplied}})
		owners[2].set(trouble{noValue: true, door: &kv.Error{Code: kv.CodeDiskFull, Outcome: kv.NotApplied}})
		e := owners[0].refuse(withCondition(text("small"), Condition{IfNoneMatch: []uint64{7}}))
		w.told(e, kv.CodeQuorumUnreached, kv.NotApplied)
		if !owners[0].holds(key).Absent() {
			t.Error("the write was applied")
		}
	})
}

// A retry returns the dot of the first attempt, and its context covers only its own value.
func TestRepeatedAttempt(t *testing.T) {
	lives(t, 5, func(w *world) {
		id := w.writeID()
		first := w.nodes[0].put(withWriteID(text("a"), id))
		got := w.nodes[1].reads("a")
		w.nodes[2].put(Put{Key: key, Value: []byte("b"), Token: got.Token})
		again := w.nodes[3].put(withWriteID(text("a"), id))
		w.nodes[4].reads("b")
		if again.Dot != first.Dot {
			t.Errorf("dot %v, then %v", first.Dot, again.Dot)
		}
		w.nodes[4].put(Put{Key: key, Value: []byte("c"), Token: again.Token})
		w.nodes[0].reads("b", "c")
		next := withWriteID(text("next"), w.writeID())
		w.nodes[0].put(next)
		next.Value = []byte("other")
		w.told(w.nodes[0].refuse(next), kv.CodeWriteIDReused, kv.NotApplied)
	})
}

func TestRepeatedAttemptWithAnExternalValue(t *testing.T) {
	lives(t, 3, func(w *world) {
		owners := w.owners(key)
		big := string(bytes.Repeat([]byte("big"), kv.InlineLimit))
		id := w.writeID()
		owners[1].set(trouble{refused: true})
		owners[2].set(trouble{refused: true})
		owners[0].put(withOptions(withWriteID(text(big), id), Options{W: One}))
		owners[1].set(trouble{})
		owners[2].set(trouble{})
		owners[0].put(withOptions(withWriteID(text(big), id), Options{W: All}))
		for _, o := range owners[:2] {
			o.set(trouble{refused: true})
		}
		w.same("values", texts(owners[2].read(Get{Options: Options{R: One}})), values(big))
	})
}

func TestWriteIDOutsideTheWindow(t *testing.T) {
	lives(t, 5, func(w *world) {
		id := w.writeID()
		w.sleep(WriteIDWindow + time.Second)
		for _, n := range w.nodes {
			w.told(n.refuse(withWriteID(text("a"), id)), kv.CodeWriteIDExpired, kv.Unknown, "2m0s")
		}
		early := kv.NewWriteID(time.Now().Add(WriteIDWindow+time.Second), w.draw)
		w.told(w.nodes[0].refuse(withWriteID(text("a"), early)), kv.CodeWriteIDExpired, kv.Unknown, "clock")
		w.nodes[0].reads()
	})
}

// A record forgets a write id once enough later ids have arrived. A retry with that id is then refused,
// because it cannot be distinguished from a new write and would bring the old value back.
func TestWriteIDForgotten(t *testing.T) {
	lives(t, 5, func(w *world) {
		owners := w.owners(key)
		id := w.writeID()
		token := owners[0].put(withWriteID(text("first"), id)).Token
		for i := range kv.MaxIDs + 1 {
			w.sleep(time.Millisecond)
			token = owners[i%3].put(Put{Key: key, Value: []byte{byte(i)}, Token: token, WriteID: w.writeID(), Options: Options{W: All}}).Token
		}
		for _, n := range []*node{owners[0], owners[4]} {
			w.told(n.refuse(withWriteID(text("first"), id)), kv.CodeWriteIDExpired, kv.Unknown, "read the key")
		}
		if got := owners[1].read(Get{}); len(got.Values) != 1 || slices.Contains(texts(got), "first") {
			t.Errorf("values %q", texts(got))
		}
		// A node whose clock is behind generates ids older than the ones that the record has forgotten. The
		// node knows that they are new, so the write is accepted.
		w.skew = -time.Minute
		owners[4].put(Put{Key: key, Value: []byte("late clock"), Token: token})
		owners[1].reads("late clock")
	})
}

// A client reads its own write, and then retries it with the context of that read. The retry must not replace
// the first attempt, although the context covers it.
func TestRepeatedAttemptThatHasSeenTheFirst(t *testing.T) {
	for _, hidden := range []bool{false, true} {
		lives(t, 3, func(w *world) {
			owners := w.owners(key)
			id := w.writeID()
			owners[1].set(trouble{refused: true})
			owners[2].set(trouble{refused: true})
			owners[0].put(withOptions(withWriteID(text("v"), id), Options{W: One}))
			got := owners[0].read(Get{Options: Options{R: One}})
			owners[1].set(trouble{})
			owners[2].set(trouble{})
			owners[0].set(trouble{refused: hidden})
			p := withOptions(withWriteID(text("v"), id), Options{W: quorum.Exactly(2)})
			p.Token = got.Token
			begun := time.Now()
			owners[1].put(p)
			if took := time.Since(begun); took > fanout.MaxRescueDelay {
				t.Errorf("took %v", took)
			}
			if hidden {
				return // the first attempt is unreachable, so it suffices that the retry succeeded
			}
			w.nodes[0].reads("v")
			w.nodes[1].reads("v")
		})
	}
}

// A delayed attempt at an overwrite must not replace a value that has since replaced that write.
func TestLateAttemptToOverwrite(t *testing.T) {
	lives(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[1].put(withOptions(text("before"), Options{W: All}))
		late := message.ForwardRequest{
			Fence: message.Fence{Digest: owners[0].View().Digest()},
			Put: Put{
				Key: key, Value: []byte("over"), Overwrite: true, WriteID: w.writeID(),
				Options: Options{N: 3, R: One, W: quorum.Exactly(2), Timeout: time.Second},
			},
		}
		owners[0].set(trouble{refused: true})
		done := owners[1].put(late.Put)
		owners[0].set(trouble{})
		owners[0].put(Put{Key: key, Value: []byte("after"), Token: done.Token, Options: Options{W: All}})

		ctx, cancel := context.WithTimeout(w.t.Context(), time.Second)
		again, err := owners[0].Forwarded(ctx, late)
		if err != nil || again.Dot != done.Dot {
			t.Errorf("dot %v, %v; want %v", again.Dot, err, done.Dot)
		}
		w.nodes[1].reads("after")

		// An attempt whose context is already canceled is not started.
		cancel()
		late.Put.WriteID = w.writeID()
		_, err = owners[0].Forwarded(ctx, late)
		var e *kv.Error
		if !errors.As(err, &e) || e.Outcome != kv.NotApplied {
			t.Errorf("cancelled: %v", err)
		}
		w.nodes[1].reads("after")
	})
}
