package budget_test

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/base/budget/budgettest"
)

const (
	streams  = 16
	stepTime = 10 * time.Millisecond
)

// machine runs jobs, and counts their running steps so that a test can derive the clients' latency from them.
type machine struct {
	*budget.Budget

	running atomic.Int64
}

func newMachine() *machine { return &machine{Budget: budget.New(nil, nil)} }

// runJob runs a job with many streams for the given time, and returns the average number of its running steps.
func (m *machine) runJob(t *testing.T, job budget.Job, length time.Duration) float64 {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), length)
	defer cancel()
	var all sync.WaitGroup
	var steps atomic.Int64
	step := func() error {
		m.running.Add(1)
		time.Sleep(stepTime)
		m.running.Add(-1)
		steps.Add(1)
		return ctx.Err()
	}
	for range streams {
		all.Go(func() {
			for ctx.Err() == nil {
				_ = m.Run(ctx, job, 0, step)
			}
		})
	}
	all.Wait()
	return float64(steps.Load()) * float64(stepTime) / float64(length)
}

func expectBetween(t *testing.T, what string, got, low, high float64) {
	t.Helper()
	if got < low || got > high {
		t.Errorf("%s: %.3f, want %.3f to %.3f", what, got, low, high)
	}
}

func TestNothingWaitsWithoutClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &machine{Budget: budget.New(func() bool { return true }, nil)}
		expectBetween(t, "before any client", m.runJob(t, budget.Repair, time.Second), streams, streams+1)
		stop := budgettest.StartClients(t, m.Budget, func() time.Duration { return time.Millisecond })
		if expectBetween(t, "with clients", m.runJob(t, budget.Repair, time.Second), 0.22, 0.28); !m.IsYielding() {
			t.Error("the budget does not report that it yields")
		}
		stop()
		time.Sleep(3 * time.Second)
		expectBetween(t, "after the clients", m.runJob(t, budget.Repair, time.Second), streams, streams+1)
		began := time.Now()
		if err := m.Pause(t.Context(), budget.Backup, 0, time.Hour); err != nil || time.Since(began) > 0 || m.IsYielding() {
			t.Errorf("paused for %v (%v)", time.Since(began), err)
		}
	})
}

// The machine has room for three steps. Each further one adds twice the usual latency.
func TestShareFollowsLatency(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMachine()
		var requests, slow atomic.Int64
		budgettest.StartClients(t, m.Budget, func() time.Duration {
			excess := max(m.running.Load()-3, 0)
			requests.Add(1)
			slow.Add(max(excess-1, 0))
			return time.Duration(1+2*excess) * 2 * time.Millisecond
		})
		expectBetween(t, "running steps", m.runJob(t, budget.Repair, time.Minute), 1.5, 4)
		expectBetween(t, "requests beside five steps or more", float64(slow.Load())/float64(requests.Load()), 0, 0.01)
	})
}

// Each step adds only a fifth to the latency. The budget must not get used to that, one step after another.
func TestGradualHarmAddsUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMachine()
		budgettest.StartClients(t, m.Budget, func() time.Duration { return time.Duration(5+m.running.Load()) * time.Millisecond })
		m.runJob(t, budget.Repair, 20*time.Second)
		expectBetween(t, "running steps", m.runJob(t, budget.Repair, 10*time.Second), 1.5, 4)
	})
}

// Latency that the jobs do not cause must not starve them.
func TestSlowNodeKeepsItsShare(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for name, latency := range map[string]func(elapsed time.Duration) time.Duration{
		"a distant zone": func(time.Duration) time.Duration { return 150 * time.Millisecond },
		"a long tail": func(time.Duration) time.Duration {
			return time.Duration(random.ExpFloat64() * float64(5*time.Millisecond))
		},
		"a disk that becomes slow during the job": func(elapsed time.Duration) time.Duration {
			if elapsed < 5*time.Second {
				return time.Millisecond
			}
			return 50 * time.Millisecond
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			m := newMachine()
			began := time.Now()
			budgettest.StartClients(t, m.Budget, func() time.Duration { return latency(time.Since(began)) })
			m.runJob(t, budget.Repair, 25*time.Second)
			expectBetween(t, name, m.runJob(t, budget.Repair, 10*time.Second), 8, streams+1)
		})
	}
}

// A stall just before a job must not make the budget tolerate that latency for the whole job.
func TestStallIsForgotten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMachine()
		began := time.Now()
		budgettest.StartClients(t, m.Budget, func() time.Duration {
			if time.Since(began) < 2*budget.Interval {
				return time.Second
			}
			return time.Duration(max(m.running.Load(), 1)) * time.Millisecond
		})
		m.runJob(t, budget.Repair, 20*time.Second)
		expectBetween(t, "running steps", m.runJob(t, budget.Repair, 10*time.Second), 0.5, 2)
	})
}

func TestEachJobKeepsItsMinimum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &machine{Budget: budgettest.NewOverloaded(t)}
		var all sync.WaitGroup
		for job, want := range map[budget.Job]float64{
			budget.Refill: 1, budget.AntiEntropy: 1.0 / 8, budget.Repair: 1.0 / 4,
			budget.Cleanup: 1.0 / 8, budget.LinkScan: 1.0 / 16, budget.Backup: 1.0 / 32,
		} {
			all.Go(func() { expectBetween(t, "share of the time", m.runJob(t, job, time.Minute), 0.99*want, 1.1*want) })
		}
		all.Wait()
	})
}

func TestHungStepLosesItsTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &machine{Budget: budgettest.NewOverloaded(t)}
		var hung sync.WaitGroup
		defer hung.Wait()
		hung.Go(func() {
			_ = m.Run(t.Context(), budget.Refill, 0, func() error { time.Sleep(30 * time.Second); return nil })
		})
		synctest.Wait()
		expectBetween(t, "share of the time", m.runJob(t, budget.Refill, 10*time.Second), 0.85, 0.95)
	})
}

func TestPausesAddUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := budgettest.NewOverloaded(t)
		for _, c := range []struct{ worked, want time.Duration }{{10 * time.Millisecond, 120 * time.Millisecond}, {time.Hour, time.Second}} {
			began := time.Now()
			var all sync.WaitGroup
			for range 4 {
				all.Go(func() { _ = b.Pause(t.Context(), budget.Repair, 0, c.worked) })
			}
			if all.Wait(); time.Since(began) != c.want {
				t.Errorf("four pauses after %v of work took %v, want %v", c.worked, time.Since(began), c.want)
			}
		}
	})
}

func TestSourcesLimitOnlyRefills(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMachine()
		for _, offer := range []budget.Share{4, 2, budget.Unlimited} {
			m.LimitRefills(offer)
		}
		if refill, cleanup := m.ShareOf(budget.Refill), m.ShareOf(budget.Cleanup); refill != 2 || cleanup != budget.Unlimited {
			t.Errorf("the shares are %v for refills and %v for cleanup", refill, cleanup)
		}
		if time.Sleep(time.Second); m.ShareOf(budget.Refill) != budget.Unlimited {
			t.Error("an old offer still applies")
		}
	})
}

func TestObserveDoesNotAllocate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMachine()
		m.Observe(time.Now(), 0)
		if n := testing.AllocsPerRun(100, func() {
			time.Sleep(budget.Interval)
			m.Observe(time.Now(), 0) // closes a window
			m.Observe(time.Now().Add(-time.Hour), time.Hour)
		}); n != 0 {
			t.Errorf("%v allocations", n)
		}
	})
}

func BenchmarkObserve(b *testing.B) {
	node, began := budget.New(nil, nil), time.Now()
	for b.Loop() {
		node.Observe(began, time.Millisecond)
	}
}
