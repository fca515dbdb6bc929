package background

import (
	"cmp"
	"context"
	"runtime/pprof"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
)

// A Worker is a named background loop. It reports lasting failures to the [Job] for the work that has failed.
//
// A goroutine that only serves one resource, such as an accept loop or the commit loop, is not a worker.
type Worker struct {
	// Name appears in CPU and goroutine profiles as the label "worker", also for the goroutines that the loop starts.
	Name string
	// Run must return once its context is done.
	Run func(context.Context)
	// Skip leaves out a worker that this node does not need.
	Skip bool
	// Immediate exempts the worker from the random delay of [Start].
	Immediate bool
	// Owner, if set, waits for this worker instead of the owner that is passed to [Start].
	Owner *sync.WaitGroup
}

// maxStartDelay limits the random delay before a worker starts.
const maxStartDelay = time.Millisecond

// Start runs each worker in a goroutine that owner waits for, until ctx is done.
//
// Unless random is nil, the workers start after random delays, which are drawn in the order of the list. Workers whose periods
// are multiples of each other would otherwise always wake up together.
func Start(ctx context.Context, owner *sync.WaitGroup, workers []Worker, random func() uint64) {
	for _, w := range workers {
		if w.Skip {
			continue
		}
		var delay time.Duration
		isDelayed := random != nil && !w.Immediate
		if isDelayed {
			delay = time.Duration(random() % uint64(maxStartDelay))
		}
		cmp.Or(w.Owner, owner).Go(func() {
			pprof.SetGoroutineLabels(pprof.WithLabels(ctx, pprof.Labels("worker", w.Name)))
			if isDelayed {
				_ = deadline.Sleep(ctx, delay)
			}
			w.Run(ctx)
		})
	}
}
