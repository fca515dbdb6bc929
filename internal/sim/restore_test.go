package sim

import (
	"maps"
	"testing"
	"testing/synctest"

	"github.com/starling-kv/starling/kv"
)

// TestAllIsRestored: a person who restores all that is in quarantine gets back what the
// cluster showed before the disk of one node, or of all, was put away, items and counters too.
func TestAllIsRestored(t *testing.T) {
	items := 0
	for seed := range uint64(12) {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(Draw(seed, Config{Scenes: []Scene{Counted}, Faults: []FaultKind{}}))
			defer w.stop()
			w.begin()
			w.gate.run(func() bool { return w.busy == 0 })
			if !w.heal() {
				t.Fatalf("seed %d: the cluster did not converge: %v", seed, w.violations)
			}
			shown := w.allShown(t)
			away := w.members()
			if seed%2 > 0 { // the others still make a quorum
				away = away[:1]
			}
			for _, m := range away {
				if _, err := m.process.Quarantine().PutAway(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
			if left := w.allShown(t); seed%2 == 0 && len(left) > 0 {
				t.Fatalf("seed %d: shown while all is in quarantine: %v", seed, left)
			}
			w.restore()
			if again := w.allShown(t); !maps.Equal(again, shown) || len(w.violations) > 0 {
				t.Errorf("seed %d: shown at first: %v\nonce restored: %v\n%v", seed, shown, again, w.violations)
			}
			for key := range shown {
				if key.Kind != 0 {
					items++
				}
			}
		})
	}
	if items == 0 {
		t.Error("no item was restored")
	}
}

// allShown is what the disks of all nodes together show under typed keys.
func (w *world) allShown(t *testing.T) map[kv.Key]string {
	t.Helper()
	held, err := w.heldRecords()
	if err != nil {
		t.Fatal(err)
	}
	all := make(map[kv.Key]string)
	typed := w.typedKeys()
	for key := range held {
		if r := mergeAll(held[key], nil); typed[key.Own()] && key.Kind != kv.ItemReceipt && r.Shows(0) {
			all[key] = shownOf(r)
		}
	}
	return all
}
