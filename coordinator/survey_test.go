package coordinator

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/readrepair"
)

func (n *node) mustSurvey(width int) (replies []readrepair.Reply, from []string) {
	n.world.t.Helper()
	ctx, cancel := context.WithTimeout(n.world.t.Context(), 2*time.Second)
	defer cancel()
	replies, err := n.Survey(ctx, key, width)
	if err != nil {
		n.world.t.Fatal(err)
	}
	for _, r := range replies {
		from = append(from, n.world.node(r.From).name())
	}
	return replies, from
}

// Survey, which read repair uses, returns the record of every replica that replies in time, even if other
// replicas fail.
func TestSurvey(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[0].mustPut(withOptions(putOf("v"), Options{W: All}))
		for _, o := range owners[:3] {
			o.raiseReap(7)
		}
		owners[2].setFault(nodeFault{recovering: true, slow: 100 * time.Millisecond})
		for _, via := range []*node{owners[0], owners[4]} {
			replies, from := via.mustSurvey(3)
			w.checkSame("replicas that replied", from, sortedNames(owners[:3]...))
			for _, r := range replies {
				if o := w.node(r.From); r.InSync != (o != owners[2]) || r.ReapNumber != 7 || !r.Record.Covers(o.record(key)) {
					t.Errorf("%s replied %+v", o.name(), r)
				}
			}
		}
		owners[0].setFault(nodeFault{refused: true})
		owners[1].setFault(nodeFault{silent: true})
		begun := time.Now()
		_, from := owners[4].mustSurvey(3)
		w.checkSame("replicas that replied", from, sortedNames(owners[2]))
		if took := time.Since(begun); took > fanout.MaxRescueDelay {
			t.Errorf("took %v", took)
		}
	})
}

// If a replica knows a newer ring layout, Survey learns it, and then reads the replicas of both layouts.
func TestSurveyOfTwoLayouts(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		v := w.addLayout(8)
		owners[1].mustLearn(v)
		p, err := quorum.NewPlan(v, key, 3)
		if err != nil {
			t.Fatal(err)
		}
		all := make([]*node, 0, 6)
		for _, id := range p.Owners(3) {
			all = append(all, w.node(id))
		}
		_, from := owners[0].mustSurvey(3)
		w.checkSame("replicas that replied", from, sortedNames(all...))
	})
}

func sortedNames(nodes ...*node) []string {
	nodes = slices.SortedFunc(slices.Values(nodes), func(a, b *node) int { return int(a.id) - int(b.id) })
	return nodeNames(nodes...)
}

// A monotonic read must copy the value that it returns to a second of three replicas. One candidate refuses
// connections, and the other briefly has a full disk. The read must retry the latter until it succeeds.
func TestMonotonicRetriesReachableReplica(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		w.putOnlyAt(owners[0], "v")
		owners[2].setFault(nodeFault{refused: true})
		full := &kv.Error{Code: kv.CodeDiskFull, Outcome: kv.NotApplied}
		owners[1].setFault(nodeFault{reject: full, slow: 20 * time.Millisecond})
		time.AfterFunc(100*time.Millisecond, func() { owners[1].setFault(nodeFault{slow: 20 * time.Millisecond}) })
		w.checkSame("values", valuesOf(owners[0].mustGet(monotonic(Quorum))), values("v"))
		if owners[1].record(key).Absent() {
			t.Error("the second replica does not hold the value")
		}
	})
}
