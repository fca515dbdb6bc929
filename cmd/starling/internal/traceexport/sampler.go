package traceexport

import (
	"encoding/binary"
	"math/rand/v2"

	"github.com/starling-kv/starling/internal/diagnostics/trace"
)

// sampler decides like the SDK's standard samplers. Those decide when a span starts, and allocate. This one runs before
// every request, and spans are created only afterwards.
type sampler struct {
	bound         uint64 // a trace is sampled if 63 bits of its ID are below this
	followsParent bool
}

func newSampler(ratio float64, followsParent bool) sampler {
	return sampler{bound: uint64(ratio * (1 << 63)), followsParent: followsParent}
}

func (s sampler) isSampled(parent trace.Parent) bool {
	switch {
	case !parent.IsValid():
		return rand.Uint64()>>1 < s.bound
	case s.followsParent:
		return parent.IsSampled()
	}
	return binary.BigEndian.Uint64(parent.TraceID[8:])>>1 < s.bound
}
