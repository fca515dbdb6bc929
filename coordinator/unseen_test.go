package coordinator

import (
	"testing"
)

// A client's context covers a write that the coordinator of its next write lacks. The coordinator fetches
// that write from any node that may hold it, so that a late retry of the first write does not bring it back.
func TestContextSeenElsewhere(t *testing.T) {
	one := Options{N: 1, W: One}
	for _, tt := range []struct {
		name string
		// first is the index of the only node that holds the first write.
		first  int
		before func(w *world, owners []*node)
		write  Options
		after  func(w *world, owners []*node)
	}{
		{name: "an owner", write: one},
		{name: "an owner with a newer view", write: one, after: func(w *world, owners []*node) { owners[0].learns(w.grown(5)) }},
		{
			name: "an owner for a larger n", first: 3, write: Options{N: 4, W: One},
			before: func(_ *world, owners []*node) { refuse(owners[:3]) },
		},
		{
			name: "a stand-in", first: 4, write: Options{W: One, Sloppy: true},
			before: func(_ *world, owners []*node) { refuse(owners[:4]) },
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			lives(t, 5, func(w *world) {
				owners := w.owners(key)
				if tt.before != nil {
					tt.before(w, owners)
				}
				first := withWriteID(text("first"), w.writeID())
				seen := owners[tt.first].put(withOptions(first, tt.write)).Token
				for _, o := range owners {
					o.set(trouble{})
				}
				if tt.after != nil {
					tt.after(w, owners)
				}
				owners[1].put(Put{Key: key, Value: []byte("next"), Token: seen})
				owners[2].put(first)
				w.same("values", texts(owners[1].read(Get{Options: Options{R: One}})), values("next"))
			})
		})
	}
}

func refuse(nodes []*node) {
	for _, n := range nodes {
		n.set(trouble{refused: true})
	}
}

// If the only holder of a replaced write is unreachable, a late retry of that write appears as a sibling
// until the holder replies again.
func TestContextSeenBySilentOwner(t *testing.T) {
	lives(t, 5, func(w *world) {
		owners := w.owners(key)
		first := withWriteID(text("first"), w.writeID())
		seen := owners[0].put(withOptions(first, Options{N: 1, W: One})).Token
		owners[0].set(trouble{silent: true})
		owners[1].put(Put{Key: key, Value: []byte("next"), Token: seen})
		owners[2].put(first)
		w.same("values", texts(owners[1].read(Get{})), values("first", "next"))
		owners[0].set(trouble{})
		owners[1].reads("next")
	})
}
