package read

import (
	"testing"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
)

func TestRequiredCount(t *testing.T) {
	for _, c := range []struct{ r, n, plain, monotonic int }{
		{1, 1, 1, 1}, {1, 3, 1, 3}, {2, 3, 2, 2}, {3, 3, 3, 3}, {2, 4, 2, 3}, {3, 5, 3, 3}, {1, 5, 1, 5},
	} {
		g := Get{Options: message.Options{N: c.n, R: quorum.Exactly(c.r)}}
		if got := g.requiredCount(); got != quorum.Exactly(c.plain) {
			t.Errorf("r=%d n=%d needs %v", c.r, c.n, got)
		}
		g.Monotonic = true
		if got := g.requiredCount(); got != quorum.Exactly(c.monotonic) {
			t.Errorf("monotonic r=%d n=%d needs %v, want %d", c.r, c.n, got, c.monotonic)
		}
		if most := c.n - c.r; c.monotonic <= most {
			t.Errorf("a read of %d of %d may miss all %d holders", c.r, c.n, c.monotonic)
		}
	}
}
