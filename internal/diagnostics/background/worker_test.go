package background

import (
	"context"
	"maps"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// The simulation's seeds depend on which workers draw a random number, and in which order.
func TestStartDrawsOneDelayForEachDelayedWorker(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var (
			mu    sync.Mutex
			owner sync.WaitGroup
			draws uint64
		)
		began, got := time.Now(), make(map[string]time.Duration)
		workers := []Worker{{Name: "immediate", Immediate: true}, {Name: "first"}, {Name: "skipped", Skip: true}, {Name: "second"}}
		for i, w := range workers {
			workers[i].Run = func(context.Context) {
				mu.Lock()
				defer mu.Unlock()
				got[w.Name] = time.Since(began)
			}
		}
		Start(t.Context(), &owner, workers, func() uint64 { draws++; return draws })
		owner.Wait()
		if want := (map[string]time.Duration{"immediate": 0, "first": 1, "second": 2}); !maps.Equal(got, want) || draws != 2 {
			t.Errorf("the workers started after %v with %d draws, want %v with 2", got, draws, want)
		}
	})
}

func TestWorkerWithItsOwnOwner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var common, own sync.WaitGroup
		ctx, cancel := context.WithCancel(t.Context())
		hasStopped := false
		Start(ctx, &common, []Worker{{Owner: &own, Run: func(ctx context.Context) { <-ctx.Done(); hasStopped = true }}}, nil)
		common.Wait()
		cancel()
		if own.Wait(); !hasStopped {
			t.Error("the worker's owner did not wait for it")
		}
	})
}
