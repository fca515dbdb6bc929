package coordinator

import (
	"testing"
	"time"
)

func TestLateCommitReplacesConfirmation(t *testing.T) {
	runWorld(t, 3, func(w *world) {
		owners := w.owners(key)
		owners[0].setFault(nodeFault{disk: 450 * time.Millisecond})
		for _, o := range owners[1:] {
			o.setFault(nodeFault{slow: 300 * time.Millisecond})
			runAfter(350*time.Millisecond, func() { o.setFault(nodeFault{silent: true}) })
		}
		owners[0].mustPut(putOf("v"))
	})
}

func TestNearbyReplicaConfirmsDistantRead(t *testing.T) {
	const distance = 400 * time.Millisecond
	runWorld(t, 4, func(w *world) {
		owners := w.owners(key)
		owners[0].mustPut(withOptions(putOf("v"), Options{W: All}))
		for _, o := range owners[1:3] {
			o.setFault(nodeFault{slow: distance})
		}
		g := monotonic(Quorum)
		g.Timeout = 2*distance - 100*time.Millisecond
		for _, at := range []*node{owners[0], owners[3]} {
			w.checkSame("values", valuesOf(at.mustGet(g)), values("v"))
		}
	})
}

func TestConfirmationAsksOnlyReplicas(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		owners[0].mustPut(withOptions(putOf("v"), Options{W: All}))
		for _, o := range owners[:3] {
			o.setFault(nodeFault{slow: 300 * time.Millisecond})
		}
		begun := time.Now()
		owners[3].mustGet(monotonic(Quorum))
		if took, stray := time.Since(begun), owners[4].received("fetch"); took != 600*time.Millisecond || stray > 0 {
			w.t.Errorf("the read took %v and asked another node %d times, want two round trips to the replicas", took, stray)
		}
	})
}
