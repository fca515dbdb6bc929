package sim

import (
	"maps"
	"testing"
	"testing/synctest"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// TestQuarantineRestoresEverything moves all records of one node, or of all nodes, into quarantine. Restoring
// them must bring back exactly the hash fields and counters that were visible before.
func TestQuarantineRestoresEverything(t *testing.T) {
	trials.SkipUnlessSlow(t)
	items := 0
	for seed := range uint64(12) {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(plan.Draw(seed, plan.Config{Scenes: []plan.Scene{plan.SceneCounted}, Faults: []plan.FaultKind{}}))
			defer w.stop()
			w.start()
			w.sched.Run(func() bool { return w.activeClients == 0 })
			if !w.healCluster() {
				t.Fatalf("seed %d: the cluster did not converge: %v", seed, w.violations)
			}
			shown := w.visibleTypedValues(t)
			quarantined := w.members()
			if seed%2 > 0 { // with odd seeds, quarantine the records of only one node, so that a quorum keeps its data
				quarantined = quarantined[:1]
			}
			for _, m := range quarantined {
				if _, err := m.process.Quarantine().QuarantineAll(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
			if left := w.visibleTypedValues(t); seed%2 == 0 && len(left) > 0 {
				t.Fatalf("seed %d: values are visible although all records are in quarantine: %v", seed, left)
			}
			w.restoreQuarantine()
			if again := w.visibleTypedValues(t); !maps.Equal(again, shown) || len(w.violations) > 0 {
				t.Errorf("seed %d: before the quarantine: %v\nafter the restore: %v\n%v", seed, shown, again, w.violations)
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

// visibleTypedValues returns the counters and hash fields that are visible when the records of all disks are
// merged.
func (w *world) visibleTypedValues(t *testing.T) map[kv.Key]string {
	t.Helper()
	held, err := w.scanAllDisks()
	if err != nil {
		t.Fatal(err)
	}
	all := make(map[kv.Key]string)
	typed := w.typedKeys()
	for key := range held {
		if r := mergeAll(held[key], nil); typed[key.Own()] && key.Kind != kv.ItemReceipt && r.Shows(0) {
			all[key] = formatSingleValue(r)
		}
	}
	return all
}
