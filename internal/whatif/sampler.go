package whatif

import "sync/atomic"

// SampleInterval is the number of requests per sample.
const Every = 100

// Sampler picks one of every [SampleInterval] requests. It is safe for concurrent use.
type Sampler struct {
	seen atomic.Uint64
	_    [56]byte // padding keeps the samplers for reads and writes in separate cache lines
}

// ShouldSample counts a request, and reports whether to sample it.
//
// The sample's position varies from one interval to the next. With a fixed position, a client that alternates
// between two buckets would have only one of them sampled.
func (s *Sampler) Due() bool {
	n := s.seen.Add(1) - 1
	x := (n/Every + 1) * 0x9e3779b97f4a7c15
	x = (x ^ x>>31) * 0xbf58476d1ce4e5b9
	return n%Every == (x>>32)%Every
}
