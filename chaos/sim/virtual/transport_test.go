package virtual

import (
	"testing"
	"testing/synctest"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
	"github.com/starling-kv/starling/node/transport/transporttest"
)

// The simulated transport must pass the conformance tests that all transports share.
func TestTransportConforms(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for _, c := range transporttest.Cases() {
		t.Run(c.Name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { runConformanceCase(t, c) })
		})
	}
}

func runConformanceCase(t *testing.T, c transporttest.Case) {
	t.Helper()
	g := NewScheduler()
	n := NewNetwork(g, 1)
	over := false
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		g.Run(func() bool { return over })
	}()
	t.Cleanup(func() { // runs after the test case's own cleanups, which close its nodes
		g.Post("the end", func(uint64) { over = true })
		<-ended
	})
	starts := make(map[kv.NodeID]uint64)
	c.Run(t, func(id kv.NodeID, h transport.Handler) transport.Transport {
		starts[id]++
		var e *Endpoint
		joined := make(chan struct{})
		g.Post("join", func(uint64) {
			e = n.Join(id, id.String(), starts[id], h)
			close(joined)
		})
		<-joined
		t.Cleanup(func() { _ = e.Close() })
		return e
	})
}
