// Package budgettest helps to test the jobs that a budget paces. It needs the virtual time of testing/synctest.
package budgettest

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/base/deadline"
)

// StartClients reports a thousand requests a second to b, until the test ends or stop is called. Each has the latency that the
// function returns. StartClients returns once b has noticed the clients.
func StartClients(t *testing.T, b *budget.Budget, latency func() time.Duration) (stop func()) {
	t.Helper()
	return startClients(t, b, time.Millisecond, latency)
}

func startClients(t *testing.T, b *budget.Budget, interval time.Duration, latency func() time.Duration) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	var clients sync.WaitGroup
	clients.Go(func() {
		for deadline.Sleep(ctx, interval) == nil {
			took := latency()
			b.Observe(time.Now().Add(-took), took)
		}
	})
	stop = func() {
		cancel()
		clients.Wait()
	}
	t.Cleanup(stop)
	_ = deadline.Sleep(ctx, 2*budget.Interval)
	return stop
}

// NewOverloaded returns the budget of an overloaded node with clients. After a second of work, each job has only its minimum share.
func NewOverloaded(t *testing.T) *budget.Budget {
	t.Helper()
	b := budget.New(func() bool { return true }, nil)
	startClients(t, b, budget.Interval/2, func() time.Duration { return time.Millisecond })
	return b
}
