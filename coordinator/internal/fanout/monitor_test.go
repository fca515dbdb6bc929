package fanout

import (
	"testing"
	"time"
)

// A node that lacks processor time itself waits longer before it declares a silent peer failed.
func TestStarvedMonitorWaitsLonger(t *testing.T) {
	for _, c := range []struct{ tick, least, capacity time.Duration }{
		{tickInterval, SilenceLimit, SilenceLimit},
		{tickInterval + 2*time.Millisecond, SilenceLimit, 300 * time.Millisecond},
		{100 * time.Millisecond, 2 * time.Second, 4 * time.Second}, // a node in a CPU-throttled cgroup
	} {
		state, waited := liveness{waiting: 1, probing: true}, c.tick
		for state.tick(TickCredit(c.tick)) != reportFailure {
			waited += c.tick
		}
		if waited < c.least || waited > c.capacity {
			t.Errorf("with ticks of %v the node is declared failed after %v, want %v to %v", c.tick, waited, c.least, c.capacity)
		}
	}
}
