package home

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

func markHome(rec *trace.Recorder, home kv.NodeID) {
	rec.MarkPeer(trace.KindHome, home, "use %s as the key's home")
}

// noteWaits records how long the call has waited for each replica before it ended, or tried the next.
func (c *homeCall[T]) noteWaits(rec *trace.Recorder) {
	end := time.Now()
	for i := range slices.Backward(c.attempts) {
		a := &c.attempts[i]
		rec.NoteWait(trace.Wait{Stage: trace.StageHome, Node: a.owner, Took: end.Sub(a.begun)}, a.begun)
		end = a.begun
	}
}

// chooseContext returns the parent context for a round that the steps wait for. The round appears in the trace of the first
// step that has one.
func (l *groupLog) chooseContext(steps []*logStep) context.Context {
	for _, st := range steps {
		if st.recorder.IsTracing() {
			return l.sq.pool.LifetimeFor(st.recorder)
		}
	}
	return l.sq.pool.Lifetime
}

// shareWait notes the longest wait of a round for all requests that wait for the round.
func (l *groupLog) shareWait(rep *write.HomeWrite) {
	wait := rep.LongestWait()
	for _, st := range l.committed {
		st.recorder.NoteWait(wait, st.begun)
	}
}
