package coordinator

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

var key = kv.Key{Bucket: "b", Name: "k"}

// mustPut writes through n, and fails the test on an error. It then waits until the messages to healthy nodes
// have arrived.
func (n *node) mustPut(p Put) PutResult {
	n.world.t.Helper()
	done, err := n.Put(n.world.t.Context(), p)
	if err != nil {
		n.world.t.Fatalf("put at %s: %v", n.name(), err)
	}
	synctest.Wait()
	return done
}

// putError sends a write to the node, expects the write to fail, and returns the error.
func (n *node) putError(p Put) *kv.Error {
	n.world.t.Helper()
	done, err := n.Put(n.world.t.Context(), p)
	var e *kv.Error
	if !errors.As(err, &e) {
		n.world.t.Fatalf("put at %s: %+v, %v; want a kv.Error", n.name(), done, err)
	}
	synctest.Wait()
	return e
}

// readError runs a read with the given options that must fail, and returns its error.
func (n *node) readError(o Options) *kv.Error {
	n.world.t.Helper()
	got, err := n.Get(n.world.t.Context(), Get{Key: key, Options: o})
	e, ok := errors.AsType[*kv.Error](err)
	if !ok {
		n.world.t.Fatalf("get at %s: %+v, %v; want a kv.Error", n.name(), got, err)
	}
	return e
}

func (n *node) mustGet(g Get) GetResult {
	n.world.t.Helper()
	g.Key = cmp.Or(g.Key, key)
	got, err := n.Get(n.world.t.Context(), g)
	if err != nil {
		n.world.t.Fatalf("get at %s: %v", n.name(), err)
	}
	return got
}

// checkRead reads the test key through n with r=all, and checks that it has the wanted values.
func (n *node) checkRead(want ...string) GetResult {
	n.world.t.Helper()
	got := n.mustGet(Get{Options: Options{R: All}})
	n.world.checkSame("values", valuesOf(got), want)
	return got
}

func valuesOf(got GetResult) []string {
	list := make([]string, 0, len(got.Values))
	for _, v := range got.Values {
		list = append(list, string(v.Data))
	}
	slices.Sort(list)
	return list
}

func (w *world) checkSame(what string, got, want []string) {
	w.t.Helper()
	got, want = slices.Sorted(slices.Values(got)), slices.Sorted(slices.Values(want))
	if !slices.Equal(got, want) {
		w.t.Errorf("%s: %v, want %v", what, got, want)
	}
}

// checkError checks the code and the outcome of an error, and that its message contains each of the words.
func (w *world) checkError(e *kv.Error, code kv.Code, outcome kv.Outcome, words ...string) {
	w.t.Helper()
	if e.Code != code || e.Outcome != outcome {
		w.t.Errorf("code %q, outcome %q, want %q, %q (%v)", e.Code, e.Outcome, code, outcome, e)
	}
	for _, word := range words {
		if !strings.Contains(e.Message, word) {
			w.t.Errorf("the message does not contain %q: %s", word, e.Message)
		}
	}
}

func nodeNames(nodes ...*node) []string {
	list := make([]string, 0, len(nodes))
	for _, n := range nodes {
		list = append(list, n.name())
	}
	return list
}

func (w *world) writeID() kv.WriteID { return kv.NewWriteID(w.now(), w.randUint64) }

func values(s ...string) []string { return s }

func putOf(s string) Put { return Put{Key: key, Value: []byte(s)} }

func withOptions(p Put, o Options) Put {
	p.Options = o
	return p
}

func TestPutThenGet(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		for i, via := range owners {
			done := via.mustPut(Put{
				Key: key, Value: []byte(via.name()), ContentType: "text/plain", Meta: []kv.Meta{{Name: "a", Value: "1"}},
				Options: Options{W: All}, Overwrite: true,
			})
			w.checkSame("acked", done.Acked, nodeNames(owners[:3]...))
			got := owners[4-i].mustGet(Get{Options: Options{R: All}})
			w.checkSame("values", valuesOf(got), values(via.name()))
			v := got.Values[0].Value
			if v.ContentType != "text/plain" || !slices.Equal(v.Meta, []kv.Meta{{Name: "a", Value: "1"}}) || v.N != 3 {
				t.Errorf("kept %+v", v)
			}
			if done.ETag == 0 || got.ETag != done.ETag || len(got.StaleReplicas) > 0 || !slices.Equal(got.Token.Seen, done.Token.Seen) {
				t.Errorf("wrote %+v, read %+v", done, got)
			}
		}
	})
}

// A write is stored on exactly the first n replicas of its key, and waits for w of them.
func TestPutOnN(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		for n := 1; n <= 5; n++ {
			for count := 1; count <= n; count++ {
				k := kv.Key{Bucket: "b", Name: string(rune('0'+n)) + "/" + string(rune('0'+count))}
				owners := w.owners(k)
				via := owners[(n+count)%5]
				done := via.mustPut(Put{Key: k, Value: []byte("v"), Options: Options{N: n, W: quorum.Exactly(count)}})
				w.sleep(time.Millisecond)
				for i, o := range owners {
					if held := !o.record(k).Absent(); held != (i < n) {
						t.Errorf("n=%d w=%d: node %d of the preference list holds the key: %v", n, count, i, held)
					}
				}
				if len(done.Acked) < count {
					t.Errorf("n=%d w=%d: acked by %v", n, count, done.Acked)
				}
				got := via.mustGet(Get{Key: k, Options: Options{N: n, R: quorum.Exactly(n + 1 - count)}})
				w.checkSame("values", valuesOf(got), values("v"))
			}
		}
	})
}

// A write with a small n is still sent to all replicas of the largest n that the key was ever written with.
// Only the request's first n replicas count toward w.
func TestPutSendsWiderThanItCounts(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[0].mustPut(withOptions(putOf("wide"), Options{N: 5, W: All}))
		owners[1].setFault(nodeFault{refused: true})
		owners[2].setFault(nodeFault{refused: true})
		sent := w.countMessages("store")
		e := owners[0].putError(withOptions(putOf("narrow"), Options{N: 3, W: quorum.Exactly(2)}))
		w.checkError(e, kv.CodeQuorumUnreached, kv.NotApplied, owners[1].name(), owners[2].name(), "sloppy=true")
		if now := w.countMessages("store"); now != sent {
			t.Errorf("%d records were sent", now-sent)
		}
		done := owners[0].mustPut(withOptions(putOf("narrow"), Options{N: 3, W: One}))
		w.checkSame("acked", done.Acked, nodeNames(owners[0]))
		w.sleep(time.Second)
		if n := len(owners[4].record(key).Live); n != 2 {
			t.Errorf("the fifth replica holds %d values, want both", n)
		}
	})
}

func TestPutRefusedBeforeAnythingIsSent(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		for _, tt := range []struct {
			o     Options
			words []string
		}{
			{Options{N: 17}, []string{"n=17", "1 to 16"}},
			{Options{N: -1}, []string{"n=-1"}},
			{Options{N: 2, W: quorum.Exactly(3)}, []string{"w=3", "n=2"}},
			{Options{N: 5, W: quorum.Exactly(4)}, []string{"w=4", "3 replicas", "3 members", "at most 3"}},
			{Options{W: quorum.Exactly(0)}, []string{"w=0"}},
			{Options{Timeout: -1}, []string{"timeout"}},
			{Options{Timeout: time.Hour}, []string{"timeout"}},
		} {
			w.checkError(w.nodes[0].putError(withOptions(putOf("v"), tt.o)), kv.CodeBadRequest, kv.NotApplied, tt.words...)
		}
		for _, tt := range []struct {
			o     Options
			words []string
		}{
			{Options{N: 2, R: quorum.Exactly(3)}, []string{"r=3", "n=2"}},
			{Options{R: quorum.Exactly(0)}, []string{"r=0"}},
			{Options{N: 17}, []string{"n=17"}},
		} {
			_, err := w.nodes[0].Get(w.t.Context(), Get{Key: key, Options: tt.o})
			var e *kv.Error
			if !errors.As(err, &e) {
				w.t.Fatalf("get: %v", err)
			}
			w.checkError(e, kv.CodeBadRequest, "", tt.words...)
		}
		if n := w.countMessages("store") + w.countMessages("forward") + w.countMessages("fetch"); n > 0 {
			t.Errorf("%d messages were sent", n)
		}
	})
}

// Put rejects a write whose record could be stored but never decoded again.
func TestPutRejectsUndecodableWrites(t *testing.T) {
	runWorld(t, 1, func(w *world) {
		for _, p := range []Put{
			{Key: kv.Key{Bucket: "b"}, Value: []byte("v")},
			{Key: kv.Key{Bucket: "a/b", Name: "k"}, Value: []byte("v")},
			{Key: key, Meta: []kv.Meta{{Name: "b"}, {Name: "a"}}},
			{Key: key, Meta: []kv.Meta{{Name: "a"}, {Name: "a"}}},
			{Key: key, Meta: slices.Repeat([]kv.Meta{{}}, 1<<11)},
			{Key: key, Meta: []kv.Meta{{Name: "a", Value: strings.Repeat("x", 1<<17)}}},
			{Key: key, ContentType: strings.Repeat("x", 1<<17)},
			{Key: key, Tombstone: true, Value: []byte("v")},
			{Key: key, Tombstone: true, TTL: time.Minute},
			{Key: key, TTL: MinTTL - 1},
			{Key: key, TTL: MaxTTL + 1},
		} {
			p.N = 1
			w.checkError(w.nodes[0].putError(p), kv.CodeBadRequest, kv.NotApplied)
		}
	})
}

// A value with a TTL is visible until it expires, whichever node coordinated the write. Expiry writes no
// tombstone, and the value that it replaced does not reappear.
func TestTimeToLive(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		for _, via := range w.nodes {
			via.mustPut(Put{Key: key, Value: []byte("for ever"), Overwrite: true})
			via.mustPut(Put{Key: key, Value: []byte("for now"), TTL: time.Minute, Overwrite: true})
			time.Sleep(time.Minute - time.Millisecond)
			got := via.mustGet(Get{Options: Options{R: All}})
			w.checkSame("before", valuesOf(got), values("for now"))
			time.Sleep(time.Millisecond)
			got = via.mustGet(Get{Options: Options{R: All}})
			if len(got.Values) > 0 || got.Deleted || len(got.Token.Seen) == 0 {
				t.Errorf("after: %+v", got)
			}
			via.mustPut(Put{Key: key, Value: []byte("new"), Condition: Condition{IfAbsent: true}})
			w.checkSame("again", valuesOf(via.mustGet(Get{})), values("new"))
		}
	})
}

func TestDeleteThenWrite(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		n := w.nodes[3]
		done := n.mustPut(putOf("old"))
		gone := n.mustPut(Put{Key: key, Tombstone: true, Token: done.Token})
		if gone.Siblings != 0 || gone.ETag != 0 {
			t.Errorf("a delete left %+v", gone)
		}
		got := n.checkRead()
		if !got.Deleted || len(got.Token.Seen) == 0 {
			t.Errorf("a deleted key reads as %+v", got)
		}
		n.mustPut(Put{Key: key, Value: []byte("new"), Token: got.Token})
		if got := n.checkRead("new"); got.Deleted {
			t.Error("the tombstone was not replaced by a write whose context covers it")
		}
		// A delete does not remove a value that its context does not cover.
		n.mustPut(Put{Key: key, Tombstone: true, Token: done.Token})
		if got := n.checkRead("new"); !got.Deleted {
			t.Error("the read does not report the tombstone")
		}
	})
}

func TestPutWithoutContextCreatesSibling(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		a := w.nodes[0].mustPut(putOf("a"))
		b := w.nodes[1].mustPut(putOf("b"))
		if a.Siblings != 1 || b.Siblings != 2 {
			t.Errorf("siblings %d, then %d", a.Siblings, b.Siblings)
		}
		w.nodes[2].checkRead("a", "b")
		w.nodes[3].mustPut(Put{Key: key, Value: []byte("c"), Token: a.Token})
		got := w.nodes[4].checkRead("b", "c")
		w.nodes[0].mustPut(Put{Key: key, Value: []byte("all"), Token: got.Token})
		w.nodes[1].checkRead("all")
		w.nodes[2].mustPut(putOf("d"))
		w.nodes[2].mustPut(Put{Key: key, Value: []byte("last"), Overwrite: true})
		w.nodes[3].checkRead("last")
	})
}

// A client that passes the token of each write to its next write creates no siblings, unless other clients
// write in between.
func TestTokensChain(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		var p Put
		for i := range 5 {
			p = Put{Key: key, Value: []byte{byte('0' + i)}, Token: w.nodes[i].mustPut(orText(p, "first")).Token}
		}
		w.nodes[0].mustPut(p)
		w.nodes[0].checkRead("4")
		// A client writes to a deleted key without reading it first. It then writes again, with the token
		// from its first write. Only the second value may remain. The client never saw the tombstone, but may
		// replace it anyway, because that loses no data.
		other := kv.Key{Bucket: "b", Name: "other"}
		w.nodes[0].mustPut(Put{Key: other, Tombstone: true})
		one := w.nodes[1].mustPut(Put{Key: other, Value: []byte("1")})
		w.nodes[2].mustPut(Put{Key: other, Value: []byte("2"), Token: one.Token})
		w.checkSame("values", valuesOf(w.nodes[3].mustGet(Get{Key: other})), values("2"))
	})
}

func orText(p Put, s string) Put {
	if p.Key == (kv.Key{}) {
		return putOf(s)
	}
	return p
}

// The reply to a write contains no values, so its ETag must not cover the siblings of other clients.
// Otherwise a conditional write with that ETag would replace values that the client never saw.
func TestPutETagCoversOnlyItsOwnValue(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		w.nodes[0].mustPut(putOf("theirs"))
		done := w.nodes[0].mustPut(putOf("ours"))
		if done.ETag != 0 {
			p := putOf("next")
			p.Condition.IfMatch = []uint64{done.ETag}
			w.nodes[0].mustPut(p)
		}
		if got := w.nodes[1].mustGet(Get{}); !slices.Contains(valuesOf(got), "theirs") {
			t.Errorf("a write that nobody saw was replaced: left %v", valuesOf(got))
		}
	})
}

func TestPutExternalValue(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		big, bigger := bytes.Repeat([]byte("big"), kv.InlineLimit), bytes.Repeat([]byte("bigger"), kv.InlineLimit)
		w.nodes[0].mustPut(Put{Key: key, Value: big, Options: Options{W: All}})
		w.nodes[3].mustPut(Put{Key: key, Value: bigger, Options: Options{W: All}})
		got := w.nodes[4].mustGet(Get{Options: Options{R: One}})
		if len(got.Values) != 2 || !slices.ContainsFunc(got.Values, func(v Value) bool { return bytes.Equal(v.Data, big) }) {
			w.t.Fatal("the read does not return the written values")
		}
		head := w.nodes[4].mustGet(Get{NoValues: true})
		if len(head.Values) != 2 || head.Values[0].Data != nil || head.ETag != got.ETag {
			t.Errorf("without values: %+v", head)
		}
		if v := w.countMessages("value"); v != 2 {
			t.Errorf("%d values were fetched", v)
		}
	})
}

// A write also sends the large values of older siblings, which are stored outside the record, to a replica
// that lacks them.
func TestPutSendsValuesThatAReplicaLacks(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		big := bytes.Repeat([]byte("big"), kv.InlineLimit)
		owners[2].setFault(nodeFault{refused: true})
		owners[0].mustPut(Put{Key: key, Value: big, Options: Options{W: quorum.Exactly(2)}})
		owners[2].setFault(nodeFault{})
		done := owners[0].mustPut(withOptions(putOf("small"), Options{W: All}))
		w.checkSame("acked", done.Acked, nodeNames(owners...))
		owners[0].setFault(nodeFault{refused: true})
		owners[1].setFault(nodeFault{refused: true})
		got := owners[2].mustGet(Get{Options: Options{R: One}})
		w.checkSame("values", valuesOf(got), values(string(big), "small"))
	})
}

func TestPutWithFullDisk(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		full := &kv.Error{Code: kv.CodeDiskFull, Outcome: kv.NotApplied, Message: "the disk is full", RetryAfter: time.Second}
		owners := w.owners(key)
		owners[0].setFault(nodeFault{reject: full})
		done := owners[0].mustPut(withOptions(putOf("v"), Options{W: quorum.Exactly(2)}))
		w.checkSame("acked", done.Acked, nodeNames(owners[1], owners[2]))
		owners[1].setFault(nodeFault{reject: full})
		owners[2].setFault(nodeFault{reject: full})
		e := owners[0].putError(putOf("w"))
		w.checkError(e, kv.CodeDiskFull, kv.NotApplied, "the disk is full")
		if e.RetryAfter != time.Second || e.N != 3 || e.W != 2 {
			t.Errorf("%+v", e)
		}
		w.nodes[1].checkRead("v")
	})
}

// A write succeeds if the coordinating replica's own commit fails but enough other replicas store it.
func TestPutSurvivesAFailedCommit(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[0].setFault(nodeFault{commit: errors.New("input/output error"), disk: time.Millisecond})
		done := owners[0].mustPut(withOptions(putOf("a"), Options{W: quorum.Exactly(2)}))
		w.checkSame("acked", done.Acked, nodeNames(owners[1], owners[2]))
		e := owners[0].putError(withOptions(putOf("b"), Options{W: All}))
		w.checkError(e, kv.CodeQuorumUnreached, kv.Unknown, "input/output error")
		w.checkSame("acked", e.Acked, nodeNames(owners[1], owners[2]))
		owners[0].setFault(nodeFault{})
		owners[0].mustPut(withOptions(putOf("c"), Options{W: All}))
		owners[1].checkRead("a", "b", "c")
	})
}

func TestPutCancelled(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[1].setFault(nodeFault{silent: true})
		owners[2].setFault(nodeFault{silent: true})
		ctx, cancel := context.WithTimeout(w.t.Context(), 100*time.Millisecond)
		defer cancel()
		_, err := owners[0].Put(ctx, putOf("v"))
		var e *kv.Error
		if !errors.As(err, &e) {
			w.t.Fatal(err)
		}
		w.checkError(e, kv.CodeTimeout, kv.Unknown, owners[1].name(), owners[2].name())
		w.checkSame("acked", e.Acked, nodeNames(owners[0]))
	})
}
