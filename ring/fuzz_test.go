package ring

import (
	"testing"

	"github.com/starling-kv/starling/internal/wire/wiretest"
	"github.com/starling-kv/starling/kv"
)

func FuzzDecodeProspect(f *testing.F) {
	wiretest.Fuzz(f, wiretest.Message(DecodeProspect,
		Prospect{Gone: []kv.NodeID{5, 7}}, Prospect{Proposed: layoutOf(f, 1, 2, 3), Gone: []kv.NodeID{4}, Pauses: 3}))
}
