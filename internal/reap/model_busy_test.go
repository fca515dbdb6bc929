package reap

import (
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

// This file runs both models with records that are written, by nodes that restart, while rounds are in progress.

// busyStats counts what the runs with busy records have exercised.
type busyStats struct{ combined, retired, released int }

func (s *busyStats) countTrims(items []Item) {
	for _, it := range items {
		for _, t := range it.Trims {
			switch {
			case t.isTotal():
				s.combined++
			case t.Retirement.Released:
				s.released++
			default:
				s.retired++
			}
		}
	}
}

func (m *model) evaluateRecord(u Rules, s subject, now time.Time) (Item, bool) {
	if m.busy == nil || m.oneIn(8) { // a reaper that has not yet seen the cluster's upgrade only folds
		return u.evaluate(s, now)
	}
	return u.evaluateBusy(s, now)
}

func isItemBefore(k, prefix kv.Key, end string) bool {
	return k.Own() == prefix.Own() && k.Kind == prefix.Kind && strings.HasPrefix(k.Item, prefix.Item) && k.Item < end
}

func (tx *modelTx) FindItem(_ uint16, prefix kv.Key, end string, match func(kv.Slot) bool) (bool, error) {
	for slot, at := range tx.slots {
		if isItemBefore(slot.Key, prefix, end) && !at.record.Absent() && match(slot) {
			return true, nil
		}
	}
	return false, nil
}

func (tx hostTx) FindItem(partition uint16, prefix kv.Key, end string, match func(kv.Slot) bool) (bool, error) {
	for slot := range tx.records {
		if slot.Partition == partition && isItemBefore(slot.Key, prefix, end) && match(slot) {
			return true, nil
		}
	}
	return false, nil
}

// runBusy alternates between writes, restarts and rounds, with the model's ordinary steps in between.
func (m *model) runBusy(write func(*modelNode), propose func(*modelNode) []Item, step func()) {
	for i := 0; i < 25 && m.violation == ""; i++ {
		if m.oneIn(2) {
			m.convergeKey(modelKey(0))
		}
		m.now = m.now.Add(time.Duration(m.rng.Int64N(int64(m.maxTimeStep))))
		m.randomNode().restart()
		n := m.randomNode()
		write(n)
		n.startRound(propose(n))
		for range 40 {
			if m.deliverOne(); m.oneIn(10) {
				step()
			}
		}
	}
}

func runBusyValues(m *model) {
	m.runBusy(func(n *modelNode) { n.coordinateWrite(m.newWrite(n, 0)) }, (*modelNode).dueItems, m.step)
	m.checkFinalState()
}

func runBusyCounters(m *model) {
	m.twins.mostlyAdds, m.twins.noItems = true, !m.oneIn(4)
	m.runBusy(func(n *modelNode) {
		op := n.randomOp()
		if n.attemptOp(op, false); m.oneIn(2) {
			m.randomNode().attemptOp(op, true)
		}
	}, (*modelNode).itemsOfTwins, m.stepTwins)
	m.finishTwins()
}

// TestBusyRecords checks that trimming loses, revives and miscounts nothing. It takes the same flags as [TestModel].
func TestBusyRecords(t *testing.T) {
	views, stats := modelViews(t), new(busyStats)
	for seed := *firstSeed; seed < *firstSeed+uint64(*runs+59)/60; seed++ {
		values, counters := newModel(t, seed, flawNone, views), newTwins(t, seed, flawNone, views)
		values.busy, counters.busy = stats, stats
		values.trace, counters.trace = *runs == 1, *runs == 1
		runBusyValues(values)
		runBusyCounters(counters)
		if violation := values.violation + counters.violation; violation != "" {
			t.Errorf("-model.seed=%d: %s", seed, violation)
		}
	}
	if t.Logf("%+v", *stats); *runs > 1000 && min(stats.combined, stats.retired, stats.released) < 20 {
		t.Error("the model rarely trims a record")
	}
}
