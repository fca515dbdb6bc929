package reap

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// writtenTimes returns a record that actor 1 has overwritten count times.
func writtenTimes(count int) (r kv.Record) {
	for range count {
		r, _ = r.Put(kv.Sibling{Kind: kv.KindValue, N: 3}, r.Clock, 1, func() vclock.Actor { return 1 }, time.Time{})
	}
	return r
}

func TestClassifyOld(t *testing.T) {
	beside, _ := writtenTimes(2).Put(kv.Sibling{Kind: kv.KindValue, N: 3}, nil, 1, func() vclock.Actor { return 2 }, time.Time{})
	gone := kv.Sibling{Kind: kv.KindTombstone, N: 3}
	deleted, _ := writtenTimes(2).Put(gone, writtenTimes(2).Clock, 1, func() vclock.Actor { return 2 }, time.Time{})
	value := kv.Key{Bucket: "b", Name: "k"}
	receipt := value.Receipt(kv.WriteID{1})
	for _, c := range []struct {
		name         string
		key          kv.Key
		old, present kv.Record
		then, now    uint64
		want         Verdict
	}{
		{"identical", value, writtenTimes(2), writtenTimes(2), 5, 5, Drop},
		{"overwritten", value, writtenTimes(2), writtenTimes(4), 5, 5, Drop},
		{"overwritten, after a round", value, writtenTimes(2), writtenTimes(4), 5, 9, Drop},
		{"missing elsewhere", value, writtenTimes(2), kv.Record{}, 5, 5, Restore},
		{"missing elsewhere, after a round", value, writtenTimes(2), kv.Record{}, 5, 6, Keep},
		{"newer than the present record", value, writtenTimes(3), writtenTimes(2), 5, 5, Restore},
		{"newer than the present record, after a round", value, writtenTimes(3), writtenTimes(2), 5, 6, Keep},
		{"one sibling of two is new", value, beside, writtenTimes(2), 5, 5, Restore},
		{"one sibling of two is new, after a round", value, beside, writtenTimes(2), 5, 6, Keep},
		{"old number is higher than the present one", value, writtenTimes(2), kv.Record{}, 6, 5, Keep},
		{"nothing", value, kv.Record{}, kv.Record{}, 5, 6, Drop},
		{"tombstone of a missing key", value, deleted, kv.Record{}, 5, 6, Drop},
		{"unseen tombstone, after a round", value, deleted, writtenTimes(2), 5, 6, Keep},
		{"unseen tombstone", value, deleted, writtenTimes(2), 5, 5, Restore},
		{"unseen receipt", receipt, writtenTimes(2), kv.Record{}, 5, 5, Restore},
		{"unseen receipt, after a round", receipt, writtenTimes(2), kv.Record{}, 5, 6, Drop},
	} {
		t.Run(c.name, func(t *testing.T) {
			if got := ClassifyOld(c.key, c.old, c.present, c.then, c.now); got != c.want {
				t.Errorf("verdict %d, want %d", got, c.want)
			}
		})
	}
}

const flawRestore flaw = "a restore ignores reap numbers"

// savedRecord is a key's record in a backup, with the number of the latest garbage collection round before it
// was read.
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
	verdict := ClassifyOld(slot.Key, b.record, n.slots[slot].record, b.number, n.number)
	if n.flaw == flawRestore {
		verdict = Restore
	}
	n.logf("%d classifies a backup of %v from number %d, now %d: %d", n.id, slot.Key, b.number, n.number, verdict)
	if verdict == Restore {
		n.merge(slot, b.slotState)
	}
}

// Restoring any backup at any time neither resurrects deleted values nor loses newer ones.
func TestRestoreOldBackups(t *testing.T) {
	trials.SkipUnlessSlow(t)
	views := modelViews(t)
	for seed := *firstSeed; seed < *firstSeed+uint64(*runs); seed++ {
		if m := runBackups(t, seed, flawNone, views, false); m.violation != "" {
			runBackups(t, seed, flawNone, views, true)
			t.Fatalf("-model.seed=%d: %s", seed, m.violation)
		}
	}
	findMistakes(t, runBackups, []flaw{flawRestore})
}
