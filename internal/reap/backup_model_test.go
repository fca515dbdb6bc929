package reap

import (
	"math/rand/v2"
	"testing"

	"github.com/starling-kv/starling/ring"
)

const flawRestore flaw = "a restore takes no notice of reap numbers"

// savedRecord is a key's record in a backup, with the reap number from before it was read.
type savedRecord struct {
	slotState

	key    int
	number uint64
}

// runBackups is like runModel, but also backs up single keys and restores random backups to random replicas
// at random times.
func runBackups(t *testing.T, seed uint64, f flaw, views []ring.View, trace bool) *model {
	t.Helper()
	m := newModel(t, seed, f, views)
	m.trace = trace
	rng := rand.New(rand.NewPCG(seed, 5))
	var backups []savedRecord
	for i := 0; i < modelSteps && m.violation == ""; i++ {
		n, k := m.nodes[rng.IntN(len(m.nodes))], rng.IntN(modelKeys)
		switch p := rng.IntN(10); {
		case p == 0:
			backups = append(backups, savedRecord{n.slots[ownSlot(k)], k, n.number})
		case p == 1 && len(backups) > 0:
			n.restoreBackup(backups[rng.IntN(len(backups))])
		}
		m.step()
	}
	for i := 0; i < modelSteps && len(m.inFlight) > 0 && m.violation == ""; i++ {
		m.deliverOne()
	}
	for _, b := range backups { // restore every backup once more, long after it was taken
		m.nodes[rng.IntN(len(m.nodes))].restoreBackup(b)
	}
	m.checkFinalState()
	return m
}

func (n *modelNode) restoreBackup(b savedRecord) {
	slot := ownSlot(b.key)
	verdict := Judge(slot.Key, b.record, n.slots[slot].record, b.number, n.number)
	if n.flaw == flawRestore {
		verdict = Restore
	}
	n.logf("%d judges a backup of %v under %d, now %d: %d", n.id, slot.Key, b.number, n.number, verdict)
	if verdict == Restore {
		n.merge(slot, b.slotState)
	}
}

// Restoring any backup at any time neither resurrects deleted values nor loses newer ones.
func TestRestoreOldBackups(t *testing.T) {
	views := modelViews(t)
	for seed := *firstSeed; seed < *firstSeed+uint64(*runs); seed++ {
		if m := runBackups(t, seed, flawNone, views, false); m.violation != "" {
			runBackups(t, seed, flawNone, views, true)
			t.Fatalf("-model.seed=%d: %s", seed, m.violation)
		}
	}
	findMistakes(t, runBackups, []flaw{flawRestore})
}
