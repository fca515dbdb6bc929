package sim

import (
	"bytes"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

const (
	// settleTime is how much virtual time a healed cluster gets to finish what is
	// under way: more than any request of a client may take.
	settleTime = 10 * time.Second
	// healTimeout is how long a healed cluster may take to repair itself.
	healTimeout = 5 * time.Minute
)

// healCluster ends all faults, restarts what is down or has failed, and waits until
// nothing is under way and the replicas have repaired themselves. It reports whether
// the layout has come to rest: otherwise there is nothing to judge replicas by.
func (w *world) healCluster() bool {
	for _, h := range w.heals {
		h.do()
	}
	w.net.Heal()
	for _, m := range w.machines {
		m.disk.EndFaults()
		m.clock.offset.Store(0)
		m.clock.drift.Store(0)
		w.restartMachine(m)
	}
	w.wait(settleTime)
	for _, m := range w.machines {
		if m.hasDiskFailure() { // perhaps only now: a slow commit brings its error late
			m.crash(loseNothing, true)
			w.restartMachine(m)
		}
	}
	w.wait(settleTime)
	if !w.finishChanges() {
		return false
	}
	w.waitForNewN()
	w.waitForConvergence()
	return true
}

// wait lets virtual time pass.
func (w *world) wait(d time.Duration) {
	end := false
	w.sched.Schedule(w.sched.Now()+d, "waited", func() { end = true })
	w.sched.Run(func() bool { return end })
}

// waitForConvergence waits until the replicas are the same, as long as they may take.
// What is wrong then is for the checkers to say.
func (w *world) waitForConvergence() {
	begun := w.sched.Now()
	for !w.hasConverged() && w.sched.Now()-begun < healTimeout {
		w.wait(time.Second)
	}
	w.convergeTime = w.sched.Now() - begun
}

// hasConverged reports whether all owners of every key hold the same bytes, the values
// that they keep outside included, nobody holds anything for another, and every
// node is in good standing.
func (w *world) hasConverged() bool {
	byKey, err := w.scanAllDisks()
	if err != nil {
		return false
	}
	for k, held := range byKey {
		merged := mergeAll(held, nil)
		want := kv.AppendRecord(nil, merged)
		owners := w.ownersOf(k, int(merged.NMax))
		for _, h := range held {
			if h.target != 0 || !slices.Contains(owners, h.m) || !bytes.Equal(kv.AppendRecord(nil, h.record), want) {
				return false
			}
		}
		if len(held) != len(owners) {
			return false
		}
	}
	return w.allInSync() && !(w.valuesCorrupted && slices.ContainsFunc(w.members(), func(m *machine) bool { return len(w.unreadableValues(m)) > 0 }))
}

// allInSync reports whether every node is in good standing.
func (w *world) allInSync() bool {
	return !slices.ContainsFunc(w.members(), func(m *machine) bool { return !m.isInSync() })
}
