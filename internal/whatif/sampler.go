package whatif

import "sync/atomic"

// Every is the number of requests for one sample.
const Every = 100

// Sampler picks one of every [Every] requests. It is safe for concurrent use.
type Sampler struct {
	seen atomic.Uint64
	_    [56]byte // reads and writes count in cache lines of their own
}

// Due counts a request, and reports whether it is a sample.
//
// The sample's place changes from hundred to hundred. At a fixed place, a client that alternates
// between two buckets would have only one of them sampled.
func (s *Sampler) Due() bool {
	n := s.seen.Add(1) - 1
	x := (n/Every + 1) * 0x9e3779b97f4a7c15
	x = (x ^ x>>31) * 0xbf58476d1ce4e5b9
	return n%Every == (x>>32)%Every
}
