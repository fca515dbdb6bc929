package core

import (
	"context"
	"time"

	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
)

// Tracer returns [Options.Tracer].
func (c *Core) Tracer() *trace.Tracer { return c.opts.Tracer }

// traceAdapter implements [trace.Cluster].
type traceAdapter struct{ core *Core }

func (a traceAdapter) Members() []trace.Member {
	members := a.core.pendingLayouts.PendingView().Members()
	all := make([]trace.Member, len(members))
	for i, m := range members {
		all[i] = trace.Member{ID: m.ID, Name: m.Name, Zone: m.Zone}
	}
	return all
}

func (a traceAdapter) RoundTrip(id kv.NodeID) time.Duration { return a.core.client.RoundTrip(id) }

func (a traceAdapter) FetchTrace(ctx context.Context, from kv.NodeID, id string, wait time.Duration) (*trace.Timeline, error) {
	return a.core.client.FetchTrace(ctx, from, id, wait)
}
