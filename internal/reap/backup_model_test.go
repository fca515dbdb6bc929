package reap

import (
	"math/rand/v2"
	"testing"

	"github.com/starling-kv/starling/ring"
)

const flawRestore flaw = "a restore takes no notice of reap numbers"

// saved is what a backup has of a key, with the reap number before it was read.
type saved struct {
	place

	key    int
	number uint64
}

// runBackups is run with a person who makes backups of single keys, and restores any of
// them at any time, at any owner.
func runBackups(t *testing.T, seed uint64, f flaw, views []ring.View, trace bool) *model {
	t.Helper()
	m := newModel(t, seed, f, views)
	m.trace = trace
	rng := rand.New(rand.NewPCG(seed, 5))
	var backups []saved
	for i := 0; i < modelSteps && m.wrong == ""; i++ {
		n, k := m.nodes[rng.IntN(len(m.nodes))], rng.IntN(modelKeys)
		switch p := rng.IntN(10); {
		case p == 0:
			backups = append(backups, saved{n.places[ownSlot(k)], k, n.number})
		case p == 1 && len(backups) > 0:
			n.restoreBackup(backups[rng.IntN(len(backups))])
		}
		m.step()
	}
	for i := 0; i < modelSteps && len(m.flight) > 0 && m.wrong == ""; i++ {
		m.deliver()
	}
	for _, b := range backups { // weeks late
		m.nodes[rng.IntN(len(m.nodes))].restoreBackup(b)
	}
	m.finish()
	return m
}

func (n *modelNode) restoreBackup(b saved) {
	slot := ownSlot(b.key)
	verdict := Judge(slot.Key, b.record, n.places[slot].record, b.number, n.number)
	if n.flaw == flawRestore {
		verdict = Restore
	}
	n.logf("%d judges a backup of %v under %d, now %d: %d", n.id, slot.Key, b.number, n.number, verdict)
	if verdict == Restore {
		n.merge(slot, b.place)
	}
}

// TestBackupsComeLate: whatever is restored and whenever, nothing deleted returns, and
// nothing newer is lost.
func TestBackupsComeLate(t *testing.T) {
	views := modelViews(t)
	for seed := *firstSeed; seed < *firstSeed+uint64(*runs); seed++ {
		if m := runBackups(t, seed, flawNone, views, false); m.wrong != "" {
			runBackups(t, seed, flawNone, views, true)
			t.Fatalf("-model.seed=%d: %s", seed, m.wrong)
		}
	}
	findMistakes(t, runBackups, []flaw{flawRestore})
}
