package coordinator

import (
	"context"

	"github.com/starling-kv/starling/kv"
)

// Sampler wraps a coordinator for the requests of clients. For one of every [whatif.SampleInterval] reads, it
// also reads all replicas, to estimate how other values of r would perform. The node's internal reads, such
// as those of watchers and scripts, bypass it because they would distort the estimate.
type Sampler struct{ *Coordinator }

// Get calls [Coordinator.Get], and samples the read if a sample is due.
func (c Sampler) Get(ctx context.Context, g Get) (GetResult, error) {
	if !g.Exact && c.pool.Sampling.Reads.ShouldSample() {
		c.reader.SampleRead(g.Key, g.Options, nil) //nolint:contextcheck // the sample outlives the request
	}
	return c.Coordinator.Get(ctx, g)
}

// GetAll calls [Coordinator.GetAll], and samples each completed read for which a sample is due.
func (c Sampler) GetAll(ctx context.Context, gets []*SharedGet, report func(ended []*SharedGet)) {
	c.Coordinator.GetAll(ctx, gets, func(ended []*SharedGet) { //nolint:contextcheck // the sample outlives the request
		for _, g := range ended {
			if g.Done && c.pool.Sampling.Reads.ShouldSample() {
				c.reader.SampleRead(g.Key, g.Options, nil)
			}
		}
		report(ended)
	})
}

// Query calls [Coordinator.Query], and samples the read if a sample is due.
func (c Sampler) Query(ctx context.Context, l Query) (QueryResult, error) {
	if c.pool.Sampling.Reads.ShouldSample() {
		c.reader.SampleQuery(l) //nolint:contextcheck // the sample outlives the request
	}
	return c.Coordinator.Query(ctx, l)
}

// ReadValues calls [Coordinator.ReadValues], and samples each completed read for which a sample is due.
func (c Sampler) ReadValues(ctx context.Context, o Options, bucket string, reads []ValueRead) {
	c.Coordinator.ReadValues(ctx, o, bucket, reads)
	for i := range reads {
		if reads[i].Done && c.pool.Sampling.Reads.ShouldSample() {
			c.reader.SampleRead(kv.Key{Bucket: bucket, Name: reads[i].Name}, o, nil) //nolint:contextcheck // the sample outlives the request
		}
	}
}

// Batch calls [Coordinator.Batch], and samples each query for which a sample is due.
func (c Sampler) Batch(ctx context.Context, all []*Request) {
	for _, r := range all {
		if !r.IsMutation && c.pool.Sampling.Reads.ShouldSample() {
			c.reader.SampleQuery(r.Query) //nolint:contextcheck // the sample outlives the request
		}
	}
	c.Coordinator.Batch(ctx, all)
}
