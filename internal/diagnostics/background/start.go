package background

import (
	"context"
	"runtime/pprof"
	"sync"
)

// Start runs a background loop in a goroutine that owner waits for. CPU and goroutine profiles show the name as the label
// "worker", also for the goroutines that the loop starts.
func Start(owner *sync.WaitGroup, name string, run func()) {
	owner.Go(func() {
		pprof.SetGoroutineLabels(pprof.WithLabels(context.Background(), pprof.Labels("worker", name)))
		run()
	})
}
