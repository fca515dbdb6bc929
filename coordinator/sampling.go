package coordinator

import (
	"context"
)

// ForClients is a coordinator that also reads all replicas for one read in [whatif.Every]. The node's own reads, such
// as those of watchers and programs, bypass it because they would distort the estimate.
type ForClients struct{ *Coordinator }

// Get is [Coordinator.Get].
func (c ForClients) Get(ctx context.Context, g Get) (Got, error) {
	if !g.Exact && c.Sampling.Reads.Due() {
		c.SampleRead(g.Key, g.Options, nil) //nolint:contextcheck // no request waits for a survey
	}
	return c.Coordinator.Get(ctx, g)
}

// Look is [Coordinator.Look].
func (c ForClients) Look(ctx context.Context, l Look) (Looked, error) {
	if c.Sampling.Reads.Due() {
		c.SampleLook(ctx, l)
	}
	return c.Coordinator.Look(ctx, l)
}

// Batch is [Coordinator.Batch].
func (c ForClients) Batch(ctx context.Context, all []*Request) {
	for _, r := range all {
		if !r.Changes && c.Sampling.Reads.Due() {
			c.SampleLook(ctx, r.Look)
		}
	}
	c.Coordinator.Batch(ctx, all)
}
