package antientropy

import (
	"context"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

func (c *cluster) expectUncompared(x *Exchanger, want ...kv.NodeID) {
	c.t.Helper()
	if got := slices.Sorted(maps.Keys(x.Contact().Uncompared)); !slices.Equal(got, want) {
		c.t.Errorf("node %v has not compared with %v, want %v", x.Self, got, want)
	}
}

// A node that was cut off names its peers until it has the writes that it missed.
func TestContactAfterPartition(t *testing.T) {
	withCluster(t, 1, 3, 4, func(c *cluster) {
		away := c.node(1)
		c.wait(5 * time.Second)
		c.expectUncompared(away.x)
		away.setIsolated(true)
		for i := range 100 {
			c.node(2).write(keyAt(i), 3, nil)
		}
		c.wait(time.Minute)
		c.expectUncompared(away.x, 2, 3)
		c.expectUncompared(c.node(2).x, 1)
		away.setIsolated(false)
		for i := 0; i < 1000 && len(away.x.Contact().Uncompared) == 2; i++ {
			c.wait(10 * time.Millisecond)
		}
		c.mustAgree("after the first comparison")
		c.wait(10 * time.Second)
		c.expectUncompared(away.x)
	})
}

// The doubt begins before the scheduler has run, and ends without the regular interval.
func TestContactAfterRestartAndPause(t *testing.T) {
	withCluster(t, 1, 3, 4, func(c *cluster) {
		cfg, pause := c.node(1).x.Config, make(chan time.Duration, 1)
		cfg.IsRestart, cfg.Suspended = true, func() bool {
			select {
			case d := <-pause:
				c.wait(d)
			default:
			}
			return false
		}
		x := New(cfg)
		c.expectUncompared(x, 2, 3)
		ctx, stop := context.WithCancel(c.t.Context())
		defer stop()
		c.ended.Go(func() { x.Run(ctx) })
		c.wait(100 * time.Millisecond)
		c.expectUncompared(x, 2, 3)
		c.wait(5 * time.Second)
		c.expectUncompared(x)
		pause <- 5 * time.Second
		for len(pause) > 0 {
			c.wait(time.Millisecond)
		}
		c.wait(4 * time.Second)
		c.expectUncompared(x, 2, 3)
		c.wait(2200 * time.Millisecond)
		c.expectUncompared(x, 2, 3)
		c.wait(4 * time.Second)
		c.expectUncompared(x)
	})
}
