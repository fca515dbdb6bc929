package coordinator

import (
	"testing"
)

// Write B replaces write A, but B's coordinator has never seen A. The coordinator must fetch A from another
// node to learn A's write ID. Otherwise a late retry of A would look like a new write, and bring the old
// value back.
func TestContextSeenElsewhere(t *testing.T) {
	one := Options{N: 1, W: One}
	for _, tt := range []struct {
		name string
		// first is the index of the only node that stores the original value.
		first  int
		before func(w *world, owners []*node)
		write  Options
		after  func(w *world, owners []*node)
	}{
		{name: "a replica", write: one},
		{name: "a replica with a newer view", write: one, after: func(w *world, owners []*node) { owners[0].mustLearn(w.addLayout(5)) }},
		{
			name: "a replica for a larger n", first: 3, write: Options{W: One},
			before: func(w *world, owners []*node) { w.setDefaultN(4); refuseConnections(owners[:3]) },
			after:  func(w *world, _ []*node) { w.setDefaultN(3) },
		},
		{
			name: "a fallback node", first: 4, write: Options{W: One, Sloppy: true},
			before: func(_ *world, owners []*node) { refuseConnections(owners[:4]) },
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			runWorld(t, 5, func(w *world) {
				owners := w.owners(key)
				if tt.before != nil {
					tt.before(w, owners)
				}
				first := withWriteID(putOf("first"), w.writeID())
				seen := owners[tt.first].mustPut(withOptions(first, tt.write)).Token
				for _, o := range owners {
					o.setFault(nodeFault{})
				}
				if tt.after != nil {
					tt.after(w, owners)
				}
				owners[1].mustPut(Put{Key: key, Value: []byte("next"), Token: seen})
				owners[2].mustPut(first)
				w.checkSame("values", valuesOf(owners[1].mustGet(Get{Options: Options{R: One}})), values("next"))
			})
		})
	}
}

func refuseConnections(nodes []*node) {
	for _, n := range nodes {
		n.setFault(nodeFault{refused: true})
	}
}

// Write A is stored on a single replica, which becomes unreachable. Write B then replaces A, and a late retry
// of A arrives. No reachable node can recognize the retry as a duplicate, so A shows as a sibling of B until
// that replica is back.
func TestContextSeenBySilentOwner(t *testing.T) {
	runWorld(t, 5, func(w *world) {
		owners := w.owners(key)
		first := withWriteID(putOf("first"), w.writeID())
		seen := owners[0].mustPut(withOptions(first, Options{N: 1, W: One})).Token
		seen.Seen = seen.Seen.WithoutRetired(nil) // as a client receives it, without the pin
		owners[0].setFault(nodeFault{silent: true})
		owners[1].mustPut(Put{Key: key, Value: []byte("next"), Token: seen})
		owners[2].mustPut(first)
		w.checkSame("values", valuesOf(owners[1].mustGet(Get{})), values("first", "next"))
		owners[0].setFault(nodeFault{})
		owners[1].checkRead("next")
	})
}
