package coordinator

import (
	"context"
)

// Sampler wraps a coordinator for the requests of clients. For one read in [whatif.Every], it also reads all
// replicas, to estimate how other values of r would perform. The node's own reads, such as those of watchers
// and procedures, bypass it because they would distort the estimate.
type ForClients struct{ *Coordinator }

// Get calls [Coordinator.Get], and samples the read if a sample is due.
func (c ForClients) Get(ctx context.Context, g Get) (Got, error) {
	if !g.Exact && c.Sampling.Reads.Due() {
		c.SampleRead(g.Key, g.Options, nil) //nolint:contextcheck // the sample outlives the request
	}
	return c.Coordinator.Get(ctx, g)
}

// Query calls [Coordinator.Query], and samples the read if a sample is due.
func (c ForClients) Look(ctx context.Context, l Look) (Looked, error) {
	if c.Sampling.Reads.Due() {
		c.SampleLook(ctx, l)
	}
	return c.Coordinator.Look(ctx, l)
}

// Batch calls [Coordinator.Batch], and samples each query for which a sample is due.
func (c ForClients) Batch(ctx context.Context, all []*Request) {
	for _, r := range all {
		if !r.Changes && c.Sampling.Reads.Due() {
			c.SampleLook(ctx, r.Look)
		}
	}
	c.Coordinator.Batch(ctx, all)
}
