package readrepair

import (
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// Reads that share a repair each get it in their traces, up to a limit. All their traces complete.
func TestRepairAppearsInTraces(t *testing.T) {
	withRepairer(t, func(w *world) {
		w.locked(func() { w.holds[1][key(1)], w.holds[2][key(1)] = recordOf(1), recordOf(1) })
		complete := make(chan *trace.Timeline, maxObservers+1)
		for range cap(complete) {
			rec := new(trace.Tracer).Start(trace.Request{}, time.Now(), func(t *trace.Timeline) { complete <- t })
			w.Enqueue(key(1), 3, rec)
			rec.Finish(200, "")
		}
		isRepair := func(e trace.Event) bool { return e.Kind == trace.KindRepair && e.Peer == kv.NodeID(3).String() }
		for i := range cap(complete) {
			if got := <-complete; slices.ContainsFunc(got.Events, isRepair) != (i > 0) {
				t.Errorf("trace %d has the events %+v", i, got.Events)
			}
		}
	})
}
