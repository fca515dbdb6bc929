package trace

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

// Recorder records one request at a time. The zero value notes only a [Summary], and a nil recorder notes nothing. It is safe
// for concurrent use.
type Recorder struct {
	log *eventLog // nil unless the request is traced; mu guards its contents

	mu     sync.Mutex
	began  time.Time
	quorum Quorum
	waits  waits
}

// With returns a context that carries r.
func With(ctx context.Context, r *Recorder) context.Context {
	return context.WithValue(ctx, deadline.RecorderKey{}, r)
}

// From returns the recorder that ctx carries, or nil.
func From(ctx context.Context) *Recorder {
	r, _ := ctx.Value(deadline.RecorderKey{}).(*Recorder)
	return r
}

// Context returns a context that carries r and never ends. Unlike [With], it does not allocate.
func (r *Recorder) Context() context.Context { return endlessContext{r} }

type endlessContext struct{ recorder *Recorder }

func (endlessContext) Deadline() (time.Time, bool) { return time.Time{}, false }

func (endlessContext) Done() <-chan struct{} { return nil }

func (endlessContext) Err() error { return nil }

func (c endlessContext) Value(key any) any {
	if _, ok := key.(deadline.RecorderKey); ok {
		return c.recorder
	}
	return nil
}

// IsTracing reports whether r keeps events. Callers check it before they do any work to describe one.
func (r *Recorder) IsTracing() bool { return r != nil && r.log != nil }

// Reset prepares a recorder that is not tracing for a request that began at the given time.
func (r *Recorder) Reset(began time.Time) {
	r.mu.Lock()
	r.began, r.quorum, r.waits = began, Quorum{}, waits{}
	r.mu.Unlock()
}

// NoteQuorum notes the request's first r and its first w. It ignores an r after a w, which belongs to a read on the write's behalf.
func (r *Recorder) NoteQuorum(q Quorum) {
	if r == nil {
		return
	}
	r.mu.Lock()
	if r.quorum.N == 0 {
		r.quorum = q
	} else if r.quorum.W == "" {
		r.quorum.W = q.W
	}
	r.mu.Unlock()
}

// minWait is the shortest wait that [Recorder.EndWait] notes.
const minWait = 100 * time.Microsecond

// EndWait notes a wait that has just ended, unless it was too short to matter. A node of zero stands for this one.
func (r *Recorder) EndWait(stage Stage, node kv.NodeID, begun time.Time) {
	if r == nil {
		return
	}
	took := time.Since(begun)
	if took < minWait {
		return
	}
	r.NoteWait(Wait{stage, node, took}, begun)
	if r.IsTracing() && stages[stage].text != "" {
		r.beginAt(Event{Kind: KindWait, Text: stages[stage].text}, begun).End(nil)
	}
}

// NoteWait notes a wait that the caller has measured. It ignores one that was begun before the current request, by work that
// has outlived an earlier request.
func (r *Recorder) NoteWait(w Wait, begun time.Time) {
	if r == nil || w.Stage == 0 {
		return
	}
	r.mu.Lock()
	if !begun.Before(r.began) {
		r.waits.addWait(w)
	}
	r.mu.Unlock()
}

// LongestWait returns the wait that best explains the request's latency so far.
func (r *Recorder) LongestWait() Wait {
	if r == nil {
		return Wait{}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	cause, _ := r.waits.chooseCause()
	return cause
}

// Summarize returns the summary of the request that r is recording.
func (t *Tracer) Summarize(r *Recorder) Summary {
	r.mu.Lock()
	s := Summary{Quorum: r.quorum}
	cause, via := r.waits.chooseCause()
	r.mu.Unlock()
	if cause.Stage == 0 {
		return s
	}
	node := cmp.Or(cause.Node, t.Self)
	s.WaitedFor = LongestWait{Stage: stages[cause.Stage].name, Node: t.findName(node), Microseconds: cause.Took.Microseconds()}
	if via != 0 && via != node && via != t.Self {
		s.WaitedFor.Via = t.findName(via)
	}
	return s
}
