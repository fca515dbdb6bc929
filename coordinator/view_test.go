package coordinator

import (
	"bytes"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/coordtest"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// addLayout returns the cluster's view with an additional ring layout that has the given number of members.
// It starts the new nodes with that view, but does not tell the existing nodes.
func (w *world) addLayout(size int) ring.View {
	w.t.Helper()
	v := w.nodes[0].View()
	members := make([]ring.Member, size)
	for i := range members {
		members[i] = coordtest.Member(i)
	}
	prev := v.Active()[0]
	v, err := v.With(coordtest.Layout(w.t, prev.Version()+1, prev, members...))
	if err != nil {
		w.t.Fatal(err)
	}
	for i := len(w.nodes); i < size; i++ {
		w.addNode(members[i].ID, v)
	}
	return v
}

func (n *node) mustLearn(v ring.View) {
	n.world.t.Helper()
	if err := n.Learn(v); err != nil {
		n.world.t.Fatal(err)
	}
}

// If the coordinator and the replicas have different views of the ring, they converge on one view, and the
// write is applied once.
func TestViewsThatDiffer(t *testing.T) {
	for _, tt := range []struct {
		name string
		// knows reports whether the i-th node of the preference list knows the new ring layout when the test
		// begins. Node 4 receives the client's first request.
		knows func(i int) bool
	}{
		{"the contacted node is behind", func(i int) bool { return i != 4 }},
		{"only the contacted node knows", func(i int) bool { return i == 4 }},
		{"the first replica is behind", func(i int) bool { return i != 0 }},
		{"only the first replica knows", func(i int) bool { return i == 0 }},
		{"the second replica is behind", func(i int) bool { return i != 1 }},
		{"only the second replica knows", func(i int) bool { return i == 1 }},
		{"nobody knows", func(int) bool { return false }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			for _, c := range []Condition{{}, absent} {
				runWorld(t, 5, func(w *world) {
					owners := w.owners(key)
					v := w.addLayout(5)
					for i, o := range owners {
						if tt.knows(i) {
							o.mustLearn(v)
						}
					}
					p := withOptions(withCondition(putOf("v"), c), Options{W: All})
					for _, via := range []*node{owners[4], owners[0]} {
						via.mustPut(withWriteID(p, w.writeID()))
						got := via.mustGet(Get{Options: Options{R: All}})
						w.checkSame("values", valuesOf(got), values("v"))
						p = Put{Key: key, Value: []byte("v"), Token: got.Token, Options: Options{W: All}}
					}
					for _, o := range owners[:3] {
						if tt.name != "nobody knows" && o.View().Digest() != v.Digest() {
							t.Errorf("%s did not learn the new view", o.name())
						}
						if rec := o.record(key); len(rec.Live) != 1 {
							t.Errorf("%s holds %d values", o.name(), len(rec.Live))
						}
					}
				})
			}
		})
	}
}

// If nodes know different ring layouts that were created concurrently, a request merges their views.
func TestConcurrentLayouts(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		v := w.nodes[0].View()
		prev := v.Active()[0]
		for i, n := range w.owners(key)[:3] {
			m := slices.Clone(prev.Members())
			m[i].Weight = 50
			n.mustLearn(coordtest.View(t, prev, coordtest.Layout(t, 2, prev, m...)))
		}
		w.nodes[4].mustPut(putOf("v"))
		w.nodes[3].checkRead("v")
		if got := len(w.nodes[4].View().Active()); got != 4 {
			t.Errorf("%d layouts are known", got)
		}
	})
}

// A replica that cannot store a new cluster view fails its part of a request, and the other replicas still
// form a quorum.
func TestReplicaThatCannotLearn(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[1].setFault(nodeFault{viewFails: true})
		v := w.addLayout(5)
		for _, o := range owners {
			if o != owners[1] {
				o.mustLearn(v)
			}
		}
		for _, via := range []*node{owners[0], owners[4]} {
			done := via.mustPut(Put{Key: key, Value: []byte("v"), Overwrite: true})
			w.checkSame("acked", done.Acked, nodeNames(owners[0], owners[2]))
			w.checkSame("values", valuesOf(via.mustGet(Get{})), values("v"))
		}
		_, err := owners[0].Get(w.t.Context(), Get{Key: key, Options: Options{R: All}})
		var e *kv.Error
		if !errors.As(err, &e) {
			w.t.Fatal(err)
		}
		w.checkError(e, kv.CodeQuorumUnreached, "", owners[1].name(), "no space left")

		// A coordinator that cannot store the new cluster view fails the write.
		e = owners[1].putError(withOptions(putOf("w"), Options{W: All}))
		w.checkError(e, kv.CodeInternal, kv.Unknown, "no space left")
	})
}

// In a cluster with fewer than n members, the values "quorum" and "all" for r and w refer to the replicas
// that exist, while a larger number is refused. The record keeps the requested n, so that it gets more copies
// when the cluster grows.
func TestFewerMembersThanN(t *testing.T) {
	for size := 1; size <= 3; size++ {
		for _, count := range []Count{{}, Quorum, All} {
			runWorld(t, size, func(w *world) {
				via := w.nodes[size-1]
				for _, p := range []Put{putOf("v"), withCondition(putOf("v"), absent), {Key: key, Value: []byte("v"), Overwrite: true}} {
					p.Token = via.mustGet(Get{}).Token
					if p.Condition.IsZero() {
						via.mustPut(withOptions(p, Options{W: count}))
					} else if e := via.putError(withOptions(p, Options{W: count})); e.N != 3 || e.W != count.Of(size) {
						t.Errorf("%v of %d replicas: %+v", count, size, e)
					}
				}
				w.checkSame("values", valuesOf(via.mustGet(Get{Options: Options{R: count}})), values("v"))
				w.checkSame("values", valuesOf(via.mustGet(monotonic(count))), values("v"))
				if n := via.record(key).NMax; n != 3 {
					t.Errorf("the record has n=%d, want 3", n)
				}
				if size == 3 {
					return
				}
				e := via.putError(withOptions(putOf("w"), Options{W: quorum.Exactly(size + 1)}))
				w.checkError(e, kv.CodeBadRequest, kv.NotApplied, "at most", "w=quorum")
				w.checkError(via.readError(Options{R: quorum.Exactly(size + 1)}), kv.CodeBadRequest, "", "at most", "r=quorum")
			})
		}
	}
}

// While a cluster grows, a quorum is counted separately in the old and the new ring layout. Quorum reads and
// writes must overlap at any cluster size, and need no more than a majority in each layout.
func TestQuorumsWhileGrowing(t *testing.T) {
	for size := 1; size <= 5; size++ {
		runWorld(t, size, func(w *world) {
			five := Options{N: 5, R: Quorum, W: Quorum}
			w.nodes[0].mustPut(withOptions(putOf("old"), five))
			v := w.addLayout(size + 1)
			for _, n := range w.nodes {
				n.mustLearn(v)
			}
			w.setDefaultN(5)
			token := w.nodes[size].mustGet(Get{Options: five}).Token
			spare := (size - 1) / 2 // the number of old members that may be down
			for _, n := range w.nodes[:spare] {
				n.setFault(nodeFault{refused: true})
			}
			p := Put{Key: key, Value: []byte("new"), Token: token, Options: five}
			w.nodes[size].mustPut(p)
			for _, n := range w.nodes[:spare] {
				n.setFault(nodeFault{})
			}
			for _, n := range w.nodes[size-spare : size] {
				n.setFault(nodeFault{refused: true})
			}
			w.checkSame("values", valuesOf(w.nodes[size].mustGet(Get{Options: five})), values("new"))
		})
	}
}

// While a cluster grows, a request needs no more replies in the old ring layout than that layout has
// replicas.
func TestGrowingCluster(t *testing.T) {
	runWorld(t, 1, func(w *world) {
		w.nodes[0].mustPut(withOptions(putOf("one"), Options{W: One}))
		v := w.addLayout(3)
		for _, n := range w.nodes {
			n.mustLearn(v)
		}
		for _, via := range w.nodes {
			p := withOptions(withCondition(putOf("v"), Condition{IfMatchAny: true}), Options{W: quorum.Exactly(2)})
			p.Overwrite = true
			done := via.mustPut(p)
			if len(done.Acked) < 2 || !slices.Contains(done.Acked, w.nodes[0].name()) {
				t.Errorf("acked %v", done.Acked)
			}
			got := via.mustGet(Get{Options: Options{R: quorum.Exactly(2)}})
			w.checkSame("values", valuesOf(got), values("v"))
		}
		w.nodes[0].setFault(nodeFault{refused: true})
		w.checkError(w.nodes[1].putError(putOf("w")), kv.CodeQuorumUnreached, kv.NotApplied, w.nodes[0].name())
	})
}

// If the ring layout changes while a write is being replicated, the write must also reach w in the new
// layout.
func TestLayoutChangesUnderAWrite(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		big := string(bytes.Repeat([]byte("big"), kv.InlineLimit))
		for _, o := range owners[1:3] {
			o.setFault(nodeFault{slow: 100 * time.Millisecond})
		}
		result := make(chan PutResult, 1)
		go func() { result <- owners[0].mustPut(withOptions(putOf(big), Options{W: All})) }()
		w.sleep(50 * time.Millisecond)
		v := w.addLayout(8)
		owners[1].mustLearn(v)
		done := <-result
		newest := v.Active()[0]
		for _, id := range newest.Owners(newest.Partition(key.Hash()))[:3] {
			if !slices.Contains(done.Acked, w.node(id).name()) {
				t.Errorf("acked by %v, without %s", done.Acked, w.node(id).name())
			}
		}
		for _, n := range w.nodes {
			n.mustLearn(v)
		}
		got := w.nodes[7].checkRead(big)
		if len(got.Values[0].Dot.String()) == 0 || got.Values[0].Dot != done.Dot {
			t.Errorf("the read has dot %v, but the write returned %v", got.Values[0].Dot, done.Dot)
		}
	})
}

func TestNodeWithoutALayout(t *testing.T) {
	runWorld(t, 1, func(w *world) {
		n := w.addNode(9, ring.View{})
		w.checkError(n.putError(putOf("v")), kv.CodeNotReady, kv.NotApplied, "bootstrapped")
		_, err := n.Get(w.t.Context(), Get{Key: key})
		var e *kv.Error
		if !errors.As(err, &e) {
			w.t.Fatal(err)
		}
		w.checkError(e, kv.CodeNotReady, "", "bootstrapped")
	})
}

// takeDown gives all nodes a ring layout in which the given nodes are marked as down.
func (w *world) takeDown(nodes ...*node) {
	w.t.Helper()
	prev := w.nodes[0].View().Active()[0]
	members := slices.Clone(prev.Members())
	for i, m := range members {
		if slices.Contains(nodes, w.node(m.ID)) {
			members[i].State = ring.StateDown
		}
	}
	v := coordtest.View(w.t, coordtest.Layout(w.t, 2, prev, members...))
	for _, n := range w.nodes {
		n.view = v
	}
}

// Requests do not contact a node that the operator has marked as down.
func TestNodeTakenDown(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		w.takeDown(owners[1], owners[3])
		done := owners[4].mustPut(putOf("v"))
		w.checkSame("acked", done.Acked, nodeNames(owners[0], owners[2]))
		e := owners[0].putError(withOptions(putOf("w"), Options{W: All}))
		w.checkError(e, kv.CodeQuorumUnreached, kv.NotApplied, "taken down", owners[1].name())
		done = owners[0].mustPut(sloppyPut("x", All))
		w.checkSame("hinted", done.Hinted, values(owners[4].name()+" for "+owners[1].name()))
		got := owners[2].mustGet(Get{Options: Options{R: All, Sloppy: true}})
		w.checkSame("values", valuesOf(got), values("v", "x"))
		if n := owners[1].received("fetch") + owners[1].received("store") + owners[3].received("store"); n > 0 {
			t.Errorf("%d messages were sent to a node that was taken down", n)
		}
	})
}

// A node refuses a forwarded write unless it is a replica of the key, or a fallback for a replica.
func TestForwardedToTheWrongNode(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		req := message.ForwardRequest{
			Fence: message.Fence{Digest: owners[4].View().Digest()},
			Put:   withOptions(putOf("v"), Options{N: 3, W: One, R: One, Timeout: time.Second}),
		}
		if _, err := owners[4].ServeForward(w.t.Context(), req); !errors.Is(err, message.ErrNotOwner) {
			t.Errorf("at a node that is not a replica: %v", err)
		}
		req.FallbackFor = owners[3].id
		if _, err := owners[4].ServeForward(w.t.Context(), req); !errors.Is(err, message.ErrNotOwner) {
			t.Errorf("as a fallback for a node that is not a replica: %v", err)
		}
		req.FallbackFor, req.Put.W = 0, quorum.Exactly(4)
		_, err := owners[0].ServeForward(w.t.Context(), req)
		var e *kv.Error
		if !errors.As(err, &e) || e.Code != kv.CodeBadRequest {
			t.Errorf("w over n: %v", err)
		}
		req.Fence.Digest++
		var stale *message.StaleViewError
		if _, err := owners[0].ServeForward(w.t.Context(), req); !errors.As(err, &stale) {
			t.Errorf("under another view: %v", err)
		}
	})
}
